//! Runs the seeds of one node whose disks fill up, and a sweep that is interrupted.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::node::{self, script};

const NODE: Simulator = Simulator {
    test: "node_full",
    run: node::run_full,
};

#[test]
fn seeds() {
    NODE.all(
        Seeds { usual: 24, full: 200 },
        20,
        &["full disks emptied", "operations out of space", "extents shed"],
    );
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    NODE.replay();
}

#[test]
fn a_sweep_that_is_interrupted_twice_leaves_no_bad_blocks() {
    let failed = || (0..2).find_map(|draw| script::exhaust(script::SWEPT_TWICE, draw).failed);
    assert_eq!(failed(), None);
    #[cfg(feature = "planted")]
    {
        use unibody_dataplane::planted::{self, Bug};
        planted::set(Some(Bug::SettleBeforeRemoval));
        assert!(failed().is_some());
    }
}

/// The numbers are those of `node_snapshots`.
#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    const FOUND: &[(Bug, u64, u64)] = &[
        (Bug::CodeFreezesData, 300, 2),
        (Bug::TrimNeedsRedundancy, 300, 7),
        (Bug::StableUntold, 300, 0),
    ];
    NODE.finds(FOUND, &[Bug::CODING, Bug::MIRROR]);
}

#[test]
fn regressions() {
    NODE.regressions(&[
        (
            4911,
            "write-zeroes took the reserve for parts of stripes, so no discard could free any",
        ),
        (
            30_001_001_483,
            "builds of a column without room kept the rows paused, so their sweep never ran",
        ),
        (
            1842,
            "a discard left the stripes while a change of columns was being committed",
        ),
        (954, "the oracle compared replicas while an extent was being shed"),
        (
            3765,
            "a fork that was kept for a stale replica kept discards from freeing the room for its resync",
        ),
        (
            1_003_691,
            "a discard left the stripes because visits had lacked room",
        ),
        (
            1782,
            "the reserve went to parts of several stripes, so none could be freed",
        ),
        (
            1_002_122,
            "a column on a full disk could not be repaired, and so its successor was never built",
        ),
        (2_001_238, "a region without room was not queued for a retry"),
        (
            2_001_907,
            "a torn stripe was written again and again to a full disk",
        ),
        (
            20_000_000_387,
            "rebuilds without room stalled the coding, so a discard left the stripes",
        ),
        (
            1_001_099,
            "a replica moved between two full disks without a pause for the resync",
        ),
    ]);
}
