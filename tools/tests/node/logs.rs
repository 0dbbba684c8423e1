//! The disks of new nodes have a log from the start, and with it a chunk table for many thin volumes.
//!
//! `log.bin` has the directory of a node with a disk of format 3. It was killed with records in its log and a carried write in
//! its journal.

use unibody_harness::Plan;

use super::archive::unpack;
use super::common::{Node, Place, create_unmirrored, fill, runs, serve, verify};

#[test]
fn a_new_node_by_itself_holds_a_volume_of_a_hundred_times_its_disk() {
    let place = Place::new();
    let (disk, socket) = (place.disk("a.img", "1G"), place.str("v.sock"));
    let node = serve(&place, &[&disk], &[]);
    create_unmirrored(&node, "v", "100G", &socket);
    fill(&socket, "1");
    node.kill();
    let node = serve(&place, &[&disk], &[]);
    verify(&socket, "1");
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_new_cluster_and_a_node_that_joins_hold_a_volume_of_a_hundred_times_their_disks() {
    let cluster = Plan::with(&[]).start(2, 2);
    cluster.run(1, &["volume", "create", "v", "--size", "100G", "--copies", "2"]);
    fill(&cluster.attach(1, "v"), "1");
    cluster.wait_until_healthy();
    let status = cluster.status(1).to_string();
    assert!(!status.contains("has no log"), "{status}");
    cluster.end();
}

fn start_fixture(place: &Place) -> Node {
    let (disk, state, volume) = (
        place.str("a.img"),
        place.str("state"),
        place.volume("v", "size=4M,copies=1"),
    );
    Node::start(&["--disk", &disk, "--state", &state, "--volume", &volume])
}

/// Writes or verifies 16 KiB at the start of a region.
fn stamps(place: &Place, mode: &str, region: u64, seed: u64) {
    let (offset, seed) = ((region << 20).to_string(), seed.to_string());
    runs(&[
        "bench",
        &place.str("v.sock"),
        mode,
        "--offset",
        &offset,
        "--size",
        "16K",
        "--seed",
        &seed,
    ]);
}

#[test]
fn the_first_disk_with_a_log_is_read() {
    let place = Place::new();
    unpack(include_bytes!("log.bin"), &place.path(""));
    assert!(runs(&["disk", "verify", &place.str("a.img"), "--json"]).contains("\"clean\""));
    let node = start_fixture(&place);
    for (region, seed) in [(0, 60), (1, 59), (3, 61)] {
        stamps(&place, "--verify-only", region, seed);
    }
    assert_eq!(node.terminate(), Some(0));
}
