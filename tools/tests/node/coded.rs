//! Coded volumes and classes of disks on a node by itself.
//!
//! `coded.bin` has the directory of a node with disks of format 4, and a stripe of 4+2 that is partly overwritten.

use serde_json::Value;
use unibody_harness::{each, is_coded, stamps, taken, words};

use super::archive::unpack;
use super::common::{Node, Place, fill, runs, serve, verify};
use crate::client::Client;

/// A node with a disk of 256 MiB for each of these classes.
struct Scene {
    node: Node,
    place: Place,
    disks: Vec<String>,
}

impl Scene {
    fn new(classes: &[&str]) -> Self {
        let place = Place::new();
        let disks: Vec<_> = (0..classes.len())
            .map(|n| place.disk(&format!("{n}.img"), "256M"))
            .collect();
        let specs: Vec<_> = disks
            .iter()
            .zip(classes)
            .map(|(disk, class)| format!("{disk},class={class}"))
            .collect();
        let node = serve(&place, &specs.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
        Scene { node, place, disks }
    }

    fn run(&self, line: &str) -> String {
        self.node.run(&words(line))
    }

    /// Runs a command that makes a volume. Returns its socket.
    fn make(&self, line: &str) -> String {
        let socket = self.place.str(&format!("{}.sock", words(line)[1]));
        self.run(&format!("{line} --socket {socket}"));
        socket
    }

    fn wait_coded(&self, name: &str, mib: u64) {
        self.node
            .wait("it is coded", |status| is_coded(status, name, mib));
    }

    /// Waits until so many MiB are taken on these disks together.
    fn wait_taken(&self, disks: std::ops::Range<usize>, mib: u64) {
        self.node.wait(&format!("{mib} MiB are taken"), |status| {
            taken(status)[disks.clone()].iter().sum::<u64>() == mib << 20
        });
    }

    fn end(self) {
        assert_eq!(self.node.terminate(), Some(0));
        self.disks
            .iter()
            .for_each(|disk| _ = runs(&["disk", "verify", disk]));
    }
}

fn device_reads(status: &Value) -> u64 {
    each(&status["disks"])
        .filter_map(|disk| disk["counters"]["reads"].as_u64())
        .sum()
}

#[test]
fn each_scheme_takes_its_space_and_survives_its_failures() {
    let scene = Scene::new(&["ssd"; 6]);
    let socket = scene.make("volume create v --size 256M");
    fill(&socket, "1");
    for (code, mib, failures) in [("4+1", 20, 1), ("4+2", 24, 2), ("2+1", 24, 1)] {
        scene.run(&format!("volume set v --code {code} --cold-after 1"));
        scene.wait_coded("v", 16);
        scene.wait_taken(0..6, mib);
        // The owner polls the disks for these figures.
        scene.node.wait("the volume shows its space", |status| {
            let volume = &status["volumes"][0];
            volume["layout"]["survives"] == failures && volume["coded"]["on_disks"] == mib << 20
        });
        assert!(scene.run("volume verify v").contains("no parity is wrong"));
        assert!(scene.run("volume list").contains(code));
        for disks in scene.disks.chunks(failures) {
            disks
                .iter()
                .for_each(|disk| _ = scene.run(&format!("disk fail {disk}")));
            verify(&socket, "1");
            disks
                .iter()
                .for_each(|disk| _ = scene.run(&format!("disk return {disk}")));
            scene.node.wait_until_healthy();
        }
    }
    assert!(scene.node.status()["volumes"][0]["counters"]["blocks_decoded"].as_u64() > Some(4096));
    scene.run("volume set v --code off");
    scene.wait_taken(0..6, 32);
    verify(&socket, "1");
    scene.end();
}

#[test]
fn one_trim_frees_the_stripes_of_a_snapshot_when_that_is_deleted() {
    let scene = Scene::new(&["ssd"; 3]);
    let socket = scene.make("volume create v --size 128M --code 2+1 --cold-after 1");
    fill(&socket, "1");
    scene.wait_coded("v", 16);
    scene.run("snapshot create v monday");
    let mut client = Client::connect(socket.as_ref(), 1, 4096).unwrap();
    client.discard(8 << 20, 8 << 20, 0);
    client.finish(1).unwrap();
    drop(client);
    scene.run("snapshot create v tuesday");
    scene.run("snapshot delete v monday");
    scene.wait_taken(0..3, 12);
    stamps(&socket, "--verify-only", "1", "8M");
    scene.end();
}

/// The base has these flags and 65 extents of data, which take so many slots.
fn trim_a_clone(flags: &str, slots: u64) {
    const EXTENT: usize = 64 << 10;
    let connect = |socket: &str| Client::connect(socket.as_ref(), 1, EXTENT).unwrap();
    let paint = |socket: &str, extents: u64, byte: u8| {
        let mut client = connect(socket);
        client.memory(0, EXTENT).fill(byte);
        for extent in 0..extents {
            client.write(extent << 16, 0, EXTENT, 0);
            client.finish(1).unwrap();
        }
    };
    let wait_stripes = |scene: &Scene, stripes: u64| {
        scene.node.wait(&format!("{stripes} stripes are left"), |status| {
            is_coded(status, "w", 4) && taken(status).iter().sum::<u64>() == (slots + 3 * stripes) << 16
        });
    };
    let mut scene = Scene::new(&["ssd"; 3]);
    // The base's data ends in the middle of the 33rd stripe.
    let base = scene.make(&format!("volume create v --size 128M --stripe-unit 1M{flags}"));
    paint(&base, 65, 1);
    scene.node.wait("the base is at rest", |status| {
        taken(status).iter().sum::<u64>() == slots << 16
    });
    scene.run("snapshot create v old");
    scene.run("volume clone v w --snapshot old");
    let socket = scene.make("volume attach w");
    scene.run("volume set w --code 2+1 --cold-after 1");
    paint(&socket, 256, 2);
    wait_stripes(&scene, 128);

    // The zeros of these two stripes hide data, so they have to stay.
    let mut client = connect(&socket);
    client.zero(62 << 16, 4 << 16, 0);
    client.finish(1).unwrap();
    client.discard(0, 8 << 20, 0);
    client.finish(1).unwrap();
    wait_stripes(&scene, 33 + 64);

    scene.run("snapshot create w monday");
    client.discard(8 << 20, 8 << 20, 0);
    client.finish(1).unwrap();
    drop(client);
    scene.run("snapshot create w tuesday");
    // The next owner has to ask the base again.
    assert_eq!(scene.node.terminate(), Some(0));
    let specs = [0, 1, 2].map(|n: usize| format!("{},class=ssd", scene.disks[n]));
    scene.node = serve(&scene.place, &specs.each_ref().map(String::as_str), &[]);
    scene.wait_coded("w", 0);
    scene.run("snapshot delete w monday");
    wait_stripes(&scene, 33);

    let mut client = connect(&socket);
    for extent in 0..256u64 {
        client.read(extent << 16, 0, EXTENT, 0);
        client.finish(1).unwrap();
        let expected: u8 = if extent < 62 { 2 } else { 0 };
        let is_right = client.memory(0, EXTENT).iter().all(|&byte| byte == expected);
        assert!(is_right, "extent {extent}");
    }
    drop(client);
    scene.end();
}

#[test]
fn a_read_is_one_device_read_and_trims_and_deletions_free_stripes() {
    let scene = Scene::new(&["ssd"; 3]);
    let socket = scene.make("volume create v --size 128M --code 2+1 --cold-after 1");
    fill(&socket, "1");
    scene.wait_coded("v", 16);
    let before = device_reads(&scene.node.status());
    verify(&socket, "1");
    scene.node.wait("each extent was read once", |status| {
        device_reads(status) == before + 256
    });
    let mut client = Client::connect(socket.as_ref(), 1, 4096).unwrap();
    client.discard(8 << 20, 8 << 20, 0);
    client.finish(1).unwrap();
    drop(client);
    scene.wait_taken(0..3, 12);
    stamps(&socket, "--verify-only", "1", "8M");
    super::snapshots::when_unused(&scene.node, &words("volume delete v"));
    scene.wait_taken(0..3, 0);
    scene.end();
}

/// Without them a fast writer fills the disks with mirrors.
#[test]
fn a_new_volume_has_its_columns_before_its_first_write() {
    let scene = Scene::new(&["ssd"; 3]);
    fill(&scene.make("volume create v --size 128M --code 2+1"), "1");
    let notes = scene.node.status()["volumes"][0]["layout"]["notes"].to_string();
    assert!(!notes.contains("not coded"), "{notes}");
}

#[test]
fn data_lies_in_its_class_and_follows_a_change() {
    let scene = Scene::new(&["nvme", "ssd", "ssd", "hdd", "hdd", "hdd"]);
    for (flags, why) in [
        ("--class tape", "use nvme or ssd or hdd or any"),
        ("--class nvme", "there are only 1"),
        ("--code 4+1 --cold-class hdd", "use 2+1"),
        ("--code 3+1", "use 2+1, 4+1 or 4+2"),
        ("--code 4+2 --copies 2", "leave out --copies"),
        ("--cold-class hdd", "add --code"),
    ] {
        scene
            .node
            .refuses(&words(&format!("volume create v --size 128M {flags}")), why);
    }
    let socket = scene.make("volume create v --size 128M");
    assert_eq!(scene.node.status()["volumes"][0]["layout"]["class"], "ssd");
    fill(&socket, "1");
    scene.wait_taken(1..3, 32);
    scene.run("volume set v --class hdd");
    scene.wait_taken(3..6, 32);
    scene.wait_taken(0..3, 0);
    scene.run("volume set v --class ssd --code 2+1 --cold-class hdd --cold-after 1");
    scene.wait_coded("v", 16);
    scene.wait_taken(3..6, 24);
    scene.wait_taken(0..3, 0);
    verify(&socket, "1");
    scene.run("volume set v --cold-after 3600");
    fill(&socket, "2");
    scene.wait_taken(1..3, 32);
    scene.node.wait("mirrors are advised", |status| {
        status["volumes"][0]["layout"]["notes"]
            .to_string()
            .contains("--code off")
    });
    scene.end();
}

fn start_fixture(place: &Place) -> Node {
    let disks = [0, 1, 2, 3, 4, 5].map(|n| place.str(&format!("{n}.img")));
    serve(
        place,
        &disks.each_ref().map(String::as_str),
        &[
            "--volume",
            &place.volume("v", "size=64M,width=1,code=4+2,cold-after=1"),
        ],
    )
}

/// A stripe whose blocks all differ, and pack well.
fn content() -> Vec<u8> {
    (1..=64u8)
        .flat_map(|block| [block.wrapping_mul(37); 4096])
        .collect()
}

#[test]
fn the_first_stripes_are_read_and_decoded() {
    let place = Place::new();
    unpack(include_bytes!("coded.bin"), &place.path(""));
    let (node, mut expected) = (start_fixture(&place), content());
    expected.copy_within(..4096, 4096);
    let mut client = Client::connect(&place.path("v.sock"), 1, 256 << 10).unwrap();
    for pair in [0, 2, 4] {
        node.wait_until_healthy();
        let disks = [pair, pair + 1].map(|n| place.str(&format!("{n}.img")));
        disks
            .iter()
            .for_each(|disk| _ = node.run(&["disk", "fail", disk]));
        client.memory(0, 256 << 10).fill(0);
        client.read(0, 0, 256 << 10, 0);
        client.finish(1).unwrap();
        assert!(client.memory(0, 256 << 10) == expected, "without {disks:?}");
        disks
            .iter()
            .for_each(|disk| _ = node.run(&["disk", "return", disk]));
    }
}

mod slow {
    use super::*;

