//! Maintenance, failover by hand, settings and events, from the command line.

use std::process::Child;

use unibody_vmm_adapter::VmmKind;

use crate::common::{Cluster, can_run, vm, volume, wait};
use crate::number;

/// A process that is killed at the end of the test.
struct Background(Child);

impl Drop for Background {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
fn a_vm_without_ha_moves_only_for_maintenance_or_on_request() {
    if !can_run(
        "a_vm_without_ha_moves_only_for_maintenance_or_on_request",
        VmmKind::Qemu,
    ) {
        return;
    }
    let mut cluster = Cluster::start(3, "256M");
    cluster.wait(1, "the default network exists", |status| {
        status["networks"][0]["name"] == "default"
    });
    let log = cluster.str("events");
    let mut follow = cluster.command(1, &["events", "--follow"]);
    let _follow = Background(
        follow
            .stdout(std::fs::File::create(&log).unwrap())
            .spawn()
            .unwrap(),
    );
    let printed = |text: &str| wait(text, || std::fs::read_to_string(&log).unwrap().find(text));

    assert_eq!(cluster.json(2, &["cluster", "show"])["vm_timeout"], 20);
    cluster.run(2, &["cluster", "set", "--vm-timeout", "45"]);
    assert_eq!(cluster.run(2, &["cluster", "show"]), "vm-timeout: 45 s\n");
    printed("PUT /v1/settings vm_timeout=45 from 127.0.0.1: done");

    cluster.create_volume("web");
    let spec = cluster.definition("web", "64M");
    std::fs::write(
        &spec,
        format!("ha = false\n{}", std::fs::read_to_string(&spec).unwrap()),
    )
    .unwrap();
    cluster.run(1, &["vm", "start", &spec, "--vmm", "qemu", "--on", "n1"]);
    assert_eq!(cluster.guest_says("web"), "wrote");

    let output = cluster
        .command(2, &["node", "maintenance", "n1", "--wait"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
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
        cluster.json(1, &["node", "memory", "n1", "1G"])["memory"],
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
        cluster.json(1, &["node", "memory", "n1", "--reset"])["memory"],
        256 << 20
    );
}
