//! Freeing a slot: zero its data, flush, journal the freeing, flush; only then is the slot free.
//!
//! The order matters. If the free were journaled before the zeros are durable, a crash in between would leave a free
//! slot that still holds old data. If the slot were reused before the free is durable, a crash could pair the old
//! extent's record with the new extent's data. The operation locks its extent throughout, so no read of it is in
//! flight.

use super::codec::{ChunkState, Record};
use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::ops::{Reclaim, Step};
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Store};
use crate::ids::Version;
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request};

impl Store {
    /// Starts or resumes freeing an extent in the background.
    pub(super) fn advance_free(&mut self, id: OpId, out: &mut Vec<Effect>) {
        if self.ops[id].step == Step::FreeJournal {
            return self.journal_freeing(id, out);
        }
        let (place, extent) = (self.ops[id].place, self.ops[id].extent);
        let state = self.tables.chunks[place as usize].entry.state;
        let dropped = self.tables.chunks[place as usize].mark_need;
        if state == ChunkState::Dropping && self.journal.durable() < dropped {
            // Until the drop is durable a loss of power could bring the replica back, with zeros in place of its data.
            return self.wait_flush(id, dropped, Step::Begin);
        }
        // A dropped chunk loses one record of each extent in each round.
        let chunk = &self.tables.chunks[place as usize];
        let newest = chunk
            .uppers
            .of(extent)
            .last()
            .filter(|_| state == ChunkState::Dropping);
        let epoch = newest.map_or(Version::ZERO, |upper| upper.epoch);
        let slot = chunk.slot_at(extent, epoch);
        self.ops[id].epoch = epoch;
        let wanted = match state {
            ChunkState::Dropping => slot != ABSENT,
            ChunkState::Live => slot != ABSENT && slot & EMPTY != 0,
            ChunkState::Free => false,
        };
        if !wanted || (state == ChunkState::Live && self.needs_record(place, extent)) {
            return self.end_freeing(id, out);
        }
        let slot = slot & !EMPTY;
        let Some(frame) = self.find_page(id, slot, out) else {
            return;
        };
        let stable = self.stable_of(place);
        let meant = self.tables.chunks[place as usize].entry.chunk;
        let Some(record) = self.extent_record(frame, slot, &meant, extent, epoch) else {
            return self.fail(Failure::MetadataRead, out);
        };
        if self.windows.is_taken(slot) {
            self.give_back(id, slot);
            self.end_freeing(id, out);
        } else if state == ChunkState::Live && record.image.version > stable {
            self.end_freeing(id, out);
        } else {
            self.ops[id].slot = slot;
            if self.is_zero_already(place, slot) || planted::on(Bug::ReuseEarly) {
                return self.journal_freeing(id, out);
            }
            self.begin_zeroing(id, out);
        }
    }

    /// Whether an empty extent must keep its record. In a region in doubt or with unknown blocks, only the record
    /// proves that the extent is zero.
    pub(super) fn needs_record(&self, place: u32, extent: u16) -> bool {
        self.in_doubt(place, extent) || self.unknown(place, extent)
    }

    /// Whether the slot of an empty extent outside of doubt needs no second zeroing: a flush has covered the first.
    pub(super) fn is_zero_already(&self, place: u32, slot: u32) -> bool {
        let chunk = &self.tables.chunks[place as usize];
        self.is_upgraded()
            && chunk.entry.state == ChunkState::Live
            && chunk.zeroed_in < self.flusher.ended
            && !self.is_allocated(slot)
    }

    pub(super) fn stable_of(&self, place: u32) -> Version {
        let volume = self.tables.chunks[place as usize].entry.chunk.key.volume;
        self.tables
            .volume(volume)
            .map_or(Version::ZERO, |v| self.tables.volumes[v as usize].stable)
    }

    /// Zeroes the whole slot of an operation.
    pub(super) fn begin_zeroing(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let slot = self.ops[id].slot;
        self.ops[id].step = Step::Zeroing;
        self.zero_data(id, slot, 0, 16, out);
    }

    /// Removes the record, once the slot's zeros are durable.
    pub(super) fn journal_freeing(&mut self, id: OpId, out: &mut Vec<Effect>) {
        self.ops[id].step = Step::FreeJournal;
        let slot = self.ops[id].slot;
        let Some(frame) = self.find_page(id, slot, out) else {
            return;
        };
        if !self.make_room(ENTRY_MAX, out) {
            self.ops.await_journal(id);
            return;
        }
        let (place, extent) = (self.ops[id].place, self.ops[id].extent);
        let live = self.tables.chunks[place as usize].entry.state == ChunkState::Live;
        if self.ops[id].request.is_none() && live && self.needs_record(place, extent) {
            // The extent now needs its record, so keep it. The data is zero, which matches the record.
            return self.end_freeing(id, out);
        }
        if self.record(frame, slot) == Record::Free {
            // The record was there when the zeroing began: the device returned an older page.
            return self.fail(Failure::MetadataRead, out);
        }
        let need = self.change_record(id, frame, slot, Record::Free);
        if planted::on(Bug::ReuseEarly) {
            return self.freed(id, out);
        }
        self.wait_flush(id, need, Step::FreeFlush);
    }

    /// Releases a slot for reuse, once its zeros and its free are durable.
    pub(super) fn release_slot(&mut self, slot: u32) {
        self.windows.free_slot(slot);
        self.first_writes.forget(slot);
        self.counters.freed += 1;
    }

    /// Ends an operation whose free is durable.
    pub(super) fn freed(&mut self, id: OpId, out: &mut Vec<Effect>) {
        self.release_slot(self.ops[id].slot);
        if self.ops[id].reclaim == Reclaim::Running {
            self.reclaimed(id);
        } else if self.ops[id].request.is_some() {
            debug_assert!(matches!(self.ops[id].request, Some(Request::Install { .. })));
            self.end(id, Reply::Done, out);
        } else {
            self.tables.chunks[self.ops[id].place as usize].freed = true;
            self.end_freeing(id, out);
        }
    }

    fn end_freeing(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let place = self.ops[id].place;
        let chunk = &mut self.tables.chunks[place as usize];
        chunk.freeing -= 1;
        if chunk.freeing == 0 && chunk.freed && chunk.entry.state == ChunkState::Live {
            chunk.freed = false;
            self.background.go_on_with(place);
        }
        self.background.wake();
        self.end(id, Reply::Done, out);
    }
}