    #[test]
    fn one_trim_frees_the_stripes_of_a_clone_where_its_base_has_no_data() {
        trim_a_clone("", 2 * 65);
    }

    #[test]
    fn one_trim_frees_the_stripes_of_a_clone_of_a_coded_base() {
        trim_a_clone(" --code 2+1 --cold-after 1", 3 * 32 + 2);
    }

    #[test]
    fn snapshots_clones_and_backups_have_the_data_of_stripes() {
        let scene = Scene::new(&["ssd"; 4]);
        std::fs::write(scene.place.path("password"), "secret").unwrap();
        let to = format!(
            "--repository {} --password-file {}",
            scene.place.str("repository"),
            scene.place.str("password")
        );
        let socket = scene.make("volume create v --size 128M --code 2+1 --cold-after 1");
        fill(&socket, "1");
        scene.wait_coded("v", 16);
        scene.run(&format!("backup create v {to}"));
        scene.run("snapshot create v old");
        scene.run("volume clone v w --snapshot old");
        let clone = scene.make("volume attach w");
        // What lies beyond the snapshot's data is coded too, and the next backup has to find it there.
        stamps(&socket, "--fill", "2", "64M");
        scene.wait_coded("v", 40);
        scene.run(&format!("backup create v {to}"));
        let restored = scene.make(&format!(
            "backup restore v --name x --code 2+1 --cold-after 1 {to}"
        ));
        scene.wait_coded("x", 64);
        let new = scene.place.disk("new.img", "256M");
        for command in [
            format!("disk fail {}", scene.disks[0]),
            format!("disk replace {} {new}", scene.disks[0]),
            format!("disk fail {}", scene.disks[1]),
        ] {
            scene.run(&command);
            if command.contains("replace") {
                scene.node.wait("all is rebuilt", |status| {
                    each(&status["volumes"]).all(|volume| volume["state"] == "healthy")
                });
            }
            verify(&clone, "1");
            for socket in [&socket, &restored] {
                stamps(socket, "--verify-only", "2", "64M");
            }
        }
    }

    #[test]
    fn more_is_written_than_mirrors_would_hold() {
        let scene = Scene::new(&["ssd"; 5]);
        let socket = scene.make("volume create v --size 1280M --code 4+1");
        stamps(&socket, "--fill", "1", "768M");
        stamps(&socket, "--verify-only", "1", "768M");
        scene.node.wait_until_healthy();
        scene.end();
    }
}
