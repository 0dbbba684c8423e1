//! Runs the simulator of one node with many discards in a coded clone.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::node;

const CLONES: Simulator = Simulator {
    test: "node_coded_clones",
    run: node::run_coded_clone,
};

const TRIMS: &[&str] = &[
    "discard hides a clone's stripe",
    "part of a clone's stripe removed",
];

#[test]
fn seeds() {
    CLONES.all(Seeds { usual: 32, full: 128 }, 20, TRIMS);
}

#[test]
fn the_first_seeds_trim_stripes() {
    let mut runs = (0..32).map(|seed| node::run_coded_clone(seed, false));
    assert!(runs.any(|run| TRIMS.iter().all(|what| run.stats.saw(what))));
}

#[test]
fn regressions() {
    CLONES.regressions(&[(
        1_004_150,
        "a last replica had used up its reserve, and found no slot for the mark of a lost record",
    )]);
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CLONES.replay();
}
