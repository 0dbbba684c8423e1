//! A volume under load, with one replica on the owner's node and one on another node. The reactors of both nodes must not
//! allocate, and the owner's must copy each written byte only once.

use unibody_dataplane::ids::DiskUuid;

use crate::cluster::{Client, Cluster, Node, memory_disk};
use crate::counting::{TRIES, allocations_of};

const SIZE: u64 = 64 << 20;

#[test]
fn requests_with_a_remote_replica_do_not_allocate() {
    if !crate::is_alone() {
        return;
    }
    let cluster = Cluster::new(SIZE, &[DiskUuid(1), DiskUuid(2)]);
    let first = Node::start(1, &cluster, 1);
    let second = Node::start(2, &cluster, 9);
    for (node, id) in [(&first, 1), (&second, 2)] {
        // The disk of the second node is on its ninth reactor, at which no lane ends.
        let (up, service) = memory_disk(if id == 2 { 8 } else { 0 }, id, 7);
        node.plane.add_disk(up, service).unwrap();
    }
    first.plane.add_node(second.id).unwrap();
    let device = first.serve(&cluster, Vec::new());
    let mut client = Client::connect(&device, true);
    first.wait_for_sync(2);
    for blocks in [16, 1] {
        client.load(true, (SIZE / 4096) as usize / blocks, blocks);
        client.load(true, 20_000, blocks);
        client.load(false, 10_000, blocks);
    }
    let mut allocated = |write: bool, blocks: usize| {
        let stats = || first.plane.status().remove(0).reactor;
        let before_stats = stats();
        second.plane.status();
        client.load(write, 1_000, blocks);
        let before = NAMES.map(allocations_of);
        client.load(write, 10_000, blocks);
        let allocated = std::array::from_fn(|i| allocations_of(NAMES[i]) - before[i]);
        let after = stats();
        assert_eq!(after.requests - before_stats.requests, 11_000);
        let copied = after.copied_in - before_stats.copied_in;
        assert_eq!(copied, if write { 11_000 * blocks as u64 * 4096 } else { 0 });
        allocated
    };
    for (write, blocks) in [(true, 1), (false, 1), (true, 16), (false, 16)] {
        let tries: Vec<[u64; 2]> = (0..TRIES)
            .map_while(|_| Some(allocated(write, blocks)).filter(|&n| n != [0; 2]))
            .collect();
        assert!(
            tries.len() < TRIES,
            "allocations in 10,000 requests each, of {NAMES:?} (write: {write}, {blocks} blocks): {tries:?}"
        );
    }
    let far = second.links();
    assert!(far.iter().any(|link| link.counts.requests > 40_000), "{far:?}");
}

/// Names of the reactors' threads. Both nodes use the same names.
const NAMES: [&str; 2] = ["reactor0", "reactor8"];
