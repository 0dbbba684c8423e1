//! Maintenance, failover by hand, settings and events, from the command line.

use std::fs::File;

use unibody_harness::{Owned, each, slow_sync};
use unibody_vmm_adapter::VmmKind;

use crate::vms::common::{Cluster, can_run, vm, volume, wait};
use crate::vms::number;

/// Starts the VM `web` on a node, and waits until its guest has written to its volume.
fn start_without_ha(cluster: &Cluster, node: &str) {
    cluster.create_volume("web");
    let spec = cluster.definition("web", "64M");
    let text = std::fs::read_to_string(&spec).unwrap();
    std::fs::write(&spec, format!("ha = false\n{text}")).unwrap();
    cluster.run(1, &["vm", "start", &spec, "--vmm", "qemu", "--on", node]);
    assert_eq!(cluster.guest_says("web"), "wrote");
}

#[test]
fn a_node_in_maintenance_serves_a_volume_that_no_other_node_can_take() {
    let cluster = Cluster::start(1, "64M");
    cluster.refuses(1, &["node", "maintenance", "n1"], "no majority");
    cluster.run(1, &["node", "maintenance", "n1", "--force"]);
    cluster.run(1, &["volume", "create", "data", "--size", "64M", "--copies", "1"]);
    assert!(cluster.json(1, &["volume", "attach", "data"])["socket"].is_string());
}

#[test]
fn maintenance_is_refused_while_the_majority_or_an_only_copy_needs_the_node() {
    let cluster = Cluster::start(3, "64M");
    let maintain = |node: &'static str| ["node", "maintenance", node];
    cluster.create_volume("mirrored");
    cluster.wait_whole(1);
    cluster.run(1, &maintain("n2"));
    cluster.refuses(1, &maintain("n3"), "no majority (down or in maintenance: n2)");
    cluster.run(1, &["node", "maintenance", "n2", "--off"]);

    // As when one command is sent to all machines.
    let nodes = [(1, "n1"), (2, "n2"), (3, "n3")];
    let requests = nodes.map(|(number, node)| cluster.begin(number, &maintain(node)));
    let granted = requests.map(|request| request.wait_with_output().unwrap().status.success());
    assert!(granted.iter().filter(|is_granted| **is_granted).count() <= 1);
    for (_, node) in nodes {
        cluster.run(1, &["node", "maintenance", node, "--off"]);
    }

    cluster.run(
        1,
        &["volume", "create", "single", "--size", "4M", "--copies", "1"],
    );
    let mut refused = 0;
    for node in ["n1", "n2", "n3"] {
        let output = cluster.command(1, &maintain(node)).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.success() || said.contains("of these volumes: single."),
            "{said}"
        );
        refused += usize::from(!output.status.success());
        cluster.run(1, &["node", "maintenance", node, "--off"]);
    }
    assert!(refused > 0);
}

