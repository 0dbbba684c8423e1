//! Locks and unlocks the blocks of pieces, based on the conflict queue (`conflicts`) and on held regions.

use crate::ids::EXTENTS_PER_REGION;
use crate::mirror::parts::index::{ChunkNo, PieceId};
use crate::mirror::parts::piece::{PieceKind, Stage};
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Mirror, Phase};

impl Mirror {
    /// Locks the piece's blocks and makes it runnable, or queues it if it must wait.
    #[inline(always)]
    pub(in crate::mirror) fn enter(&mut self, piece_id: PieceId) {
        self.pieces[piece_id].assert_stage(&[Stage::Waiting]);
        let (chunk, region) = self.pieces[piece_id].place();
        let held = self.is_held(chunk, region);
        self.conflicts.enter(&mut self.pieces, piece_id, held);
        if held {
            self.want_region(chunk, region);
        }
    }

    /// Whether all pieces in the region must wait, even without a conflict.
    #[inline]
    fn is_held(&self, chunk: ChunkNo, region: u8) -> bool {
        self.is_starting() || self.chunks[chunk].hold() >> region & 1 != 0
    }

    /// Whether the attach is incomplete. No I/O is served until then, because the driver must first learn whether a
    /// power loss destroyed writes.
    #[inline]
    fn is_starting(&self) -> bool {
        matches!(self.phase, Phase::New | Phase::Attaching)
    }

    /// Unlocks the piece's blocks and wakes waiting pieces.
    #[inline(always)]
    pub(super) fn leave(&mut self, piece_id: PieceId) {
        let (chunk_no, region) = self.pieces[piece_id].place();
        let chunk = &self.chunks[chunk_no];
        // A resync may wait until no piece holds a block of the region.
        self.sync_queue.resyncs_due |= chunk.locked >> region & 1 != 0;
        let held = self.is_starting() || chunk.hold() >> region & 1 != 0;
        self.conflicts.leave(&mut self.pieces, piece_id, held);
    }

    /// Removes a waiting piece from its queue.
    pub(super) fn stop_waiting(&mut self, piece_id: PieceId) {
        self.pieces[piece_id].assert_stage(&[Stage::Waiting]);
        let (chunk, region) = self.pieces[piece_id].place();
        let held = self.is_held(chunk, region);
        self.conflicts.stop_waiting(&mut self.pieces, piece_id, held);
    }

    /// Unlocks the piece's blocks and puts it at the front of the wait queue.
    pub(in crate::mirror) fn step_back(&mut self, piece_id: PieceId) {
        self.conflicts.step_back(&mut self.pieces, piece_id);
        let (chunk, region) = self.pieces[piece_id].place();
        self.sync_queue.resyncs_due |= self.chunks[chunk].locked >> region & 1 != 0;
    }

    /// Whether no piece holds a block of the region, and no abandoned write to it may still land on a trusted in-sync
    /// or rebuilding replica.
    pub(in crate::mirror) fn region_quiet(&self, chunk: ChunkNo, region: u8) -> bool {
        let there = &self.chunks[chunk];
        let counts = (there.in_sync | there.pending | there.active) & !there.lost;
        let out = |piece_id: PieceId| {
            let piece = &self.pieces[piece_id];
            piece.stage == Stage::Ended && piece.kind != PieceKind::Read && piece.sent & counts != 0
        };
        if self.pieces.ids().any(|piece_id| {
            self.pieces.is_used(piece_id) && out(piece_id) && self.pieces[piece_id].place() == (chunk, region)
        }) {
            return false;
        }
        self.conflicts.is_region_free(chunk, region)
    }

    /// Whether an outstanding request, even an abandoned one, may still modify the replica.
    pub(in crate::mirror) fn may_change(&self, chunk_no: ChunkNo, replica: usize) -> bool {
        let there = &self.chunks[chunk_no].replicas[replica];
        self.requests.iter().any(|pending| {
            self.changed_by(pending.purpose) == Some(chunk_no)
                && (pending.disk, pending.incarnation) == (there.disk, there.incarnation)
        })
    }

    /// The chunk that a request with this purpose may modify.
    #[inline]
    pub(in crate::mirror) fn changed_by(&self, purpose: Purpose) -> Option<ChunkNo> {
        match purpose {
            Purpose::Piece { piece, .. } if self.pieces[piece].kind != PieceKind::Read => {
                Some(self.pieces[piece].chunk)
            }
            Purpose::Job {
                step: crate::mirror::parts::requests::JobStep::Change { chunk, .. },
                ..
            } => Some(chunk),
            Purpose::Resync { resync, step } if step.changes() => Some(self.resyncs[resync].chunk),
            _ => None,
        }
    }

    /// Wakes the pieces that wait for the region, in order.
    pub(in crate::mirror) fn wake_region(&mut self, chunk: ChunkNo, region: u8) {
        let held = self.is_held(chunk, region);
        let first = u16::from(region) * EXTENTS_PER_REGION as u16;
        for extent in first..first + EXTENTS_PER_REGION as u16 {
            self.conflicts.wake(&mut self.pieces, chunk, extent, held);
        }
    }
}
