//! Predicts which replicas an operation will access, so that the driver can prefetch the memory that they need.
//!
//! This is only a hint. Nothing is locked or changed, and callers must work correctly if the prediction is wrong.

use crate::ids::BLOCK;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::{Mirror, VolumeDisk};
use crate::replica::ChunkRef;

impl Mirror {
    /// Visits the replicas that an operation at byte `offset` will probably ask: all of them for a write, one
    /// for a read.
    #[inline]
    pub fn prefetch_hint(&self, offset: u64, write: bool, mut visit: impl FnMut(VolumeDisk, ChunkRef, u16)) {
        let place = self.config.geometry.piece(offset / BLOCK as u64, 1);
        let chunk_no = ChunkNo(place.chunk);
        let Some(chunk) = self.chunks.get(chunk_no) else {
            return;
        };
        let mut replicas = chunk.readable();
        if !write {
            replicas &= replicas.wrapping_neg();
        }
        while replicas != 0 {
            let replica = replicas.trailing_zeros() as u8;
            replicas &= replicas - 1;
            let disk = VolumeDisk(chunk.replicas[usize::from(replica)].disk);
            visit(disk, self.chunk_ref(chunk_no, replica), place.extent);
        }
    }
}
