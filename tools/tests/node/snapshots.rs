//! Snapshots, restores, clones and images on a node by itself.
//!
//! `snapshots.bin` has a node of disk format 2 and control format 12.
//! The four writes of [`PAINTED`] were followed by a snapshot, another one, a restore of the first, and a clone.

use std::path::Path;

use serde_json::Value;
use unibody_harness::{core_flag, each, fake_clock, program, skip};

use super::archive::{pack, unpack};
use super::common::{Node, Place, Scene, create_unmirrored, runs, serve};
use crate::client::Client;

const MIB: usize = 1 << 20;

/// Writes a byte to a range of a volume and flushes, and does the same to a model of it.
fn paint(socket: &str, model: &mut [u8], at: usize, len: usize, byte: u8) {
    let mut client = Client::connect(Path::new(socket), 2, MIB).unwrap();
    for at in (at..at + len)
        .step_by(MIB)
        .map(|from| from..(at + len).min(from + MIB))
    {
        client.memory(0, MIB).fill(byte);
        match byte {
            0 => client.zero(at.start as u64, at.len() as u64, 0),
            _ => client.write(at.start as u64, 0, at.len(), 0),
        }
        client.finish(1).unwrap();
    }
    client.flush(0);
    client.finish(1).unwrap();
    model[at..at + len].fill(byte);
}

/// Checks a volume, or one of its snapshots.
#[track_caller]
fn check(place: &Place, node: &Node, volume: &[&str], model: &[u8]) {
    let file = place.str("out.raw");
    node.run(&[&["volume", "export", volume[0], &file, "--force"], &volume[1..]].concat());
    let bytes = std::fs::read(file).unwrap();
    assert_eq!(bytes.len(), model.len());
    if bytes != model {
        let at = bytes
            .iter()
            .zip(model)
            .position(|(found, wanted)| found != wanted)
            .unwrap();
        panic!("{volume:?} has {} at {at}, not {}", bytes[at], model[at]);
    }
}

/// Runs a command once the node has noticed that the last client is gone.
pub(super) fn when_unused(node: &Node, arguments: &[&str]) {
    let is_unused = |volume: &Value| volume["counters"]["connected"].as_u64().unwrap_or(0) == 0;
    node.wait("no volume is in use", |status| {
        each(&status["volumes"]).all(is_unused)
    });
    node.run(arguments);
}

fn list(node: &Node, name: &str) -> Value {
    node.json(&["snapshot", "list", name])
}

/// The bytes that all disks use.
fn used(status: &Value) -> u64 {
    let used = |disk: &Value| disk["capacity"].as_u64().unwrap() - disk["free"].as_u64().unwrap();
    each(&status["disks"]).map(used).sum()
}

fn disk_format(path: &str) -> u8 {
    let mut head = [0; 9];
    std::io::Read::read_exact(&mut std::fs::File::open(path).unwrap(), &mut head).unwrap();
    head[8]
}

fn create(scene: &Scene, node: &Node, size: usize) -> Vec<u8> {
    node.run(&[
        "volume",
        "create",
        "v",
        "--size",
        &size.to_string(),
        "--socket",
        &scene.socket,
    ]);
    vec![0; size]
}

#[test]
fn a_snapshot_keeps_its_content_over_writes_a_crash_and_a_rebuild_and_its_deletion_frees_its_space() {
    let scene = Scene::new();
    let node = scene.start(&[0, 1]);
    let mut model = create(&scene, &node, 8 * MIB);
    paint(&scene.socket, &mut model, 0, 4 * MIB, 1);
    node.run(&["snapshot", "create", "v", "one"]);
    assert_eq!(used(&node.status()), 8 << 20, "nothing is copied");
    assert_eq!(
        disk_format(&scene.disks[0]),
        5,
        "a node by itself raises the format at its start"
    );
    let one = model.clone();
    paint(&scene.socket, &mut model, 512, MIB - 1024, 2);
    paint(&scene.socket, &mut model, 2 * MIB + 4096, 4096, 0);
    assert_eq!(disk_format(&scene.disks[0]), 5);
    node.run(&["snapshot", "create", "v", "two"]);
    let two = model.clone();
    paint(&scene.socket, &mut model, 4096, 4096, 3);
    let snapshots = &list(&node, "v")["snapshots"];
    let extents = |n: usize, key: &str| snapshots[n][key].as_u64().unwrap() >> 16;
    assert_eq!(
        [
            extents(0, "added"),
            extents(0, "frees"),
            extents(1, "added"),
            extents(1, "frees")
        ],
        [64, 17, 17, 1]
    );

    node.kill();
    let node = scene.start(&[0, 1]);
    node.wait_until_healthy();
    for (old, new) in [(0, 2), (1, 0)] {
        node.run(&["disk", "fail", &scene.disks[old]]);
        let new = if new == 2 {
            scene.disks[2].clone()
        } else {
            scene.place.disk("d.img", "256M")
        };
        node.run(&["disk", "replace", &scene.disks[old], &new]);
        node.wait_until_healthy();
    }
    check(&scene.place, &node, &["v", "--snapshot", "one"], &one);
    check(&scene.place, &node, &["v", "--snapshot", "two"], &two);
    node.run(&["snapshot", "delete", "v", "one"]);
    node.wait("the space is freed", |status| {
        status["volumes"][0]["past"]["freeing"] == false
    });
    check(&scene.place, &node, &["v", "--snapshot", "two"], &two);
    assert_eq!(list(&node, "v")["snapshots"][0]["added"], 4 << 20);
    node.run(&["snapshot", "delete", "v", "two"]);
    node.wait("the space is freed", |status| {
        status["volumes"][0]["past"].is_null()
    });
    check(&scene.place, &node, &["v"], &model);
    assert_eq!(node.terminate(), Some(0));
    let report: Value = serde_json::from_str(&runs(&["disk", "verify", &scene.disks[2], "--json"])).unwrap();
    assert_eq!(report["extents"], 64, "{report}");
}

