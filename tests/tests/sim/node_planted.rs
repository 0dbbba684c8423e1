//! Checks that the simulator of a node finds each planted bug within a number of seeds.

use unibody_dataplane::planted::{self, Bug};
use unibody_tests::seeds::{Simulator, number};
use unibody_tests::sim::node::{self, script};

/// The planted bugs, the number of seeds, beginning with zero, within which each must be found, and the known seed.
const FOUND: &[(Bug, u64, u64)] = &[
    (Bug::AckAtFirst, 500, 161),
    (Bug::SkipSeal, 300, 73),
    (Bug::WritesIgnoreConflicts, 60, 2),
    (Bug::ChunkForgotten, 60, 0),
    (Bug::RebuildForgetsTrims, 150, 4),
    (Bug::RebuildWithoutLock, 60, 1),
    (Bug::PromoteWithoutCompare, 60, 4),
    (Bug::ReadFromStale, 300, 4),
    (Bug::AnswerBadBlock, 60, 3),
    (Bug::OldBootIsSame, 60, 27),
    (Bug::SkipDirtyMark, 60, 11),
    (Bug::FreeJournalEarly, 60, 0),
    (Bug::FlushEarly, 120, 96),
    (Bug::EdgesWithoutLock, 60, 8),
    (Bug::PendingPromotionForgotten, 250, 4),
    (Bug::SoleCopyUnflushed, 200, 136),
    (Bug::DirectReadIgnoresWrites, 120, 38),
    (Bug::SkipReadRepair, 120, 95),
    (Bug::UnknownIsHole, 500, 21),
    (Bug::SkipReconcile, 200, 14),
    (Bug::AckBeforeCommit, 800, 420),
    (Bug::ForgetFailedFlush, 500, 27),
    (Bug::OldCopyOpened, 800, 77),
    (Bug::OlderStaysInSync, 500, 45),
    (Bug::KeepByChecksum, 200, 34),
    (Bug::SettleByChecksum, 200, 5),
];

/// Bugs that the exhaustive mode must find within its first [`DRAWS`] seeds.
const EXHAUSTED: &[Bug] = &[
    Bug::AckAtFirst,
    Bug::WritesIgnoreConflicts,
    Bug::SkipReconcile,
    Bug::RebuildForgetsTrims,
    Bug::RebuildWithoutLock,
    Bug::PromoteWithoutFlush,
    Bug::PromoteWithoutCompare,
    Bug::FlushEarly,
    Bug::PendingPromotionForgotten,
    Bug::AckBeforeJournal,
    Bug::SkipDirtyMark,
    Bug::FreeJournalEarly,
];
/// Number of seeds of the exhaustive mode.
const DRAWS: u64 = 20;

#[test]
fn the_exhaustive_mode_finds_bugs() {
    let further = number("UNIBODY_BUG_DRAWS");
    let draws = further.unwrap_or(DRAWS);
    let all = Bug::MIRROR.iter().chain(Bug::STORE).copied();
    for bug in all.filter(|bug| further.is_some() || EXHAUSTED.contains(bug)) {
        planted::set(Some(bug));
        let found = (0..draws).find_map(|seed| {
            script::SCRIPTS.iter().find_map(|(name, script)| {
                let failed = script::exhaust(script, seed).failed;
                failed.map(|(crash, error)| (seed, name, crash, error))
            })
        });
        planted::set(None);
        match found {
            Some((seed, name, crash, error)) => {
                let error: String = error.chars().take(110).collect();
                println!("{bug:?}: draw {seed}, {name}, {crash:?}: {error}");
            }
            None if further.is_some() => println!("{bug:?}: not found"),
            None => panic!("{bug:?} was not found within {draws} draws"),
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    let simulator = Simulator {
        test: "node",
        run: node::run_seed,
    };
    simulator.finds(FOUND, &[Bug::MIRROR, Bug::STORE]);
}
