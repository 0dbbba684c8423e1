//! The state directory is restored from a backup, as the manual describes.

use unibody_harness::{each, stamps};

use super::common::{Node, Scene, verify};
use super::snapshots::when_unused;

/// Copies a state directory.
fn copy(scene: &Scene, from: &str, to: &str) {
    std::fs::create_dir_all(scene.place.path(to)).unwrap();
    for file in ["state.json", "changes.jsonl", "places.json"] {
        let [from, to] = [from, to].map(|dir| scene.place.path(dir).join(file));
        std::fs::copy(from, to).unwrap();
    }
}

/// A volume on the first two of three disks, and a backup of the state.
fn backed_up(disks: &[usize]) -> Scene {
    let scene = Scene::new();
    let node = scene.begin(disks);
    scene.fill("1");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "state", "backup");
    scene
}

#[test]
fn stripes_that_were_made_since_the_backup_are_found() {
    let scene = backed_up(&[0, 1, 2]);
    let node = scene.start(&[0, 1, 2]);
    node.run(&["volume", "set", "v", "--code=2+1", "--cold-after=1"]);
    node.wait("v is coded", |status| unibody_harness::is_coded(status, "v", 16));
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    let node = scene.start(&[0, 1, 2]);
    scene.verify("1");
    node.wait_until_healthy();
    node.run(&["disk", "fail", &scene.disks[0]]);
    scene.verify("1");
    assert_eq!(node.status()["volumes"][0]["layout"]["code"], "2+1");
}

/// That happens when a file system with the state directory and one disk's file is rolled back.
#[test]
fn a_disk_that_went_back_together_with_the_state_is_resynced() {
    let scene = backed_up(&[0, 1]);
    // The second start records the standings, which would tell the disks apart.
    let node = scene.start(&[0, 1]);
    scene.verify("1");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "state", "backup");
    let together = [scene.disks[0].clone(), scene.place.str("state/positions.json")];
    let saved = together.each_ref().map(|path| std::fs::read(path).unwrap());
    let node = scene.start(&[0, 1]);
    scene.fill("2");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    for (path, bytes) in together.iter().zip(saved) {
        std::fs::write(path, bytes).unwrap();
    }
    let node = scene.start(&[0, 1]);
    scene.verify("2");
    node.wait_until_healthy();
    node.run(&["disk", "fail", &scene.disks[1]]);
    scene.verify("2");
}

/// Restores the backup, and checks that the volume is held back for this reason, also after a restart.
fn is_held_back(scene: &Scene, node: Node, disks: &[usize], why: &str) {
    assert_eq!(node.terminate(), Some(0));
    copy(scene, "state", "newer");
    copy(scene, "backup", "state");
    for _ in 0..2 {
        let node = scene.start(disks);
        let volume = &node.status()["volumes"][0];
        assert!(
            volume["socket"].is_null() && volume["reason"].as_str().unwrap().contains(why),
            "{volume}"
        );
        assert_eq!(node.terminate(), Some(0));
    }
}

#[test]
fn a_volume_is_held_back_for_columns_on_disks_that_the_backup_does_not_know() {
    let scene = backed_up(&[0, 1, 2]);
    let node = scene.start(&[0, 1, 2]);
    node.run(&["volume", "set", "v", "--code=2+1", "--cold-after=1"]);
    node.wait("v is coded", |status| unibody_harness::is_coded(status, "v", 16));
    copy(&scene, "state", "backup");
    for name in ["x", "y", "z"] {
        node.run(&["disk", "add", &(scene.place.disk(name, "256M") + ",class=cold")]);
    }
    node.run(&["volume", "set", "v", "--cold-class=cold"]);
    node.wait("the stripes have moved", |status| {
        unibody_harness::taken(status)[..3] == [0; 3]
    });
    is_held_back(&scene, node, &[0, 1, 2], "no disk has its columns");

    copy(&scene, "newer", "state");
    let node = scene.start(&[0, 1, 2]);
    scene.verify("1");
    assert_eq!(node.terminate(), Some(0));

    copy(&scene, "backup", "state");
    let consent = scene.place.path("state/accept-missing-columns");
    std::fs::write(&consent, "").unwrap();
    let node = scene.start(&[0, 1, 2]);
    node.fails(&["volume", "export", "v", &scene.place.str("v.raw")]);
    scene.fill("2");
    scene.verify("2");
    assert!(!consent.exists());
}

