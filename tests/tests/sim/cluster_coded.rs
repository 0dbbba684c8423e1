//! Runs the simulator of a cluster with coded volumes.

use unibody_tests::seeds::{Simulator, amount};
use unibody_tests::sim::cluster;

const CLUSTER: Simulator = Simulator {
    test: "cluster_coded",
    run: cluster::run_coded,
};

#[test]
fn seeds() {
    CLUSTER.all(
        amount(0..64, 0..256),
        20,
        &[
            "blocks decoded",
            "code changed",
            "extents lifted",
            "extents shed",
            "node gone for good",
            "volume cloned",
        ],
    );
}

#[test]
fn replay() {
    CLUSTER.replay();
}
