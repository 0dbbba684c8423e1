//! Merges two records of an extent into the slot of the older one, so that a volume keeps its layout through any number of snapshots.
//!
//! One journal block has the dirty mark, the merged record, the free of the other slot, and the newer blocks. The merge is then a carried
//! change (`carry.rs`): no slot is touched before that block is durable, and an opening completes what a crash has interrupted.
//!
//! Without a newer record, the older one only changes its epoch. A merge of a record with itself removes it.

use super::codec::{ExtentRecord, FORMAT_MERGES, RECORDS_PER_PAGE, Record};
use super::entries::{Entry, looks_like_header};
use super::op_id::OpId;
use super::ops::Wipe;
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Store};
use crate::checksum::{self, Crc};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, Version};
use crate::memory::Payload;
use crate::replica::{Reply, Request, Status};

fn blocks(mask: BlockMask) -> impl Iterator<Item = usize> {
    (0..BLOCKS_PER_EXTENT).filter(move |b| mask >> b & 1 == 1)
}

impl Store {
    /// Most blocks that a merge may bring. Only half of the journal is sure to become free.
    pub(super) fn merge_max(&self) -> u8 {
        match self.is_upgraded() {
            true => (self.journal.ring() / 2 - 2).min(BLOCKS_PER_EXTENT as u64 - 1) as u8,
            false => 0,
        }
    }

    pub(super) fn begin_merge(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::Merge {
            chunk,
            extent,
            epoch,
            older,
            image,
            write,
            data,
        }) = self.ops[id].request
        else {
            unreachable!()
        };
        if self.cache.unpin(id) {
            self.ops.journal_moved();
            self.ops.frame_freed();
        }
        let place = self.ops[id].place;
        if !self.alive(place, &chunk) {
            return self.refuse(id, Status::NoChunk, out);
        }
        let state = &self.tables.chunks[place as usize];
        let ([from, to], above) = (
            [epoch, older].map(|epoch| state.slot_at(extent, epoch)),
            state.uppers.above(extent, older),
        );
        if to == ABSENT {
            // A link has sent the request again.
            return self.end(id, Reply::Done, out);
        }
        let is_alone = from == ABSENT;
        let skips_record = is_alone && above != Version::ZERO && above < epoch;
        let (from, next) = if is_alone { (to, epoch) } else { (from, above) };
        if skips_record || to & EMPTY != 0 || self.needs_record(place, extent) {
            return self.refuse(id, Status::Invalid, out);
        }
        self.ops[id].epoch = older;
        if !self.has_format(id, FORMAT_MERGES, out) || write != 0 && !self.has_space(id, to, out) {
            return;
        }
        if older != Version::ZERO && !self.link(id, &chunk, next, out) {
            return;
        }
        let Some(frames) = self.find_both_pages(id, [from, to], out) else {
            return;
        };
        let epoch_of_from = if is_alone { older } else { epoch };
        let (Some(new), Some(old)) = (
            self.extent_record(frames[0], from, &chunk, extent, epoch_of_from),
            self.extent_record(frames[1], to, &chunk, extent, older),
        ) else {
            return self.fail(Failure::MetadataRead, out);
        };
        let count = write.count_ones() as usize;
        let Some(at) = self.room_to_carry(id, count, out) else {
            return;
        };
        let (page, kept) = (self.carry.page(at), image.valid & !write);
        let is_plain_data = self.copy_to_carry(data, write, page);
        let fits = write == (if from == to { 0 } else { new.image.valid })
            && kept & !old.image.valid == 0
            && blocks(kept).all(|b| old.image.sum(b) == image.sum(b))
            && is_plain_data;
        if !fits {
            return self.refuse(id, Status::Invalid, out);
        }
        self.count_writer(id, image.version);
        self.journal_mark(place, 1 << (usize::from(extent) / EXTENTS_PER_REGION));
        // Both take the older record out of the index, and the next change moves the newer one.
        let mut need = 0;
        if is_alone {
            self.tables.chunks[place as usize].set_slot_at(extent, older, ABSENT, 0);
        } else {
            need = self.change_record(id, frames[0], from, Record::Free);
        }
        let mut wipe = Wipe {
            blocks: 0,
            vacated: (!is_alone).then(|| (from, self.blocks_to_empty(&new.image))),
        };
        if epoch != older {
            self.first_writes.forget(to);
            let merged = ExtentRecord {
                image,
                epoch,
                first: 0,
                ..new
            };
            need = self.change_record(id, frames[1], to, Record::Extent(merged));
            wipe.blocks = (old.image.valid | old.image.lost) & !image.valid;
            // Zeros of the whole slot deallocate it.
            if wipe.blocks == BlockMask::MAX {
                self.ops[id].epoch = epoch;
            }
        }
        self.journal_copies(to, write, page);
        self.counters.installs += 1;
        self.ops[id].wipe = wipe;
        self.enqueue(id, to, need, (at, count));
    }

    /// Copies these blocks of a merge's data to the pages from `first_page` on. Returns false if one looks like a journal block.
    fn copy_to_carry(&mut self, data: Payload, write: BlockMask, first_page: usize) -> bool {
        let mut is_plain_data = true;
        for (b, page) in blocks(write).zip(first_page..) {
            let copy = self.arena.bytes_mut(page, 1);
            // SAFETY: the sender of the merge keeps the payload until the reply, and no other operation has this page.
            unsafe { checksum::gather(data.advance(b * BLOCK), BLOCK, copy.as_mut_ptr()) };
            is_plain_data &= !looks_like_header(copy);
        }
        is_plain_data
    }

    /// Adds an entry to the journal for each of those copies, which go to this slot.
    fn journal_copies(&mut self, slot: u32, write: BlockMask, first_page: usize) {
        for (b, page) in blocks(write).zip(first_page..) {
            let (block, crc) = (b as u8, Crc::U.of(self.arena.bytes(page, 1)));
            self.journal
                .append(&mut self.arena, &Entry::Carried { slot, block, crc });
        }
    }

    /// The frames of the records of two slots. Returns `None` and parks the operation unless both are loaded. One merge at a time pins
    /// its pages, or loading the second could evict the first for ever.
    fn find_both_pages(&mut self, id: OpId, slots: [u32; 2], out: &mut Vec<Effect>) -> Option<[u32; 2]> {
        let pages = slots.map(|slot| slot / RECORDS_PER_PAGE as u32);
        if pages.iter().any(|&page| self.cache.peek_loaded(page).is_none()) && !self.cache.pin(id, pages) {
            self.ops.await_journal(id);
            return None;
        }
        Some([
            self.find_page(id, slots[0], out)?,
            self.find_page(id, slots[1], out)?,
        ])
    }
}
