//! Runs the simulator of one node with coded volumes.

use unibody_tests::seeds::{Simulator, amount};
use unibody_tests::sim::node;

const NODE: Simulator = Simulator {
    test: "node_coded",
    run: node::run_coded,
};

#[test]
fn seeds() {
    NODE.all(
        amount(0..64, 0..256),
        20,
        &[
            "blocks decoded",
            "code changed",
            "extents lifted",
            "extents shed",
            "read without m disks",
            "stripes undecodable",
        ],
    );
}

#[test]
fn replay() {
    NODE.replay();
}

/// The numbers are those of `node_snapshots`.
#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    const FOUND: &[(Bug, u64, u64)] = &[];
    NODE.finds(FOUND, &[Bug::CODING]);
}