#[test]
fn a_restore_can_be_undone_and_is_refused_while_the_volume_is_in_use() {
    let scene = Scene::new();
    let node = scene.start(&[0, 1]);
    let mut model = create(&scene, &node, 2 * MIB);
    paint(&scene.socket, &mut model, 0, MIB, 1);
    node.run(&["snapshot", "create", "v", "good"]);
    let mut good = model.clone();
    node.run(&["volume", "resize", "v", "--size", "3M"]);
    model.resize(3 * MIB, 0);
    good.resize(3 * MIB, 0);
    paint(&scene.socket, &mut model, MIB / 2, 2 * MIB, 2);

    let guest = Client::connect(Path::new(&scene.socket), 1, 4096).unwrap();
    node.refuses(&["snapshot", "restore", "v", "good"], "in use");
    drop(guest);
    node.refuses(&["snapshot", "restore", "v", "typo"], "no snapshot typo");
    node.refuses(&["snapshot", "create", "v", "good"], "already");
    when_unused(&node, &["snapshot", "restore", "v", "good"]);
    check(&scene.place, &node, &["v"], &good);
    paint(&scene.socket, &mut good, 1024, 512, 3);
    when_unused(&node, &["snapshot", "restore", "v", "before-restore"]);
    check(&scene.place, &node, &["v"], &model);
    check(&scene.place, &node, &["v", "--snapshot", "before-restore"], &good);

    let [control, socket, copy] =
        ["state/control.sock", "nbd.sock", "copy"].map(|name| scene.place.str(name));
    let export = [
        "volume",
        "export",
        "v",
        "--snapshot",
        "before-restore",
        "--nbd",
        &socket,
        "--control",
        &control,
    ];
    let (_server, uri) = Node::spawn(&export, ["--control", &control]);
    let copied = std::process::Command::new("nbdcopy")
        .args([uri.trim(), &copy])
        .status();
    assert!(copied.unwrap().success() && std::fs::read(copy).unwrap() == good);
}

#[test]
fn clones_outlive_their_image_and_the_last_one_frees_it() {
    let scene = Scene::new();
    let node = scene.start(&[0, 1, 2]);
    let image: Vec<u8> = (0..3 * MIB).map(|at| (at / 1000) as u8).collect();
    std::fs::write(scene.place.path("image.raw"), &image).unwrap();
    node.run(&["image", "create", "base", "--from", &scene.place.str("image.raw")]);
    node.run(&["volume", "clone", "base", "c{1..2}"]);
    node.refuses(&["volume", "clone", "base", "c{2..3}"], "c2 already");
    node.refuses(&["volume", "delete", "base"], "image delete");
    assert_eq!(used(&node.status()), 6 << 20, "nothing is copied");
    let sockets = ["c1", "c2", "d"].map(|name| scene.place.str(&format!("{name}.sock")));
    node.run(&["volume", "attach", "c1", "--socket", &sockets[0]]);
    node.run(&["volume", "attach", "c2", "--socket", &sockets[1]]);
    let mut one = image.clone();
    paint(&sockets[0], &mut one, 512, 8192, 7);
    paint(&sockets[0], &mut one, MIB, 4096, 0);
    node.run(&["volume", "clone", "c1", "d"]);
    node.run(&["volume", "attach", "d", "--socket", &sockets[2]]);
    let mut deep = one.clone();
    paint(&sockets[2], &mut deep, 8192, 1024, 8);
    check(&scene.place, &node, &["c1"], &one);
    node.run(&["image", "delete", "base"]);
    when_unused(&node, &["volume", "delete", "c1"]);
    assert!(node.run(&["volume", "list"]).contains("kept for its clones"));

    node.kill();
    let node = scene.start(&[0, 1, 2]);
    node.run(&["disk", "fail", &scene.disks[0]]);
    check(&scene.place, &node, &["c2"], &image);
    check(&scene.place, &node, &["d"], &deep);
    node.run(&["volume", "clone", "d", "late"]);
    node.wait("a clone without a copy on that disk is degraded too", |status| {
        let mut late = each(&status["volumes"]).filter(|one| one["name"] == "late");
        late.any(|one| one["state"] == "degraded" && one["in_sync"] == one["replicas"])
    });
    node.run(&["disk", "return", &scene.disks[0]]);
    for name in ["late", "c2", "d"] {
        when_unused(&node, &["volume", "delete", name]);
    }
    node.wait("all space is free", |status| {
        status["volumes"] == serde_json::json!([]) && used(status) == 0
    });
}

