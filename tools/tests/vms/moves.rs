//! Moves of running VMs. The guest numbers its rounds of verified writes, so a restart or a second guest shows.

use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm, volume, wait};
use super::number;

fn begin(vmm: VmmKind) -> Option<Cluster> {
    let cluster = can_run(vmm).then(|| Cluster::start(3, "256M"))?;
    cluster.start_worker(1, "web", vmm);
    Some(cluster)
}

/// Waits until no move is left on any node, and the VM has one VMM. Returns the node of that.
fn settled(cluster: &Cluster) -> usize {
    let has_note = |node| std::fs::exists(cluster.runtime(node).path().join("web/move.json")).unwrap();
    let status = cluster.wait(1, "the VM has one VMM", |status| {
        let vm = vm(status, "web");
        vm["state"] == "running"
            && vm["moving"].is_null()
            && (1..=3).all(|node| {
                !has_note(node) && cluster.vmm(node, "web").is_some() == (node == number(&vm["node"]))
            })
    });
    number(&vm(&status, "web")["node"])
}

fn wait_for_copy(cluster: &Cluster) {
    cluster.wait(3, "the copy has begun", |status| {
        vm(status, "web")["moving"]["progress"]["sent"].as_u64() > Some(100)
    });
}

fn moves_with_equal_memory(vmm: VmmKind) {
    let Some(mut cluster) = begin(vmm) else { return };
    for from in [1, 2, 3] {
        cluster.move_and_compare("web", from, from % 3 + 1);
        assert_eq!(cluster.boots_after_work("web"), 1);
    }
    cluster.refuses(2, &["vm", "migrate", "web", "--to", "n1"], "on node n1 already");
    cluster.run(1, &["node", "set", "n3", "--memory", "16M"]);
    cluster.refuses(2, &["vm", "migrate", "web", "--to", "n3"], "32 MiB are needed");

    let mut moving = cluster.begin_slow_move("web", 1, 2);
    wait_for_copy(&cluster);
    assert!(
        cluster
            .run(3, &["vm", "status", "web"])
            .contains("running on n1, migrating to n2")
    );
    cluster.run(3, &["vm", "migrate", "web", "--cancel"]);
    assert!(!moving.wait().unwrap().success());
    assert_eq!((settled(&cluster), cluster.boots_after_work("web")), (1, 1));

    // A request to the VM ends its move. A paused VM stays where it is.
    let mut moving = cluster.begin_slow_move("web", 1, 2);
    wait_for_copy(&cluster);
    cluster.run(3, &["vm", "pause", "web"]);
    assert!(!moving.wait().unwrap().success());
    cluster.run(3, &["node", "maintenance", "n1"]);
    let status = cluster.wait(3, "the VM stays", |status| vm(status, "web")["unmovable"] == true);
    assert!(
        vm(&status, "web")["error"]
            .as_str()
            .unwrap()
            .contains("it is paused")
    );
    cluster.run(3, &["node", "maintenance", "n1", "--off"]);
    cluster.run(3, &["vm", "resume", "web"]);
    assert_eq!((settled(&cluster), cluster.boots_after_work("web")), (1, 1));

    // A guest whose VMM has reconnected moves too.
    cluster.run(3, &["vm", "reboot", "web", "--timeout", "0"]);
    assert_eq!(cluster.boots_after_work("web"), 2);
    cluster.kill(1);
    cluster.restart(1);
    assert_eq!(cluster.boots_after_work("web"), 2);
    cluster.wait_whole(3);
    cluster.run(3, &["node", "maintenance", "n1", "--live-only", "--wait"]);
    assert_eq!((settled(&cluster), cluster.boots_after_work("web")), (2, 2));
    assert_eq!(volume(&cluster.status(1), "web")["owner"], "n2");
    wait("the move is in the events", || {
        cluster
            .run(1, &["events"])
            .find("from node n1 to node n2 without a restart")
    });
}

#[test]
fn a_guest_moves_with_equal_memory_under_qemu() {
    moves_with_equal_memory(VmmKind::Qemu);
}

#[test]
fn a_guest_moves_with_equal_memory_under_cloud_hypervisor() {
    moves_with_equal_memory(VmmKind::CloudHypervisor);
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    SourceNode,
    SourceVmm,
    TargetNode,
    TargetVmm,
}

/// Whether the guest must survive, by the table in `docs/using/migration.md`.
fn survives(vmm: VmmKind, step: &str, victim: Victim) -> bool {
    let is_qemu = vmm == VmmKind::Qemu;
    match (victim, step) {
        (Victim::SourceVmm, "copy") | (Victim::TargetVmm, "switch" | "resume" | "resumed") => false,
        (Victim::SourceNode, "sent" | "switch") | (Victim::TargetNode, "resume") => is_qemu,
        _ => true,
    }
}

/// Kills each party at each step. Without `UNIBODY_FULL` it takes one party for each step.
fn kill_at_each_step(vmm: VmmKind) {
    let Some(mut cluster) = begin(vmm) else { return };
    let victims = [
        Victim::SourceVmm,
        Victim::TargetVmm,
        Victim::SourceNode,
        Victim::TargetNode,
    ];
    let mut boots = 1;
    for (row, step) in ["copy", "sent", "switch", "resume", "resumed"]
        .into_iter()
        .enumerate()
    {
        for victim in victims
            .into_iter()
            .filter(|victim| std::env::var_os("UNIBODY_FULL").is_some() || *victim == victims[row % 4])
        {
            println!("{victim:?} at {step}");
            cluster.wait_whole(1);
            let from = settled(&cluster);
            let to = from % 3 + 1;
            let point = (step != "copy")
                .then(|| cluster.stop_at(if step.starts_with("resume") { to } else { from }, step));
            let mut moving = match point {
                Some(_) => cluster.begin_move("web", to, &[]),
                None => cluster.begin_slow_move("web", from, to),
            };
            point
                .as_ref()
                .map_or_else(|| wait_for_copy(&cluster), |point| point.wait());
            let node = if matches!(victim, Victim::SourceNode | Victim::SourceVmm) {
                from
            } else {
                to
            };
            if matches!(victim, Victim::SourceVmm | Victim::TargetVmm) {
                cluster.kill_vmm(node, "web");
            } else {
                cluster.kill(node);
                cluster.restart(node);
            }
            drop(point);
            moving.wait().unwrap();
            settled(&cluster);
            let now = cluster.boots_after_work("web");
            let may_boot = usize::from(!survives(vmm, step, victim));
            assert!(now <= boots + may_boot, "{}", cluster.run(1, &["events"]));
            boots = now;
        }
    }
}

#[test]
fn one_guest_runs_whoever_dies_in_a_move_under_qemu() {
    kill_at_each_step(VmmKind::Qemu);
}

#[test]
fn one_guest_runs_whoever_dies_in_a_move_under_cloud_hypervisor() {
    kill_at_each_step(VmmKind::CloudHypervisor);
}
