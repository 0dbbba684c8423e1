//! A node recognises its disks by their contents, even if they have other paths or appear late.

use std::path::Path;
use std::process::Command;

use unibody_harness::{each, skip};

use super::common::{Node, Place, Scene, fails, fill, verify};

fn swap(a: &str, b: &str) {
    let aside = format!("{a}.aside");
    std::fs::rename(a, &aside).unwrap();
    std::fs::rename(b, a).unwrap();
    std::fs::rename(aside, b).unwrap();
}

/// The kernel may swap `/dev/sda` and `/dev/sdb` at a reboot. This has to work with and without named failure domains,
/// and for disks that a command has added.
#[test]
fn disks_are_recognised_after_their_paths_are_swapped() {
    for (domains, added) in [
        (["", ""], false),
        ([",domain=a", ",domain=b"], false),
        (["", ""], true),
    ] {
        let place = Place::new();
        let paths = ["sda", "sdb"].map(|name| place.disk(name, "256M"));
        let [a, b] = [0, 1].map(|n| format!("{}{}", paths[n], domains[n]));
        let (state, socket) = (place.str("state"), place.str("v.sock"));
        let spare = place.disk("spare", "64M");
        let named: &[&str] = match added {
            true => &["--disk", &spare],
            false => &["--disk", &a, "--disk", &b],
        };
        let start = || Node::start(&[named, &["--state", &state]].concat());
        let node = start();
        if added {
            node.run(&["disk", "add", &a]);
            node.run(&["disk", "add", &b]);
        }
        node.run(&["volume", "create", "v", "--size", "64M", "--socket", &socket]);
        fill(&socket, "1");
        assert_eq!(node.terminate(), Some(0));
        for seed in ["1", "2"] {
            swap(&paths[0], &paths[1]);
            let node = start();
            node.wait("all disks are online", |status| {
                each(&status["disks"]).all(|disk| disk["state"] == "online")
                    && status["volumes"][0]["state"] == "healthy"
            });
            verify(&socket, seed);
            fill(&socket, "2");
            assert_eq!(node.terminate(), Some(0));
        }
    }
}

/// A disk, or even all disks of a node, may appear only after the node's start. Guests only have to wait.
#[test]
fn disks_that_appear_late_are_found() {
    let scene = Scene::new();
    let Scene { place, state, .. } = &scene;
    let disks = &scene.disks[..2];
    let node = scene.begin(&[0, 1]);
    scene.fill("1");
    let instance = |state: &str| {
        let text = std::fs::read_to_string(format!("{state}/state.json")).unwrap();
        let at = text.find("\"instance\"").unwrap();
        text[at..at + 45].to_owned()
    };
    assert_eq!(node.terminate(), Some(0));
    let before = instance(state);
    let away = [0, 1].map(|disk| format!("{}.away", disks[disk]));
    for (disk, away) in disks.iter().zip(&away) {
        std::fs::rename(disk, away).unwrap();
    }
    let node = scene.start(&[0, 1]);
    let status = node.status();
    assert_eq!(status["disks"][0]["state"], "failed", "{status}");
    for (disk, away) in disks.iter().zip(&away) {
        std::fs::rename(away, disk).unwrap();
    }
    node.wait_until_healthy();
    scene.verify("1");
    assert_eq!(node.terminate(), Some(0));
    assert_eq!(
        instance(state),
        before,
        "a guest would see the volume as another disk"
    );
    // There has never been a disk at this path.
    let typo = place.str("typo");
    assert!(fails(&["serve", "--disk", &typo, "--state", state]).contains("typo"));
}