#[test]
fn vm_start_prints_what_each_node_lacks() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    cluster.create_volume("web");
    cluster.run(
        1,
        &["vm", "define", &cluster.definition("web", "64M"), "--vmm", "qemu"],
    );
    cluster.run(1, &["node", "set", "n2", "--memory", "32M"]);
    let (kernel, log) = (cluster.str("guest"), cluster.str("start"));
    std::fs::remove_file(&kernel).unwrap();
    let mut start = cluster.command(2, &["vm", "start", "web"]);
    let _start = Owned::new(start.stderr(File::create(&log).unwrap()).spawn().unwrap());
    wait("both nodes lack the kernel, and one lacks memory", || {
        std::fs::read_to_string(&log).unwrap().lines().position(|line| {
            line.contains("Node n1: ")
                && line.contains("Node n2: it has 32 MiB")
                && line.matches(&kernel).count() >= 2
        })
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_vm_without_ha_gets_its_volume_healed_and_restarts_when_its_node_returns() {
        if !can_run(VmmKind::Qemu) {
            return;
        }
        let mut cluster = Cluster::start_with(3, "256M", &["--out-after", "15"]);
        start_without_ha(&cluster, "n3");
        cluster.wait_whole(1);
        let has_replicas = |status: &serde_json::Value| {
            each(&status["disks"]).any(|disk| disk["node"] == "n3" && disk["replicas"] != 0)
        };
        assert!(has_replicas(&cluster.status(1)));
        let old = cluster.vmm(3, "web").expect("it runs there");

        cluster.kill(3);
        cluster.wait(1, "the data has left the node", |status| !has_replicas(status));
        cluster.wait_whole(1);
        assert_eq!(vm(&cluster.status(1), "web")["node"], "n3");
        assert!(cluster.vmm(1, "web").is_none() && cluster.vmm(2, "web").is_none());
        assert_eq!(cluster.vmm(3, "web").as_ref(), Some(&old));

        cluster.restart(3);
        assert_eq!(cluster.guest_says("web"), "verified");
        wait("the VM has a new process there", || {
            cluster.vmm(3, "web").filter(|new| *new != old)
        });
        assert_eq!(volume(&cluster.status(1), "web")["owner"], "n3");
    }

    #[test]
    fn a_node_that_answers_but_gets_no_lease_is_named_and_loses_its_vm() {
        if !can_run(VmmKind::Qemu) {
            return;
        }
        let mut cluster = Cluster::start(3, "256M");
        let switch = cluster.str("slow");
        cluster.environment =
            Vec::from(slow_sync(&switch, 600_000).map(|(key, value)| (key, &*value.leak())));
        cluster.kill(3);
        cluster.restart(3);
        cluster.wait_whole(1);
        cluster.create_volume("web");
        let definition = cluster.definition("web", "64M");
        cluster.run(1, &["vm", "start", &definition, "--vmm", "qemu", "--on", "n3"]);
        assert_eq!(cluster.guest_says("web"), "wrote");

        File::create(&switch).unwrap();
        cluster.run(1, &["volume", "limit", "web", "--iops", "100000"]);
        cluster.wait(1, "the node is named", |status| {
            status.to_string().contains("n3 gets no lease")
        });
        wait("the VM runs elsewhere", || {
            cluster.vmm(1, "web").or_else(|| cluster.vmm(2, "web"))
        });
        std::fs::remove_file(switch).unwrap();
        wait("its old process has ended", || {
            cluster.vmm(3, "web").is_none().then_some(())
        });
        cluster.wait_whole(1);
    }

    #[test]
    fn a_vm_without_ha_moves_only_for_maintenance_or_on_request() {
        if !can_run(VmmKind::Qemu) {
            return;
        }
        let mut cluster = Cluster::start(3, "256M");
        cluster.wait(1, "the default network exists", |status| {
            status["networks"][0]["name"] == "default"
        });
        let log = cluster.str("events");
        let mut follow = cluster.command(1, &["events", "--follow"]);
        let _follow = Owned::new(follow.stdout(File::create(&log).unwrap()).spawn().unwrap());
        let printed = |text: &str| wait(text, || std::fs::read_to_string(&log).unwrap().find(text));

        assert_eq!(cluster.json(2, &["cluster", "show"])["vm_timeout"], 20);
        cluster.run(2, &["cluster", "set", "--vm-timeout", "45"]);
        assert_eq!(
            cluster.run(2, &["cluster", "show"]),
            "vm-timeout: 45 s\nbalance: on\ncode: off\ncopies: auto (now 2)\ndelete-snapshots-early: off\nalert-delay: 120 s\noperator-import-hosts: none\noperator-networks: none\n"
        );
        printed("change the cluster's settings (vm_timeout 45), asked from 127.0.0.1: done");

        start_without_ha(&cluster, "n1");

        cluster.wait_whole(1);
        // The node cannot write its note of a move, so the VM does not move alive, and is shut down.
        std::fs::create_dir(cluster.runtime(1).path().join("web/move.new")).unwrap();
        cluster.run(2, &["node", "maintenance", "n1", "--wait"]);
        std::fs::remove_dir(cluster.runtime(1).path().join("web/move.new")).unwrap();
        assert_eq!(cluster.next_guest_says("web"), "verified");
        let status = cluster.wait(1, "the VM runs", |status| vm(status, "web")["state"] == "running");
        let second = number(&vm(&status, "web")["node"]);
        let name = format!("n{second}");
        printed(&format!("VM web moved from node n1 to node {name}"));
        let disk = &status["disks"][0];
        assert!(
            disk["node"] == "n1" && disk["leaving"] == false && disk["replicas"] != 0,
            "{disk}"
        );
        cluster.run(2, &["node", "maintenance", "n1", "--off"]);
        assert_eq!(
            cluster.json(1, &["node", "set", "n1", "--memory", "1G"])["memory"],
            1 << 30
        );

        cluster.wait_whole(1);
        cluster.kill(second);
        cluster.kill_vmm(second, "web");
        printed(&format!("node {name} does not answer"));
        let status = cluster.status(1);
        assert!(vm(&status, "web")["node"] == name && volume(&status, "web")["owner"] == name);
        assert!(
            cluster
                .run(1, &["status"])
                .contains(&format!("unibody node fail-over {name}"))
        );
        cluster.run(1, &["node", "fail-over", &name]);
        assert_eq!(cluster.next_guest_says("web"), "verified");

        cluster.restart(second);
        printed(&format!("node {name} answers again"));
        assert_eq!(
            cluster.json(1, &["events", "-n", "2"]).as_array().unwrap().len(),
            2
        );
        assert_eq!(
            cluster.json(1, &["node", "set", "n1", "--memory", "default"])["memory"],
            256 << 20
        );
    }
}
