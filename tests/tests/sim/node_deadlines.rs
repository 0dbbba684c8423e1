//! Runs the simulator of a node with short deadlines for the background work, and grants that end at once.

use unibody_dataplane::mirror::OpKind::{Discard, Write};
use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::common::pace::Pace;
use unibody_tests::sim::meter::{Kind, Load, Meter};
use unibody_tests::sim::node;

/// No other test runs the seeds from this one on.
const FIRST: u64 = 1_000_000_000;

const DEADLINES: Simulator = Simulator {
    test: "node_deadlines",
    run: |seed, traces| {
        let (seed, _) = Pace::split(seed);
        // Profiles and paces follow from the seed modulo 2, 3 and 5, so each of seven kinds meets all of them.
        let run = match seed % 7 {
            0 => node::run_seed,
            1 => node::run_with_snapshots,
            2 => node::run_with_discards,
            3 => node::run_coded,
            4 => node::run_coded_with_discards,
            _ => node::run_full,
        };
        run(Pace::Late.seed(FIRST + seed), traces)
    },
};

#[test]
fn seeds() {
    DEADLINES.all(
        Seeds { usual: 42, full: 210 },
        20,
        &[
            "all snapshots swept",
            "extents shed",
            "full disks emptied",
            "guest moved to a clone",
            "operations out of space",
        ],
    );
}

#[test]
fn regressions() {
    DEADLINES.regressions(&[
        (
            789,
            "a rebuild without room and the merge that would make some waited for each other",
        ),
        (138, "the same in a coded volume"),
        (495, "the same while writes waited for room"),
        (
            2_000_080,
            "a full last replica had no slot for the repair of a lost record",
        ),
        (3_003_257, "each merge met the next replica without room"),
        (1_002_329, "the same with a rebuild that failed before it was due"),
        (
            3_001_319,
            "the repair of an outdated column had no deadline, and stopped the others",
        ),
    ]);
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    DEADLINES.replay();
}

#[test]
fn a_new_owner_frees_what_was_discarded_before() {
    let mut meter = Meter::new(16 * 256, 64 << 10, 16 * 256, usize::MAX);
    meter.stream(&[Discard], 0..256);
    meter.snapshot();
    meter.stream(&[Write], 100..102);
    meter.discard_and_change_owner(101);
    assert_eq!(meter.used_extents(), 16);
}

/// The limits are those of `dataplane/src/pace/tests/days.rs`, for one copy.
#[test]
fn merges_cost_no_more_than_the_model_of_days_assumes() {
    let extents = 16 * 256;
    let mut meter = Meter::new(extents, 64 << 10, extents, usize::MAX);
    meter.stream(&[Write], 0..256);
    for (run, limits) in [
        (1, [1.1, 2.3, 0.05]),
        (16, [0.0, 1.6, 1.0]),
        (256, [0.0, 1.2, 0.15]),
    ] {
        meter.snapshot();
        let bytes = run * 4096;
        match run {
            256 => meter.stream(&[Write], 0..32),
            _ => meter.measure(Kind::EVEN, Load { bytes, ..Load::DEEP }, 1_300 / run),
        };
        let cost = meter.delete_snapshot(meter.used_extents() - extents);
        let found = [cost.reads, cost.writes, cost.flushes];
        assert!(
            found.iter().zip(limits).all(|(&found, limit)| found <= limit),
            "{run}: {cost:?}"
        );
    }
}
