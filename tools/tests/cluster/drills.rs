//! Drills on a running cluster, and on one of their own. Times are only reported here, since they depend on the machine.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, can_run, each, program, stamps};
use unibody_vmm_adapter::VmmKind;

use crate::cluster::wait_until;

const SMALL: [&str; 4] = ["--size", "128M", "--runtime", "2"];

/// A load that makes enough writes for a verdict on any machine that passes the other tests.
fn load(dir: &std::path::Path) -> String {
    let path = dir.join("load.fio");
    std::fs::write(
        &path,
        "[load]\nrw=randrw\nrwmixread=20\niodepth=16\nrate_iops=1200\nfsync=64\n",
    )
    .unwrap();
    path.to_str().unwrap().to_owned()
}

pub(super) fn verdicts(certificate: &Value) -> Vec<String> {
    let rows = certificate["rows"]
        .as_array()
        .unwrap_or_else(|| panic!("{certificate}"))
        .iter();
    let judged = rows.filter(|row| row["verdict"] != "reported");
    judged
        .map(|row| {
            format!(
                "{} {}",
                row["name"].as_str().unwrap(),
                row["verdict"].as_str().unwrap()
            )
        })
        .collect()
}

fn assert_holds(certificate: &Value) {
    assert_eq!(
        verdicts(certificate),
        ["acknowledged writes holds", "replicas holds", "redundancy holds"],
        "{}",
        certificate["interrupted"]
    );
    let curve = certificate["curve"].as_array().unwrap();
    assert!(
        certificate["exposure_byte_seconds"].as_f64() > Some(0.0)
            && certificate["rebuild"]["bytes"].as_u64() > Some(0)
    );
    assert_eq!(curve[curve.len() - 1]["bytes_with_one_copy"], 0);
}

pub(super) fn drill(cluster: &Cluster, arguments: &[&str]) -> Command {
    let home = cluster.home(1);
    let mut command = cluster.command(1, &[&["drill"], arguments, &SMALL].concat());
    command.env_remove("UNIBODY_NODE").args([
        "--timing",
        "report",
        "--node-dir",
        &home,
        "--job",
        &load(home.as_ref()),
    ]);
    command
}

/// Runs a drill. Returns its exit status and its JSON.
pub(super) fn certify(mut command: Command) -> (i32, Value) {
    let output = command.arg("--json").stderr(Stdio::inherit()).output().unwrap();
    (
        output.status.code().unwrap(),
        serde_json::from_slice(&output.stdout).unwrap(),
    )
}

