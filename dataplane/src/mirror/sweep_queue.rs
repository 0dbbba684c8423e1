//! The regions that a sweep has to visit (`sweep`).
//!
//! A *pass* visits the whole volume. It looks at the first region of each chunk, whose digests name the other regions that
//! have records above epoch zero. So its work follows what was written since snapshots, not the size of the volume.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

/// A region to visit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Visit {
    pub(super) chunk: u32,
    pub(super) region: u8,
    /// The visit also queues the chunk's other regions.
    pub(super) is_first: bool,
    /// An earlier visit met a bad block, so this one verifies and repairs the region first.
    pub(super) verifies: bool,
}

#[derive(Debug, Default)]
pub(super) struct SweepQueue {
    /// The value of [`History::unswept`](crate::history::History::unswept) when the pass began.
    number: Option<u32>,
    /// The chunks that the pass has not reached.
    chunks: Range<u32>,
    /// The visits in order, and as a set.
    visits: VecDeque<Visit>,
    queued: BTreeSet<Visit>,
    /// Visits in progress.
    working: u32,
}

impl SweepQueue {
    /// Begins a pass over so many chunks, in place of the one in progress.
    pub(super) fn begin(&mut self, number: Option<u32>, chunks: u32) {
        (self.number, self.chunks) = (number, 0..chunks);
    }

    /// Begins a pass if the history asks for another one.
    pub(super) fn follow(&mut self, number: Option<u32>, chunks: u32) {
        match number {
            Some(_) if number != self.number => self.begin(number, chunks),
            _ => self.number = number,
        }
    }

    pub(super) fn add(&mut self, visit: Visit) {
        if self.queued.insert(visit) {
            self.visits.push_back(visit);
        }
    }

    /// Whether a visit waits.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        !self.visits.is_empty() || !self.chunks.is_empty()
    }

    pub(super) fn has_work(&self) -> bool {
        self.is_waiting() || self.working > 0
    }

    /// The number of the pass, if it is complete and the history does not know that yet.
    #[inline]
    pub(super) fn complete(&self) -> Option<u32> {
        self.number.filter(|_| !self.has_work())
    }

    /// Starts the next visit. With `of_new_chunk`, prefers a chunk that the pass has not reached.
    pub(super) fn take(&mut self, of_new_chunk: bool) -> Option<Visit> {
        let first = |chunk| Visit {
            chunk,
            is_first: true,
            ..Visit::default()
        };
        let new = (of_new_chunk || self.visits.is_empty()).then(|| self.chunks.next().map(first));
        let visit = new.flatten().or_else(|| self.visits.pop_front())?;
        self.queued.remove(&visit);
        self.working += 1;
        Some(visit)
    }

    /// Ends a visit. One that is not `done` is queued again.
    pub(super) fn end(&mut self, visit: Visit, done: bool) {
        self.working -= 1;
        if !done {
            self.add(visit);
        }
    }
}
