//! Marks of first writes, which keep a torn write from destroying the older data beneath it.
//!
//! Data and record are written in parallel. After a power loss a record may name a block whose slot still has zeros, in all
//! or some sectors. In epoch zero these sectors are the block's old content. In a later epoch the old content is in another
//! record. So the first write of a block marks it in the record, and the owner takes a marked block with a wrong checksum
//! for absent.
//!
//! That is right only for the first write. Before a marked block is changed again, its data is flushed, its mark is cleared,
//! and that is flushed too. Every flush takes the completed first writes one step further, and ticks ask for flushes. So
//! only a change that follows a first write closely has to wait, and a small one is carried instead (`carry.rs`).

use std::collections::VecDeque;

use super::codec::{ExtentRecord, RECORDS_PER_PAGE, Record};
use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::ops::Step;
use super::{Effect, Store};
use crate::ids::BlockMask;
use crate::planted::{self, Bug};

/// Most first writes that wait for a flush. The marks of further ones stay until their blocks are changed.
const WAITING_MAX: usize = 4096;
/// Entries of the table of cleared marks.
const CLEARED: usize = 4096;

/// Marked blocks whose data is written.
#[derive(Clone, Copy, Debug)]
struct Written {
    place: u32,
    slot: u32,
    blocks: BlockMask,
}

/// The marks that are on their way to being cleared.
#[derive(Debug)]
pub(super) struct FirstWrites {
    /// In the order of completion.
    waiting: VecDeque<Written>,
    /// How many of these are flushed, and how many will be after the last flush that was sent.
    flushed: usize,
    covered: usize,
    /// Blocks whose marks were cleared, and the journal sequence that makes that durable. Slots share entries, which can
    /// only cause a needless wait.
    cleared: Vec<(BlockMask, u64)>,
    /// The highest of these sequences.
    need: u64,
    /// One of the writes could not have been carried. Probably the next write of its blocks cannot either, and would wait.
    is_urgent: bool,
}

impl FirstWrites {
    pub(super) fn new() -> Self {
        FirstWrites {
            waiting: VecDeque::with_capacity(WAITING_MAX),
            flushed: 0,
            covered: 0,
            cleared: vec![(0, 0); CLEARED],
            need: 0,
            is_urgent: false,
        }
    }

    pub(super) fn flush_sent(&mut self) {
        self.covered = self.waiting.len();
    }

    pub(super) fn flush_ended(&mut self) {
        if planted::on(Bug::UnmarkBeforeFlush) {
            self.flush_sent();
        }
        self.flushed = self.covered;
    }

    /// Forgets the first writes of a record that is replaced or removed. Its blocks may get another first write.
    pub(super) fn forget(&mut self, slot: u32) {
        let of_slot = self.waiting.iter_mut().filter(|written| written.slot == slot);
        of_slot.for_each(|written| written.blocks = 0);
    }
}

impl Store {
    /// Notes that the data of a write that has set marks is written.
    pub(super) fn first_written(&mut self, id: OpId) {
        // Whole extents mostly come from a stream, which does not return to them.
        let is_streamed = self.ops[id].mask == BlockMask::MAX && self.is_upgraded();
        self.first_writes.is_urgent |= !self.ops[id].may_carry && !is_streamed;
        let (op, waiting) = (&self.ops[id], &mut self.first_writes.waiting);
        if waiting.len() < WAITING_MAX {
            waiting.push_back(Written {
                place: op.place,
                slot: op.slot,
                blocks: op.marks,
            });
        }
        if waiting.len() - self.first_writes.covered >= WAITING_MAX / 2 {
            self.flusher.flush_for_marks(0);
        }
    }

    /// Asks for a flush if that brings marks closer to being cleared.
    pub(super) fn flush_first_writes(&mut self, is_overdue: bool) {
        let FirstWrites {
            waiting,
            need,
            is_urgent,
            ..
        } = &mut self.first_writes;
        if waiting.is_empty() && *need <= self.journal.durable() {
            *is_urgent = false;
        } else if *is_urgent || is_overdue {
            self.flusher.flush_for_marks(*need);
        }
    }

    /// Whether any of the blocks has a mark, or had one that is not durably cleared.
    #[inline]
    pub(super) fn is_first_write(&self, slot: u32, record: &ExtentRecord, blocks: BlockMask) -> bool {
        let (cleared, need) = self.first_writes.cleared[slot as usize % CLEARED];
        let cleared = if need > self.journal.durable() { cleared } else { 0 };
        (record.first | cleared) & record.image.valid & blocks != 0
    }

    /// Clears the marks of the first writes that are flushed, as far as the journal has room.
    #[inline]
    pub(super) fn clear_marks(&mut self, out: &mut Vec<Effect>) {
        while self.first_writes.flushed > 0 && !self.closing && self.make_room(ENTRY_MAX, out) {
            let marks = &mut self.first_writes;
            (marks.flushed, marks.covered) = (marks.flushed - 1, marks.covered - 1);
            let Written { place, slot, blocks } = marks.waiting.pop_front().expect("it was counted");
            if let Some(frame) = self.cache.peek_loaded(slot / RECORDS_PER_PAGE as u32)
                && let Record::Extent(record) = self.record(frame, slot)
                && record.first & blocks != 0
                && self.alive(place, &record.chunk)
            {
                self.unmark(place, (slot, frame), &record, blocks);
            }
        }
    }

    fn unmark(&mut self, place: u32, (slot, frame): (u32, u32), record: &ExtentRecord, blocks: BlockMask) {
        let first = record.first & !blocks;
        let need = self.put_record(
            place,
            frame,
            slot,
            Record::Extent(ExtentRecord { first, ..*record }),
        );
        let (cleared, before) = &mut self.first_writes.cleared[slot as usize % CLEARED];
        *cleared = blocks
            | if *before > self.journal.durable() {
                *cleared
            } else {
                0
            };
        (*before, self.first_writes.need) = (need, need);
    }

    /// Whether the data of `blocks` may be changed now. If not, parks the operation. The marks of `bad` blocks stay: their
    /// first write may be torn. The caller has made room in the journal.
    pub(super) fn may_rewrite(
        &mut self,
        id: OpId,
        (slot, frame): (u32, u32),
        record: &ExtentRecord,
        blocks: BlockMask,
        bad: BlockMask,
    ) -> bool {
        let blocks = blocks & record.image.valid & !bad;
        if blocks == 0 || planted::on(Bug::RewriteKeepsMark) {
            return true;
        }
        if record.first & blocks != 0 {
            let flushed = std::mem::take(&mut self.ops[id].flushed_first);
            if flushed == 0 {
                self.ops[id].flushed_first = record.first & !bad & !self.ops.being_written(id);
                self.wait_flush(id, 0, Step::Begin);
                return false;
            }
            self.unmark(self.ops[id].place, (slot, frame), record, flushed);
        }
        let (cleared, need) = self.first_writes.cleared[slot as usize % CLEARED];
        if cleared & blocks == 0 || need <= self.journal.durable() {
            return true;
        }
        self.wait_flush(id, need, Step::Begin);
        false
    }
}
