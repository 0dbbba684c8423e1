//! A slot whose record was damaged is quarantined: it may have the last copy of its data, and nothing writes to it.
//!
//! The repair or mark of that record needs another slot. Once the reserve is used up, it frees a quarantined one, since its region serves
//! no request until then. That takes the steps of any other free (`free.rs`).

use super::codec::Record;
use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::ops::{Reclaim, Step};
use super::{Effect, Failure, Store};

impl Store {
    /// Begins to free a quarantined slot for an operation that has found none. Returns false if it has to be refused.
    #[cold]
    pub(super) fn begin_reclaiming(&mut self, id: OpId, out: &mut Vec<Effect>) -> bool {
        let may_replace = self.may_replace_lost_record(id);
        let Some(slot) = self.quarantined.pop_if(|_| may_replace) else {
            return false;
        };
        (self.ops[id].slot, self.ops[id].reclaim) = (slot, Reclaim::Running);
        // The journal entry names the chunk, so a drop must not end before.
        self.tables.chunks[self.ops[id].place as usize].freeing += 1;
        self.begin_zeroing(id, out);
        true
    }

    /// Removes the quarantine record, once the slot's zeros are durable.
    pub(super) fn journal_reclaiming(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let (place, slot) = (self.ops[id].place, self.ops[id].slot);
        let Some(frame) = self.find_page(id, slot, out) else {
            return;
        };
        if !self.make_room(ENTRY_MAX, out) {
            return self.ops.await_journal(id);
        }
        if self.record(frame, slot) != Record::Quarantined {
            // The device returned an older page.
            return self.fail(Failure::MetadataRead, out);
        }
        self.deallocated(slot);
        let need = self.put_record(place, frame, slot, Record::Free);
        self.wait_flush(id, need, Step::FreeFlush);
    }

    /// Begins the install again, once the free is durable.
    pub(super) fn reclaimed(&mut self, id: OpId) {
        self.tables.chunks[self.ops[id].place as usize].freeing -= 1;
        self.background.wake();
        (self.ops[id].step, self.ops[id].reclaim) = (Step::Begin, Reclaim::Done);
        self.ops.wake(id);
    }
}