#[test]
fn paths_of_disks_may_have_colons() {
    let place = Place::new();
    let by_path = "pci-0000:00:1f.2-ata-";
    let [a, b, c] = ["1", "2", "3"].map(|n| place.disk(&format!("{by_path}{n}"), "256M"));
    let file = place.str("node.toml");
    std::fs::write(
        &file,
        format!("disks = [{a:?}]\nstate = {:?}\n", place.str("state")),
    )
    .unwrap();
    let control = place.str("state/control.sock");
    let node = Node::start(&["--config", &file, "--control", &control]);
    node.run(&["disk", "add", &b]);
    node.run(&["volume", "create", "v", "--size", "64M"]);
    node.run(&["disk", "fail", &b]);
    node.run(&["disk", "return", &b]);
    node.wait_until_healthy();
    node.run(&["disk", "fail", &b]);
    node.run(&["disk", "replace", &b, &c]);
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}

/// A loop device for a file. It is removed when this is dropped.
pub(crate) struct Loop(pub(crate) String);

impl Loop {
    /// `None` if this machine has no loop devices.
    pub(crate) fn new(file: &str) -> Option<Self> {
        let made = Command::new("losetup")
            .args(["--find", "--show", file])
            .output()
            .ok()?;
        let device = String::from_utf8(made.stdout).ok()?.trim().to_owned();
        (made.status.success() && Path::new(&device).exists()).then_some(Loop(device))
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        Command::new("losetup").args(["--detach", &self.0]).status().ok();
    }
}

/// The named path leads to another disk or does not exist, and the kernel has another name for the disk.
#[test]
fn a_device_is_found_under_another_name() {
    let place = Place::new();
    let [a, b, other] = ["a", "b", "other"].map(|name| place.disk(name, "256M"));
    std::fs::write(&other, vec![7; 1 << 20]).unwrap();
    let Some(device) = Loop::new(&b) else {
        return skip("it needs loop devices");
    };
    let (state, socket, sdb) = (place.str("state"), place.str("v.sock"), place.str("sdb"));
    let leads_to = |target: &str| {
        std::fs::remove_file(&sdb).ok();
        std::os::unix::fs::symlink(target, &sdb).unwrap();
    };
    let flags = ["--disk", &a, "--disk", &sdb, "--state", &state];
    leads_to(&device.0);
    let node = Node::start(&flags);
    node.run(&["volume", "create", "v", "--size", "64M", "--socket", &socket]);
    fill(&socket, "1");
    // Programs that change partitions, like udev, are not blocked by a disk in use. Another node is.
    let lock = ["--nonblock", "--shared", &device.0, "true"];
    assert!(Command::new("flock").args(lock).status().unwrap().success());
    assert!(fails(&["disk", "verify", &device.0]).contains("in use"));
    assert_eq!(node.terminate(), Some(0));
    for target in [&other, "/nowhere"] {
        leads_to(target);
        for _ in 0..2 {
            let node = Node::start(&flags);
            node.wait("the device is found", |status| {
                status["volumes"][0]["state"] == "healthy" && status["disks"].as_array().unwrap().len() == 2
            });
            verify(&socket, "1");
            assert_eq!(node.terminate(), Some(0));
        }
    }
}

#[test]
fn a_renamed_volume_keeps_its_socket_also_over_a_restart() {
    let place = Place::new();
    let (disk, state, socket) = (place.disk("a", "256M"), place.str("state"), place.str("v.sock"));
    let flag = format!("flagged,size=16M,copies=1,socket={}", place.str("f.sock"));
    let start = || Node::start(&["--disk", &disk, "--state", &state, "--volume", &flag]);
    let node = start();
    node.run(&[
        "volume",
        "create",
        "v",
        "--size=64M",
        "--copies=1",
        "--socket",
        &socket,
    ]);
    fill(&socket, "1");
    node.wait("the client has left", |status| {
        each(&status["volumes"]).all(|volume| volume["counters"]["connected"] == 0)
    });
    node.run(&["volume", "rename", "v", "w"]);
    verify(&socket, "1");
    node.refuses(&["volume", "rename", "flagged", "x"], "--volume");
    assert_eq!(node.terminate(), Some(0));
    let node = start();
    verify(&socket, "1");
    node.refuses(&["volume", "delete", "v"], "there is no volume v");
}
