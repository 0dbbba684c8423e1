//! An install replaces an extent with the exact image that the owner sends. Resync, repair and adoption use installs.

use super::codec::{FORMAT_LOG, Record};
use super::op_id::OpId;
use super::ops::Step;
use super::write::Found;
use super::{Effect, Failure, Store};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, Version, mask_runs};
use crate::memory::Payload;
use crate::planted::{self, Bug};
use crate::replica::{Request, Status, is_scattered};

impl Store {
    pub(super) fn begin_install(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::Install {
            chunk,
            extent,
            epoch,
            ordered,
            bad,
            image,
            write,
            data,
        }) = self.ops[id].request
        else {
            unreachable!()
        };
        if image.crc_u != 0 && !self.has_format(id, FORMAT_LOG, out) {
            return;
        }
        let (remove, is_flushed) = (image.version.0 == 0, self.ops[id].step == Step::FreeJournal);
        if remove && is_flushed {
            return self.journal_freeing(id, out);
        }
        self.ops[id].epoch = epoch;
        let Found::Here((slot, frame)) = self.prepare_change(id, &chunk, extent, !remove, out) else {
            return;
        };
        let Some(mut record) = self.extent_record(frame, slot, &chunk, extent, epoch) else {
            return self.fail(Failure::MetadataRead, out);
        };
        if epoch != Version::ZERO {
            self.first_writes.forget(slot);
        }
        if ordered && !self.uncover(id, (slot, frame), record, !image.known()) {
            return;
        }
        if remove {
            let above = self.tables.chunks[self.ops[id].place as usize]
                .uppers
                .above(extent, epoch);
            if epoch != Version::ZERO && !self.link(id, &chunk, above, out) {
                return;
            }
            self.ops[id].slot = slot;
            return self.begin_zeroing(id, out);
        }
        let kept = image.valid & !write;
        let mut agree = kept & !record.image.valid == 0;
        mask_runs(kept, |first, count| {
            for b in usize::from(first)..usize::from(first + count) {
                agree &= record.image.sum(b) == image.sum(b);
            }
        });
        if !agree {
            self.undo_slot(id, frame, slot);
            self.refuse(id, Status::Invalid, out);
            return;
        }
        self.note_above(id, slot, &mut record);
        if epoch != Version::ZERO && !self.may_rewrite(id, (slot, frame), &record, write | !image.valid, bad)
        {
            return;
        }
        // A power loss must not leave a record that hides older data behind blocks that were never written.
        let is_ordered = ordered && epoch != Version::ZERO && !planted::on(Bug::MergeUnordered);
        let early = if is_ordered {
            write & !record.image.valid
        } else {
            0
        };
        if early != 0 && !is_flushed {
            if self.windows.is_taken(slot) {
                // A slot without a record is taken for zeros if the chunk is dropped meanwhile.
                record.image.version = Version(1);
                self.change_record(id, frame, slot, Record::Extent(record));
            }
            self.ops[id].step = Step::Zeroing;
            return self.write_blocks(id, slot, early, data, out);
        }
        record.first &= image.valid;
        record.image = image;
        for b in 0..16 {
            if image.valid >> b & 1 == 0 {
                record.image.set_sum(b, Default::default());
            }
        }
        self.counters.installs += 1;
        self.counters.bytes_installed += u64::from(write.count_ones()) * BLOCK as u64;
        let is_free = self.windows.is_taken(slot);
        self.change_record(id, frame, slot, Record::Extent(record));
        self.wait_journal(id);
        if is_free {
            // A free slot is zero already.
            let is_zero = |b: usize| {
                // SAFETY: the sender of an install keeps its private buffer unchanged until the reply.
                write >> b & 1 != 0 || unsafe { data.advance(b * BLOCK).is_zero_block() }
            };
            let is_whole = is_scattered(write) && (0..BLOCKS_PER_EXTENT).all(is_zero);
            return self.write_blocks(id, slot, if is_whole { BlockMask::MAX } else { write }, data, out);
        }
        self.write_blocks(id, slot, write & !early, data, out);
        // Blocks that are not valid may hold anything; they must be zero before they can be valid again.
        mask_runs(!image.valid, |first, count| {
            self.zero_data(id, slot, first, count, out)
        });
    }

    /// Writes blocks from a buffer for a whole extent.
    fn write_blocks(&mut self, id: OpId, slot: u32, blocks: BlockMask, data: Payload, out: &mut Vec<Effect>) {
        mask_runs(blocks, |first, count| {
            self.write_data(
                id,
                slot,
                first,
                count,
                data.advance(usize::from(first) * BLOCK),
                out,
            );
        });
    }

    /// Releases a slot that was taken for a refused change, unless another change waits to use it.
    pub(super) fn undo_slot(&mut self, id: OpId, frame: u32, slot: u32) {
        if self.record(frame, slot) == Record::Free {
            self.give_back(id, slot);
        }
    }
}
