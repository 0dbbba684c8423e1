//! Chunks that have lost their newest data, see [`Salvage`].

use crate::config::Salvage;
use crate::ids::{BlockMask, EXTENTS_PER_REGION, Version};
use crate::memory::Payload;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{ChunkNo, PieceId, ResyncId};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::Stage;
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{ExtentDigest, ExtentImage, Request};

impl Mirror {
    /// Whether a chunk has old data that nobody has agreed to.
    #[inline]
    pub(in crate::mirror) fn is_withheld(&self, chunk_no: ChunkNo) -> bool {
        self.config
            .salvage
            .as_ref()
            .is_some_and(|salvage| salvage.withholds(chunk_no.0) && !planted::on(Bug::WithheldServed))
    }

    pub(in crate::mirror) fn is_uncovered(&self, chunk_no: ChunkNo) -> bool {
        self.config
            .salvage
            .as_ref()
            .is_some_and(|salvage| salvage.uncovered.contains(&chunk_no.0))
    }

    /// What applies to the volume or base that a piece reads.
    pub(in crate::mirror) fn salvage_of(&self, piece_id: PieceId) -> Option<&Salvage> {
        match self.pieces[piece_id].base() {
            None => self.config.salvage.as_deref(),
            Some(base) => self.bases.get(base)?.salvage.as_deref(),
        }
    }

    /// Whether blocks that a mirror has lost are looked for in its stripes. If they are not there, they are errors and no zeros.
    #[cold]
    pub(in crate::mirror) fn seeks_in_stripes(&mut self, piece_id: PieceId, lost: BlockMask) -> bool {
        let piece = &self.pieces[piece_id];
        let seeks = piece.level.is_multiple_of(2)
            && self
                .salvage_of(piece_id)
                .is_some_and(|salvage| salvage.uncovered.contains(&piece.chunk.0))
            && self.group_beneath(piece_id).is_some();
        self.pieces[piece_id].sought |= if seeks { lost } else { 0 };
        seeks
    }

    /// Whether the stripes lack a block or an edge that was sought there.
    pub(in crate::mirror) fn has_sought_in_vain(&self, piece_id: PieceId, absent: BlockMask) -> bool {
        self.pieces[piece_id].sought & absent != 0 && self.pieces[piece_id].level % 2 == 1
    }

    /// Whether the control state counts on an old copy that its disk does not have. It must learn that before the replica is
    /// created again, or it would take the holes of an unfinished rebuild for zeros.
    pub(in crate::mirror) fn lacks_old_copy(&self, chunk_no: ChunkNo, replica_no: usize) -> bool {
        let replica = &self.chunks[chunk_no].replicas[replica_no];
        replica.past.is_old && !replica.present && self.disks[usize::from(replica.disk)].sealed
    }

    /// Hides from a resync's plans the records above epoch zero that only an old copy has. They are removed last and oldest first, or a
    /// salvage after an interrupted resync would show the data beneath them.
    pub(in crate::mirror) fn defer_leftovers(&mut self, resync_id: ResyncId) {
        let resync = &mut self.resyncs[resync_id];
        if resync.epoch == Version::ZERO {
            return;
        }
        let chunk = &self.chunks[resync.chunk];
        let behind = replicas_in(resync.members & !resync.in_sync & !chunk.equal(resync.region));
        for replica in behind.filter(|&replica| chunk.replicas[usize::from(replica)].past.is_old) {
            for extent_no in 0..EXTENTS_PER_REGION {
                let mut in_sync =
                    replicas_in(resync.in_sync).flat_map(|other| &resync.digests[usize::from(other)]);
                if in_sync.all(|digest| digest[extent_no] == ExtentDigest::default())
                    && let Some(digest) = &mut resync.digests[usize::from(replica)]
                    && digest[extent_no].image.version != Version::ZERO
                {
                    digest[extent_no] = ExtentDigest::default();
                    let leftover = (resync.epoch, replica, extent_no as u8);
                    if !resync.leftovers.contains(&leftover) {
                        resync.leftovers.push(leftover);
                    }
                }
            }
        }
    }

    /// Starts to remove the leftovers of the oldest epoch. Returns false if there are none.
    pub(in crate::mirror) fn remove_leftovers(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) -> bool {
        let Some(&(oldest, ..)) = self.resyncs[resync_id].leftovers.last() else {
            return false;
        };
        self.resyncs[resync_id].stage = Stage::Clearing;
        while let Some((epoch, replica, extent_no)) = self.resyncs[resync_id]
            .leftovers
            .pop_if(|(epoch, ..)| *epoch == oldest)
        {
            let resync = &self.resyncs[resync_id];
            let request = Request::Install {
                chunk: self.chunk_ref(resync.chunk, replica),
                extent: resync.extent(extent_no.into()),
                epoch,
                ordered: true,
                bad: 0,
                image: ExtentImage::default(),
                write: 0,
                data: Payload::NONE,
            };
            self.send_step(resync_id, Step::Install { replica }, replica, request, out);
        }
        true
    }

    /// Whether a torn block of a chunk may be a torn copy. That has zeros where no guest has written any, so it is not adopted.
    pub(in crate::mirror) fn may_have_torn_copies(&self, chunk_no: ChunkNo) -> bool {
        let chunk = &self.chunks[chunk_no];
        replicas_in(chunk.in_sync).all(|replica| chunk.replicas[usize::from(replica)].past.is_begun)
    }
}
