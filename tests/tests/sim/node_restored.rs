//! Runs the simulator of one node with control states that are restored from backups.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::node;

const NODE: Simulator = Simulator {
    test: "node_restored",
    run: node::run_restored,
};

#[test]
fn seeds() {
    NODE.all(
        Seeds { usual: 64, full: 256 },
        20,
        &[
            "held back for columns",
            "held back for its history",
            "state restored",
        ],
    );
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
        &[(Bug::MismatchIgnored, 300, 2), (Bug::DropUnstamped, 300, 3)],
        &[Bug::RESTORED],
    );
}

#[test]
fn regressions() {
    NODE.regressions(&[
        (2_003_389, "rebuilds that found no room starved the sweep"),
        (1_001_483, "a column that had been replaced counted as current"),
        (
            509,
            "a stale replica had an earlier incarnation than its disk, which refused each rebuild",
        ),
    ]);
}
