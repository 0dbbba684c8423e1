//! Reading blocks: the record says which blocks have data, and their checksums.

use super::op_id::OpId;
use super::ops::{Early, Step};
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Kind, Store, token};
use crate::disk::{Completion, Io};
use crate::history::HEAD;
use crate::ids::{BLOCK, BlockMask, Version, block_mask, mask_runs};
use crate::planted::{self, Bug};
use crate::replica::{ExtentImage, Reply, Request, Status, View};

impl Store {
    #[inline(never)]
    pub(super) fn begin_read(&mut self, id: OpId, out: &mut Vec<Effect>) {
        if self.ops[id].early == Early::Reading {
            self.ops[id].early = Early::Awaited;
            return;
        }
        let Some(Request::Read { span, ref view, .. }) = self.ops[id].request else {
            unreachable!()
        };
        let place = self.ops[id].place;
        if !matches!(view, View::All) || self.tables.chunks[place as usize].uppers.is_used() {
            return self.read_view(id, out);
        }
        if !self.alive(place, &span.chunk) {
            self.refuse(id, Status::NoChunk, out);
            return;
        }
        let slot = self.tables.chunks[place as usize].slot(span.extent);
        let mut image = ExtentImage::default();
        if slot != ABSENT {
            let slot = slot & !EMPTY;
            let Some(frame) = self.find_page(id, slot, out) else {
                return self.read_early(id, slot, out);
            };
            let Some(record) = self.extent_record(frame, slot, &span.chunk, span.extent, Version::ZERO)
            else {
                return self.fail(Failure::MetadataRead, out);
            };
            image = record.image;
            (self.ops[id].expected, self.ops[id].crc_u) = (image.crcs, image.crc_u & span.mask());
        }
        self.counters.reads += 1;
        let mask = span.mask();
        let (valid, mut lost) = (image.valid & mask, image.lost & mask);
        let mut unknown = 0;
        if self.unknown(place, span.extent) {
            unknown = self.unknown_blocks(place, span.extent, &image) & mask;
            if !self.in_doubt(place, span.extent) {
                lost |= unknown;
            }
        }
        let op = &mut self.ops[id];
        op.step = Step::Under;
        op.holes = mask & !(valid | lost | unknown);
        op.bad = lost | unknown;
        op.lost = lost;
        self.read_blocks(id, slot & !EMPTY, valid, out);
        if self.ops[id].ios == 0 {
            self.end_read(id, out);
        }
    }

    /// Reads blocks of a slot into their places in the request's memory.
    #[inline]
    pub(super) fn read_blocks(&mut self, id: OpId, slot: u32, valid: BlockMask, out: &mut Vec<Effect>) {
        let Some(Request::Read { span, data, .. }) = self.ops[id].request else {
            unreachable!()
        };
        let valid = match self.ops[id].early {
            Early::Read => self.take_early(id, slot, valid),
            _ => valid,
        };
        let valid = if self.carry.len() > 0 {
            self.read_carried(id, slot, valid)
        } else {
            valid
        };
        mask_runs(valid, |first, count| {
            self.ops[id].ios += 1;
            out.push(Effect::Io {
                token: token(Kind::Data, 0, first, count, id.0),
                io: Io::Read {
                    offset: self.layout.block_at(slot, first),
                    len: u32::from(count) * BLOCK as u32,
                    data: data.advance(usize::from(first - span.first) * BLOCK),
                    crcs: Some(self.ops[id].crc_u >> first),
                },
            });
        });
    }

    /// Handles the completed read of a run of blocks. If it failed, retries the blocks one by one.
    #[inline]
    pub(super) fn read_completed(
        &mut self,
        id: OpId,
        first: u8,
        count: u8,
        completion: &Completion,
        out: &mut Vec<Effect>,
    ) {
        if completion.result.is_ok() {
            let trusting =
                planted::on(Bug::IgnoreInDoubt) && self.in_doubt(self.ops[id].place, self.ops[id].extent);
            let op = &mut self.ops[id];
            for k in 0..count {
                let b = usize::from(first + k);
                op.found[b] = completion.crcs[usize::from(k)];
                if op.found[b] != op.expected[b] && !trusting && op.holes >> b & 1 == 0 {
                    op.bad |= 1 << b;
                    self.counters.mismatches += 1;
                }
            }
        } else if count == 1 {
            self.counters.read_errors += 1;
            self.ops[id].bad |= 1 << first;
        } else {
            let Some(Request::Read { view, .. }) = self.ops[id].request else {
                unreachable!()
            };
            let blocks = block_mask(first, count) & !self.ops[id].holes;
            let (_, slot) = self
                .shown(
                    (self.ops[id].place, self.ops[id].extent),
                    &view,
                    HEAD,
                    1 << blocks.trailing_zeros(),
                )
                .expect("the blocks of a read are locked");
            for b in (first..first + count).filter(|b| blocks >> b & 1 != 0) {
                self.read_blocks(id, slot, 1 << b, out);
            }
        }
        if self.ops[id].ios == 0 && self.ops[id].step == Step::Under {
            self.end_read(id, out);
        }
    }

    #[inline]
    pub(super) fn end_read(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let op = &self.ops[id];
        let reply = Reply::Read {
            holes: op.holes,
            absent: op.absent,
            bad: op.bad,
            lost: op.lost,
            crcs: op.found,
            crc_u: op.crc_u,
            stripe: if op.cursor == 0 {
                Version::ZERO
            } else {
                op.next_epoch
            },
        };
        self.end(id, reply, out);
    }

    /// The region of an extent is in doubt.
    #[inline]
    pub(super) fn in_doubt(&self, place: u32, extent: u16) -> bool {
        let entry = &self.tables.chunks[place as usize].entry;
        entry.in_doubt >> (usize::from(extent) / crate::ids::EXTENTS_PER_REGION) & 1 == 1
    }
}
