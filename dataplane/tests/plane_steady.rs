//! Checks that a whole data plane, from the guest's queue to the disks, does not allocate under a steady load and copies data
//! only once.
//!
//! The allocator counts the allocations of the reactor's thread. The reactor itself counts the copied bytes.

use unibody_dataplane::geometry::Geometry;

use crate::cluster::Client;
use crate::counting::{TRIES, allocations_of};
use crate::plane_world::{self, SIZE};

#[test]
fn a_steady_load_allocates_nothing_and_copies_each_write_once() {
    if !crate::is_alone() {
        return;
    }
    let (node, device) = plane_world::start(Geometry::new(256 << 10, 1).unwrap(), None);
    let mut client = Client::connect(&device, true);
    // Write everything once, so that all extents are allocated, tables have grown, and chunks are marked dirty.
    client.load(true, (SIZE / 65536) as usize, 16);
    for blocks in [1, 16] {
        client.load(true, 40_000, blocks);
        client.load(false, 20_000, blocks);
    }
    let mut allocated = |write: bool, blocks: usize| {
        let stats = || node.plane.status().remove(0).reactor;
        // The first status request allocates memory for its answer, so it comes before the count.
        let before_stats = stats();
        client.load(write, 1000, blocks);
        let before = allocations_of("reactor0");
        client.load(write, 20_000, blocks);
        let allocated = allocations_of("reactor0") - before;
        let after = stats();
        assert_eq!(after.requests - before_stats.requests, 21_000);
        assert_eq!(
            after.copied_in - before_stats.copied_in,
            if write { 21_000 * blocks as u64 * 4096 } else { 0 },
            "writes must be copied once, and reads not at all"
        );
        assert_eq!(
            after.copied_out, before_stats.copied_out,
            "reads must go directly to the guest's memory"
        );
        allocated
    };
    for (write, blocks) in [(true, 1), (false, 1), (true, 16), (false, 16)] {
        let tries: Vec<u64> = (0..TRIES)
            .map_while(|_| Some(allocated(write, blocks)).filter(|&n| n > 0))
            .collect();
        assert!(
            tries.len() < TRIES,
            "allocations in 20,000 requests each (write: {write}, {blocks} blocks): {tries:?}"
        );
    }
}
