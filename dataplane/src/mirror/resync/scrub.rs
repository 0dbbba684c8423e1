//! Verifies and compares regions in the background. Otherwise corruption of data that is never read would go unnoticed
//! until the last good copy is gone.
//!
//! Regions are verified evenly over [`Limits::scrub_ms`](crate::mirror::Limits::scrub_ms): all replicas of a region are read, checked and
//! compared, and bad or differing blocks are rewritten (`sync`). Operations on the region wait for some milliseconds.
//!
//! The period is its deadline (`catch_up`).
//!
//! A checksum can miss a lost write. So some regions also have their bytes compared (`bytes`), others in each round.
//!
//! Each owner also compares the records of all disks, because a disk may have been rolled back to an older image.
//! Regions in doubt are resynced before their next use; the others follow within [`Limits::compare_ms`](crate::mirror::Limits::compare_ms). The progress
//! of earlier owners is not known. A volume that was never written has nothing to compare.
//!
//! An owner begins at a place that depends on its generation, so that a volume that is attached often does
//! not verify the same regions each time.

use crate::mirror::parts::deadline::Remaining;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::resync::Work;
use crate::mirror::parts::walk::split;
use crate::mirror::{Chore, Mirror, Phase};

/// The scrub compares the bytes of one region in so many.
const THOROUGH_ONE_IN: u64 = 8;

impl Mirror {
    /// A start position below `of`, derived from the generation.
    fn draw(&self, of: u64) -> u64 {
        u64::from(self.config.generation.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) % of
    }

    /// Chooses the chunk that is compared first.
    pub(in crate::mirror) fn draw_compares(&mut self) {
        let first = self.draw(self.chunks.len().max(1) as u64) as u32;
        self.compares.chunks.go_to(ChunkNo(first));
    }

    /// Updates the budget for background comparisons.
    pub(in crate::mirror) fn pace_compares(&mut self) {
        let now = self.now * 1_000;
        if self.limits.compare_ms == 0 {
            self.compares.let_all_begin();
        } else if self.compares.chunks.is_empty() || self.phase != Phase::Serving {
            self.compares.restart(now);
            self.draw_compares();
        } else {
            self.compares.pace(now, self.compare_share());
        }
    }

    /// Microseconds for each region that is compared.
    fn compare_share(&self) -> u64 {
        (self.limits.compare_ms * 1_000 / self.regions().max(1)).max(1)
    }

    /// When the next region may be compared.
    pub(in crate::mirror) fn compare_due(&self) -> u64 {
        self.compares.due_ms(self.compare_share())
    }

    /// When the next region is to be verified.
    pub(in crate::mirror) fn scrub_due(&self) -> u64 {
        match self.limits.scrub_ms {
            0 => u64::MAX,
            _ => self.chores.deadlines[Chore::Scrub as usize].due_ms(),
        }
    }

    /// Ends the scrub, so that the volume can come to rest. The regions that it has queued are still verified.
    pub fn stop_scrub(&mut self) {
        self.limits.scrub_ms = 0;
    }

    /// The regions that the present round has left.
    pub(super) fn regions_to_scrub(&self) -> u64 {
        match self.limits.scrub_ms {
            0 => 0,
            _ => self.regions() - self.passes.scrub.taken,
        }
    }

    /// Queues the next region, and returns it if it can begin now.
    pub(super) fn pick_to_scrub(&mut self) -> Option<(ChunkNo, u8, Work)> {
        let regions = self.regions();
        let deadline = &mut self.chores.deadlines[Chore::Scrub as usize];
        deadline.begin();
        self.passes.scrub.taken = (self.passes.scrub.taken + 1) % regions;
        if self.passes.scrub.taken == 0 {
            deadline.tick(self.now, Remaining::default());
        }
        let next = self.passes.scrub.advance(regions);
        self.scrub_region(next);
        let (chunk_no, region) = split(next);
        let is_free = self.chunks[chunk_no].busy() >> region & 1 == 0;
        (is_free && self.may_sync(chunk_no)).then_some((chunk_no, region, Work::Check))
    }

    /// Chooses the region that is verified first.
    pub(in crate::mirror) fn begin_scrub(&mut self) {
        if !self.passes.scrub.has_begun() && self.phase == Phase::Serving && self.regions() > 0 {
            self.passes.scrub.begin(self.draw(self.regions()));
        }
    }

    fn scrub_region(&mut self, region: u64) {
        let place = split(region);
        self.load(place.0);
        self.scrub_stripes(place);
        let turn = region + self.passes.scrub.rounds() + u64::from(self.config.generation.0);
        match turn.is_multiple_of(THOROUGH_ONE_IN) {
            true => self.check_bytes(place),
            false => self.check_region(place),
        }
    }
}
