//! Reports the blocks that have no valid copy, as reads and resyncs find them.
//!
//! A resync reports only what a view shows: a crash can leave a bad block in a record that a newer one hides from all.

use crate::history::HEAD;
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, Version};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::{Damage, Effect, Mirror};

/// Most reports about the present data, and most about snapshots, in one period. A guest may repeat a failed read without pause.
const REPORTS_MAX: u8 = 16;
const PERIOD_MS: u64 = 10_000;

impl Mirror {
    /// Reports an extent. `snapshots`: see [`Damage`].
    #[cold]
    pub(in crate::mirror) fn report_damage(
        &mut self,
        (chunk_no, extent): (ChunkNo, u16),
        snapshots: Option<(Version, Version)>,
        out: &mut Vec<Effect>,
    ) {
        let (until, count) = &mut self.counts.reports[usize::from(snapshots.is_some())];
        if self.now >= *until {
            (*until, *count) = (self.now + PERIOD_MS, 0);
        }
        if *count < REPORTS_MAX {
            *count += 1;
            let inside = u64::from(extent) * (BLOCKS_PER_EXTENT * BLOCK) as u64;
            let offset = self.config.geometry.address(chunk_no.0, inside);
            out.push(Effect::Damaged(Damage { offset, snapshots }));
        }
    }

    /// Reports blocks in a record of a resync's extent, if any view shows them. The resync has finished all newer epochs.
    pub(in crate::mirror) fn report_record(
        &mut self,
        (resync_id, extent_no): (ResyncId, usize),
        (epoch, blocks): (Version, BlockMask),
        out: &mut Vec<Effect>,
    ) {
        let (resync, history) = (&self.resyncs[resync_id], &self.config.history);
        let shows = |view: &Version| {
            let epochs = history.epochs(*view);
            let newer = (resync.known.iter()).filter(|(other, _)| *other > epoch && epochs.shows(*other));
            epochs.shows(epoch) && newer.fold(blocks, |left, (_, known)| left & !known[extent_no]) != 0
        };
        let mut views = history.views().filter(shows);
        let Some(oldest) = views.next() else { return };
        let newest = views.last().unwrap_or(oldest);
        let place = (resync.chunk, resync.extent(extent_no));
        self.report_damage(place, (newest != HEAD).then_some((oldest, newest)), out);
    }

    /// Looks for blocks that are bad on all replicas in the epoch that a resync has made equal.
    pub(super) fn find_damage(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &mut self.resyncs[resync_id];
        let (mut bad, mut known) = ([BlockMask::MAX; EXTENTS_PER_REGION], [0; EXTENTS_PER_REGION]);
        for digest in resync.digests.iter().flatten() {
            for (extent_no, extent) in digest.iter().enumerate() {
                bad[extent_no] &= extent.bad & extent.image.valid;
                known[extent_no] |= extent.image.known();
            }
        }
        let epoch = resync.epoch;
        if epoch != Version::ZERO {
            resync.known.push((epoch, known));
        }
        // A replica that is away may have the block. If it is replaced, the block is recorded as lost, and reported then.
        if replicas_in(resync.in_sync).count() >= usize::from(self.chunks[resync.chunk].copies) {
            for (extent_no, blocks) in bad.into_iter().enumerate().filter(|(_, blocks)| *blocks != 0) {
                self.report_record((resync_id, extent_no), (epoch, blocks), out);
            }
        }
    }
}
