//! Runs the simulator of a cluster with a guest that moves.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::cluster::{MoveBug, run_with_moves};

const CLUSTER: Simulator = Simulator {
    test: "cluster_moves",
    run: |seed, trace| run_with_moves(seed, None, trace),
};

#[test]
fn seeds() {
    CLUSTER.all(
        Seeds {
            usual: 100,
            full: 300,
        },
        20,
        &["guest moved", "switch refused"],
    );
}

#[test]
fn regressions() {
    CLUSTER.regressions(&[
        (654, "a hurried attach dropped the only replica without rot"),
        (2_000_060, "the same"),
    ]);
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CLUSTER.replay();
}

#[test]
fn each_planted_bug_is_found() {
    for bug in [MoveBug::SourceGivesUp, MoveBug::SourceNotHeld] {
        let found = (0..200).find_map(|seed| run_with_moves(seed, Some(bug), false).verdict.err());
        assert!(
            found
                .as_ref()
                .is_some_and(|why| why.contains("also run elsewhere")),
            "{bug:?}: {found:?}"
        );
    }
}
