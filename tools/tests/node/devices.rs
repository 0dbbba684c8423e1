//! Disks that change their class or their size, and plain disks beside encrypted ones.

use serde_json::Value;
use unibody_harness::{Plan, each, words};

use super::common::{Node, Place, Scene, runs, serve};

fn disk<'a>(status: &'a Value, name: &str) -> &'a Value {
    each(&status["disks"])
        .find(|disk| disk["name"] == name)
        .unwrap_or(&Value::Null)
}

fn grow(path: &str, bytes: u64) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() + bytes).unwrap();
}

#[test]
fn a_new_class_moves_data_and_outlasts_the_flag() {
    let scene = Scene::new();
    let [a, b, c] = &scene.disks;
    let start = || serve(&scene.place, &[a, b, &format!("{c},class=hdd")], &[]);
    let node = start();
    node.run(&[
        "volume",
        "create",
        "v",
        "--size",
        "64M",
        "--socket",
        &scene.socket,
    ]);
    scene.fill("1");
    for wrong in ["any", "HDD", "", "hdd,domain=x"] {
        node.refuses(
            &["disk", "set", a, "--class", wrong],
            "is not the name of a class",
        );
    }
    node.refuses(&words("disk set nothing --class hdd"), "no disk nothing");
    node.run(&["disk", "set", a, "--class", "slow"]);
    node.run(&["disk", "set", c, "--class", "ssd"]);
    node.wait("the data has left", |status| {
        disk(status, a)["free"] == disk(status, a)["capacity"]
    });
    node.kill();
    let node = start();
    let status = node.status();
    assert_eq!(
        [a, b, c].map(|name| &disk(&status, name)["class"]),
        ["slow", "ssd", "ssd"]
    );
    scene.verify("1");
}

#[test]
fn a_cluster_keeps_a_class_and_names_grown_and_plain_disks() {
    let mut cluster = Plan::with(&[]).start(2, 2);
    let name = cluster.disk(2);
    cluster.run(1, &["disk", "set", &name, "--class", "hdd"]);
    cluster.kill(2);
    grow(&name, 1 << 30);
    cluster.restart(2);
    let status = cluster.wait(1, "it is in service", |status| {
        disk(status, &name)["state"] == "online"
    });
    assert_eq!(disk(&status, &name)["class"], "hdd");
    cluster.run(
        1,
        &[
            "disk",
            "add",
            &cluster.str("e.img"),
            "--format-first",
            "--encrypt",
            "--size=64M",
        ],
    );
    let warnings = cluster.status(1)["warnings"].to_string();
    assert!(
        warnings.contains("on node n2 has grown by 1") && warnings.contains("and 1 more are not encrypted"),
        "{warnings}"
    );
}

#[test]
fn the_room_of_a_grown_device_is_named_and_can_be_used() {
    let scene = Scene::new();
    let (node, a) = (scene.begin(&[0, 1]), &scene.disks[0]);
    scene.fill("1");
    grow(a, 256 << 20);
    node.wait("the growth is seen", |status| {
        disk(status, a)["grown_by"] == 256 << 20
    });
    assert!(node.run(&["status"]).contains("has grown by 256"));
    node.run(&["disk", "fail", a]);
    runs(&["disk", "format", a, "--force"]);
    node.run(&["disk", "replace", a, a]);
    node.wait_until_healthy();
    let status = node.status();
    assert!(
        disk(&status, a)["capacity"].as_u64() > Some(450 << 20) && !status.to_string().contains("grown"),
        "{status}"
    );
    scene.verify("1");
}

#[test]
fn a_new_disk_among_encrypted_ones_is_encrypted_or_refused() {
    let place = Place::new();
    let a = place.str("a");
    runs(&["disk", "format", &a, "--size=64M", "--encrypt"]);
    grow(&a, 64 << 20);
    let node = serve(&place, &[&a], &[]);
    assert!(node.run(&["status"]).contains("--force --encrypt"));
    node.run(&["disk", "add", &place.str("b"), "--format-first", "--size=64M"]);
    assert_eq!(encrypted(&node), [true; 2]);
    runs(&["disk", "format", &place.str("c"), "--size=64M", "--plain"]);
    node.refuses(&["disk", "add", &place.str("c")], "without --plain");
}

fn encrypted(node: &Node) -> Vec<bool> {
    each(&node.status()["disks"])
        .map(|disk| disk["encrypted"] == true)
        .collect()
}

#[test]
fn only_new_disks_follow_the_export_of_a_recovery_key() {
    let (place, elsewhere) = (Place::new(), Place::new());
    let [old, new, plain] = ["old", "new", "plain"].map(|name| place.str(name));
    runs(&["disk", "format", &old, &new, "--size=64M"]);
    runs(&["disk", "format", &plain, "--size=64M", "--plain"]);
    let node = serve(&place, &[&old], &[]);
    node.run(&["cluster", "recovery-key"]);
    node.run(&["disk", "add", &plain]);
    node.run(&["disk", "add", &new]);
    assert_eq!(encrypted(&node), [false, false, true]);

    let (foreign, socket) = (elsewhere.disk("d", "64M"), elsewhere.str("v.sock"));
    let other = serve(&elsewhere, &[&foreign], &[]);
    other.run(&[
        "volume",
        "create",
        "v",
        "--size=16M",
        "--copies=1",
        "--socket",
        &socket,
    ]);
    super::common::fill(&socket, "1");
    drop(other);
    node.refuses(&["disk", "add", &foreign], "");
    assert!(runs(&["disk", "verify", &foreign]).contains("4096 blocks"));

    drop(node);
    assert_eq!(
        encrypted(&serve(&place, &[&old, &plain, &new], &[])),
        [false, false, true]
    );
}