/// The owner is the one that the backup has.
#[test]
fn a_code_that_was_turned_off_since_the_backup_leaves_no_errors() {
    let scene = backed_up(&[0, 1, 2]);
    let node = scene.start(&[0, 1, 2]);
    node.run(&["volume", "set", "v", "--code=2+1", "--cold-after=1"]);
    node.wait("v is coded", |status| unibody_harness::is_coded(status, "v", 16));
    copy(&scene, "state", "backup");
    node.run(&["volume", "set", "v", "--code=off"]);
    node.wait("v has no stripes", |status| {
        status["volumes"][0]["coded"].is_null()
    });
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    let node = scene.start(&[0, 1, 2]);
    scene.verify("1");
    unibody_harness::bench(&scene.socket, "--rw randread --bs 1M --runtime 1 --ramp 0");
    node.wait("v is coded", |status| unibody_harness::is_coded(status, "v", 16));
}

#[test]
fn a_volume_that_was_restored_to_a_snapshot_since_the_backup_is_held_back() {
    let scene = backed_up(&[0, 1]);
    let node = scene.start(&[0, 1]);
    node.run(&["snapshot", "create", "v", "good"]);
    scene.fill("2");
    when_unused(&node, &["snapshot", "restore", "v", "good"]);
    scene.verify("1");
    is_held_back(&scene, node, &[0, 1], "restored to a snapshot");
    copy(&scene, "newer", "state");
    let node = scene.start(&[0, 1]);
    scene.verify("1");
    when_unused(&node, &["snapshot", "restore", "v", "before-restore"]);
    scene.verify("2");
}

#[test]
fn the_base_of_a_later_clone_is_held_back_until_it_is_salvaged() {
    let scene = backed_up(&[0, 1]);
    let (node, clone) = (scene.start(&[0, 1]), scene.place.str("w.sock"));
    node.run(&["volume", "clone", "v", "w"]);
    node.run(&["volume", "attach", "w", "--socket", &clone]);
    is_held_back(&scene, node, &[0, 1], "unibody volume salvage v");
    copy(&scene, "newer", "state");
    let node = scene.start(&[0, 1]);
    verify(&clone, "1");
    assert_eq!(node.terminate(), Some(0));

    copy(&scene, "backup", "state");
    let node = scene.start(&[0, 1]);
    node.run(&["volume", "salvage", "v", "--yes"]);
    node.wait("v is served", |status| status["volumes"][0]["socket"].is_string());
    scene.verify("1");
    scene.fill("2");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "newer", "state");
    scene.start(&[0, 1]).refuses(
        &["volume", "export", "w", &scene.place.str("w.raw")],
        "its base v",
    );
}

#[test]
fn a_restored_node_serves_at_once() {
    let scene = backed_up(&[0, 1]);
    for _ in 0..3 {
        assert_eq!(scene.start(&[0, 1]).terminate(), Some(0));
    }
    let node = scene.start(&[0, 1]);
    scene.fill("2");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    for _ in 0..2 {
        let node = scene.start(&[0, 1]);
        scene.verify("2");
        node.wait_until_healthy();
        assert_eq!(node.terminate(), Some(0));
    }
}

#[test]
fn a_restored_node_serves_as_soon_as_its_state_can_be_written() {
    let scene = backed_up(&[0, 1]);
    for _ in 0..3 {
        assert_eq!(scene.start(&[0, 1]).terminate(), Some(0));
    }
    copy(&scene, "backup", "state");
    scene.place.state_can_be_written(false);
    let node = scene.start(&[0, 1]);
    let status = node.status();
    assert!(status["volumes"][0]["reason"].is_string(), "{status:#}");
    scene.place.state_can_be_written(true);
    node.wait("the volume is served", |status| {
        status["volumes"][0]["socket"].is_string()
    });
    scene.verify("1");
    assert_eq!(node.terminate(), Some(0));
}

