//! Runs the simulator of a cluster that loses its directories, and is rescued.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::cluster;

const CLUSTER: Simulator = Simulator {
    test: "cluster_rescued",
    run: cluster::run_rescued,
};

#[test]
fn seeds() {
    CLUSTER.all(
        Seeds { usual: 32, full: 128 },
        20,
        &["rescued", "rescued from a ledger that lags"],
    );
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CLUSTER.replay();
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    CLUSTER.finds(&[(Bug::MismatchIgnored, 300, 9)], &[Bug::RESTORED]);
}
