//! Runs the simulator of a cluster whose owners take snapshots. `tests/src/seeds.rs` says how to run other seeds.

use unibody_tests::cluster;
use unibody_tests::seeds::Simulator;

const CLUSTER: Simulator = Simulator {
    test: "snapshots_cluster",
    run: cluster::run_with_snapshots,
};

#[test]
fn seeds() {
    CLUSTER.all(
        0..400,
        20,
        &["cut refused", "snapshot checked", "snapshot deleted"],
    );
}

#[test]
fn regressions() {
    CLUSTER.regressions(&[(
        157,
        "a superblock that was torn while its format was raised counted as damage",
    )]);
}

#[test]
fn replay() {
    CLUSTER.replay();
}
