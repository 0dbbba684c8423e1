//! Runs the simulator of a node with snapshots, restores and clones.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::node;

const SNAPSHOTS: Simulator = Simulator {
    test: "node_snapshots",
    run: node::run_with_snapshots,
};

/// Seeds that once found a bug, with a description of it.
const REGRESSIONS: &[(u64, &str)] = &[
    (
        134,
        "a link named a record that no replica had, and the resync removed that record for ever",
    ),
    (
        1_107,
        "a stale block with the CRC-32C of a rotten one was adopted, though it had been overwritten",
    ),
    (
        5_774,
        "a disk without room for a lost record was recognised only if it refused in the last second",
    ),
    (
        1_001_126,
        "a replica moved between two full disks, and each move ended the resync that guests waited for",
    ),
];

/// Rare events that the full range must reach.
const PROBES: &[&str] = &[
    "all snapshots swept",
    "base kept",
    "cut withdrawn",
    "direct read",
    "door opened by itself",
    "door stayed closed",
    "guest moved to a clone",
    "merge in place",
    "snapshot deleted",
    "snapshot restored",
    "snapshot taken",
    "view checked",
    "write waited for room",
];

#[test]
fn seeds() {
    SNAPSHOTS.all(
        Seeds {
            usual: 100,
            full: 400,
        },
        20,
        PROBES,
    );
}

#[test]
fn regressions() {
    SNAPSHOTS.regressions(REGRESSIONS);
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    SNAPSHOTS.replay();
}

/// The planted bugs, the number of seeds, beginning with zero, within which each must be found, and the known seed.
#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;

    const FOUND: &[(Bug, u64, u64)] = &[
        (Bug::BaseDropped, 100, 5),
        (Bug::ChangesOnlyNewer, 800, 14),
        (Bug::CutBeforeStable, 100, 39),
        (Bug::CutKeepsEpoch, 100, 2),
        (Bug::DiscardBelowCut, 100, 3),
        (Bug::DoorLeaks, 100, 15),
        (Bug::FirstWriteUnmarked, 800, 171),
        (Bug::GivenUpUndoneEarly, 300, 21),
        (Bug::HeadShowsAbandoned, 100, 1),
        (Bug::MissingShowsOlder, 3_000, 182),
        (Bug::RebuildHeadOnly, 100, 31),
        (Bug::RewriteKeepsMark, 2_000, 539),
        (Bug::SweepAcrossViews, 100, 1),
        (Bug::SweepIgnoresCut, 300, 2),
        (Bug::ZeroIsAbsent, 100, 11),
    ];
    SNAPSHOTS.finds(FOUND, &[Bug::SNAPSHOTS]);
}

/// Most merges are in place, so the seeds rarely crash during one that copies.
#[test]
fn a_crash_during_a_merge_that_copies_loses_nothing() {
    let failed = || node::script::exhaust(node::script::MERGED_BY_COPY, 4).failed;
    assert_eq!(failed(), None);
    #[cfg(feature = "planted")]
    {
        use unibody_dataplane::planted::{self, Bug};
        planted::set(Some(Bug::RemoveBeforeFlush));
        assert!(failed().is_some());
    }
}
