//! Restarts in place. The verifying load cannot connect again, so it ends if its connection does.

use std::fs;
use std::time::Duration;

use unibody_harness::{Owned, Plan, install, program, stamps};
use unibody_vmm_adapter::{VmmKind, guest};

use super::common::{Cluster, can_run, volume};

fn reads_on(cluster: &Cluster, name: &str) {
    let reads = |status: &serde_json::Value| volume(status, name)["counters"]["reads"].as_u64().unwrap_or(0);
    let before = reads(&cluster.status(1));
    cluster.wait(1, "the load goes on", |status| reads(status) > before + 100);
}

/// Checks that neither a child of a node nor its next program would inherit the memory or an eventfd of a guest.
fn assert_keeps_descriptors(pid: u32) {
    let mut checked = 0;
    for fd in fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten() {
        let what = fs::read_link(fd.path()).unwrap_or_default().display().to_string();
        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", fd.file_name().display()))
            .unwrap_or_default();
        let flags = info
            .lines()
            .find_map(|line| u32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
        if let Some(flags) = flags.filter(|_| what.contains("memfd") || what.contains("eventfd")) {
            assert_ne!(flags & rustix::fs::OFlags::CLOEXEC.bits(), 0, "{what}");
            checked += 1;
        }
    }
    assert!(checked > 0);
}

fn upgrade_under_load(nodes: usize) {
    let mut plan = Plan::with(&["--memory", "256M", "--faults"]);
    let installed = plan.place.path("unibody");
    install(&installed, 1);
    fs::write(plan.place.path("guest"), guest::KERNEL).unwrap();
    plan.program = Some(installed.clone());
    let cluster = plan.start(nodes, nodes);
    let vmms = Vec::from_iter(VmmKind::ALL.into_iter().filter(|vmm| nodes > 1 && can_run(*vmm)));
    vmms.iter()
        .for_each(|vmm| cluster.start_worker(1, &vmm.to_string(), *vmm));
    cluster.run(
        1,
        &[
            "volume",
            "create",
            "v",
            "--size",
            "16M",
            "--copies",
            &nodes.min(2).to_string(),
        ],
    );
    let socket = cluster.attach(nodes, "v");
    stamps(&socket, "--fill", "1", "16M");
    let flags = "--rw randrw --iodepth 8 --queues 2 --rate 500 --runtime 3600 --verify --seed 1".split(' ');
    let mut load = Owned::new(program().args(["bench", &socket]).args(flags).spawn().unwrap());
    reads_on(&cluster, "v");
    assert_keeps_descriptors(cluster.process(nodes).pid());

    let upgrade = || {
        cluster.json(1, &["cluster", "upgrade", "--pause-max", "100000"])["pauses_ms"]
            .as_object()
            .unwrap()
            .clone()
    };
    fs::remove_file(&installed).unwrap();
    cluster.refuses(1, &["cluster", "upgrade"], "does not run");
    install(&installed, 2);
    let pauses = upgrade();
    println!("{pauses:?}");
    assert_eq!((pauses.len(), upgrade().len()), (nodes, 0));
    for node in 1..=nodes {
        assert_eq!(
            fs::read_link(format!("/proc/{}/exe", cluster.process(node).pid())).unwrap(),
            installed
        );
    }
    reads_on(&cluster, "v");
    assert!(load.is_alive());
    // Paused guests keep their disks, too.
    for vmm in vmms.iter().map(VmmKind::to_string) {
        assert_eq!(cluster.boots_after_work(&vmm), 1);
        cluster.run(1, &["vm", "pause", &vmm]);
        cluster.run(1, &["node", "upgrade"]);
        cluster.run(1, &["vm", "resume", &vmm]);
        assert_eq!(cluster.boots_after_work(&vmm), 1);
        let connections = volume(&cluster.status(1), &vmm)["counters"]["connections"].as_u64();
        assert_eq!(connections.unwrap_or(0), 0, "the VMM has not connected again");
    }
    for vmm in vmms.iter().map(VmmKind::to_string) {
        cluster.move_and_compare(&vmm, 1, 2);
        assert_eq!(cluster.boots_after_work(&vmm), 1);
    }
}

#[test]
fn three_nodes_are_upgraded_while_their_guests_stay_connected() {
    upgrade_under_load(3);
}

#[test]
fn one_node_is_upgraded_while_its_guests_stay_connected() {
    upgrade_under_load(1);
}

/// Each write to a closed connection raises that signal.
#[test]
fn sigpipe_does_not_end_a_node_in_a_restart_in_place() {
    let mut cluster = Plan::with(&[]).start(1, 1);
    let mut upgrade = Owned::new(cluster.begin(1, &["node", "upgrade"]));
    while upgrade.is_alive() {
        assert!(cluster.is_alive(1));
        cluster.process(1).signal(rustix::process::Signal::PIPE);
        std::thread::sleep(Duration::from_micros(100));
    }
    assert!(upgrade.wait(Duration::ZERO).unwrap().success());
}

#[test]
fn a_guest_connects_again_if_its_node_is_killed_in_a_restart_in_place() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = Cluster::start(2, "256M");
    cluster.start_worker(2, "web", VmmKind::Qemu);
    for step in ["held", "exec", "inherited"] {
        cluster.wait_whole(1);
        let point = cluster.stop_at(2, step);
        let mut upgrade = cluster.begin(1, &["node", "upgrade", "n2"]);
        point.wait();
        cluster.kill(2);
        cluster.restart(2);
        assert!(!upgrade.wait().unwrap().success(), "{step}");
        assert_eq!(cluster.boots_after_work("web"), 1, "{step}");
    }
}
