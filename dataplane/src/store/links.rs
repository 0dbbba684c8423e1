//! Links from each record to the next newer one of its extent.
//!
//! If a record is lost to rot, older data must not show in its place. The link beneath it names the missing epoch, and the
//! digest of a suspect region reports that. Links are used for nothing else.
//!
//! A link is journaled before the record that it names, and changed before that record is removed. After a crash it may
//! name a record that was never written. That can only cause an error where older data would have been right.

use super::codec::{ExtentRecord, Record};
use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Store};
use crate::ids::Version;
use crate::replica::ChunkRef;

impl Store {
    /// Links the record beneath the operation's to `above`, once for each operation. Returns false if the operation was
    /// parked or has ended.
    pub(super) fn link(&mut self, id: OpId, chunk: &ChunkRef, above: Version, out: &mut Vec<Effect>) -> bool {
        let (place, extent, epoch) = (self.ops[id].place, self.ops[id].extent, self.ops[id].epoch);
        let state = &self.tables.chunks[place as usize];
        let below = state.uppers.below(extent, epoch);
        let slot = state.slot_at(extent, below);
        if self.ops[id].cursor != 0 || slot == ABSENT || self.windows.is_taken(slot) {
            return true;
        }
        let is_suspect = self.is_suspect(place, extent);
        let slot = slot & !EMPTY;
        let Some(frame) = self.find_page(id, slot, out) else {
            return false;
        };
        let Some(record) = self.extent_record(frame, slot, chunk, extent, below) else {
            self.fail(Failure::MetadataRead, out);
            return false;
        };
        let names_missing = is_suspect && record.above != Version::ZERO && record.above < epoch;
        if record.above != above && !names_missing {
            if !self.make_room(ENTRY_MAX, out) {
                self.ops.await_journal(id);
                return false;
            }
            self.change_record(id, frame, slot, Record::Extent(ExtentRecord { above, ..record }));
        }
        self.ops[id].cursor = 1;
        true
    }
}