#[test]
fn a_disk_that_snapshots_fill_keeps_them_and_refuses_further_ones() {
    let place = Place::new();
    let (disk, socket) = (place.disk("a.img", "24M"), place.str("v.sock"));
    let node = serve(&place, &[&disk], &[]);
    let capacity = node.status()["disks"][0]["capacity"].as_u64().unwrap() as usize;
    let share = |percent: usize| capacity * percent / 100 / 65_536 * 65_536;
    create_unmirrored(&node, "v", &share(60).to_string(), &socket);
    let mut model = vec![0; share(60)];
    paint(&socket, &mut model, 0, share(60), 1);
    node.run(&["snapshot", "create", "v", "a", "--for", "1d"]);
    paint(&socket, &mut model, 0, share(87) - share(60), 2);
    node.refuses(&["snapshot", "create", "v", "b"], "85 %");
    node.refuses(&["volume", "clone", "v", "c", "--snapshot", "a"], "85 %");
    node.run(&["snapshot", "create", "v", "b", "--for", "1d"]);
    check(&place, &node, &["v", "--snapshot", "b"], &model);
    assert_eq!(list(&node, "v")["snapshots"].as_array().unwrap().len(), 2);
    node.run(&["snapshot", "delete", "v", "a"]);
    node.run(&["snapshot", "delete", "v", "b"]);
    check(&place, &node, &["v"], &model);

    node.wait("the space is freed", |status| used(status) <= share(61) as u64);
    node.run(&["snapshot", "create", "v", "kept"]);
    paint(&socket, &mut model.clone(), 0, share(93) - share(60), 4);
    node.refuses(&["snapshot", "create", "v", "c", "--for", "1d"], "90 %");
    when_unused(&node, &["snapshot", "restore", "v", "kept", "--discard"]);
    node.wait("what was left is freed", |status| {
        used(status) <= share(61) as u64
    });
    check(&place, &node, &["v"], &model);
}

#[test]
fn a_schedule_takes_snapshots_and_an_expired_one_goes() {
    let scene = Scene::new();
    let node = scene.start(&[0, 1]);
    create(&scene, &node, MIB);
    node.run(&["snapshot", "create", "v", "brief", "--for", "1s"]);
    node.refuses(&["snapshot", "schedule", "v", "--hourly", "201"], "200");
    node.run(&["snapshot", "schedule", "v", "--weekly", "1"]);
    assert_eq!(
        node.run(&["snapshot", "schedule", "v", "--daily", "1"]).trim(),
        "schedule: 0 hourly, 1 daily, 1 weekly"
    );
    node.wait("only the scheduled snapshots are there", |_| {
        let text = node.run(&["snapshot", "list", "v"]);
        text.contains("daily-") && text.contains("weekly-") && !text.contains("brief")
    });
    node.refuses(&["volume", "delete", "v"], "--snapshots");
    node.run(&["volume", "delete", "v", "--snapshots"]);
}

#[test]
fn a_restored_state_doubts_a_snapshot_that_was_deleted_after_its_backup() {
    let scene = Scene::new();
    let node = scene.start(&[0, 1]);
    let mut model = create(&scene, &node, MIB);
    paint(&scene.socket, &mut model, 0, MIB, 1);
    node.run(&["snapshot", "create", "v", "gone"]);
    paint(&scene.socket, &mut model, 0, 4096, 2);
    let backup = pack(&scene.place.path("state"));
    node.run(&["snapshot", "delete", "v", "gone"]);
    node.wait("the space is freed", |status| {
        status["volumes"][0]["past"].is_null()
    });
    assert_eq!(node.terminate(), Some(0));
    std::fs::remove_dir_all(scene.place.path("state")).unwrap();
    unpack(&backup, &scene.place.path("state"));
    let node = scene.start(&[0, 1]);
    node.wait_until_healthy();
    node.refuses(&["snapshot", "restore", "v", "gone"], "may have changed");
    check(&scene.place, &node, &["v"], &model);
}

