//! Runs the simulator of one node with coded volumes.

use unibody_tests::seeds::{Seeds, Simulator, amount, for_each_seed};
use unibody_tests::sim::common::pace::Pace;
use unibody_tests::sim::node;
use unibody_tests::sim::node::script;

const NODE: Simulator = Simulator {
    test: "node_coded",
    run: node::run_coded,
};

#[test]
fn seeds() {
    NODE.all(
        Seeds { usual: 64, full: 256 },
        20,
        &[
            "blocks decoded",
            "code changed",
            "extents lifted",
            "extents shed",
            "read without m disks",
            "stripes undecodable",
        ],
    );
}

#[test]
fn regressions() {
    NODE.regressions(&[
        (
            1_009_973,
            "the code was on only in configurations that the owner skipped, and its columns stayed",
        ),
        (1_012_457, "the oracle read a stripe that a scrub was rewriting"),
        (
            1_013_046,
            "a sweep and a repair took turns in waiting for an undecodable stripe",
        ),
        (
            2_003_797,
            "the simulated operator never replaced a dead disk with a new column",
        ),
    ]);
}

/// These seeds have older copies of disks.
#[cfg(feature = "planted")]
#[test]
fn the_read_of_an_outdated_column_is_found() {
    use unibody_dataplane::planted::Bug;
    NODE.finds_wrong_read(Bug::OlderColumnRead, (1_008_061..).step_by(16).take(400));
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    NODE.replay();
}

/// The numbers are those of `node_snapshots`.
#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    const FOUND: &[(Bug, u64, u64)] = &[
        (Bug::SinkWhileBuilding, 1_000, 41),
        (Bug::ShedBeforeFlush, 1_000, 6),
        (Bug::ZerosBeforeRecord, 2_000, 475),
        (Bug::ShedUnproved, 1_000, 17),
        (Bug::ZerosSwept, 1_000, 0),
        (Bug::ZeroIgnoresStripe, 1_000, 2),
        (Bug::WriteLeavesMask, 1_000, 3),
        (Bug::FilledIgnored, 1_000, 60),
        (Bug::OldReaderServed, 1_000, 126),
        (Bug::SweptEarly, 1_000, 88),
        (Bug::SettleUnmended, 1_000, 490),
        (Bug::ColumnDroppedEarly, 1_000, 51),
    ];
    NODE.finds(FOUND, &[Bug::CODING]);
}

#[test]
fn a_crash_at_any_write_of_the_coding_loses_nothing() {
    let scripts = script::CODED.len() as u64;
    for_each_seed(0..2 * scripts * amount(1, 4), |n| {
        let (name, steps) = script::CODED[(n % scripts) as usize];
        let draw = Pace::draw(n).seed(n / scripts);
        let all = script::exhaust(steps, draw);
        assert!(
            all.failed.is_none() && all.runs > 100,
            "{name}, draw {draw}: {all:?}"
        );
    });
}

#[cfg(feature = "planted")]
#[test]
fn the_scripts_find_planted_bugs() {
    use unibody_dataplane::planted::{self, Bug};
    for (bug, n) in [(Bug::WriteInEpochZero, 0), (Bug::SinkBeforeHold, 1)] {
        planted::set(Some(bug));
        assert!(
            (0..4).any(|draw| script::exhaust(script::CODED[n].1, draw).failed.is_some()),
            "{bug:?}"
        );
    }
}