/// Starts a drill, and returns when it has told of a step.
fn run_until(mut command: Command, step: &str) -> Child {
    let mut child = command
        .stderr(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut lines = lines.map(Result::unwrap).inspect(|line| eprintln!("{line}"));
    assert!(lines.any(|line| line.contains(step)));
    // Later steps must not meet a closed pipe.
    std::thread::spawn(|| lines.count());
    child
}

/// Three nodes, and a filled volume `v` on the first, with its socket.
fn begin() -> Option<(Cluster, String)> {
    let cluster = Plan::on(Net::new(3)?).start(3, 3);
    cluster.run(1, &["volume", "create", "v", "--size", "192M", "--copies", "2"]);
    let socket = cluster.attach(1, "v");
    stamps(&socket, "--fill", "1", "8M");
    cluster.wait_until_healthy();
    Some((cluster, socket))
}

/// Waits until only `v` is left, with all its copies.
fn wait_until_as_before(cluster: &Cluster) {
    wait_until("the drill has left nothing", || {
        cluster.try_status(1).is_some_and(|status| {
            status["volumes"].as_array().unwrap().len() == 1 && status["vms"] == serde_json::json!([])
        })
    });
    cluster.wait_until_healthy();
}

#[test]
fn a_damaged_replica_fails_the_drill() {
    use std::os::unix::fs::FileExt;
    let Some((cluster, _)) = begin() else {
        return;
    };
    // The load would find and repair the block, so it is one of `v`, which nobody reads. Its stamp begins with its address.
    let stamp = [4096u64, 1].map(u64::to_le_bytes).concat();
    let damage = |node| {
        let disk = std::fs::File::options()
            .read(true)
            .write(true)
            .open(cluster.disk(node))
            .unwrap();
        let mut first = [0; 16];
        let at = (0..256 << 20)
            .step_by(4096)
            .find(|&at| disk.read_exact_at(&mut first, at).is_ok() && first == *stamp)?;
        disk.write_all_at(b"rot", at + 100)
            .and_then(|()| disk.sync_all())
            .ok()
    };
    (1..=3).find_map(damage).unwrap();
    let (status, certificate) = certify(drill(&cluster, &["disk", "--volume", "v", "--accept-one-copy"]));
    assert!(
        status == 1 && verdicts(&certificate).contains(&"replicas fails".into()),
        "{}",
        certificate["rows"]
    );
    wait_until_as_before(&cluster);
    cluster.end();
}

fn demo(arguments: &[&str]) -> (i32, Value) {
    let dir = tempfile::tempdir().unwrap();
    let (mut command, page) = (program(), dir.path().join("drill.html"));
    command
        .arg("drill")
        .args(arguments)
        .args(SMALL)
        .args(["--demo", "--job", &load(dir.path())]);
    command.arg("--html").arg(&page);
    let result = certify(command);
    let page = std::fs::read_to_string(page).unwrap();
    // The drill of VMMs has a chart of copying only if a poll has met the resync after a kill.
    let has_all = match (arguments[0], page.matches("<svg").count()) {
        ("vmm", charts) => charts >= 2 && page.contains("<th>IOPS<th>p99 µs<th>CPU µs"),
        (_, charts) => charts == 3,
    };
    assert!(has_all, "{}", result.1);
    result
}

#[test]
fn the_guest_finds_its_data_after_each_swap() {
    let is_there = |program| Command::new(program).arg("--version").output().is_ok();
    let via = if is_there("cloud-hypervisor") {
        "cloud-hypervisor"
    } else {
        "qemu"
    };
    if via == "qemu" {
        eprintln!(
            "SKIPPED: there is no Cloud Hypervisor, so the drill restarted QEMU instead of swapping it"
        );
    }
    let (status, certificate) = demo(&["vmm", "--via", via]);
    let expected = [
        "acknowledged writes holds",
        "replicas holds",
        "swap holds",
        "swap holds",
        "VMM qemu holds",
    ];
    assert!(
        status == 0 && verdicts(&certificate)[..5] == expected,
        "{} {}",
        certificate["rows"],
        certificate["interrupted"]
    );
    let swaps = each(&certificate["outages"]).map(|swap| [&swap["from"], &swap["to"]]);
    assert!(swaps.eq([["qemu", via], [via, "qemu"]]));
    for vmm in each(&certificate["vmms"]) {
        super::vmm_drills::assert_measured(vmm);
        assert!(
            vmm["upgrade"] == "goes-on" && vmm["kill"] == "goes-on" && vmm["node_cpu_us"].is_f64(),
            "{vmm}"
        );
    }
}

pub(crate) fn drill_moves(vmm: VmmKind) {
    let Some(net) = can_run(vmm).then(|| Net::new(2)).flatten() else {
        return;
    };
    let cluster = Plan::on(net).start(2, 2);
    cluster.refuses(1, &["drill", "migrate", "--to", "n1"], "to another one");
    cluster.refuses(
        1,
        &["drill", "migrate", "--network", "x"],
        "there is no network x",
    );
    let run = |status, connections| {
        let (found, certificate) = certify(drill(&cluster, &["migrate", "--vmm", &vmm.to_string()]));
        let expected = [
            "acknowledged writes holds",
            "replicas holds",
            "guest holds",
            connections,
        ];
        assert_eq!(verdicts(&certificate), expected, "{}", certificate["interrupted"]);
        assert!(found == status && each(&certificate["moves"]).map(|one| &one["to"]).eq(["n2", "n1"]));
        cluster.wait(1, "the VMs are deleted", |status| each(&status["vms"]).len() == 0);
    };
    run(0, "connections holds");
    if std::env::var_os("UNIBODY_FULL").is_some() {
        cluster.net().filter(2, "udp dport 7400 drop");
        run(1, "connections fails");
    }
}

#[test]
fn moves_under_qemu_are_certified_unless_the_tunnel_is_blocked() {
    drill_moves(VmmKind::Qemu);
}

#[test]
fn a_guest_whose_memory_changes_in_a_move_fails_the_drill() {
    use std::os::unix::fs::FileExt;
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    let point = cluster.stop_at(1, "switch");
    let command = drill(&cluster, &["migrate", "--vmm=qemu", "--network=none"]);
    let drill = std::thread::spawn(|| certify(command));
    point.wait();
    let vmm = cluster.vmm(2, &cluster.runtime(2).names().unwrap()[0]).unwrap();
    // The guest may be between the check and the change of one page.
    unibody_harness::moves::guest_memory(vmm.pid)
        .write_all_at(&[1; 8192], 17 << 20)
        .unwrap();
    drop(point);
    let (status, certificate) = drill.join().unwrap();
    let rows = certificate["rows"].to_string();
    assert!(status == 1 && rows.contains("its memory was wrong"), "{rows}");
}

mod slow {
    use super::*;

    #[test]
    fn a_drill_touches_only_its_volumes_and_leaves_nothing_behind() {
        let Some((cluster, socket)) = begin() else {
            return;
        };
        let replicas = || {
            each(&cluster.try_status(1).unwrap()["disks"])
                .map(|disk| disk["replicas"].clone())
                .collect::<Vec<_>>()
        };
        let placed = replicas();
        for (arguments, why) in [
            (&["node", "--volume", "v"][..], "--accept-one-copy"),
            (&["node", "--victim", "n1"], "run it on another node"),
            (&["node", "--copies", "3"], "use --back"),
            (&["power"], "add --demo"),
        ] {
            let (status, refusal) = certify(drill(&cluster, arguments));
            assert!(
                status == 2 && refusal["error"].as_str().unwrap().contains(why),
                "{refusal}"
            );
        }
        let (status, certificate) = certify(drill(&cluster, &["disk"]));
        assert_holds(&certificate);
        assert!(status == 0 && certificate["rebuild"]["bound"]["seconds"].as_f64() > Some(0.0));
        let counters = cluster.volume().unwrap()["counters"].clone();
        assert_eq!(counters["bytes_synced"], 0, "v took no part");
        let forecast = &certificate["forecast"];
        let is_of_v = forecast["bytes"]
            .as_u64()
            .is_some_and(|bytes| (1 << 20..=8 << 20).contains(&bytes));
        assert!(
            is_of_v && forecast["wait_s"].as_u64() > Some(0) && forecast["seconds"].as_f64() > Some(0.0),
            "{forecast}"
        );
        let sum = |what: &str| {
            each(&certificate["shares"])
                .map(|share| share[what].as_u64().unwrap())
                .sum::<u64>()
        };
        assert!(
            sum("read") >= 32 << 20 && sum("written") >= 32 << 20,
            "{}",
            certificate["shares"]
        );

        let (status, certificate) = certify(drill(
            &cluster,
            &["network", "--volume", "v", "--accept-one-copy", "--back", "1"],
        ));
        assert_holds(&certificate);
        assert_eq!((status, certificate["hashes"].as_array().unwrap().len()), (0, 4));
        wait_until_as_before(&cluster);
        assert_eq!(replicas(), placed);
        stamps(&socket, "--verify-only", "1", "8M");
        cluster.end();
    }

    #[test]
    fn a_drill_whose_program_is_killed_or_that_meets_a_real_failure_is_ended_by_the_cluster() {
        let Some((mut cluster, socket)) = begin() else {
            return;
        };
        let arguments = [
            "node",
            "--victim",
            "n2",
            "--volume",
            "v",
            "--accept-one-copy",
            "--back",
            "600",
        ];
        let mut killed = run_until(drill(&cluster, &arguments), "is noticed");
        let (status, refusal) = certify(drill(&cluster, &["disk"]));
        assert_eq!(status, 2, "{refusal}");
        // These writes miss the victim, which gets them when the drill has ended.
        stamps(&socket, "--fill", "2", "8M");
        killed.kill().unwrap();
        killed.wait().unwrap();
        wait_until_as_before(&cluster);
        assert!(cluster.volume().unwrap()["counters"]["bytes_synced"].as_u64() > Some(0));

        let running = run_until(drill(&cluster, &arguments), "is noticed");
        cluster.kill(3);
        let output = running.wait_with_output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.code() == Some(3) && text.contains("interrupted: node n3 does not answer"),
            "{text}"
        );
        cluster.launch(3);
        wait_until_as_before(&cluster);
        stamps(&socket, "--verify-only", "2", "8M");
        cluster.end();
    }

    #[test]
    fn a_drill_is_ended_by_a_disk_that_fails_and_not_by_one_that_has_just_returned() {
        let cluster = Cluster::start(3, "512M");
        let disk = cluster.disk_id(3);
        cluster.run(3, &["disk", "fail", &disk, "--force"]);
        wait_until("the leader has a report without the disk", || {
            cluster.run(1, &["events"]).contains("is out of service")
        });
        cluster.run(3, &["disk", "return", &disk]);
        cluster.wait(1, "the disk is back", |status| {
            each(&status["disks"]).all(|disk| disk["state"] == "online")
        });
        let running = run_until(
            drill(&cluster, &["node", "--victim=n2", "--back=600", "--copies=3"]),
            "is noticed",
        );
        cluster.run(3, &["disk", "fail", &disk, "--force"]);
        let text = String::from_utf8(running.wait_with_output().unwrap().stdout).unwrap();
        assert!(
            text.contains(&format!("interrupted: disk {disk} has failed too")),
            "{text}"
        );
    }

    #[test]
    fn real_failures_are_certified_on_a_cluster_of_the_drills_own() {
        for arguments in [
            &["disk", "--idle"][..],
            &["node"],
            &["power", "--back", "1"],
            &["network"],
        ] {
            let (status, certificate) = demo(arguments);
            assert_holds(&certificate);
            assert_eq!(status, 0);
        }
    }

    #[test]
    fn the_certificate_of_a_coded_volume_proves_its_parity() {
        let (status, certificate) = demo(&["node", "--code", "2+1"]);
        let verdicts = verdicts(&certificate);
        assert!(
            status == 0 && verdicts.contains(&"parity holds".into()),
            "{verdicts:?} {}",
            certificate["interrupted"]
        );
    }
}
