//! Checks that the simulator of a node finds each planted bug within a number of seeds.

use unibody_dataplane::planted::{self, Bug};
use unibody_tests::seeds::{amount, number};
use unibody_tests::sim::node::script;

use crate::node::NODE;

/// The planted bugs, the number of seeds, beginning with zero, within which each must be found, and the known seed.
const FOUND: &[(Bug, u64, u64)] = &[
    (Bug::AckAtFirst, 500, 44),
    (Bug::SkipSeal, 300, 95),
    (Bug::WritesIgnoreConflicts, 60, 2),
    (Bug::ChunkForgotten, 60, 0),
    (Bug::RebuildForgetsTrims, 150, 18),
    (Bug::RebuildWithoutLock, 60, 1),
    (Bug::PromoteWithoutCompare, 60, 4),
    (Bug::ReadFromStale, 300, 4),
    (Bug::AnswerBadBlock, 60, 3),
    (Bug::OldBootIsSame, 60, 27),
    (Bug::SkipDirtyMark, 60, 5),
    (Bug::FreeJournalEarly, 60, 10),
    (Bug::FlushEarly, 120, 16),
    (Bug::EdgesWithoutLock, 60, 0),
    (Bug::PendingPromotionForgotten, 250, 4),
    (Bug::SoleCopyUnflushed, 200, 40),
    (Bug::DirectReadIgnoresWrites, 120, 93),
    (Bug::SkipReadRepair, 600, 202),
    (Bug::UnknownIsHole, 500, 9),
    (Bug::SkipReconcile, 200, 14),
    (Bug::AckBeforeCommit, 800, 132),
    (Bug::ForgetFailedFlush, 500, 27),
    (Bug::OldCopyOpened, 2_000, 765),
    (Bug::OlderStaysInSync, 500, 45),
    (Bug::KeepByChecksum, 600, 205),
    (Bug::SettleByChecksum, 200, 190),
    (Bug::CarriedReplayedOverNewer, 60, 4),
    (Bug::ReadSkipsCarried, 60, 8),
    (Bug::WritePassesCarried, 60, 8),
    (Bug::ShareWithoutPages, 60, 1),
    (Bug::ShareWithoutChunks, 60, 5),
    (Bug::JournalSkipsLog, 60, 1),
    (Bug::LogNotListed, 60, 1),
];

/// Bugs that the exhaustive mode must find within its first [`DRAWS`] seeds, with the known draw and script.
const EXHAUSTED: &[(Bug, (u64, usize))] = &[
    (Bug::AckAtFirst, (0, 2)),
    (Bug::WritesIgnoreConflicts, (0, 0)),
    (Bug::SkipReconcile, (0, 0)),
    (Bug::RebuildForgetsTrims, (0, 2)),
    (Bug::RebuildWithoutLock, (0, 1)),
    (Bug::PromoteWithoutFlush, (4, 4)),
    (Bug::PromoteWithoutCompare, (0, 2)),
    (Bug::FlushEarly, (0, 2)),
    (Bug::PendingPromotionForgotten, (1, 2)),
    (Bug::AckBeforeJournal, (4, 3)),
    (Bug::SkipDirtyMark, (0, 1)),
    (Bug::FreeJournalEarly, (0, 0)),
];
/// Number of seeds of the exhaustive mode.
const DRAWS: u64 = 20;

#[test]
fn the_exhaustive_mode_finds_bugs() {
    let further = number("UNIBODY_BUG_DRAWS");
    let draws = further.unwrap_or(amount(0, DRAWS));
    for &bug in Bug::MIRROR.iter().chain(Bug::STORE) {
        let known = EXHAUSTED
            .iter()
            .find(|(other, _)| *other == bug)
            .map(|(_, place)| *place);
        if known.is_none() && further.is_none() {
            continue;
        }
        let failure = |(draw, n): (u64, usize)| script::exhaust(script::SCRIPTS[n].1, draw).failed;
        let others = (0..draws).flat_map(|draw| (0..script::SCRIPTS.len()).map(move |n| (draw, n)));
        planted::set(Some(bug));
        let found = known
            .into_iter()
            .chain(others)
            .find_map(|place| Some((place, failure(place)?)));
        planted::set(None);
        match found {
            Some((place, (crash, error))) => {
                println!("{bug:?}: draw and script {place:?}, {crash:?}: {error:.110}");
                assert_eq!(failure(place), None, "{place:?} fails without {bug:?} too");
            }
            None if further.is_some() => println!("{bug:?}: not found"),
            None => panic!("{bug:?} was not found; UNIBODY_FULL=1 searches {DRAWS} draws"),
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    NODE.finds(FOUND, &[Bug::MIRROR, Bug::STORE, Bug::FORMAT_3, Bug::SUMMARY]);
}
