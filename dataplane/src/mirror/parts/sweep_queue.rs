//! The regions that a sweep has to visit (`sweep`).
//!
//! A *pass* visits the whole volume. It looks at the first region of each chunk, whose digests name the other regions that
//! have records above epoch zero. So its work follows what was written since snapshots, not the size of the volume.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use super::index::ChunkNo;
use super::types::Backlog;
use crate::history::History;
use crate::ids::REGIONS_PER_CHUNK;

/// A region to visit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Visit {
    pub(crate) chunk: ChunkNo,
    pub(crate) region: u8,
    /// The visit also queues the chunk's other regions.
    pub(crate) is_first: bool,
    /// An earlier visit met a bad block, so this one verifies and repairs the region first.
    pub(crate) verifies: bool,
    /// It only looks for discards. These may come without end, so a pass does not wait for it.
    pub(crate) is_extra: bool,
}

#[derive(Debug, Default)]
pub(crate) struct SweepQueue {
    /// The value of [`History::unswept`] when the pass began.
    number: Option<u32>,
    /// The chunks that the pass has not reached, modulo `count`.
    chunks: Range<u32>,
    count: u32,
    /// The chunks whose first visit was taken and is not done.
    opened: u32,
    /// The regions that the pass has queued.
    found: u64,
    /// Another snapshot was deleted before the pass was complete.
    is_overtaken: bool,
    /// The visits that the pass waits for, in order.
    visits: VecDeque<Visit>,
    /// The visits of both queues.
    queued: BTreeSet<Visit>,
    /// The extra visits wait here. They take turns with the others, so that they do not hold up a pass.
    extras: VecDeque<Visit>,
    is_turn_of_extras: bool,
    /// Visits in progress.
    working: u32,
    /// How many of those are extra.
    working_extras: u32,
    /// Visits whose merges are durable once all disks are flushed up to this `seq`.
    unflushed: VecDeque<(u64, Visit)>,
}

impl SweepQueue {
    /// Begins a pass over so many chunks. It starts where the one in progress is, so that frequent deletions do not keep
    /// the sweep from the last chunks.
    pub(crate) fn begin(&mut self, number: Option<u32>, count: u32) {
        let next = self.chunks.start % self.count.max(1);
        (self.number, self.chunks, self.count) = (number, next..next + count, count);
        self.found = 0;
    }

    /// Begins a pass if the history asks for another one.
    pub(crate) fn follow(&mut self, number: Option<u32>, chunks: u32) {
        self.is_overtaken &= number.is_some();
        match number {
            Some(_) if number != self.number => {
                self.is_overtaken = self.number.is_some();
                self.begin(number, chunks);
            }
            _ => self.number = number,
        }
    }

    /// Only a pass that ends before the next deletion lets the history forget a fork, and restores may wait for that.
    #[inline]
    pub(crate) fn backlog(&self, history: &History) -> Option<Backlog> {
        self.is_waiting()
            .then_some(match self.is_overtaken && !history.forks.is_empty() {
                true => Backlog::UrgentSweep,
                false => Backlog::Sweep,
            })
    }

    /// The regions that may need a visit, and the visits to come if the remaining chunks are like those so far.
    pub(crate) fn remaining(&self) -> (u64, u64) {
        let (chunks, others) = (self.chunks.len() as u64, REGIONS_PER_CHUNK as u64 - 1);
        let expected = chunks * self.found / (u64::from(self.count) - chunks).max(1);
        let known = self.len() + chunks;
        (
            known + u64::from(self.working) + (chunks + u64::from(self.opened)) * others,
            known + expected.min(chunks * others),
        )
    }

    pub(crate) fn add(&mut self, visit: Visit) {
        self.found += u64::from(!visit.is_extra);
        self.push(visit);
    }

    /// Returns false if the visit is queued already.
    fn push(&mut self, visit: Visit) -> bool {
        let is_new = self.queued.insert(visit);
        if is_new {
            match visit.is_extra {
                true => self.extras.push_back(visit),
                false => self.visits.push_back(visit),
            }
        }
        is_new
    }

    /// The number of regions that wait.
    pub(crate) fn len(&self) -> u64 {
        (self.visits.len() + self.extras.len()) as u64
    }

    /// Whether a visit waits.
    #[inline]
    pub(crate) fn is_waiting(&self) -> bool {
        !self.visits.is_empty() || !self.extras.is_empty() || !self.chunks.is_empty()
    }

