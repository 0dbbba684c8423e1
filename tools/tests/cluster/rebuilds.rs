//! The rebuild of a disk that fails on a node that answers.

use unibody_harness::{each, stamps};

use super::*;

#[test]
fn a_failed_disk_is_rebuilt_long_before_it_counts_as_lost_also_across_an_election() {
    let mut cluster = with_volume(Plan::with(&["--out-after", "3600"]).start(3, 3));
    stamps(&cluster.attach(1, "v"), "--fill", "1", "200M");
    let disk = cluster.disk_id(3);
    cluster.run(3, &["disk", "fail", &disk]);
    wait_until("status names the wait", || {
        cluster.run(1, &["status"]).contains(" s, unless it returns.")
    });
    let leader = cluster.leader(1).unwrap();
    cluster.stop(leader);
    wait_until("another node leads", || {
        cluster.leader(leader % 3 + 1).is_some_and(|new| new != leader)
    });
    cluster.resume(leader);
    let status = wait_within(Duration::from_secs(300), "the disk is rebuilt", || {
        cluster.try_status(1).filter(|status| {
            let is_empty =
                each(&status["disks"]).any(|found| found["uuid"] == *disk && found["replicas"] == 0);
            is_empty
                && status["volumes"][0]["in_sync"] == status["volumes"][0]["replicas"]
                && status["rebuild"].is_null()
        })
    });
    assert_eq!(each(&status["disks"]).count(), 3, "it is not forgotten");
    cluster.kill(2);
    cluster.launch(2);
    cluster.run(3, &["disk", "return", &disk]);
    cluster.wait_until_healthy();
    stamps(&cluster.attach(1, "v"), "--verify-only", "1", "200M");
    cluster.end();
}

#[test]
fn a_new_clone_is_degraded_until_its_base_has_all_copies_again() {
    let mut cluster = with_volume(Plan::with(&["--out-after", "3600"]).start(3, 3));
    stamps(&cluster.attach(1, "v"), "--fill", "1", "4M");
    cluster.kill(3);
    cluster.wait(1, "the base is degraded", |status| {
        status["volumes"][0]["state"] == "degraded"
    });
    // The clone's own copies are all on the two nodes that are left.
    cluster.run(1, &["volume", "clone", "v", "c"]);
    cluster.wait(1, "the clone is degraded too", |status| {
        let mut clone = each(&status["volumes"]).filter(|one| one["name"] == "c");
        clone.any(|one| one["state"] == "degraded" && one["in_sync"] == one["replicas"])
    });
    wait_until("the list names the base", || {
        cluster.run(1, &["volume", "list"]).contains("its base v")
    });
    cluster.restart(3);
    cluster.wait_whole(1);
    cluster.end();
}
