//! A disk's position in its history, used on open to detect that the disk was rolled back.
//!
//! Both numbers of a [`Position`] only grow, across all boots. A position that was recorded elsewhere while the disk
//! was in service is a lower bound. A disk is *older* if it has lost durable changes: it was replaced by a copy or restored from a
//! snapshot, or damage has cut its journal or log. Either way it has old blocks with valid checksums. An older disk is never
//! written, since each boot advances the position, and a few attempts would bring it up to the recorded one. A disk that has
//! only lost its newest checkpoint is opened, and its chunks are suspect.

use super::Store;
use super::background::CLEAN_AFTER_MS;
use super::load::Loaded;

/// A point in a disk's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// Sequence of the checkpoint.
    pub checkpoint: u64,
    /// Sequence of the journal block that comes next.
    pub journal: u64,
}

// Half of the time is left for the flush of a write, and for writing the record.
const _: () = assert!(2 * Position::RECORD_INTERVAL_MS < CLEAN_AFTER_MS);

impl Position {
    /// How often the position of a disk in service has to be recorded. A copy that was made since the last record passes
    /// for the disk. But the regions in which it differs are then still dirty on the other replicas, so they are compared
    /// before they are read.
    pub const RECORD_INTERVAL_MS: u64 = 2_000;

    /// A disk that is used although it is below its recorded position jumps this far above that position. All other
    /// copies then count as older, even the newest one, whose position may not have been recorded.
    const LEAP: u64 = 1 << 32;

    /// Whether the disk was ever used although it was below its recorded position.
    pub fn has_leapt(self) -> bool {
        self.checkpoint >= Self::LEAP
    }

    /// The starting position for the next boot of a disk at this position.
    pub(super) fn next(self, recorded: Position, leaps: bool) -> Position {
        let step = if leaps { Self::LEAP } else { 1 };
        Position {
            checkpoint: (self.checkpoint + 1).max(recorded.checkpoint.saturating_add(step)),
            journal: self.journal.max(recorded.journal.saturating_add(step)),
        }
    }
}

/// A disk's position, compared with the recorded one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Age {
    /// At or above the recorded position.
    Current,
    /// Behind, but an operator has accepted the disk as it is.
    Accepted,
    /// It has lost durable changes, and had come at least to this position.
    Older(Position),
    /// Behind, because its newest checkpoint is damaged. The journal has all changes.
    Damaged,
}

impl Loaded {
    /// The position found on the disk.
    pub(super) fn position(&self) -> Position {
        Position {
            checkpoint: self.header.sequence,
            journal: self.header.tail + self.replayed,
        }
    }

    pub(super) fn age(&self, recorded: Position, accepted: Option<Position>) -> Age {
        let found = self.position();
        let is_cut = self.is_journal_cut || self.is_log_cut;
        // A disk without any record is only inspected: nobody could accept it.
        if found >= recorded && (!is_cut || recorded == Position::default()) {
            Age::Current
        } else if accepted == Some(found) {
            // This also applies if the previous attempt to open the disk was interrupted while writing.
            Age::Accepted
        } else if is_cut || found.journal < recorded.journal {
            // What is cut off may be later than the record.
            let journal = found.journal + 1;
            Age::Older(recorded.max(Position { journal, ..found }))
        } else {
            Age::Damaged
        }
    }

    /// Whether the last flushed block of the journal has rotted: only that is missing, and its remains are there.
    pub(super) fn has_rotten_end(&self, recorded: Position) -> bool {
        let found = self.position();
        self.is_end_damaged
            && (found.checkpoint, found.journal + 1) == (recorded.checkpoint, recorded.journal)
    }
}

impl Store {
    /// The disk's durable position.
    pub fn position(&self) -> Position {
        Position {
            checkpoint: self.checkpoint.durable(),
            journal: self.journal.durable(),
        }
    }
}
