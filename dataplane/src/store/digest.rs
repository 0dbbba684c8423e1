//! Digests: the records of one epoch of a region's extents and, if the request asks for it or the region is in doubt since an earlier boot, which blocks
//! match them.
//!
//! A digest is not ordered with other operations: the owner locks the range if it needs a stable result.

use super::codec::ExtentRecord;
use super::op_id::OpId;
use super::ops::{NIL, Step};
use super::tables::{ABSENT, Chunk, EMPTY};
use super::{Effect, Failure, Kind, Store, token};
use crate::disk::{Completion, Io};
use crate::history::HEAD;
use crate::ids::{BLOCK, BlockMask, EXTENTS_PER_REGION, Version, mask_runs};
use crate::planted::{self, Bug};
use crate::replica::{ChunkRef, ExtentDigest, Others, Reply, Request, Status};

impl Store {
    pub(super) fn go_on_digest(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::Digest {
            chunk,
            region,
            verify,
            epoch,
        }) = self.ops[id].request
        else {
            unreachable!()
        };
        let place = self.ops[id].place;
        if !self.alive(place, &chunk) {
            if self.ops[id].ios == 0 {
                self.refuse(id, Status::NoChunk, out);
            } else {
                self.ops[id].failed = Some(Status::NoChunk);
                self.ops[id].step = Step::Under;
            }
            return;
        }
        let first_extent = u16::from(region) * EXTENTS_PER_REGION as u16;
        if self.ops[id].digest.is_none() {
            self.ops[id].digest = Some(Box::new([ExtentDigest::default(); EXTENTS_PER_REGION]));
            self.ops[id].in_doubt = self.in_doubt(place, first_extent);
            self.ops[id].next_epoch = Version::ZERO;
            self.counters.digests += 1;
            self.tables.chunks[place as usize].recent.named &= !(1 << region);
        }
        let verify = verify || self.ops[id].in_doubt && !self.tables.chunks[place as usize].is_new;
        while usize::from(self.ops[id].cursor) < EXTENTS_PER_REGION {
            let n = self.ops[id].cursor;
            let extent = first_extent + u16::from(n);
            let Some((digest, slot)) = self.digest_extent(id, &chunk, extent, epoch, out) else {
                return;
            };
            // Carried data may not be in the slot yet.
            let carried = self
                .ops
                .blocks_of(place, extent, |op| op.copy != NIL && op.slot == slot);
            let valid = digest.image.valid & !carried;
            self.ops[id]
                .digest
                .as_mut()
                .expect("the digest should be allocated")[usize::from(n)] = digest;
            self.ops[id].cursor += 1;
            if verify {
                mask_runs(valid, |first, count| self.verify(id, slot, n, first, count, out));
            }
        }
        self.ops[id].step = Step::Under;
        self.end_digest(id, out);
    }

    /// The digest of one record before its data is verified, and its slot. `None` if the operation was parked or has ended.
    fn digest_extent(
        &mut self,
        id: OpId,
        chunk: &ChunkRef,
        extent: u16,
        epoch: Version,
        out: &mut Vec<Effect>,
    ) -> Option<(ExtentDigest, u32)> {
        let place = self.ops[id].place;
        let state = &self.tables.chunks[place as usize];
        let is_suspect = self.is_suspect(place, extent);
        let limit = if epoch == Version::ZERO { HEAD } else { epoch };
        let below = state.uppers.below(extent, limit);
        let (slot, beneath) = (state.slot_at(extent, epoch), state.slot_at(extent, below));
        let mut digest = ExtentDigest::default();
        // Each record's page is waited for once, so that two pages need not be cached at the same time.
        if is_suspect && beneath != ABSENT && !self.ops[id].has_looked_beneath {
            let above = self
                .load_record(id, beneath & !EMPTY, chunk, extent, below, out)?
                .above;
            let op = &mut self.ops[id];
            op.next_epoch = op
                .next_epoch
                .max(if above < limit { above } else { Version::ZERO });
            op.has_looked_beneath = true;
            op.epoch = above;
        }
        if slot != ABSENT {
            let record = self.load_record(id, slot & !EMPTY, chunk, extent, epoch, out)?;
            (digest.image, digest.first) = (record.image, record.first);
        } else if epoch != Version::ZERO
            && self.ops[id].epoch == epoch
            && !planted::on(Bug::MissingShowsOlder)
        {
            digest.image.lost = BlockMask::MAX;
        }
        // Giving up concerns the blocks that no record knows, which epoch zero stands for.
        if is_suspect || epoch == Version::ZERO && self.unknown(place, extent) {
            digest.bad = self.unknown_blocks(place, extent, &digest.image);
            digest.unreadable = digest.bad;
        }
        let op = &mut self.ops[id];
        op.has_looked_beneath = false;
        op.epoch = Version::ZERO;
        op.next_epoch = op.next_epoch.max(below);
        Some((digest, slot & !EMPTY))
    }

    fn load_record(
        &mut self,
        id: OpId,
        slot: u32,
        chunk: &ChunkRef,
        extent: u16,
        epoch: Version,
        out: &mut Vec<Effect>,
    ) -> Option<ExtentRecord> {
        let frame = self.find_page(id, slot, out)?;
        let record = self.extent_record(frame, slot, chunk, extent, epoch);
        if record.is_none() {
            self.fail(Failure::MetadataRead, out);
        }
        record
    }

    fn verify(&mut self, id: OpId, slot: u32, extent_no: u8, first: u8, count: u8, out: &mut Vec<Effect>) {
        self.ops[id].ios += 1;
        let digest = self.ops[id].digest.as_ref().expect("the digest should exist");
        out.push(Effect::Io {
            token: token(Kind::Verify, extent_no, first, count, id.0),
            io: Io::Verify {
                offset: self.layout.block_at(slot, first),
                len: u32::from(count) * BLOCK as u32,
                crc_u: digest[usize::from(extent_no)].image.crc_u >> first,
            },
        });
    }

    /// Handles the checksums of a run of blocks. If the read failed, retries the blocks one by one.
    pub(super) fn verify_completed(
        &mut self,
        id: OpId,
        extent_no: u8,
        first: u8,
        count: u8,
        completion: &Completion,
        out: &mut Vec<Effect>,
    ) {
        let Some(Request::Digest { region, epoch, .. }) = self.ops[id].request else {
            unreachable!()
        };
        let digest =
            &mut self.ops[id].digest.as_mut().expect("the digest should exist")[usize::from(extent_no)];
        if completion.result.is_ok() {
            for k in 0..count {
                let b = usize::from(first + k);
                let found = completion.crcs[usize::from(k)];
                if found != digest.image.crcs[b] {
                    digest.bad |= 1 << b;
                    digest.found[b] = found;
                    self.counters.mismatches += 1;
                }
            }
        } else if count == 1 {
            digest.bad |= 1 << first;
            digest.unreadable |= 1 << first;
            self.counters.read_errors += 1;
        } else {
            let extent = usize::from(region) * EXTENTS_PER_REGION + usize::from(extent_no);
            let place = self.ops[id].place as usize;
            let slot = self.tables.chunks[place].slot_at(extent as u16, epoch);
            if slot == ABSENT {
                self.ops[id].failed = Some(Status::NoChunk);
            } else {
                for b in first..first + count {
                    self.verify(id, slot & !EMPTY, extent_no, b, 1, out);
                }
            }
        }
        self.end_digest(id, out);
    }

    fn end_digest(&mut self, id: OpId, out: &mut Vec<Effect>) {
        if self.ops[id].ios > 0 || self.ops[id].step != Step::Under {
            return;
        }
        let Some(Request::Digest {
            chunk, region, epoch, ..
        }) = self.ops[id].request
        else {
            unreachable!()
        };
        if self.ops[id].failed.is_some() || !self.alive(self.ops[id].place, &chunk) {
            self.refuse(id, Status::NoChunk, out);
            return;
        }
        let mut extents = self.ops[id]
            .digest
            .take()
            .expect("the digest should be allocated");
        let Chunk {
            entry,
            untorn,
            uppers,
            ..
        } = &self.tables.chunks[self.ops[id].place as usize];
        // A first write that has become stable is not torn. If its block is bad, older data must not take its place.
        let stable = self.stable_of(self.ops[id].place);
        for extent in extents.iter_mut().filter(|extent| extent.image.version <= stable) {
            extent.unreadable |= extent.bad & extent.first;
        }
        if self.ops[id].in_doubt && untorn >> region & 1 == 1 {
            // A bad block has rotted here. An owner would take it for a torn write, and adopt it.
            extents
                .iter_mut()
                .for_each(|extent| extent.unreadable = extent.bad);
        }
        let reply = Reply::Digest {
            in_doubt: self.ops[id].in_doubt,
            given_up: entry.given_up >> region & 1 == 1,
            suspect: entry.suspect >> region & 1 == 1,
            others: Others {
                next: self.ops[id].next_epoch,
                regions: uppers.regions(),
                flat: match (region, epoch) {
                    (0, HEAD) if self.is_upgraded() => {
                        self.tables.chunks[self.ops[id].place as usize].flat_regions()
                    }
                    _ => 0,
                },
                merge_max: self.merge_max(),
            },
            extents,
        };
        self.end(id, reply, out);
    }
}