/// One disk missed newer data, though both know the same last owner.
#[test]
fn a_replica_that_missed_writes_since_the_backup_is_not_used() {
    for returned in [false, true] {
        let scene = backed_up(&[0, 1]);
        let node = scene.start(&[0, 1]);
        scene.verify("1");
        node.run(&["disk", "fail", &scene.disks[0]]);
        scene.fill("2");
        if returned {
            // The disk is being brought up to date, or just was.
            node.run(&["disk", "return", &scene.disks[0]]);
        }
        node.kill();
        copy(&scene, "backup", "state");
        let node = scene.start(&[0, 1]);
        scene.verify("2");
        node.wait_until_healthy();
        node.run(&["disk", "fail", &scene.disks[1]]);
        scene.verify("2");
        assert_eq!(node.terminate(), Some(0));
    }
}

/// Only the third disk, which appears late, has the newest data.
#[test]
fn a_volume_waits_for_a_missing_disk_that_may_have_newer_data() {
    let scene = backed_up(&[0, 1, 2]);
    let node = scene.start(&[0, 1, 2]);
    node.wait_until_healthy();
    node.run(&["disk", "fail", &scene.disks[0]]);
    node.run(&["disk", "replace", &scene.disks[0], &scene.disks[2]]);
    scene.fill("2");
    node.wait_until_healthy();
    node.run(&["disk", "fail", &scene.disks[1]]);
    scene.fill("3");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    let waits = || {
        let node = scene.start(&[0, 1]);
        let status = node.status();
        let reason = status["volumes"][0]["reason"].as_str().unwrap_or_default();
        assert!(reason.contains(&scene.disks[2]), "{status:#}");
        node
    };
    assert_eq!(waits().terminate(), Some(0));
    let node = waits();
    node.refuses(
        &["volume", "create", "w", "--size", "64M"],
        "restored from a backup",
    );
    node.run(&["disk", "add", &scene.disks[2]]);
    node.wait("the volume is served", |status| {
        status["volumes"][0]["socket"].is_string()
    });
    scene.verify("3");
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}

/// The backup was made while the node ran, and the volume had no other owner since.
#[test]
fn a_replica_that_missed_writes_of_the_same_owner_is_not_used() {
    let scene = backed_up(&[0, 1]);
    let node = scene.start(&[0, 1]);
    scene.verify("1");
    node.wait_until_healthy();
    copy(&scene, "state", "backup");
    node.run(&["disk", "fail", &scene.disks[0]]);
    scene.fill("2");
    // After a clean end no region is in doubt, so nothing would be compared.
    assert_eq!(node.terminate(), Some(0));
    for _ in 0..2 {
        copy(&scene, "backup", "state");
        let node = scene.start(&[0, 1]);
        scene.verify("2");
        node.wait_until_healthy();
        node.run(&["disk", "fail", &scene.disks[1]]);
        scene.verify("2");
        node.run(&["disk", "return", &scene.disks[1]]);
        node.wait_until_healthy();
        assert_eq!(node.terminate(), Some(0));
    }
}

/// The third disk has replaced the first one, which is gone.
#[test]
fn replicas_that_moved_since_the_backup_are_found() {
    let scene = backed_up(&[0, 1, 2]);
    let node = scene.start(&[0, 1, 2]);
    node.wait_until_healthy();
    // Each chunk is on two of the three disks.
    node.run(&["disk", "fail", &scene.disks[0]]);
    node.run(&["disk", "replace", &scene.disks[0], &scene.disks[2]]);
    node.wait_until_healthy();
    scene.fill("2");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    let node = scene.start(&[0, 1, 2]);
    scene.verify("2");
    node.wait_until_healthy();
    node.run(&["disk", "fail", &scene.disks[1]]);
    scene.verify("2");
    assert_eq!(node.terminate(), Some(0));
}

