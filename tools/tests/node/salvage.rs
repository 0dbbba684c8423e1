//! Volumes of a node by itself whose newest data is gone.

use serde_json::json;
use unibody_harness::{is_coded, words};

use super::common::{Node, Place, Scene, bench, fails, fill, serve, verify};

fn cannot_read(socket: &str) {
    let said = fails(&["bench", socket, "--verify-only", "--bs", "64K", "--size", "1M"]);
    assert!(!said.contains("byte"), "other data than was written: {said}");
}

/// The second disk has seed 1 and the snapshot `early`. The first has seed 2 and `late`. Neither is in service.
fn outdated(scene: &Scene) -> Node {
    let node = scene.begin(&[0, 1]);
    scene.fill("1");
    node.run(&words("snapshot create v early"));
    node.run(&["disk", "fail", &scene.disks[1]]);
    scene.fill("2");
    node.run(&words("snapshot create v late"));
    node.refuses(&words("volume salvage v --yes"), "nothing to salvage");
    node.run(&["disk", "fail", &scene.disks[0], "--force"]);
    node
}

#[test]
fn a_stale_replica_outlasts_the_replacement_of_both_disks() {
    let scene = Scene::new();
    let (node, [a, b, c]) = (outdated(&scene), &scene.disks);
    node.refuses(&["disk", "replace", b, c], "best remaining copy");
    node.refuses(&words("volume salvage v --yes"), "no copy on a disk in service");
    node.run(&["disk", "return", b]);
    assert!(
        node.run(&["status"])
            .contains(&format!("waits for these disks: {a}"))
    );
    assert!(
        node.run(&["disk", "replace", a, c, "--lost"])
            .contains("unibody volume salvage v")
    );
    node.wait("the old data has two copies", |status| {
        status["volumes"][0]["in_sync"] == 4
    });
    node.run(&["disk", "fail", b]);
    node.run(&["disk", "replace", b, &scene.place.disk("d.img", "256M")]);
    let [early, late] = ["early", "late"].map(|name| {
        let socket = scene.place.str(name);
        node.run(&["volume", "clone", "v", name, "--snapshot", name]);
        node.run(&["volume", "attach", name, "--socket", &socket]);
        socket
    });
    verify(&early, "1");
    cannot_read(&late);
    node.refuses(&words("volume salvage early --yes"), "nothing to salvage");
    node.refuses(
        &words("volume salvage v --discard --yes"),
        "clones of volume v are intact",
    );
    node.refuses(&words("volume salvage v --acknowledge"), "--discard");
    cannot_read(&scene.socket);
    fails(&["bench", &scene.socket, "--fill", "--size", "1M"]);
    let status = node.run(&["status"]);
    assert!(
        status.contains("late: its base v has lost") && !status.contains("early:"),
        "{status}"
    );

    node.refuses(&words("volume salvage v"), "go back to about 20");
    cannot_read(&scene.socket);
    let plan = node.json(&words("volume salvage late --yes"));
    assert_eq!(
        [&plan["snapshots"], &plan["clones"], &plan["parts"][0]["bytes"]],
        [&json!(["v@late"]), &json!(["late"]), &json!(64 << 20)]
    );
    scene.verify("1");
    verify(&late, "1");
    node.wait_until_healthy();
    node.refuses(&words("snapshot restore v late"), "may have changed");
    for (snapshot, warns) in [("early", false), ("late", true)] {
        for (verb, to) in [
            ("clone", format!("{snapshot}2")),
            ("export", scene.place.str(&format!("{snapshot}.raw"))),
        ] {
            let said = node.warnings(&["volume", verb, "v", &to, "--snapshot", snapshot]);
            assert_eq!(said.contains("is doubtful"), warns, "{verb} {snapshot}: {said}");
        }
    }
    scene.fill("3");
    node.run(&words("snapshot restore v early"));
    scene.verify("1");
}

#[test]
fn discarded_data_is_an_error_until_it_is_written() {
    let scene = Scene::new();
    let (node, [a, b, c]) = (outdated(&scene), &scene.disks);
    node.run(&["disk", "return", b]);
    node.refuses(&words("volume salvage v --discard --yes"), "--lost");
    node.run(&["disk", "replace", a, c, "--lost"]);
    node.run(&words("volume salvage v --discard --yes"));
    node.wait_until_healthy();
    cannot_read(&scene.socket);
    assert!(node.run(&["status"]).contains("damaged"));
    scene.fill("3");
    scene.verify("3");
    node.run(&words("volume salvage v --acknowledge"));
    assert!(node.run(&["status"]).contains("healthy"));
}

#[test]
fn stripes_are_served_when_their_mirrors_are_gone() {
    let place = Place::new();
    let disks = ["a", "b", "c", "d", "e"].map(|name| place.disk(name, "256M"));
    let specs = [0, 1, 2, 3, 4].map(|n| format!("{},class={}", disks[n], if n < 2 { "ssd" } else { "hdd" }));
    let (node, socket) = (
        serve(&place, &specs.each_ref().map(String::as_str), &[]),
        place.str("v.sock"),
    );
    node.run(&words(&format!(
        "volume create v --size 32M --code 2+1 --class ssd --cold-class hdd --cold-after 1 --socket {socket}"
    )));
    fill(&socket, "1");
    node.wait("it is coded", |status| is_coded(status, "v", 16));
    node.run(&["disk", "fail", &disks[0]]);
    fill(&socket, "2");
    node.run(&["disk", "fail", &disks[1], "--force"]);
    assert!(node.run(&words("volume salvage v --yes")).contains("last coded"));
    verify(&socket, "1");
    // A write of a sector needs the rest of its block.
    bench(
        &socket,
        "--rw randwrite --bs 512 --size 16M --rate 100 --runtime 1 --ramp 0",
    );
    for never_coded in ["--rw write --bs 512", "--rw read"] {
        fails(&words(&format!(
            "bench {socket} {never_coded} --runtime 1 --ramp 0 --offset 20M --size 1M"
        )));
    }
}

#[test]
fn an_export_does_not_take_the_holes_of_a_withheld_copy_for_zeros() {
    let scene = Scene::new();
    let (node, [a, b, c]) = (scene.begin(&[0, 1]), &scene.disks);
    // A small volume is exported without a look at its holes.
    node.run(&words("volume resize v --size 2G"));
    bench(&scene.socket, "--rw randread --bs 4K --runtime 1 --ramp 0");
    node.run(&["disk", "fail", b]);
    scene.fill("1");
    node.run(&["disk", "fail", a, "--force"]);
    node.run(&["disk", "return", b]);
    node.run(&["disk", "replace", a, c, "--lost"]);
    node.run(&words("snapshot create v s"));
    let export = [
        "volume",
        "export",
        "v",
        &scene.place.str("v.raw"),
        "--snapshot",
        "s",
    ];
    node.fails(&export);
    node.run(&words("volume salvage v --yes"));
    node.run(&export[..4]);
}
