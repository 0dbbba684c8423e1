//! Discards and deletions make room on full disks.

use unibody_harness::{each, is_coded, stamps, taken, words};

use super::common::{Node, Place, runs, serve};
use crate::client::Client;

/// A node with three disks of 32 MiB.
struct Scene {
    node: Node,
    place: Place,
    disks: [String; 3],
}

impl Scene {
    fn new() -> Self {
        let place = Place::new();
        let disks = ["a", "b", "c"].map(|name| place.disk(name, "32M"));
        let node = serve(&place, &disks.each_ref().map(String::as_str), &[]);
        Scene { node, place, disks }
    }

    fn run(&self, line: &str) {
        self.node.run(&words(line));
    }

    /// Makes a volume, and returns its socket.
    fn create(&self, name: &str, flags: &str) -> String {
        let socket = self.place.str(&format!("{name}.sock"));
        self.run(&format!("volume create {name} {flags} --socket {socket}"));
        socket
    }

    /// Makes a volume of 32 MiB whose first half is in stripes.
    fn create_coded(&self) -> String {
        let socket = self.create("v", "--size 32M --code 2+1 --cold-after 1");
        stamps(&socket, "--fill", "1", "16M");
        self.node.wait("it is coded", |status| is_coded(status, "v", 16));
        self.wait_taken(24 << 20);
        socket
    }

    /// Writes to another volume until no disk takes any more.
    fn fill_up(&self) -> u64 {
        let socket = self.create("filler", "--size 64M --copies 3");
        let mut client = Client::connect(socket.as_ref(), 1, 1 << 20).unwrap();
        let is_refused = |mib: u64| {
            client.write(mib << 20, 0, 1 << 20, 0);
            client.finish(1).is_err()
        };
        assert!((0..64).any(is_refused));
        drop(client);
        self.node.wait("no volume is in use", |status| {
            each(&status["volumes"]).all(|volume| volume["counters"]["connected"] == 0)
        });
        self.node.wait("only the reserves are free", |status| {
            each(&status["disks"]).all(|disk| disk["free"].as_u64() <= Some(512 << 10))
        });
        taken(&self.node.status()).iter().sum()
    }

    fn wait_taken(&self, bytes: u64) {
        self.node.wait(&format!("{bytes} bytes are taken"), |status| {
            taken(status).iter().sum::<u64>() == bytes
        });
    }

    fn end(self) {
        assert_eq!(self.node.terminate(), Some(0));
        self.disks
            .iter()
            .for_each(|disk| _ = runs(&["disk", "verify", disk]));
    }
}

fn discard(socket: &str, mib: u64) {
    let mut client = Client::connect(socket.as_ref(), 1, 4096).unwrap();
    client.discard(0, mib << 20, 0);
    client.finish(1).unwrap();
}

#[test]
fn the_last_discard_of_an_idle_volume_is_freed() {
    let scene = Scene::new();
    let socket = scene.create("v", "--size 8M");
    stamps(&socket, "--fill", "1", "8M");
    discard(&socket, 8);
    scene.wait_taken(0);
    scene.end();
}

#[test]
fn data_from_before_a_code_is_overwritten_and_discarded_in_place() {
    let scene = Scene::new();
    let socket = scene.create("v", "--size 20M");
    for codes in [&["2+1", "off"][..], &["2+1"]] {
        stamps(&socket, "--fill", "1", "20M");
        codes
            .iter()
            .for_each(|code| scene.run(&format!("volume set v --code {code}")));
        stamps(&socket, "--fill", "2", "10M");
        stamps(&socket, "--verify-only", "2", "10M");
        discard(&socket, 20);
        scene.wait_taken(0);
    }
    scene.end();
}

#[test]
fn stripes_are_freed_on_disks_that_another_volume_has_filled() {
    let scene = Scene::new();
    let socket = scene.create_coded();
    let full = scene.fill_up();
    discard(&socket, 32);
    scene.wait_taken(full - (24 << 20));
    scene.end();
}

#[test]
fn without_a_disk_mirrors_are_freed_at_once_and_stripes_at_its_return() {
    let scene = Scene::new();
    let socket = scene.create_coded();
    let other = scene.create("w", "--size 32M --code 2+1 --cold-after 1");
    scene
        .node
        .wait("it has columns", |status| is_coded(status, "w", 0));
    scene.run(&format!("disk fail {}", scene.disks[0]));
    let before = taken(&scene.node.status()).iter().sum();
    stamps(&other, "--fill", "1", "8M");
    discard(&other, 32);
    scene.wait_taken(before);
    discard(&socket, 4);
    scene.run(&format!("disk return {}", scene.disks[0]));
    scene.wait_taken(18 << 20);
    scene.node.wait_until_healthy();
    scene.end();
}

#[test]
fn snapshots_and_volumes_are_deleted_on_full_disks() {
    let scene = Scene::new();
    let socket = scene.create("v", "--size 4M --copies 3");
    stamps(&socket, "--fill", "1", "4M");
    scene.run("snapshot create v old");
    stamps(&socket, "--fill", "2", "4M");
    let full = scene.fill_up();
    scene.run("snapshot delete v old");
    scene.wait_taken(full - (12 << 20));
    scene.run("volume delete filler");
    scene.wait_taken(12 << 20);
    scene.fill_up();
    scene.run("volume delete filler");
    scene.wait_taken(12 << 20);
    stamps(&socket, "--verify-only", "2", "4M");
    scene.end();
}
