//! Writes that find no room on any replica wait while snapshots are being freed, or may be.
//!
//! A snapshot turns overwrites into allocations, so a guest can fill a disk without growing. Its writes wait here and not
//! at the disk, where they would hold the extents that have to be merged. They end with their timeout, or sooner for a
//! driver that repeats them (`late`).

use crate::mirror::Mirror;
use crate::mirror::parts::index::{ChunkNo, PieceId};
use crate::mirror::parts::piece::Stage;

/// For so long after a replica has found no room, sweeps come before rebuilds.
const SWEEPS_FIRST_MS: u64 = 10_000;

/// The writes that wait for room, and the work that goes first meanwhile.
#[derive(Debug, Default)]
pub(in crate::mirror) struct Crowding {
    /// Writes wait in these regions.
    pub(in crate::mirror) regions: Vec<(ChunkNo, u8)>,
    /// That counts as a lack of space until this time.
    pub(in crate::mirror) until: u64,
    /// Writes count as waiting for the coding until this time.
    throttled_until: u64,
    /// Sweeps come before rebuilds until this time.
    sweeps_first_until: u64,
}

impl Mirror {
    /// Notes that a replica has found no room. Rebuilds that fail again and again must not starve the sweep that lets them fit.
    pub(in crate::mirror) fn prefer_sweeps(&mut self) {
        self.crowding.sweeps_first_until = self.now + SWEEPS_FIRST_MS;
    }

    pub(in crate::mirror) fn prefers_sweeps(&self) -> bool {
        self.now < self.crowding.sweeps_first_until
    }

    /// Whether room may become free without an operator.
    pub(in crate::mirror) fn expects_room(&self) -> bool {
        self.config.history.has_expiring
            || self.sweeps.has_work()
            || self.is_ripening()
            || self.young_zeros.due().is_some()
    }

    /// Whether a write has found no room within the last second.
    pub fn waits_for_room(&self) -> bool {
        self.now < self.crowding.until
    }

    /// Whether writes have lately waited for the coding to free space.
    pub fn waits_for_coding(&self) -> bool {
        self.now < self.crowding.throttled_until
    }

    /// Requeues a write until the coding has caught up.
    pub(in crate::mirror) fn wait_for_coding(&mut self, piece_id: PieceId) {
        self.crowding.throttled_until = self.now + 1_000;
        self.requeue_write(piece_id);
    }

    /// Requeues a write that no replica has, to be tried again at the next tick.
    #[cold]
    pub(in crate::mirror) fn wait_for_room(&mut self, piece_id: PieceId) {
        self.crowding.until = self.now + 1_000;
        self.requeue_write(piece_id);
    }

    /// The same without a lack of space.
    pub(in crate::mirror) fn requeue_write(&mut self, piece_id: PieceId) {
        self.pieces[piece_id].assert_stage(&[Stage::Sent]);
        let piece = &mut self.pieces[piece_id];
        (piece.need, piece.acked, piece.no_space) = (0, 0, 0);
        let place = piece.place();
        self.writes.remove(&mut self.pieces, piece_id);
        self.step_back(piece_id);
        if !self.crowding.regions.contains(&place) {
            self.crowding.regions.push(place);
        }
    }

    pub(in crate::mirror) fn retry_crowded(&mut self) {
        if self.coding.is_on && self.config.history.has_base {
            // Only the first discards find room for their probes, so those that have waited longest go first.
            self.crowding.regions.reverse();
        }
        while let Some((chunk_no, region)) = self.crowding.regions.pop() {
            self.load(chunk_no);
            self.recheck_region(chunk_no, region);
        }
    }
}
