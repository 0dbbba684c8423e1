//! The hash pass: reads every block of every replica, and compares their BLAKE3 hashes. Drills use it as proof that the
//! replicas are equal. Unlike the scrub, it does not rely on the stores' checksums.
//!
//! A resync locks one region, so guests can go on. It gets the digests, then reads the extents with data from one replica
//! after the other. It changes nothing: a difference is counted, and left to a resync that compares bytes.
//!
//! A region waits until all replicas of its chunk are in sync and it needs no resync. So the pass proves that each region
//! was equal on all replicas at some moment. That is one state of the whole volume only if no guest writes meanwhile.

use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, Version};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::{Stage, Work};
use crate::mirror::parts::walk::Walk;
use crate::mirror::{Effect, HashPass, Mirror};
use crate::replica::{ExtentDigest, Request, Span};

/// The progress of a pass.
#[derive(Debug)]
pub(in crate::mirror) struct Hashing {
    pub(in crate::mirror) pass: HashPass,
    pub(in crate::mirror) walk: Walk,
}

fn xor(sum: &mut [u8; 32], hash: &[u8; 32]) {
    sum.iter_mut().zip(hash).for_each(|(sum, byte)| *sum ^= byte);
}

/// Whether the replicas have the same lost blocks, and no bad one. The hashes take both for zeros. The rest of the
/// records may differ: in epoch zero a trimmed block reads like one that was never written.
fn lack_the_same<'a>(
    mut replicas: impl Iterator<Item = &'a [ExtentDigest; EXTENTS_PER_REGION]>,
    is_upper: bool,
) -> bool {
    let mut first = None;
    replicas.all(|extents| {
        let lost = extents
            .each_ref()
            .map(|extent| (extent.image.lost, if is_upper { extent.image.zero } else { 0 }));
        extents.iter().all(|extent| extent.bad == 0) && *first.get_or_insert(lost) == lost
    })
}

impl Mirror {
    /// Begins the pass with this number, unless it has begun. Any other pass ends. Its result is in the status.
    pub fn hash_replicas(&mut self, number: Option<u32>, out: &mut Vec<Effect>) {
        if self.passes.hashing.as_ref().map(|hashing| hashing.pass.number) == number {
            return;
        }
        for resync in self.resyncs.iter_mut() {
            if resync.work == Work::Hash {
                resync.fail_on(|_| true);
                // It stays paced, but its region is not queued for the new pass.
                resync.work = Work::Rebuild;
            }
        }
        self.prove_stripes(number.is_some());
        let regions = self.regions();
        self.passes.hashing = number.map(|number| Hashing {
            pass: HashPass {
                number,
                regions_left: regions,
                ..HashPass::default()
            },
            walk: Walk::new(0..regions),
        });
        self.agenda.changed = true;
        self.pump(out);
    }

    pub(super) fn pick_to_hash(&mut self) -> Option<(ChunkNo, u8, Work)> {
        // Replicas may differ in records that a sweep was about to remove.
        let next = self.passes.hashing.as_ref()?.walk.next();
        let (chunk_no, region) = self.if_whole(next.filter(|_| !self.sweeps.has_work())?)?;
        self.passes.hashing.as_mut()?.walk.advance();
        Some((chunk_no, region, Work::Hash))
    }

    /// Queues the region of a resync that has failed, if that was to hash it.
    pub(super) fn hash_again(&mut self, resync_id: ResyncId) {
        let resync = &self.resyncs[resync_id];
        if let (Work::Hash, Some(hashing)) = (resync.work, &mut self.passes.hashing) {
            hashing.walk.repeat(resync.region_in_volume());
        }
    }

    /// Continues a resync that has all digests.
    pub(super) fn begin_hashing(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &mut self.resyncs[resync_id];
        (resync.stage, resync.unhashed) = (Stage::Hashing, resync.members);
        self.hash_next_member(resync_id, out);
    }

