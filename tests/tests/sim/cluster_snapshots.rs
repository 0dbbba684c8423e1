//! Runs the simulator of a cluster whose owners take snapshots.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::cluster;

const CLUSTER: Simulator = Simulator {
    test: "cluster_snapshots",
    run: cluster::run_with_snapshots,
};

#[test]
fn seeds() {
    CLUSTER.all(
        Seeds {
            usual: 100,
            full: 400,
        },
        20,
        &[
            "cut refused",
            "snapshot checked",
            "snapshot deleted",
            "snapshot restored",
        ],
    );
}

#[test]
fn regressions() {
    CLUSTER.regressions(&[
        (
            1_000_877,
            "a promotion during the attach hid a power loss from the next owner",
        ),
        (
            157,
            "a superblock that was torn while its format was raised counted as damage",
        ),
        (
            12_477,
            "the time to heal did not allow for chunks that were added",
        ),
        (
            19_908,
            "the cluster was judged healed while a disk was about to be given up",
        ),
        (
            22_709,
            "a record whose removal a crash had interrupted stayed, with bad blocks",
        ),
        (
            35_919,
            "a node was destroyed when the other replica had lost power unnoticed",
        ),
        (62_531, "as 22709"),
        (114_819, "as 22709, when the next owner ended before its sweep"),
    ]);
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CLUSTER.replay();
}

/// The planted bugs that need a cluster. The numbers are those of `node_snapshots`.
#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;

    const FOUND: &[(Bug, u64, u64)] = &[(Bug::OlderHistoryObeyed, 300, 38)];
    CLUSTER.finds(FOUND, &[Bug::SNAPSHOTS]);
}
