//! Reading blocks of an extent that may have several records: each comes from the newest shown record that knows it.
//!
//! The read walks down the records, and may wait for a page at each. Its blocks are locked, so other changes of the extent
//! can only add records that do not know them.

use super::op_id::OpId;
use super::ops::{Early, Step};
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Store};
use crate::history::HEAD;
use crate::ids::{BLOCK, BlockMask, EXTENTS_PER_REGION, Version};
use crate::planted::{self, Bug};
use crate::replica::{Request, Status, View, is_scattered};

impl Store {
    pub(super) fn read_view(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::Read { span, view, .. }) = self.ops[id].request else {
            unreachable!()
        };
        let (place, extent) = (self.ops[id].place, span.extent);
        if self.ops[id].cursor == 0 {
            // Only the volume's owner knows whether a region in doubt is complete.
            let is_unsure = matches!(view, View::Base(_)) && self.in_doubt(place, extent);
            let is_outdated = matches!(view, View::Base(_))
                && self.ops[id].header.stable.0 < self.tables.chunks[place as usize].entry.guard.into()
                && !planted::on(Bug::OldReaderServed);
            if !self.alive(place, &span.chunk)
                || is_outdated
                || is_unsure && !planted::on(Bug::BaseReadInDoubt)
            {
                return self.refuse(id, Status::NoChunk, out);
            }
            self.counters.reads += 1;
            let op = &mut self.ops[id];
            (op.cursor, op.absent, op.epoch, op.next_epoch) = (1, span.mask(), HEAD, Version::ZERO);
        }
        let suspect = self.tables.chunks[place as usize].entry.suspect;
        let is_suspect = suspect >> (usize::from(extent) / EXTENTS_PER_REGION) & 1 == 1;
        while let Some((epoch, slot)) =
            self.shown((place, extent), &view, self.ops[id].epoch, self.ops[id].absent)
        {
            let Some(frame) = self.find_page(id, slot, out) else {
                let upper = self.tables.chunks[place as usize].uppers.get(extent, epoch);
                if self.ops[id].epoch == HEAD && upper.is_none_or(|upper| span.mask() & !upper.known == 0) {
                    self.read_early(id, slot, out);
                }
                return;
            };
            let Some(record) = self.extent_record(frame, slot, &span.chunk, extent, epoch) else {
                return self.fail(Failure::MetadataRead, out);
            };
            let (image, op) = (record.image, &mut self.ops[id]);
            let (valid, zero, lost) = (
                image.valid & op.absent,
                image.zero & op.absent,
                image.lost & op.absent,
            );
            (op.epoch, op.absent) = (epoch, op.absent & !image.known());
            if crate::code::is_column(span.chunk.key.layer) {
                op.next_epoch = image.version;
            }
            // If a newer record may be missing, a block that this record marks as zero may have had data.
            let unknown = if is_suspect { zero } else { 0 };
            op.holes |= zero & !unknown;
            op.bad |= lost | unknown;
            op.lost |= lost;
            op.crc_u |= image.crc_u & valid;
            for (b, expected) in op.expected.iter_mut().enumerate() {
                if valid >> b & 1 == 1 {
                    *expected = image.crcs[b];
                }
            }
            let mut blocks = valid;
            if matches!(view, View::Epoch(_)) {
                self.counters.bytes_fetched += u64::from(valid.count_ones()) * BLOCK as u64;
                // No other record has a part in this read, so its holes may be read with the rest.
                let is_plain = lost == 0 && op.early == Early::No && !self.unknown(place, extent);
                if is_scattered(valid) && is_plain && !self.ops.is_carrying(place, extent) {
                    blocks = span.mask();
                }
            }
            self.read_blocks(id, slot, blocks, out);
        }
        let is_unknown = self.unknown(place, extent) && view.shows(Version::ZERO);
        let is_given_up = is_unknown && !self.in_doubt(place, extent);
        let op = &mut self.ops[id];
        if is_unknown {
            op.lost |= if is_given_up { op.absent } else { 0 };
            op.bad |= std::mem::take(&mut op.absent);
        }
        op.holes |= op.absent;
        if matches!(view, View::All | View::Epoch(_)) {
            op.absent = 0;
        }
        op.step = Step::Under;
        if op.ios == 0 {
            self.end_read(id, out);
        }
    }

    /// The epoch and slot of the newest record below `below` that the view shows and that may know one of `blocks`.
    #[inline]
    pub(super) fn shown(
        &self,
        (place, extent): (u32, u16),
        view: &View,
        below: Version,
        blocks: BlockMask,
    ) -> Option<(Version, u32)> {
        if blocks == 0 || below == Version::ZERO {
            return None;
        }
        let chunk = &self.tables.chunks[place as usize];
        let mut uppers = chunk.uppers.up_to(extent, Version(below.0 - 1)).iter();
        if let Some(upper) = uppers.rfind(|upper| upper.known & blocks != 0 && view.shows(upper.epoch)) {
            return Some((upper.epoch, upper.slot));
        }
        let slot = chunk.slot(extent);
        // Only an outdated replica has such a record above a stripe. A resync does not tell it from none.
        let is_forgettable = slot & EMPTY != 0 && chunk.entry.guard != 0 && !self.unknown(place, extent);
        (slot != ABSENT && !is_forgettable && view.shows(Version::ZERO))
            .then_some((Version::ZERO, slot & !EMPTY))
    }
}
