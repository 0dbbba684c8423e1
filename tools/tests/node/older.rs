//! Disks are replaced by older copies of themselves.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

use super::common::{Node, Scene};

/// Two disks with a mirrored volume, and an older copy of the first disk. The volume has the data of seed 1 in the
/// copy, and that of seed 2 on the disks. The node was killed.
struct Mixed {
    scene: Scene,
    older: String,
}

impl Mixed {
    fn new() -> Self {
        let scene = Scene::new();
        let node = scene.begin(&[0, 1]);
        scene.fill("1");
        assert_eq!(node.terminate(), Some(0));
        let older = scene.place.str("older.img");
        fs::copy(&scene.disks[0], &older).unwrap();
        let node = scene.start(&[0, 1]);
        scene.fill("2");
        node.kill();
        Mixed { scene, older }
    }

    /// Replaces the first disk by its older copy, and removes the other one.
    fn mix_up(&self) {
        let Scene { place, disks, .. } = &self.scene;
        fs::rename(&self.older, &disks[0]).unwrap();
        fs::rename(&disks[1], place.path("away.img")).unwrap();
    }

    /// Returns the other disk.
    fn return_newer(&self) {
        let Scene { place, disks, .. } = &self.scene;
        fs::rename(place.path("away.img"), &disks[1]).unwrap();
    }
}

fn wait_for_older_copy(node: &Node) {
    node.wait("the older copy is found", |status| {
        status["disks"][0]["state"] == "older" && status["volumes"][0]["state"] != "healthy"
    });
}

#[test]
fn an_older_copy_of_a_disk_is_rebuilt_from_the_newer_one() {
    let mixed = Mixed::new();
    mixed.mix_up();
    let scene = &mixed.scene;
    let [a, b, _] = &scene.disks;
    let image = fs::read(a).unwrap();
    for _ in 0..3 {
        let node = scene.start(&[0]);
        wait_for_older_copy(&node);
        node.kill();
    }
    assert!(
        fs::read(a).unwrap() == image,
        "the older copy must not be written"
    );

    mixed.return_newer();
    let node = scene.start(&[0, 1]);
    node.refuses(&["disk", "return", b, "--older"], "not an older copy");
    scene.verify("2");
    node.wait_until_healthy();
    // Read only from the disk that was the older copy.
    node.run(&["disk", "fail", b]);
    scene.verify("2");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn an_operator_can_accept_an_older_copy_and_newer_disks_follow_it() {
    let mixed = Mixed::new();
    mixed.mix_up();
    let scene = &mixed.scene;
    let node = scene.start(&[0]);
    wait_for_older_copy(&node);
    let name = scene.disks[0].as_str();
    node.refuses(&["disk", "return", name], "older copy");
    node.run(&["disk", "return", name, "--older"]);
    scene.verify("1");
    scene.fill("3");
    node.kill();

    // The newer disk returns after all. Its data does not count any more.
    mixed.return_newer();
    let node = scene.start(&[0, 1]);
    node.wait_until_healthy();
    scene.verify("3");
    node.run(&["disk", "fail", name]);
    scene.verify("3");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_copy_since_the_last_opening_is_detected_without_the_file_of_positions() {
    let scene = Scene::new();
    let (node, older) = (scene.begin(&[0, 1]), scene.place.path("older.img"));
    scene.fill("1");
    copy_while_running(&node, &scene.disks[0], &older);
    scene.fill("2");
    assert_eq!(node.terminate(), Some(0));
    fs::rename(older, &scene.disks[0]).unwrap();
    fs::remove_file(scene.place.path("state/positions.json")).unwrap();

    let node = scene.start(&[0]);
    wait_for_older_copy(&node);
    node.kill();
    let node = scene.start(&[0, 1]);
    scene.verify("2");
    node.wait_until_healthy();
}

/// The copy passes for the disk unless a position is recorded before the kill. The data must be right either way.
#[test]
fn a_recent_copy_does_not_hide_what_was_written_after_a_discard() {
    let scene = Scene::new();
    let (node, older) = (scene.begin(&[0, 1]), scene.place.path("older.img"));
    node.run(&["snapshot", "create", "v", "s"]);
    scene.fill("1");
    node.run(&["snapshot", "delete", "v", "s"]);
    assert_eq!(node.terminate(), Some(0));
    let node = scene.start(&[0, 1]);
    scene.verify("1");
    copy_while_running(&node, &scene.disks[0], &older);
    let mut client = crate::client::Client::connect(scene.socket.as_ref(), 1, 4096).unwrap();
    client.discard(0, 16 << 20, 0);
    client.finish(1).unwrap();
    drop(client);
    scene.fill("2");
    node.kill();
    fs::rename(older, &scene.disks[0]).unwrap();
    let _node = scene.start(&[0, 1]);
    scene.verify("2");
}

/// Copies a disk of a running node, as a snapshot of its device does.
fn copy_while_running(node: &Node, disk: &str, to: &std::path::Path) {
    let pid = Pid::from_raw(node.pid() as i32).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    // The kernel completes the writes that the node has submitted.
    std::thread::sleep(std::time::Duration::from_millis(200));
    fs::copy(disk, to).unwrap();
    kill_process(pid, Signal::CONT).unwrap();
}
