//! Compares the bytes of replicas whose records are equal. Records name blocks by their checksums, and a block that ends
//! with its own CRC-32C keeps its checksum when it changes.
//!
//! Equal records mean equal bytes, except where a replica may have only a part of some writes:
//! * It is in doubt: a crash may have kept a record without its data, or the reverse.
//! * The region is unsettled, and the extent's version is not stable: a write to another block may hide a missed one.
//!
//! Such an extent is *doubtful*, and its bytes are compared. Any in-sync replica is right then, since no flush has covered the
//! difference. One that has not crashed is preferred. A difference takes a new version, so that direct reads notice it.
//! So does a doubtful extent of which some replica is no member: that one then gets all blocks when it returns.
//!
//! A thorough resync also compares the other extents. A difference there is a divergence (`verify`).

use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION};
use crate::mirror::parts::chunk::{replicas_in, replicas_where};
use crate::mirror::parts::index::ResyncId;
use crate::mirror::parts::plan::{Plan, Source, VIEWS_MAX};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::{PASSES_MAX, Resync, Stage};
use crate::mirror::parts::types::{BlockPlace, Correction, Divergence};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{ExtentImage, Request, Span};

/// The record of an extent, which all members have.
fn record(resync: &Resync, extent_no: usize) -> ExtentImage {
    resync
        .digest(resync.in_sync.trailing_zeros() as u8, extent_no)
        .image
}

/// A block as a member has returned it, if it was read and is good.
fn block(resync: &Resync, replica: u8, extent_no: usize, block_no: usize) -> Option<&[u8; BLOCK]> {
    let place = (resync.bytes.reads.iter()).position(|&read| read == (extent_no as u8, replica))?;
    let bytes = resync
        .memory
        .as_ref()?
        .bytes(place * BLOCKS_PER_EXTENT + block_no, 1);
    (bytes.try_into().ok()).filter(|_| resync.digest(replica, extent_no).bad >> block_no & 1 == 0)
}

/// Plans to send a block to these members.
fn send(plan: &mut Plan, block_no: usize, source: Source, members: u8) {
    plan.source[block_no] = source;
    for replica in replicas_in(members) {
        *plan.install[usize::from(replica)].get_or_insert(0) |= 1 << block_no;
    }
}

