//! Finds replicas that have diverged, and makes them equal once the driver has chosen among their copies.
//!
//! A pass compares the bytes of every region (`bytes`), at the pace of rebuilds. A region waits until all its replicas are
//! in sync. Until the pass has reached a region, a sweep or a move compares it first, since it would destroy the evidence.
//!
//! A divergence is only noted. The driver saves its copies, and then orders a correction. So no copy is overwritten before
//! it is safe elsewhere, and no region stays locked while the driver works.

use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, CHUNK, EXTENTS_PER_REGION};
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::parts::resync::{Resync, Work};
use crate::mirror::parts::types::{BlockPlace, Correction, Divergence, Verification};
use crate::mirror::parts::walk::Walk;
use crate::mirror::{Effect, Mirror};

/// Most divergences that wait for the driver: one region's blocks, and at most 4 MiB. Others are found again later.
const DIVERGENCES_MAX: usize = EXTENTS_PER_REGION * BLOCKS_PER_EXTENT;

#[derive(Debug, Default)]
pub(super) struct Verifying {
    pass: u32,
    walk: Option<Walk>,
    divergences: Vec<Divergence>,
    /// The corrections that no resync has.
    corrections: Vec<Correction>,
    corrected: u64,
}

fn region_of(place: BlockPlace) -> (ChunkNo, u8) {
    let blocks = (EXTENTS_PER_REGION * BLOCKS_PER_EXTENT) as u32;
    (ChunkNo(place.chunk), (place.block / blocks) as u8)
}

impl Mirror {
    /// Begins the pass with this number at a region of the volume, unless it has begun. An earlier pass ends.
    pub fn verify(&mut self, pass: u32, from: u64, out: &mut Vec<Effect>) {
        if std::mem::replace(&mut self.passes.verifying.pass, pass) != pass {
            self.passes.verifying.walk = Some(Walk::new(from..self.regions()));
            if from < self.regions() {
                self.prove_stripes(true);
            }
            self.agenda.changed = true;
            self.pump(out);
        }
    }

    /// Where the verification stands.
    pub fn verification(&self) -> Verification {
        let working = || self.resyncs.iter().filter(|resync| resync.works());
        let regions = working().filter(|resync| resync.work == Work::Verify);
        let lowest = self.passes.verifying.walk.as_ref().and_then(Walk::lowest);
        // The pass stays at its last region until the parity is proved too.
        let stripes =
            (self.passes.verifying.walk.is_some() && self.unproved_groups() > 0).then(|| self.regions() - 1);
        let taken: usize = working().map(|resync| resync.corrections.len()).sum();
        Verification {
            pass: self.passes.verifying.pass,
            next: regions
                .map(Resync::region_in_volume)
                .chain(lowest)
                .chain(stripes)
                .min(),
            corrections_left: (self.passes.verifying.corrections.len() + taken) as u64,
            corrected: self.passes.verifying.corrected,
        }
    }

    /// The divergences that wait for [`Mirror::correct`]. The pass waits with them.
    pub fn divergences(&self) -> &[Divergence] {
        &self.passes.verifying.divergences
    }

    /// Puts the chosen copies on all replicas.
    pub fn correct(&mut self, corrections: Vec<Correction>, out: &mut Vec<Effect>) {
        for correction in corrections {
            let Divergence { place, copies } = &correction.divergence;
            self.passes
                .verifying
                .divergences
                .retain(|noted| noted.place != *place);
            let exists =
                (place.chunk as usize) < self.chunks.len() && u64::from(place.block) < CHUNK / BLOCK as u64;
            if exists && correction.kept < copies.len() && self.is_active() {
                self.load(ChunkNo(place.chunk));
                self.check_bytes(region_of(*place));
                self.passes.verifying.corrections.push(correction);
            }
        }
        self.agenda.changed = true;
        self.pump(out);
    }

    /// Has a region verified, and all its bytes compared. Its chunk must be loaded.
    pub(super) fn check_bytes(&mut self, (chunk_no, region): (ChunkNo, u8)) {
        self.chunks[chunk_no].thorough |= 1 << region;
        self.check_region((chunk_no, region));
    }

    /// The next region of the pass, unless the pass waits.
    #[inline]
    pub(super) fn next_to_verify(&self) -> Option<u64> {
        let next = self.passes.verifying.walk.as_ref()?.next();
        next.filter(|_| self.tally.degraded == 0 && self.passes.verifying.divergences.is_empty())
    }

    pub(super) fn pick_to_verify(&mut self) -> Option<(ChunkNo, u8, Work)> {
        let (chunk_no, region) = self.if_whole(self.next_to_verify()?)?;
        self.passes.verifying.walk.as_mut()?.advance();
        Some((chunk_no, region, Work::Verify))
    }

    /// Decides whether a new resync compares all bytes, and gives it the corrections of its region.
    pub(super) fn begin_verifying(&mut self, resync_id: ResyncId) {
        let (resync, verifying) = (&mut self.resyncs[resync_id], &mut self.passes.verifying);
        let chunk = &mut self.chunks[resync.chunk];
        let lowest = verifying.walk.as_ref().and_then(Walk::lowest);
        let is_unverified = lowest.is_some_and(|lowest| lowest <= resync.region_in_volume());
        resync.is_thorough = match resync.work {
            Work::Hash => return,
            Work::Verify => true,
            Work::Check => false,
            Work::Rebuild | Work::Map | Work::Summary | Work::Sweep(_) | Work::Code(_) => {
                is_unverified && chunk.in_sync.count_ones() > 1
            }
        };
        if chunk.thorough >> resync.region & 1 != 0 {
            chunk.thorough &= !(1 << resync.region);
            resync.is_thorough = true;
            let is_here =
                |one: &mut Correction| region_of(one.divergence.place) == (resync.chunk, resync.region);
            resync.corrections = verifying.corrections.extract_if(.., is_here).collect();
        }
    }

    /// Queues again what a resync that has stopped working leaves undone.
    pub(super) fn end_verifying(&mut self, resync_id: ResyncId, is_done: bool) {
        let (resync, verifying) = (&mut self.resyncs[resync_id], &mut self.passes.verifying);
        let corrections = std::mem::take(&mut resync.corrections);
        if let (Work::Verify, Some(walk)) = (resync.work, &mut verifying.walk)
            && (!is_done || resync.has_overflowed)
        {
            walk.repeat(resync.region_in_volume());
        }
        if is_done {
            verifying.corrected += resync.corrected.len() as u64;
        } else if resync.is_thorough && (resync.work == Work::Check || !corrections.is_empty()) {
            verifying.corrections.extend(corrections);
            let place = (resync.chunk, resync.region);
            self.check_bytes(place);
        }
    }

    /// Notes a divergence that a resync has found.
    pub(super) fn diverged(&mut self, resync_id: ResyncId, divergence: Divergence) {
        let Verifying {
            divergences,
            corrections,
            ..
        } = &mut self.passes.verifying;
        let ordered = corrections.iter().map(|correction| &correction.divergence);
        if (divergences.iter().chain(ordered)).any(|known| known.place == divergence.place) {
            return;
        }
        match divergences.len() < DIVERGENCES_MAX {
            true => divergences.push(divergence),
            false => self.resyncs[resync_id].has_overflowed = true,
        }
    }
}
