//! A node by itself whose disks are full, or whose state cannot be written.

use super::common::{Node, Place, Scene, bench, fill, serve, verify};

#[test]
fn a_replica_leaves_a_full_disk_for_one_that_is_added_later() {
    let place = Place::new();
    let [a, small, c] =
        [("a", "128M"), ("small", "32M"), ("c", "128M")].map(|(name, size)| place.disk(name, size));
    let (socket, volume) = (
        place.str("v.sock"),
        place.volume("v", "size=48M,copies=2,width=1"),
    );
    let node = serve(&place, &[&a, &small], &["--volume", &volume]);
    bench(&socket, "--fill --bs 64K");
    node.wait("the small disk has had no space", |status| {
        status["volumes"][0]["state"] != "healthy"
    });
    node.run(&["disk", "add", &c]);
    node.wait_until_healthy();
    node.run(&["disk", "fail", &a]);
    bench(&socket, "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_failed_disk_is_retried_while_the_state_cannot_be_written() {
    let place = Place::new();
    let (a, socket) = (place.disk("a", "128M"), place.str("v.sock"));
    let volume = place.volume("v", "size=32M,copies=1");
    let flags = [
        "--disk",
        &a,
        "--state",
        &place.str("state"),
        "--volume",
        &volume,
        "--faults",
    ];
    let node = Node::start(&flags);
    fill(&socket, "1");
    node.kill();
    place.state_can_be_written(false);
    // The position of the disk cannot be recorded.
    let node = Node::start(&flags);
    node.run(&["disk", "fail", &a, "--force"]);
    let lock = std::fs::File::open(&a).unwrap();
    lock.lock().unwrap();
    node.refuses(&["disk", "return", &a], "in use");
    drop(lock);
    node.wait("the disk is back", |status| {
        status["disks"][0]["state"] == "online"
    });
    place.state_can_be_written(true);
    node.wait("the volume is served", |status| {
        status["volumes"][0]["socket"].is_string()
    });
    verify(&socket, "1");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_replacement_that_could_not_be_recorded_does_not_take_effect_later() {
    let scene = Scene::new();
    let node = scene.begin(&[0, 1]);
    scene.fill("1");
    node.kill();
    scene.place.state_can_be_written(false);
    let node = scene.start(&[0, 1]);
    node.run(&["disk", "fail", &scene.disks[1]]);
    node.refuses(&["disk", "replace", &scene.disks[1], "mem:256M"], "state.json");
    scene.place.state_can_be_written(true);
    node.wait("the volume is served", |status| {
        status["volumes"][0]["socket"].is_string()
    });
    assert_eq!(node.status()["disks"][2]["state"], "failed");
    node.run(&["disk", "replace", &scene.disks[1], &scene.disks[2]]);
    node.wait_until_healthy();
    scene.verify("1");
    assert_eq!(node.terminate(), Some(0));
}
