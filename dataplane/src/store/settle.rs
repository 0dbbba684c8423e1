//! Settling a region in doubt, and giving up a region that has no good copy. Both change one region of a chunk.

use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::ops::Step;
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Store};
use crate::ids::{BlockMask, EXTENTS_PER_REGION, Version, mask_runs};
use crate::replica::{ChunkRef, Reply, Request, Status};

impl Store {
    /// Zeroes the invalid blocks of the region's extents, flushes, and clears the in-doubt mark. An invalid block may
    /// hold data whose record was lost in a crash. Without zeroing, that data could reappear after the block was read
    /// as zeros: a later write makes the block valid, and another crash keeps that write's record but loses its data.
    #[cold]
    pub(super) fn begin_settle(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::Settle { chunk, region }) = self.ops[id].request else {
            unreachable!()
        };
        let place = self.ops[id].place;
        if !self.alive(place, &chunk) {
            self.refuse(id, Status::NoChunk, out);
            return;
        }
        if self.tables.chunks[place as usize].entry.in_doubt >> region & 1 == 0 {
            self.end(id, Reply::Done, out);
            return;
        }
        if self.ops[id].step != Step::FreeJournal {
            while usize::from(self.ops[id].cursor) < EXTENTS_PER_REGION {
                let extent = u16::from(region) * EXTENTS_PER_REGION as u16 + u16::from(self.ops[id].cursor);
                if !self.zero_holes(id, &chunk, extent, out) {
                    return;
                }
                self.settled_record(id);
            }
            if self.ops[id].holes != 0 {
                return self.wait_flush(id, 0, Step::ZeroFlush);
            }
        }
        if !self.make_room(ENTRY_MAX, out) {
            self.ops.await_journal(id);
            return;
        }
        let entry = &mut self.tables.chunks[place as usize].entry;
        entry.in_doubt &= !(1 << region);
        entry.suspect &= !(1 << region);
        self.journal_change(id, place);
    }

    /// Locks one extent and zeroes the invalid blocks of one of its records. Returns false if the operation was parked or has ended.
    fn zero_holes(&mut self, id: OpId, chunk: &ChunkRef, extent: u16, out: &mut Vec<Effect>) -> bool {
        let place = self.ops[id].place;
        if !self.ops[id].bucketed && !self.ops.order(id, place, extent, BlockMask::MAX, true) {
            self.ops[id].step = Step::Ordered;
            return false;
        }
        let epoch = self.ops[id].epoch;
        let slot = self.tables.chunks[place as usize].slot_at(extent, epoch);
        if slot == ABSENT {
            return true;
        }
        let slot = slot & !EMPTY;
        let Some(frame) = self.find_page(id, slot, out) else {
            return false;
        };
        let Some(record) = self.extent_record(frame, slot, chunk, extent, epoch) else {
            self.fail(Failure::MetadataRead, out);
            return false;
        };
        let holes = !record.image.valid;
        if holes == 0 {
            return true;
        }
        self.ops[id].holes |= holes;
        self.ops[id].step = Step::Zeroing;
        mask_runs(holes, |first, count| self.zero_data(id, slot, first, count, out));
        false
    }

    /// Advances to the extent's next record, or unlocks the extent and advances to the next one.
    fn settled_record(&mut self, id: OpId) {
        let op = &mut self.ops[id];
        op.epoch = self.tables.chunks[op.place as usize]
            .uppers
            .above(op.extent, op.epoch);
        if op.epoch == Version::ZERO {
            op.cursor += 1;
            self.ops.leave(id);
        }
    }

    /// Resumes a settle after the holes of an extent were zeroed.
    pub(super) fn holes_zeroed(&mut self, id: OpId) {
        self.settled_record(id);
        self.ops[id].step = Step::Begin;
        self.ops.wake(id);
    }

    /// Missing blocks of the region count as lost from now on or, with `undo`, as zero again.
    #[cold]
    pub(super) fn begin_give_up(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::GiveUp { chunk, region, undo }) = self.ops[id].request else {
            unreachable!()
        };
        let place = self.ops[id].place;
        if !self.alive(place, &chunk) {
            return self.refuse(id, Status::NoChunk, out);
        }
        if (self.tables.chunks[place as usize].entry.given_up >> region & 1 == 0) == undo {
            return self.end(id, Reply::Done, out);
        }
        if !self.make_room(ENTRY_MAX, out) {
            self.ops.await_journal(id);
            return;
        }
        self.tables.chunks[place as usize].entry.given_up ^= 1 << region;
        self.journal_change(id, place);
    }

    /// Journals the chunk's current entry. The operation ends when the journal block is written.
    fn journal_change(&mut self, id: OpId, place: u32) {
        self.journal_chunk(place);
        self.ops[id].step = Step::Under;
        self.ops[id].journaling = true;
        self.ops.push(self.journal.waiters(), id);
    }
}