/// The missing disk has no replica of the volume, and the others know that.
#[test]
fn a_volume_does_not_wait_for_disks_without_its_replicas() {
    let scene = backed_up(&[0, 1]);
    let node = scene.start(&[0, 1, 2]);
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "state", "backup");
    for _ in 0..2 {
        let node = scene.start(&[0, 1, 2]);
        scene.fill("2");
        node.wait_until_healthy();
        assert_eq!(node.terminate(), Some(0));
    }
    copy(&scene, "backup", "state");
    let node = scene.start(&[0, 1]);
    scene.verify("2");
    node.refuses(
        &["volume", "create", "w", "--size", "64M"],
        "restored from a backup",
    );
    node.run(&["disk", "add", &scene.disks[2]]);
    node.run(&["volume", "create", "w", "--size", "64M"]);
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}

/// The node could not notice that the state was restored, since the only disk in service knew nothing newer.
#[test]
fn a_disk_with_data_that_no_other_disk_knows_is_not_used() {
    let scene = backed_up(&[0, 1]);
    let node = scene.start(&[1]);
    scene.fill("2");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    // The volume gets more owners than the other disk knows.
    for seed in ["3", "4", "5"] {
        let node = scene.start(&[0]);
        scene.fill(seed);
        node.refuses(&["disk", "add", &scene.disks[1]], "that no other disk has");
        assert_eq!(node.terminate(), Some(0));
    }
    let node = scene.start(&[0, 1]);
    scene.verify("5");
    let disk = &node.status()["disks"][1];
    assert_eq!(disk["state"], "failed", "{disk}");
    assert_eq!(node.terminate(), Some(0));

    // Do what the message advises.
    copy(&scene, "backup", "state");
    let node = scene.start(&[1]);
    node.run(&["disk", "replace", &scene.disks[0], &scene.disks[2]]);
    node.wait("the volume is served", |status| {
        status["volumes"][0]["socket"].is_string()
    });
    scene.verify("2");
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}

/// The owner is the one that the backup has.
#[test]
fn chunks_added_since_the_backup_are_kept() {
    let scene = backed_up(&[0, 1]);
    let node = scene.start(&[0, 1]);
    node.wait_until_healthy();
    copy(&scene, "state", "backup");
    node.run(&["volume", "resize", "v", "--size", "192M"]);
    let socket = scene.place.str("v.sock");
    let all = |what| stamps(&socket, what, "2", "150M");
    all("--fill");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "backup", "state");
    let node = scene.start(&[0, 1]);
    all("--verify-only");
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}

/// One volume was created after the backup, and another one was created and deleted.
#[test]
fn volumes_created_since_the_backup_are_kept_and_their_numbers_are_not_used_again() {
    let scene = backed_up(&[0, 1]);
    let socket = scene.place.str("w.sock");
    let bench = |what| stamps(&socket, what, "7", "8M");
    let node = scene.start(&[0, 1]);
    node.run(&["volume", "create", "w", "--size", "128M", "--socket", &socket]);
    bench("--fill");
    node.run(&["volume", "create", "gone", "--size", "64M"]);
    node.wait_until_healthy();
    node.run(&["volume", "delete", "gone"]);
    scene.fill("2");
    assert_eq!(node.terminate(), Some(0));
    copy(&scene, "state", "newer");
    copy(&scene, "backup", "state");

    // The missing disk may know further numbers.
    let node = scene.start(&[0]);
    node.refuses(
        &["volume", "create", "x", "--size", "64M"],
        "restored from a backup",
    );
    assert_eq!(node.terminate(), Some(0));

    let flag = scene.place.volume("w", "size=128M");
    for name in ["x", "y"] {
        let node = scene.start_with(&[0, 1], &["--volume", &flag]);
        scene.verify("2");
        node.run(&["volume", "create", name, "--size", "64M"]);
        node.wait_until_healthy();
        let status = node.status();
        let mut volumes = each(&status["volumes"]);
        assert!(
            volumes.all(|volume| volume["name"] != "w"),
            "an empty volume has its name"
        );
        assert!(
            status["notices"][0].as_str().unwrap().contains("hold 1 volumes"),
            "{status:#}"
        );
        assert_eq!(node.terminate(), Some(0));
    }

    copy(&scene, "newer", "state");
    let node = scene.start(&[0, 1]);
    bench("--verify-only");
    assert_eq!(node.terminate(), Some(0));
}
