//! A slot whose record was damaged is quarantined: it may have the last copy of its data, and nothing writes to it.
//!
//! The repair or mark of that record needs another slot. Once the reserve is used up, it frees a quarantined one, since its region serves
//! no request until then. That takes the steps of any other free (`free.rs`).

use super::codec::Record;
use super::entries::ENTRY_MAX;
use super::ops::{OpId, Reclaim, Step};
use super::{Effect, Failure, Store};

impl Store {
    /// Begins to free a quarantined slot for an operation that has found none. Returns false if it has to be refused.
    #[cold]
    pub(super) fn begin_reclaiming(&mut self, i: OpId, out: &mut Vec<Effect>) -> bool {
        let may_replace = self.may_replace_lost_record(i);
        let Some(slot) = self.quarantined.pop_if(|_| may_replace) else {
            return false;
        };
        (self.ops[i].slot, self.ops[i].reclaim) = (slot, Reclaim::Running);
        // The journal entry names the chunk, so a drop must not end before.
        self.tables.chunks[self.ops[i].place as usize].freeing += 1;
        self.begin_zeroing(i, out);
        true
    }

    /// Removes the quarantine record, once the slot's zeros are durable.
    pub(super) fn journal_reclaiming(&mut self, i: OpId, out: &mut Vec<Effect>) {
        let (place, slot) = (self.ops[i].place, self.ops[i].slot);
        let Some(frame) = self.find_page(i, slot, out) else {
            return;
        };
        if !self.make_room(ENTRY_MAX, out) {
            return self.ops.await_journal(i);
        }
        if self.record(frame, slot) != Record::Quarantined {
            // The device returned an older page.
            return self.fail(Failure::MetadataRead, out);
        }
        self.deallocated(slot);
        let need = self.put_record(place, frame, slot, Record::Free);
        self.wait_flush(i, need, Step::FreeFlush);
    }

    /// Begins the install again, once the free is durable.
    pub(super) fn reclaimed(&mut self, i: OpId) {
        self.tables.chunks[self.ops[i].place as usize].freeing -= 1;
        self.background.wake();
        (self.ops[i].step, self.ops[i].reclaim) = (Step::Begin, Reclaim::Done);
        self.ops.wake(i);
    }
}
