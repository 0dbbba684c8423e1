//! Device flushes. One flush serves all waiters: guest flushes, dirty marks, freed slots, seals and the checkpoint.
//!
//! An operation that needs durable journal blocks first waits until they are written. Only one flush is in flight at a
//! time; operations that arrive meanwhile wait for the next one. On a device without a volatile cache, a flush ends at once.

use super::op_id::OpId;
use super::ops::{List, Step};
use super::{Effect, Kind, Store, token};
use crate::disk::Io;
use crate::replica::Reply;

/// Maximum number of chunks that are marked clean per flush.
const CLEANING_MAX: usize = 256;

/// The flush in flight and all waiters.
#[derive(Debug)]
pub(super) struct Flusher {
    /// Operations that wait for journal blocks, in order.
    pending: List,
    /// Operations that wait for the next flush.
    ready: List,
    /// Operations that wait for the flush in flight.
    covered: List,
    in_flight: bool,
    /// How many flushes were sent, and have ended. The opening's is the first.
    pub(super) sent: u64,
    pub(super) ended: u64,
    /// The background frees in `ready`, which wait for each other, and whether anything else is there.
    frees: usize,
    is_awaited: bool,
    /// The device has no volatile cache.
    pub(super) is_write_through: bool,
    /// When the last flush was sent, as of the last tick.
    pub(super) sent_ms: u64,
    /// How far the journal was complete when that flush was sent.
    reach: u64,
    /// The checkpoint waits until the journal reaches this sequence, and then for a flush.
    checkpoint: Option<u64>,
    checkpoint_covered: bool,
    /// The rewrite of the superblock waits for the next flush, or for the one in flight.
    raise: bool,
    raise_covered: bool,
    /// Marks of first writes wait until the journal reaches this sequence, and then for a flush.
    marks: Option<u64>,
    /// Chunks that may be marked clean after the next flush, with the count of their writes.
    cleaning: Vec<(u32, u64)>,
    /// Chunks that may be marked clean after the flush in flight, with the same count.
    cleaning_covered: Vec<(u32, u64)>,
}

impl Flusher {
    pub(super) fn new() -> Self {
        Flusher {
            pending: List::EMPTY,
            ready: List::EMPTY,
            covered: List::EMPTY,
            in_flight: false,
            sent: 1,
            ended: 1,
            frees: 0,
            is_awaited: false,
            is_write_through: false,
            sent_ms: 0,
            reach: 0,
            checkpoint: None,
            checkpoint_covered: false,
            raise: false,
            raise_covered: false,
            marks: None,
            cleaning: Vec::with_capacity(CLEANING_MAX),
            cleaning_covered: Vec::with_capacity(CLEANING_MAX),
        }
    }

    /// A flush is in flight.
    pub(super) fn is_flushing(&self) -> bool {
        self.in_flight
    }

    /// The flush has failed, or has ended after the disk failed.
    pub(super) fn failed(&mut self) {
        self.in_flight = false;
    }

    /// Forgets all waiters: the disk has failed.
    pub(super) fn forget_waiting(&mut self) {
        (self.pending, self.ready, self.covered) = (List::EMPTY, List::EMPTY, List::EMPTY);
    }

    /// Calls [`Store::checkpoint_flushed`] after a flush that begins when the journal is complete up to `need`.
    pub(super) fn flush_for_checkpoint(&mut self, need: u64) {
        self.checkpoint = Some(need);
    }

    /// Calls [`Store::raise_completed`] after the next flush.
    pub(super) fn flush_for_raise(&mut self) {
        self.raise = true;
    }

    /// Ends the wait of frees for the rest of their batch.
    pub(super) fn hurry_frees(&mut self) {
        self.is_awaited |= self.frees > 0;
    }

    /// Asks for a flush that begins when the journal is complete up to `need`.
    pub(super) fn flush_for_marks(&mut self, need: u64) {
        self.marks.get_or_insert(need);
    }

    /// Queues an idle chunk with its write count. [`Flusher::next_cleaned`] returns it after the next flush. Returns
    /// false if the queue is full.
    pub(super) fn clean(&mut self, place: u32, writes: u64) -> bool {
        let fits = self.cleaning.len() < CLEANING_MAX;
        if fits {
            self.cleaning.push((place, writes));
        }
        fits
    }

    /// A chunk whose writes before [`Flusher::clean`] are flushed now.
    pub(super) fn next_cleaned(&mut self) -> Option<(u32, u64)> {
        self.cleaning_covered.pop()
    }
}

impl Store {
    /// The device is flushing.
    pub fn flushing(&self) -> bool {
        self.flusher.in_flight
    }

    /// Says whether the device's completed writes are durable without a flush. If that ends, the store flushes.
    pub fn set_write_through(&mut self, is_write_through: bool) {
        if std::mem::replace(&mut self.flusher.is_write_through, is_write_through) {
            self.flusher.flush_for_marks(0);
        }
    }

    pub(super) fn begin_flush(&mut self, id: OpId) {
        self.counters.flushes += 1;
        self.wait_flush(id, 0, Step::LastFlush);
    }

