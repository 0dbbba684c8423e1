//! Tells rot from torn writes on a disk that has stopped uncleanly under this owner.
//!
//! Such a disk doubts all its dirty regions, and offers their bad blocks for adoption. If it has kept its power, only the changes that
//! were under way can be torn. So in a region that is `Chunk::intact`, a bad block has rotted unless a write to it was interrupted.

use crate::ids::{BlockMask, EXTENTS_PER_REGION, block_mask};
use crate::mirror::Mirror;
use crate::mirror::parts::index::{ChunkNo, PieceId};
use crate::replica::ExtentDigest;

/// A write that was sent and not acknowledged.
#[derive(Debug)]
pub(super) struct Interrupted {
    /// Its chunk and region.
    pub(in crate::mirror) place: (ChunkNo, u8),
    /// The index of its extent in the region.
    extent: usize,
    blocks: BlockMask,
}

impl Mirror {
    /// Blocks I/O to the region of a write that was sent and not acknowledged, until a resync.
    #[cold]
    pub(in crate::mirror) fn interrupt_write(&mut self, piece_id: PieceId) {
        let piece = &self.pieces[piece_id];
        let place @ (chunk_no, region) = piece.place();
        self.unsettled.interrupted.push(Interrupted {
            place,
            extent: usize::from(piece.extent) % EXTENTS_PER_REGION,
            blocks: block_mask(piece.first, piece.count),
        });
        self.unsettle(chunk_no, region);
    }

    /// Withdraws the rotten blocks of an in-sync replica from adoption.
    pub(super) fn exclude_rot(
        &self,
        place @ (chunk_no, region): (ChunkNo, u8),
        extents: &mut [ExtentDigest; EXTENTS_PER_REGION],
    ) {
        if self.chunks[chunk_no].intact >> region & 1 == 0 {
            return;
        }
        let mut torn: [BlockMask; EXTENTS_PER_REGION] = Default::default();
        for write in self
            .unsettled
            .interrupted
            .iter()
            .filter(|write| write.place == place)
        {
            torn[write.extent] |= write.blocks;
        }
        for (extent, torn) in extents.iter_mut().zip(torn) {
            extent.unreadable |= extent.bad & !torn;
        }
    }
}
