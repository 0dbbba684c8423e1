//! Runs the simulator of one node that loses its directory, and is rescued.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::node;

const NODE: Simulator = Simulator {
    test: "node_rescued",
    run: node::run_rescued,
};

#[test]
fn seeds() {
    NODE.all(Seeds { usual: 32, full: 128 }, 20, &["state restored"]);
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    NODE.replay();
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    NODE.finds(
        &[(Bug::MismatchIgnored, 300, 58), (Bug::DropUnstamped, 300, 25)],
        &[Bug::RESTORED],
    );
}
