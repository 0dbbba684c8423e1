//! The last free slots of a disk get no new data. Freeing a stripe takes slots before it returns any, and so does the repair or mark of a lost
//! record. Without a reserve, neither would be possible on a full disk.
//!
//! Writes that need a slot only because a snapshot keeps the old one stop earlier, so that other volumes can still grow.

use super::Store;
use super::op_id::OpId;
use super::ops::Reclaim;
use super::tables::ABSENT;
use crate::ids::{BLOCKS_PER_EXTENT, Version};
use crate::replica::{Cover, Request};

/// Overwrites of a snapshot's data leave 1/`SPARED_SHARE` of the slots free.
const SPARED_SHARE: u64 = 20;

/// The numbers of slots that requests have to leave free.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reserve {
    /// By those that add data.
    pub(crate) by_data: u64,
    /// By zeros that hide a stripe. The rest is for the marks of lost records.
    pub(crate) by_trims: u64,
}

impl Reserve {
    /// The reserve of a disk with so many slots. It is below 1 % of all but tiny disks, so that a disk which refuses data counts as full.
    pub(crate) fn of(slots: u64) -> Self {
        let by_data = (slots / 128).clamp(8, 1024);
        Reserve {
            by_data,
            by_trims: by_data / 4,
        }
    }
}

impl Store {
    /// Whether the disk has no slot for an operation.
    pub(super) fn is_full_for(&self, id: OpId) -> bool {
        #[cfg(test)]
        if !self.windows.has_reserve {
            return self.windows.free() == 0;
        }
        let reserve = Reserve::of(self.slots());
        let entry = &self.tables.chunks[self.ops[id].place as usize].entry;
        // The zeros of a clone look like those of a trim, but are never freed.
        let is_coded = || entry.guard != 0 || self.records.contains_key(&entry.chunk.key.volume);
        let kept = match &self.ops[id].request {
            _ if self.ops[id].reclaim == Reclaim::Done => 0,
            Some(Request::Install { image, .. }) if image.valid == 0 && image.lost != 0 => 0,
            // After a crash, only one replica may have the zeros of a trim.
            Some(Request::Install {
                epoch: Version(1),
                ordered: true,
                image,
                ..
            }) if image.zero == u16::MAX && is_coded() => reserve.by_trims,
            _ if self.may_replace_lost_record(id) => reserve.by_data / 2,
            Some(Request::Zero {
                span,
                epoch: Version(1),
                cover: Cover::Base,
                ..
            }) if usize::from(span.count) == BLOCKS_PER_EXTENT && is_coded() => reserve.by_trims,
            _ if self.spares_room
                && self.windows.free() <= self.slots() / SPARED_SHARE
                && self.overwrites_snapshot(id) =>
            {
                return true;
            }
            _ => reserve.by_data,
        };
        self.windows.free() <= kept
    }

    /// Sets whether overwrites of a snapshot's data stop early. That is of no use while snapshots are deleted to make room.
    pub fn spare_room(&mut self, spares_room: bool) {
        self.spares_room = spares_room;
    }

    /// Whether an operation is a guest's change of an extent that has a record from before a snapshot.
    fn overwrites_snapshot(&self, id: OpId) -> bool {
        let op = &self.ops[id];
        let chunk = &self.tables.chunks[op.place as usize];
        matches!(op.request, Some(Request::Write { .. } | Request::Zero { .. }))
            && op.epoch > Version(1)
            && (chunk.slot(op.extent) != ABSENT || chunk.uppers.below(op.extent, op.epoch) != Version::ZERO)
    }

    /// Whether an operation is an install in a suspect region. On the last replica, that region serves no request until it is done.
    pub(super) fn may_replace_lost_record(&self, id: OpId) -> bool {
        let op = &self.ops[id];
        matches!(op.request, Some(Request::Install { extent, .. }) if self.is_suspect(op.place, extent))
    }
}
