//! The regions that a sweep has to visit (`sweep`).
//!
//! A *pass* visits the whole volume. It looks at the first region of each chunk, whose digests name the other regions that
//! have records above epoch zero. So its work follows what was written since snapshots, not the size of the volume.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use super::types::Backlog;

/// A sweep is overdue if it has lasted so long, and then another snapshot is deleted.
const OVERDUE_MS: u64 = 600_000;

/// A region to visit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Visit {
    pub(super) chunk: u32,
    pub(super) region: u8,
    /// The visit also queues the chunk's other regions.
    pub(super) is_first: bool,
    /// An earlier visit met a bad block, so this one verifies and repairs the region first.
    pub(super) verifies: bool,
    /// It only looks for discards. These may come without end, so a pass does not wait for it.
    pub(super) is_extra: bool,
}

#[derive(Debug, Default)]
pub(super) struct SweepQueue {
    /// The value of [`History::unswept`](crate::history::History::unswept) when the pass began.
    number: Option<u32>,
    /// The chunks that the pass has not reached, modulo `count`.
    chunks: Range<u32>,
    count: u32,
    /// Since when the volume has been unswept. Zero if it was attached so, before the first tick.
    since: u64,
    is_overdue: bool,
    /// The visits in order, and as a set.
    visits: VecDeque<Visit>,
    queued: BTreeSet<Visit>,
    /// Visits in progress.
    working: u32,
    /// How many of the queued visits are extra, and of those in progress.
    extra: (usize, u32),
    /// Visits whose merges are durable once all disks are flushed up to this `seq`.
    unflushed: VecDeque<(u64, Visit)>,
}

impl SweepQueue {
    /// Begins a pass over so many chunks. It starts where the one in progress is, so that frequent deletions do not keep
    /// the sweep from the last chunks.
    pub(super) fn begin(&mut self, number: Option<u32>, count: u32) {
        let next = self.chunks.start % self.count.max(1);
        (self.number, self.chunks, self.count) = (number, next..next + count, count);
    }

    /// Begins a pass if the history asks for another one.
    pub(super) fn follow(&mut self, number: Option<u32>, chunks: u32, now: u64) {
        if self.number.is_none() || number.is_none() || self.since == 0 {
            (self.since, self.is_overdue) = (now, false);
        }
        match number {
            Some(_) if number != self.number => {
                self.is_overdue |= now.saturating_sub(self.since) > OVERDUE_MS;
                self.begin(number, chunks);
            }
            _ => self.number = number,
        }
    }

    #[inline]
    pub(super) fn backlog(&self) -> Option<Backlog> {
        let backlog = if self.is_overdue {
            Backlog::OverdueSweep
        } else {
            Backlog::Sweep
        };
        self.is_waiting().then_some(backlog)
    }

    pub(super) fn add(&mut self, visit: Visit) {
        if self.queued.insert(visit) {
            self.visits.push_back(visit);
            self.extra.0 += usize::from(visit.is_extra);
        }
    }

    /// The number of regions that wait.
    pub(super) fn len(&self) -> u64 {
        self.visits.len() as u64
    }

    /// Whether a visit waits.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        !self.visits.is_empty() || !self.chunks.is_empty()
    }

    pub(super) fn has_work(&self) -> bool {
        self.is_waiting() || self.working > 0 || !self.unflushed.is_empty()
    }

    /// The number of the pass, if it is complete and the history does not know that yet.
    #[inline]
    pub(super) fn complete(&self) -> Option<u32> {
        self.number.filter(|_| {
            self.chunks.is_empty()
                && (self.visits.len(), self.working) == self.extra
                && self.unflushed.iter().all(|(_, visit)| visit.is_extra)
        })
    }

    /// Starts the next visit. With `of_new_chunk`, prefers a chunk that the pass has not reached.
    pub(super) fn take(&mut self, of_new_chunk: bool) -> Option<Visit> {
        let first = |chunk| Visit {
            chunk: chunk % self.count,
            is_first: true,
            ..Visit::default()
        };
        let new = (of_new_chunk || self.visits.len() == self.extra.0).then(|| self.chunks.next().map(first));
        let visit = new.flatten().or_else(|| self.visits.pop_front())?;
        self.queued.remove(&visit);
        self.working += 1;
        if visit.is_extra {
            self.extra = (self.extra.0 - 1, self.extra.1 + 1);
        }
        Some(visit)
    }

    /// Keeps a visit open until its merges are durable.
    pub(super) fn await_flush(&mut self, seq: u64, visit: Visit) {
        self.unflushed.push_back((
            seq,
            Visit {
                is_first: false,
                ..visit
            },
        ));
    }

    /// Closes the visits whose merges are durable. Returns whether others are left.
    pub(super) fn end_flushed(&mut self, is_durable: impl Fn(u64) -> bool) -> bool {
        while self.unflushed.pop_front_if(|(seq, _)| is_durable(*seq)).is_some() {}
        !self.unflushed.is_empty()
    }

    /// Queues one of those visits again.
    pub(super) fn repeat_unflushed(&mut self) -> Option<Visit> {
        let (_, visit) = self.unflushed.pop_front()?;
        self.add(visit);
        Some(visit)
    }

    /// Ends a visit. One that is not `done` is queued again.
    pub(super) fn end(&mut self, visit: Visit, done: bool) {
        self.working -= 1;
        self.extra.1 -= u32::from(visit.is_extra);
        if !done {
            self.add(visit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_that_interrupt_each_other_reach_all_chunks() {
        let (mut queue, mut reached) = (SweepQueue::default(), Vec::new());
        let mut visit = |queue: &mut SweepQueue| {
            let visit = queue.take(false).unwrap();
            queue.end(visit, true);
            reached.push(visit.chunk);
        };
        for number in 1..=4 {
            queue.follow(Some(number), 3, 0);
            visit(&mut queue);
        }
        while queue.complete().is_none() {
            visit(&mut queue);
        }
        assert_eq!(reached, [0, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn a_pass_waits_for_the_flush_of_its_merges_but_not_for_discards() {
        let mut queue = SweepQueue::default();
        queue.follow(Some(1), 1, 0);
        queue.add(Visit {
            is_extra: true,
            ..Visit::default()
        });
        let visit = queue.take(false).unwrap();
        queue.end(visit, true);
        queue.await_flush(7, visit);
        assert!(queue.end_flushed(|seq| seq < 7) && queue.complete().is_none());
        queue.end_flushed(|_| true);
        assert_eq!((queue.complete(), queue.is_waiting()), (Some(1), true));
    }

    #[test]
    fn a_long_sweep_is_overdue_from_the_next_deletion_until_it_ends() {
        let mut queue = SweepQueue::default();
        for (number, now, is_overdue) in [
            (Some(0), 0, false),
            (Some(1), 2, false),
            (Some(2), 2, false),
            (Some(2), 4, false),
            (Some(3), 4, true),
            (None, 4, false),
            (Some(4), 6, false),
        ] {
            queue.follow(number, 3, now * OVERDUE_MS);
            assert_eq!(
                queue.backlog() == Some(Backlog::OverdueSweep),
                is_overdue,
                "{number:?}"
            );
        }
    }
}
