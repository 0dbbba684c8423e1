//! Tells rot from torn writes on a disk that has stopped uncleanly under this owner.
//!
//! Such a disk doubts all its dirty regions, and offers their bad blocks for adoption. If it has kept its power, only the changes that
//! were under way can be torn. So in a region that is `Chunk::intact`, a bad block has rotted unless a write to it was interrupted.

use crate::ids::{BlockMask, EXTENTS_PER_REGION, block_mask};
use crate::replica::ExtentDigest;

use super::Mirror;

impl Mirror {
    /// Blocks I/O to the region of a write that was sent and not acknowledged, until a resync.
    #[cold]
    pub(super) fn interrupt_write(&mut self, p: u32) {
        let piece = &self.pieces[p];
        let place @ (c, region) = piece.place();
        self.interrupted.entry(place).or_default()[usize::from(piece.extent) % EXTENTS_PER_REGION] |=
            block_mask(piece.first, piece.count);
        self.unsettle(c, region);
    }

    /// Withdraws the rotten blocks of an in-sync replica from adoption.
    pub(super) fn exclude_rot(
        &self,
        place @ (c, region): (u32, u8),
        extents: &mut [ExtentDigest; EXTENTS_PER_REGION],
    ) {
        if self.chunks[c as usize].intact >> region & 1 == 0 {
            return;
        }
        let torn: [BlockMask; EXTENTS_PER_REGION] = self.interrupted.get(&place).copied().unwrap_or_default();
        for (extent, torn) in extents.iter_mut().zip(torn) {
            extent.unreadable |= extent.bad & !torn;
        }
    }
}
