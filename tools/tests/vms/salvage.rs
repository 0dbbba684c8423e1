//! One of two servers dies for good while the other is away.

use unibody_harness::{each, stamps, words};
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, volume, wait};

#[test]
fn the_survivors_copy_is_reported_kept_and_served() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = Cluster::start(2, "256M");
    cluster.join_witness();
    cluster.create_volume("web");
    cluster.create_volume("data");
    cluster.run(
        1,
        &[
            "vm",
            "start",
            &cluster.definition("web", "64M"),
            "--vmm",
            "qemu",
            "--on",
            "n1",
        ],
    );
    assert_eq!(cluster.guest_says("web"), "wrote");
    let (socket, second) = (cluster.attach(1, "data"), cluster.disk_id(2));
    stamps(&socket, "--fill", "1", "4M");
    cluster.run(1, &["disk", "fail", &cluster.disk(1)]);
    stamps(&socket, "--fill", "2", "4M");
    let status = cluster.wait(1, "all is stale", |status| {
        volume(status, "web")["state"] == "degraded"
    });
    assert!(volume(&status, "data")["unreadable"].is_null());
    cluster.kill(2);
    cluster.run(1, &["disk", "return", &cluster.disk(1)]);
    cluster.wait(1, "the disk is back", |status| {
        each(&status["disks"]).any(|disk| disk["node"] == "n1" && disk["state"] == "online")
    });
    wait("a condition names the disk and the way out", || {
        let list = cluster.try_run(1, &words("alert list --json")).ok()?;
        ["critical", &second, "volume salvage data"]
            .iter()
            .all(|word| list.contains(word))
            .then_some(())
    });

    assert!(
        cluster
            .run(3, &words("volume salvage web --yes"))
            .contains("started again: web")
    );
    assert_eq!(cluster.guest_says("web"), "verified");

    assert!(
        cluster
            .run(1, &["disk", "remove", &second, "--lost"])
            .contains("volume salvage data")
    );
    cluster.run(1, &words("volume salvage data --yes"));
    stamps(&cluster.attach(1, "data"), "--verify-only", "1", "4M");
    assert!(!cluster.run(1, &words("alert list --json")).contains("critical"));
}
