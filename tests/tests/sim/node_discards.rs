//! Runs the simulator of a node with snapshots and many discards.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::node;

const DISCARDS: Simulator = Simulator {
    test: "node_discards",
    run: node::run_with_discards,
};

#[test]
fn seeds() {
    DISCARDS.all(Seeds { usual: 50, full: 200 }, 20, &["all snapshots swept"]);
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    DISCARDS.replay();
}
