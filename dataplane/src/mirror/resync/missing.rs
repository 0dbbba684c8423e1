//! Records that no replica has any more, on forks that skip the one that is known to be missing.
//!
//! A link reveals one missing record, and `plan` replaces it with one whose blocks are all lost. Its own link is lost with
//! it, so further records may be missing up to the next one that has survived. The replacement hides older data from the
//! views that show it. Every fork that skips it and starts below the survivor needs a replacement of its own.
//!
//! These come first, one at a time and the newest first: each one ends the gap that shows the need for those above it.

use crate::history::HEAD;
use crate::ids::{BlockMask, EXTENTS_PER_REGION, Version};
use crate::memory::Payload;
use crate::mirror::parts::index::ResyncId;
use crate::mirror::parts::resync::Stage;
use crate::mirror::{Effect, Mirror};
use crate::replica::ExtentImage;

impl Mirror {
    /// Notes which extents have a record of the resync's epoch, which is equal on all members.
    pub(super) fn note_survivors(&mut self, resync_id: ResyncId) {
        let resync = &mut self.resyncs[resync_id];
        for digest in resync.digests.iter().flatten() {
            for (above, extent) in resync.above.iter_mut().zip(digest.iter()) {
                if extent.image.version != Version::ZERO {
                    *above = Some(resync.epoch);
                }
            }
        }
    }

    /// Starts the replacements on other forks that the plans need first. Returns whether there are any.
    pub(super) fn replace_on_forks(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) -> bool {
        for extent_no in 0..EXTENTS_PER_REGION {
            let resync = &self.resyncs[resync_id];
            if !resync.plans[extent_no].is_missing {
                continue;
            }
            let forks = self.config.history.forks.iter().rev();
            let mut starts = forks
                .filter(|fork| fork.skips(resync.epoch))
                .map(|fork| fork.first());
            let Some(epoch) = starts.find(|&start| start < resync.above[extent_no].unwrap_or(HEAD)) else {
                continue;
            };
            let (chunk_no, region) = (resync.chunk, resync.region);
            self.unsettle(chunk_no, region);
            self.resyncs[resync_id].stage = Stage::Replacing;
            self.counts.lost += u64::from(BlockMask::BITS);
            let block = u32::from(self.resyncs[resync_id].extent(extent_no)) * BlockMask::BITS;
            self.counts.last_damaged = Some((chunk_no.0, block));
            self.report_record((resync_id, extent_no), (epoch, BlockMask::MAX), out);
            let image = ExtentImage {
                version: self.next_version(out),
                lost: BlockMask::MAX,
                ..ExtentImage::default()
            };
            self.install_on_all(resync_id, extent_no, epoch, (image, 0, Payload::NONE), out);
        }
        self.resyncs[resync_id].stage == Stage::Replacing
    }
}
