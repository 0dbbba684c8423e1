//! Runs the simulator of a cluster with coded volumes.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::cluster;

const CLUSTER: Simulator = Simulator {
    test: "cluster_coded",
    run: cluster::run_coded,
};

#[test]
fn seeds() {
    CLUSTER.all(
        Seeds { usual: 64, full: 256 },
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
fn regressions() {
    CLUSTER.regressions(&[
        (
            82,
            "the model of the reactor granted due resyncs without a limit, until a slow link looked dead",
        ),
        (
            1_000_774,
            "a copy since the last checkpoint was opened as a damaged disk, and served old data",
        ),
        (
            1_008_488,
            "an older copy of a disk brought a column back, which the model of the agent did not drop",
        ),
        (
            1_009_046,
            "the code was on only in configurations that the owner skipped, and its columns stayed",
        ),
        (
            1_013_612,
            "the oracle compared the replicas while they shed their records",
        ),
        (
            20_001_014_252,
            "the oracle checked the stripes before such a shed had ended",
        ),
        (
            1_015_394,
            "a scrub that could not keep its period kept all paced work from beginning",
        ),
    ]);
}

/// These seeds have older copies of disks.
#[cfg(feature = "planted")]
#[test]
fn the_read_of_an_outdated_column_is_found() {
    use unibody_dataplane::planted::Bug;
    CLUSTER.finds_wrong_read(Bug::OlderColumnRead, (31_942..).step_by(128).take(400));
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CLUSTER.replay();
}