    /// Parks an operation until the journal before `need`, and all writes completed by then, are durable. The operation
    /// resumes at `step`.
    pub(super) fn wait_flush(&mut self, id: OpId, need: u64, step: Step) {
        self.ops[id].step = step;
        self.ops[id].need = need;
        if need <= self.journal.complete() {
            self.await_next_flush(id);
        } else {
            self.ops.push(&mut self.flusher.pending, id);
        }
    }

    fn await_next_flush(&mut self, id: OpId) {
        match self.ops[id].request.is_none() && self.is_upgraded() {
            true => self.flusher.frees += 1,
            false => self.flusher.is_awaited = true,
        }
        self.ops.push(&mut self.flusher.ready, id);
    }

    /// Queues the operations whose journal blocks are now written for the next flush.
    pub(super) fn ready_flush(&mut self) {
        while let Some(id) = self.ops.pop(&mut self.flusher.pending) {
            if self.ops[id].need > self.journal.complete() {
                // Put the operation back at the front of the list.
                let mut rest = self.flusher.pending;
                let mut list = List::EMPTY;
                self.ops.push(&mut list, id);
                self.ops.append(&mut list, &mut rest);
                self.flusher.pending = list;
                break;
            }
            self.await_next_flush(id);
        }
    }

    /// Sends a flush if something waits for one and none is in flight. Returns true if it has ended at once.
    pub(super) fn send_flush(&mut self, out: &mut Vec<Effect>) -> bool {
        if std::mem::take(&mut self.ops.is_held_up) || self.closing {
            self.carry.hurry();
            self.flusher.hurry_frees();
        }
        // Carried writes will bring a flush soon.
        let cleaning_min = if self.carry.len() > 0 { CLEANING_MAX / 2 } else { 1 };
        let is_due = |need: Option<u64>| need.is_some_and(|need| need <= self.journal.complete());
        let checkpoint = is_due(self.flusher.checkpoint);
        let wanted = checkpoint
            || is_due(self.flusher.marks)
            || self.flusher.raise
            || self.flusher.is_awaited
            || self.flusher.frees >= self.ops.frees().max(1)
            || self.flusher.cleaning.len() >= cleaning_min
            || self
                .carry
                .wants_flush(self.journal.complete(), self.flusher.is_write_through);
        if self.flusher.in_flight || !wanted {
            return false;
        }
        self.flusher.covered = self.flusher.ready;
        self.flusher.ready = List::EMPTY;
        (self.flusher.frees, self.flusher.is_awaited) = (0, false);
        self.flusher.sent += 1;
        self.flusher.checkpoint_covered = checkpoint;
        self.flusher.raise_covered = std::mem::take(&mut self.flusher.raise);
        std::mem::swap(&mut self.flusher.cleaning, &mut self.flusher.cleaning_covered);
        self.flusher.marks = None;
        self.first_writes.flush_sent();
        self.flusher.in_flight = true;
        self.flusher.reach = self.journal.complete();
        self.carry.flush_sent();
        self.flusher.sent_ms = self.background.now_ms();
        if self.flusher.is_write_through {
            self.flushed(out);
            return true;
        }
        self.counters.device_flushes += 1;
        out.push(Effect::Io {
            token: token(Kind::Flush, 0, 0, 0, 0),
            io: Io::Flush,
        });
        false
    }

    /// The flush succeeded.
    pub(super) fn flushed(&mut self, out: &mut Vec<Effect>) {
        self.flusher.in_flight = false;
        self.flusher.ended = self.flusher.sent;
        self.journal.flushed(self.flusher.reach);
        let mut covered = self.flusher.covered;
        self.flusher.covered = List::EMPTY;
        while let Some(id) = self.ops.pop(&mut covered) {
            match self.ops[id].step {
                // The operation waited for a window announcement, or for a dirty mark or something later. Then it counts
                // as a writer, so the chunk cannot have been marked clean meanwhile.
                Step::Begin => {
                    if self.ops[id].writing {
                        let region = usize::from(self.ops[id].extent) / crate::ids::EXTENTS_PER_REGION;
                        self.tables.chunks[self.ops[id].place as usize].marked |= 1 << region;
                    }
                    self.ops.wake(id);
                }
                Step::ZeroFlush => {
                    self.ops[id].step = Step::FreeJournal;
                    self.ops.wake(id);
                }
                Step::FreeFlush => self.freed(id, out),
                Step::LastFlush => self.last_flush(id, out),
                Step::Ordered | Step::Under | Step::Zeroing | Step::FreeJournal | Step::Carried => {
                    unreachable!()
                }
            }
        }
        if self.flusher.checkpoint_covered {
            self.flusher.checkpoint_covered = false;
            self.flusher.checkpoint = None;
            self.checkpoint_flushed(out);
        }
        if std::mem::take(&mut self.flusher.raise_covered) {
            self.raise_completed(true, out);
        }
        self.release_carried(out);
        self.cleaning_flushed(out);
        self.eraser_flushed(out);
        self.first_writes.flush_ended();
        self.clear_marks(out);
    }

    fn last_flush(&mut self, id: OpId, out: &mut Vec<Effect>) {
        if let Some(crate::replica::Request::Seal) = self.ops[id].request {
            self.seal_durable(id, out);
        } else {
            self.end(id, Reply::Done, out);
        }
    }
}
