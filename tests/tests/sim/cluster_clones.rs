//! Runs the simulator of a cluster with several volumes and clones.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::cluster;

const CLUSTER: Simulator = Simulator {
    test: "cluster_clones",
    run: cluster::run_with_clones,
};

#[test]
fn seeds() {
    CLUSTER.all(
        Seeds { usual: 50, full: 200 },
        20,
        &[
            "clone cloned",
            "owner of a clone noticed a change of its base",
            "snapshot restored",
            "volume cloned",
        ],
    );
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CLUSTER.replay();
}

/// The planted bugs that need a clone whose base has another owner. The numbers are those of `node_snapshots`.
#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;

    const FOUND: &[(Bug, u64, u64)] = &[(Bug::BaseDropped, 100, 2), (Bug::ZeroIsAbsent, 100, 4)];
    CLUSTER.finds(FOUND, &[Bug::SNAPSHOTS]);
}