    /// Reads the region from the next member that has data in it, or ends the resync.
    pub(super) fn hash_next_member(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let (chunk_no, region) = (self.resyncs[resync_id].chunk, self.resyncs[resync_id].region);
        for replica in replicas_in(self.resyncs[resync_id].unhashed) {
            self.resyncs[resync_id].unhashed &= !(1 << replica);
            for extent_no in 0..EXTENTS_PER_REGION {
                let resync = &mut self.resyncs[resync_id];
                let digest = resync.digests[usize::from(replica)].as_ref();
                if digest.is_none_or(|digest| digest[extent_no].image.valid == 0) {
                    continue;
                }
                if !resync.take_memory() {
                    return self.postpone(resync_id);
                }
                let span = Span {
                    chunk: self.chunk_ref(chunk_no, replica),
                    extent: u16::from(region) * EXTENTS_PER_REGION as u16 + extent_no as u16,
                    first: 0,
                    count: BLOCKS_PER_EXTENT as u8,
                };
                let (data, extent) = (self.page(resync_id, extent_no, 0), extent_no as u8);
                let request = Request::Read {
                    span,
                    raw: false,
                    view: self.resyncs[resync_id].view(),
                    data,
                };
                self.send_step(resync_id, Step::Hash { replica, extent }, replica, request, out);
            }
            if self.resyncs[resync_id].waiting() {
                return;
            }
        }
        let resync = &mut self.resyncs[resync_id];
        let is_upper = resync.epoch != Version::ZERO;
        resync.differs |= resync.surprised
            || !lack_the_same(resync.digests.iter().flatten().map(|digest| &**digest), is_upper);
        if is_upper {
            self.begin_epoch(resync_id, out);
        } else {
            self.end_hashing(resync_id);
        }
    }

    /// Hashes an extent that was read. `empty`: the blocks without data; `bad`: those of them that should have data.
    pub(super) fn hash_extent(
        &mut self,
        resync_id: ResyncId,
        replica: u8,
        extent_no: usize,
        empty: BlockMask,
        bad: BlockMask,
    ) {
        let resync = &mut self.resyncs[resync_id];
        let memory = resync.memory.as_mut().expect("a resync that reads has memory");
        let bytes = memory.bytes_mut(extent_no * BLOCKS_PER_EXTENT, BLOCKS_PER_EXTENT);
        for (b, block) in bytes.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
            if empty >> b & 1 != 0 {
                block.fill(0);
            }
        }
        let mut key = [0; 32];
        key[..4].copy_from_slice(&resync.chunk.0.to_le_bytes());
        (key[4], key[5]) = (resync.region, extent_no as u8);
        key[8..16].copy_from_slice(&resync.epoch.0.to_le_bytes());
        xor(
            &mut resync.hashes[usize::from(replica)],
            blake3::keyed_hash(&key, bytes).as_bytes(),
        );
        resync.surprised |= bad != 0;
        let bytes = u64::from((!empty).count_ones()) * BLOCK as u64;
        self.spend(resync_id, bytes);
        if let Some(hashing) = &mut self.passes.hashing {
            hashing.pass.bytes += bytes;
        }
    }

    fn end_hashing(&mut self, resync_id: ResyncId) {
        let resync = &mut self.resyncs[resync_id];
        let (chunk_no, region) = (resync.chunk, resync.region);
        let first = resync.hashes[resync.members.trailing_zeros() as usize];
        let differs = resync.differs
            || replicas_in(resync.members).any(|replica| resync.hashes[usize::from(replica)] != first);
        resync.stage = Stage::Idle;
        if let Some(Hashing { pass, .. }) = &mut self.passes.hashing {
            pass.regions_left -= 1;
            xor(&mut pass.hash, &first);
            if differs {
                pass.regions_differing += 1;
                pass.first_differing.get_or_insert((chunk_no.0, region));
            }
        }
        if differs {
            self.check_bytes((chunk_no, region));
        }
        self.unlock(resync_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_bad_blocks_make_replicas_differ_and_trimmed_ones_do_not() {
        let plain = [ExtentDigest::default(); EXTENTS_PER_REGION];
        let (mut trimmed, mut lost, mut bad) = (plain, plain, plain);
        (trimmed[3].image.zero, lost[3].image.lost, bad[3].bad) = (1, 1, 1);
        for (a, b, same) in [
            (plain, trimmed, true),
            (lost, lost, true),
            (plain, lost, false),
            (bad, bad, false),
        ] {
            assert_eq!(lack_the_same([&a, &b].into_iter(), false), same);
        }
        assert!(
            !lack_the_same([&plain, &trimmed].into_iter(), true),
            "a zero hides older data"
        );
    }
}