/// The link to the second record is lost with the first, and the volume does not show the first.
#[test]
fn older_data_does_not_show_when_records_on_two_branches_are_lost() {
    let place = Place::new();
    let (disk, socket) = (place.disk("a.img", "16M"), place.str("v.sock"));
    let start = || serve(&place, &[&disk], &[]);
    let (node, mut model) = (start(), vec![0; MIB]);
    create_unmirrored(&node, "v", "1M", &socket);
    paint(&socket, &mut model, 0, 4096, 1);
    node.run(&["snapshot", "create", "v", "first"]);
    paint(&socket, &mut model, 0, 4096, 2);
    when_unused(&node, &["snapshot", "restore", "v", "first"]);
    paint(&socket, &mut model, 0, 4096, 3);
    assert_eq!(node.terminate(), Some(0));

    // The log would restore the records. Each start appends to it, and a lap has 8 blocks on this disk.
    (0..8).for_each(|_| assert_eq!(start().terminate(), Some(0)));

    // A record with one valid block, of an epoch above zero (`docs/formats/disk.md`).
    let is_upper = |record: &&mut [u8]| record[..8] == [1, 0, 1, 0, 0, 0, 0, 0] && record[40..48] != [0; 8];
    let mut bytes = std::fs::read(&disk).unwrap();
    let records = bytes.chunks_mut(128).filter(is_upper);
    assert_eq!(records.map(|record| record[60] ^= 1).count(), 2);
    std::fs::write(&disk, bytes).unwrap();
    let _node = start();
    let mut client = Client::connect(Path::new(&socket), 1, 4096).unwrap();
    client.read(0, 0, 4096, 0);
    assert!(client.finish(1).is_err(), "{}", client.memory(0, 1)[0]);
}

/// The writes of the fixture: offset, length and byte. A snapshot follows each of the first two.
const PAINTED: [(usize, usize, u8); 4] = [(0, 98_304, 1), (4096, 4096, 2), (65_536, 8192, 0), (512, 512, 4)];

/// Two days after the fixture was made. Its snapshot `before-restore` expires after seven.
const FIXTURE_CLOCK: &str = "@2026-12-28 08:00:00";

fn start_fixture(place: &Place) -> Node {
    let mut command = program();
    command
        .args(["serve", "--state", &place.str("state")])
        .args(core_flag(0, &[]));
    command.args(["--disk", &place.str("a.img"), "--disk", &place.str("b.img")]);
    command
        .envs(fake_clock(FIXTURE_CLOCK).unwrap())
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let (node, line) = Node::spawn_command(command, ["--control", &place.str("state/control.sock")]);
    assert_eq!(line, "ready\n");
    // A killed node would leave these files of libfaketime behind.
    for name in ["faketime_shm", "sem.faketime_sem"] {
        std::fs::remove_file(format!("/dev/shm/{name}_{}", node.pid())).ok();
    }
    node
}

#[test]
fn the_first_disks_with_snapshots_are_read() {
    if let Err(why) = fake_clock(FIXTURE_CLOCK) {
        return skip(why);
    }
    let place = Place::new();
    unpack(include_bytes!("snapshots.bin"), &place.path(""));
    let node = start_fixture(&place);
    let model = |steps: &[usize]| {
        let mut model = vec![0; MIB];
        steps
            .iter()
            .map(|&n| PAINTED[n])
            .for_each(|(at, len, byte)| model[at..at + len].fill(byte));
        model
    };
    for (snapshot, steps) in [("s0", &[0][..]), ("s1", &[0, 1]), ("before-restore", &[0, 1, 2])] {
        check(&place, &node, &["v", "--snapshot", snapshot], &model(steps));
    }
    for volume in ["v", "c"] {
        node.run(&[
            "volume",
            "attach",
            volume,
            "--socket",
            &place.str(&format!("{volume}.sock")),
        ]);
        check(&place, &node, &[volume], &model(&[0, 3]));
    }
    // The disks now have the newest format. A write in it and a crash leave everything else as it was.
    let fill = |mode| unibody_harness::stamps(&place.str("v.sock"), mode, "9", "64K");
    fill("--fill");
    let written = place.str("written.raw");
    node.run(&["volume", "export", "v", &written]);
    let written = std::fs::read(written).unwrap();
    assert!(written[64 << 10..] == model(&[0, 3])[64 << 10..]);
    node.kill();
    let node = start_fixture(&place);
    fill("--verify-only");
    check(&place, &node, &["v"], &written);
    check(&place, &node, &["c"], &model(&[0, 3]));
    check(&place, &node, &["v", "--snapshot", "s1"], &model(&[0, 1]));
}
