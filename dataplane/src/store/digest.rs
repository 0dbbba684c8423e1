//! Digests: the records of a region's extents and, if the request asks for it or the region is in doubt, which blocks
//! match them.
//!
//! A digest is not ordered with other operations: the owner locks the range if it needs a stable result.

use super::ops::Step;
use super::tables::{ABSENT, Chunk, EMPTY};
use super::{Effect, Failure, Kind, Store, token};
use crate::disk::{Completion, Io};
use crate::ids::{BLOCK, EXTENTS_PER_REGION, mask_runs};
use crate::replica::{ExtentDigest, Reply, Request, Status};

impl Store {
    pub(super) fn go_on_digest(&mut self, i: u32, out: &mut Vec<Effect>) {
        let Some(Request::Digest {
            chunk,
            region,
            verify,
        }) = self.ops[i].request
        else {
            unreachable!()
        };
        let place = self.ops[i].place;
        if !self.alive(place, &chunk) {
            if self.ops[i].ios == 0 {
                self.refuse(i, Status::NoChunk, out);
            } else {
                self.ops[i].failed = Some(Status::NoChunk);
                self.ops[i].step = Step::Under;
            }
            return;
        }
        let first_extent = u16::from(region) * EXTENTS_PER_REGION as u16;
        if self.ops[i].digest.is_none() {
            self.ops[i].digest = Some(Box::new([ExtentDigest::default(); EXTENTS_PER_REGION]));
            self.ops[i].in_doubt = self.in_doubt(place, first_extent);
            self.counters.digests += 1;
        }
        let verify = verify || self.ops[i].in_doubt;
        while usize::from(self.ops[i].cursor) < EXTENTS_PER_REGION {
            let n = self.ops[i].cursor;
            let extent = first_extent + u16::from(n);
            let mut slot = self.tables.chunks[place as usize].slot(extent);
            let mut digest = ExtentDigest::default();
            if slot != ABSENT {
                slot &= !EMPTY;
                let Some(frame) = self.find_page(i, slot, out) else {
                    return;
                };
                let Some(record) = self.extent_record(frame, slot, &chunk, extent) else {
                    return self.fail(Failure::MetadataRead, out);
                };
                digest.image = record.image;
            }
            if self.unknown(place, extent) {
                digest.bad = self.unknown_blocks(place, extent, &digest.image);
                digest.unreadable = digest.bad;
            }
            let valid = digest.image.valid;
            self.ops[i]
                .digest
                .as_mut()
                .expect("the digest should be allocated")[usize::from(n)] = digest;
            self.ops[i].cursor += 1;
            if verify {
                mask_runs(valid, |first, count| self.verify(i, slot, n, first, count, out));
            }
        }
        self.ops[i].step = Step::Under;
        self.end_digest(i, out);
    }

    fn verify(&mut self, i: u32, slot: u32, n: u8, first: u8, count: u8, out: &mut Vec<Effect>) {
        self.ops[i].ios += 1;
        out.push(Effect::Io {
            token: token(Kind::Verify, n, first, count, i),
            io: Io::Verify {
                offset: self.layout.block_at(slot, first),
                len: u32::from(count) * BLOCK as u32,
            },
        });
    }

    /// Handles the checksums of a run of blocks. If the read failed, retries the blocks one by one.
    pub(super) fn verify_completed(
        &mut self,
        i: u32,
        n: u8,
        first: u8,
        count: u8,
        completion: &Completion,
        out: &mut Vec<Effect>,
    ) {
        let Some(Request::Digest { region, .. }) = self.ops[i].request else {
            unreachable!()
        };
        let digest = &mut self.ops[i].digest.as_mut().expect("the digest should exist")[usize::from(n)];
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
            let extent = usize::from(region) * EXTENTS_PER_REGION + usize::from(n);
            let place = self.ops[i].place as usize;
            let slot = self.tables.chunks[place].slot(extent as u16);
            if slot == ABSENT {
                self.ops[i].failed = Some(Status::NoChunk);
            } else {
                for b in first..first + count {
                    self.verify(i, slot & !EMPTY, n, b, 1, out);
                }
            }
        }
        self.end_digest(i, out);
    }

    fn end_digest(&mut self, i: u32, out: &mut Vec<Effect>) {
        if self.ops[i].ios > 0 || self.ops[i].step != Step::Under {
            return;
        }
        let Some(Request::Digest { chunk, region, .. }) = self.ops[i].request else {
            unreachable!()
        };
        if self.ops[i].failed.is_some() || !self.alive(self.ops[i].place, &chunk) {
            self.refuse(i, Status::NoChunk, out);
            return;
        }
        let mut extents = self.ops[i].digest.take().expect("the digest should be allocated");
        let Chunk { entry, untorn, .. } = &self.tables.chunks[self.ops[i].place as usize];
        if self.ops[i].in_doubt && untorn >> region & 1 == 1 {
            // A bad block has rotted here. An owner would take it for a torn write, and adopt it.
            extents
                .iter_mut()
                .for_each(|extent| extent.unreadable = extent.bad);
        }
        let reply = Reply::Digest {
            in_doubt: self.ops[i].in_doubt,
            given_up: entry.given_up >> region & 1 == 1,
            suspect: entry.suspect >> region & 1 == 1,
            extents,
        };
        self.end(i, reply, out);
    }
}