impl Mirror {
    /// Whether the in-sync replicas of an extent may differ under equal records, for a known reason.
    fn is_doubtful(&self, resync: &Resync, extent_no: usize) -> bool {
        let chunk = &self.chunks[resync.chunk];
        let heard = |replica: u8| self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].stable;
        // What one replica has heard holds for all. A disk forgets it when it is closed.
        let stable = || replicas_in(resync.in_sync).map(heard).max().unwrap_or_default();
        resync.in_doubt & resync.in_sync != 0
            || chunk.unsettled >> resync.region & 1 != 0
                && record(resync, extent_no).version > stable().max(self.flushes.stable())
    }

    /// The members from which an extent has to be read.
    fn to_read(&self, resync: &Resync, extent_no: usize) -> u8 {
        let members = resync.members & !resync.bytes.copied[extent_no];
        let is_in_doubt = || self.is_doubtful(resync, extent_no) || resync.in_doubt & members != 0;
        let is_needed = resync.bytes.done >> extent_no & 1 == 0
            && record(resync, extent_no).valid != 0
            && (members.count_ones() > 1 || !resync.corrections.is_empty())
            && (resync.is_thorough || is_in_doubt() && !planted::on(Bug::SettleByChecksum));
        if is_needed { members } else { 0 }
    }

    /// Continues a resync whose members have equal records in the present epoch.
    pub(super) fn compare_bytes(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &mut self.resyncs[resync_id];
        resync.plans.clear();
        let is_unsettled = self.chunks[resync.chunk].unsettled >> resync.region & 1 != 0;
        if resync.is_thorough || resync.in_doubt != 0 || is_unsettled {
            let plans: [Plan; EXTENTS_PER_REGION] = std::array::from_fn(|extent_no| Plan {
                image: record(resync, extent_no),
                ..Plan::default()
            });
            resync.plans.extend(plans);
            return self.read_extents(resync_id, out);
        }
        self.finish_epoch(resync_id, out);
    }

    /// Reads as many of the remaining extents as fit into the resync's memory. If there are none, ends the comparison.
    fn read_extents(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let mut reads = Vec::new();
        for extent_no in 0..EXTENTS_PER_REGION {
            let members = self.to_read(&self.resyncs[resync_id], extent_no);
            if reads.len() + members.count_ones() as usize <= EXTENTS_PER_REGION {
                reads.extend(replicas_in(members).map(|replica| (extent_no as u8, replica)));
            }
        }
        if reads.is_empty() {
            return self.end_comparison(resync_id, out);
        }
        if !self.resyncs[resync_id].take_memory() {
            return self.postpone(resync_id);
        }
        self.resyncs[resync_id].stage = Stage::Comparing;
        for (place, &(extent_no, replica)) in reads.iter().enumerate() {
            let resync = &self.resyncs[resync_id];
            let request = Request::Read {
                span: Span {
                    chunk: self.chunk_ref(resync.chunk, replica),
                    extent: resync.extent(extent_no.into()),
                    first: 0,
                    count: BLOCKS_PER_EXTENT as u8,
                },
                raw: false,
                view: resync.view(),
                data: self.page(resync_id, place, 0),
            };
            let place = place as u8;
            self.send_step(resync_id, Step::Compare { replica, place }, replica, request, out);
        }
        self.resyncs[resync_id].bytes.reads = reads;
    }

    /// Handles a read. `missing`: the blocks that it has not returned.
    pub(super) fn read_to_compare(&mut self, resync_id: ResyncId, place: usize, missing: BlockMask) {
        let resync = &mut self.resyncs[resync_id];
        let (extent_no, replica) = resync.bytes.reads[place];
        let digest = resync.digest(replica, extent_no.into());
        let expected = digest.image.valid & !digest.bad;
        resync.surprised |= missing & expected != 0;
        self.spend(resync_id, u64::from(expected.count_ones()) * BLOCK as u64);
    }

    /// Compares the extents that were read.
    pub(super) fn judge_bytes(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &mut self.resyncs[resync_id];
        if resync.surprised {
            if resync.passes >= PASSES_MAX {
                return self.postpone(resync_id);
            }
            // The new digests replace the plans. So the extents that have one are compared again.
            for (extent_no, plan) in resync.plans.iter().enumerate() {
                resync.bytes.done &= !(u16::from(plan.install.iter().any(Option::is_some)) << extent_no);
            }
            resync.bytes.corrected.clear();
            resync.verify = true;
            return self.begin_digests(resync_id, out);
        }
        let extents = resync
            .bytes
            .reads
            .iter()
            .fold(0u16, |all, (extent_no, _)| all | 1 << extent_no);
        resync.bytes.done |= extents;
        for extent_no in (0..EXTENTS_PER_REGION).filter(|extent_no| extents >> extent_no & 1 != 0) {
            let valid = self.resyncs[resync_id].plans[extent_no].image.valid;
            for block_no in (0..BLOCKS_PER_EXTENT).filter(|block_no| valid >> block_no & 1 != 0) {
                self.judge_block(resync_id, extent_no, block_no);
            }
        }
        self.read_extents(resync_id, out);
    }

    fn judge_block(&mut self, resync_id: ResyncId, extent_no: usize, block_no: usize) {
        let resync = &self.resyncs[resync_id];
        let chunk = &self.chunks[resync.chunk];
        let bytes = |replica: u8| block(resync, replica, extent_no, block_no);
        let read = replicas_where(resync.members, |replica| bytes(replica).is_some());
        let rank = |&replica: &u8| {
            [!resync.in_sync, resync.suspect, resync.in_doubt].map(|mask| mask >> replica & 1)
        };
        let current = resync.in_sync | chunk.equal(resync.region);
        let Some(best) = replicas_in(read & current).min_by_key(rank) else {
            return;
        };
        let place = BlockPlace {
            chunk: resync.chunk.0,
            block: u32::from(resync.extent(extent_no)) * BLOCKS_PER_EXTENT as u32 + block_no as u32,
            epoch: resync.epoch,
        };
        let excused = match self.is_doubtful(resync, extent_no) {
            true => resync.members,
            false => resync.in_doubt & !(1 << best),
        };
        let (kind, crc) = resync.plans[extent_no].image.sum(block_no);
        let applies = |Correction { divergence, kept }: &Correction| {
            let is_known = |replica| (divergence.copies.iter()).any(|(_, copy)| bytes(replica) == Some(copy));
            divergence.place == place
                && kind.of(&divergence.copies[*kept].1[..]) == crc
                && replicas_in(read & !excused | 1 << best).all(is_known)
        };
        if let Some(n) = resync.corrections.iter().rposition(applies) {
            let resync = &mut self.resyncs[resync_id];
            resync.bytes.corrected.push((extent_no, block_no, n));
            return send(
                &mut resync.plans[extent_no],
                block_no,
                Source::Given,
                resync.members,
            );
        }
        let differing = replicas_where(read & !(1 << best), |replica| bytes(replica) != bytes(best));
        if differing == 0 {
            return;
        }
        let copy = |replica: u8| {
            let disk = self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].uuid;
            Some((disk, Box::new(*bytes(replica)?)))
        };
        let divergence = (differing & !excused != 0).then(|| Divergence {
            place,
            copies: replicas_in(read & !excused).filter_map(copy).collect(),
        });
        // What the resync has copied may have come from the wrong side.
        let copied = match differing & excused & resync.in_sync {
            0 => 0,
            _ => resync.bytes.copied[extent_no],
        };
        let targets = differing & excused | copied;
        send(
            &mut self.resyncs[resync_id].plans[extent_no],
            block_no,
            Source::Good(best),
            targets,
        );
        if let Some(divergence) = divergence {
            self.resyncs[resync_id].bytes.diverged |= 1 << extent_no;
            self.diverged(resync_id, divergence);
        }
    }

    /// Sends the blocks that have differed, and the new versions.
    fn end_comparison(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let copies = self.chunks[self.resyncs[resync_id].chunk].copies;
        let is_absent = self.resyncs[resync_id].members.count_ones() < copies.into();
        for extent_no in 0..EXTENTS_PER_REGION {
            let resync = &self.resyncs[resync_id];
            let Plan { image, install, .. } = resync.plans[extent_no];
            let differs = replicas_in(resync.in_sync).any(|replica| install[usize::from(replica)].is_some());
            let is_unproven = is_absent
                && image.valid != 0
                && image.version <= resync.version_before
                && self.is_doubtful(resync, extent_no)
                && !planted::on(Bug::AbsentKeepsVersion);
            if differs || is_unproven {
                let resync = &mut self.resyncs[resync_id];
                resync.plans[extent_no].changed = true;
                for replica in replicas_in(resync.members) {
                    resync.plans[extent_no].install[usize::from(replica)].get_or_insert(0);
                }
            }
        }
        let resync = &mut self.resyncs[resync_id];
        if (resync.plans.iter()).all(|plan| plan.install.iter().all(Option::is_none)) {
            return self.finish_epoch(resync_id, out);
        }
        if resync.passes >= PASSES_MAX {
            return self.postpone(resync_id);
        }
        for (extent_no, block_no, n) in std::mem::take(&mut resync.bytes.corrected) {
            let Correction { divergence, kept } = &resync.corrections[n];
            let memory = resync.memory.as_mut().expect("a resync that has read has memory");
            (memory.bytes_mut(extent_no * BLOCKS_PER_EXTENT + block_no, 1))
                .copy_from_slice(&divergence.copies[*kept].1[..]);
            resync.corrected.insert(n);
        }
        resync.repairing = [None; VIEWS_MAX];
        self.carry_out_plans(resync_id, out);
    }
}
