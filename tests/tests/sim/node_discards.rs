//! Runs the simulator of a node with snapshots and many discards.

use unibody_tests::seeds::{Simulator, amount};
use unibody_tests::sim::node;

const DISCARDS: Simulator = Simulator {
    test: "node_discards",
    run: node::run_with_discards,
};

#[test]
fn seeds() {
    DISCARDS.all(amount(0..50, 0..200), 20, &["all snapshots swept"]);
}

#[test]
fn replay() {
    DISCARDS.replay();
}
