//! Discards of data that a snapshot holds. A record of zeros hides that data, and both go when the snapshot does (`sweep`).
//!
//! The record takes a slot until then. A disk that refused it would lose its replica, and one that left it out would differ from the
//! others. So the owner decides, by the room that the disks have told it.

use crate::ids::{BLOCKS_PER_EXTENT, Version};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::PieceId;
use crate::mirror::{Effect, Mirror, OpKind};

/// A discard waits for the disks to tell their room at most for so long.
const WAIT_MS: u64 = 5_000;

impl Mirror {
    /// Decides whether a piece of zeros is a discard that hides older data. Returns false if it was requeued.
    #[inline(never)]
    pub(in crate::mirror) fn admit_zeros(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) -> bool {
        let piece = &self.pieces[piece_id];
        let (op, (chunk_no, region)) = (&self.ops[piece.op as usize], piece.place());
        let may_hide = op.kind == OpKind::Discard && usize::from(piece.count) == BLOCKS_PER_EXTENT;
        let may_wait = self.now - op.progress < WAIT_MS.min(self.timeouts.io_ms(&self.limits) / 2);
        let chunk = &self.chunks[chunk_no];
        // Without a snapshot, a clone changes the newest record in place.
        self.pieces[piece_id].hides = may_hide
            && self.epoch == Version(1)
            && !self.config.history.is_coded
            && chunk.given_up >> region & 1 == 0;
        if !may_hide || !may_wait || self.epoch <= Version(1) {
            return true;
        }
        let disks = || {
            replicas_in(chunk.targets(region).1)
                .map(|replica| usize::from(chunk.replicas[usize::from(replica)].disk))
        };
        if disks().any(|disk_no| self.disks[disk_no].room.known_until <= self.now) {
            self.ask_for_room(out);
            self.requeue_write(piece_id);
            return false;
        }
        if disks().all(|disk_no| self.disks[disk_no].room.for_discards > 0) {
            self.pieces[piece_id].hides = true;
            for disk_no in disks() {
                let room = &mut self.disks[disk_no].room;
                room.for_discards -= 1;
                if room.for_discards == 0 {
                    room.known_until = 0;
                }
            }
        }
        true
    }

    /// Counts an acknowledged discard of a whole extent that has left a snapshot's data or a stripe visible.
    #[inline(never)]
    pub(in crate::mirror) fn count_if_ignored(&mut self, piece_id: PieceId) {
        let piece = &self.pieces[piece_id];
        if self.ops[piece.op as usize].kind != OpKind::Discard
            || usize::from(piece.count) != BLOCKS_PER_EXTENT
        {
            return;
        }
        let leaves_snapshot = self.epoch > Version(1) && !piece.hides;
        // A stripe above the data of a base always stays.
        let leaves_stripe = self.coding.is_on
            && self.stripes_beneath(piece.place()).is_some()
            && self.is_hole((piece.chunk, piece.extent)) != Some(false);
        self.counts.discards_ignored += u64::from(!piece.covers && (leaves_snapshot || leaves_stripe));
    }
}