    pub(crate) fn has_work(&self) -> bool {
        self.is_waiting() || self.working > 0 || !self.unflushed.is_empty()
    }

    /// The number of the pass, if it is complete and the history does not know that yet.
    #[inline]
    pub(crate) fn complete(&self) -> Option<u32> {
        self.number.filter(|_| {
            self.chunks.is_empty()
                && self.visits.is_empty()
                && self.working == self.working_extras
                && self.unflushed.iter().all(|(_, visit)| visit.is_extra)
        })
    }

    /// Starts the next visit. With `of_new_chunk`, prefers a chunk that the pass has not reached.
    pub(crate) fn take(&mut self, of_new_chunk: bool) -> Option<Visit> {
        self.is_turn_of_extras ^= true;
        let extra = (self.is_turn_of_extras && !of_new_chunk).then(|| self.extras.pop_front());
        let visit = extra
            .flatten()
            .or_else(|| self.open_chunk(of_new_chunk))
            .or_else(|| self.visits.pop_front())
            .or_else(|| self.extras.pop_front())?;
        self.queued.remove(&visit);
        self.working += 1;
        self.working_extras += u32::from(visit.is_extra);
        Some(visit)
    }

    /// The first visit of the next chunk, if that is preferred or only extra visits wait.
    fn open_chunk(&mut self, is_preferred: bool) -> Option<Visit> {
        if !is_preferred && !self.visits.is_empty() {
            return None;
        }
        let chunk = ChunkNo(self.chunks.next()? % self.count);
        self.opened += 1;
        Some(Visit {
            chunk,
            is_first: true,
            ..Visit::default()
        })
    }

    /// Keeps a visit open until its merges are durable.
    pub(crate) fn await_flush(&mut self, seq: u64, visit: Visit) {
        self.unflushed.push_back((
            seq,
            Visit {
                is_first: false,
                ..visit
            },
        ));
    }

    /// Closes the visits whose merges are durable. Returns whether others are left.
    pub(crate) fn end_flushed(&mut self, is_durable: impl Fn(u64) -> bool) -> bool {
        while self.unflushed.pop_front_if(|(seq, _)| is_durable(*seq)).is_some() {}
        !self.unflushed.is_empty()
    }

    /// Queues one of those visits again.
    pub(crate) fn repeat_unflushed(&mut self) -> Option<Visit> {
        let (_, visit) = self.unflushed.pop_front()?;
        self.add(visit);
        Some(visit)
    }

    /// Ends a visit. One that is not `done` is queued again.
    pub(crate) fn end(&mut self, visit: Visit, done: bool) {
        self.working -= 1;
        self.working_extras -= u32::from(visit.is_extra);
        if done || !self.push(visit) {
            self.opened -= u32::from(visit.is_first);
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
            reached.push(visit.chunk.0);
        };
        for number in 1..=4 {
            queue.follow(Some(number), 3);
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
        queue.follow(Some(1), 1);
        queue.add(Visit {
            is_extra: true,
            ..Visit::default()
        });
        let visit = queue.take(true).unwrap();
        queue.end(visit, true);
        queue.await_flush(7, visit);
        assert!(queue.end_flushed(|seq| seq < 7) && queue.complete().is_none());
        queue.end_flushed(|_| true);
        assert_eq!((queue.complete(), queue.is_waiting()), (Some(1), true));
    }

    #[test]
    fn a_pass_and_endless_discards_take_turns() {
        let mut queue = SweepQueue::default();
        queue.follow(Some(1), 10);
        for chunk in (0..1_000).map(ChunkNo) {
            queue.add(Visit {
                chunk,
                is_extra: true,
                ..Visit::default()
            });
        }
        while queue.complete().is_none() {
            let visit = queue.take(false).unwrap();
            if visit.is_first {
                queue.add(Visit {
                    region: 1,
                    is_first: false,
                    ..visit
                });
            }
            queue.end(visit, true);
        }
        assert_eq!(queue.remaining(), (980, 980));
    }

    #[test]
    fn the_visits_to_come_are_estimated_from_the_chunks_so_far() {
        let mut queue = SweepQueue::default();
        queue.follow(Some(1), 10);
        for done in [false, true] {
            let visit = queue.take(false).unwrap();
            assert_eq!(queue.remaining(), (640, 9));
            queue.end(visit, done);
        }
        (1..4).for_each(|region| {
            queue.add(Visit {
                region,
                ..Visit::default()
            })
        });
        assert_eq!(queue.remaining(), (3 + 9 * 64, 3 + 9 * 4));
    }
}
