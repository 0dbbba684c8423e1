//! Direct reads, which the driver carries out itself on a local disk: without an operation, a lock or a request.
//!
//! While no write of an extent is in flight and its region is not held, every readable replica has the extent's present
//! content. The mirror only says whether that is so at this instant. The driver must take the checksums from the replica's
//! record at the same instant, and then see that the lease holds. In every other case it submits the read.

use crate::ids::{BLOCK, EXTENTS_PER_REGION};
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{DirectFlight, DirectRead, Mirror, Phase, VolumeDisk};
use crate::planted::{self, Bug};
use crate::replica::Span;

impl Mirror {
    /// Where so many blocks from `block` on can be read now: on the disk `on`, or else on the least loaded one. `None` unless
    /// they lie in one extent.
    #[inline]
    pub fn direct_read(&self, block: u64, blocks: u64, on: Option<VolumeDisk>) -> Option<DirectRead<'_>> {
        if !self.may_answer_directly() || block + blocks > self.config.size / BLOCK as u64 {
            return None;
        }
        let place = self.config.geometry.piece(block, blocks);
        let chunk_no = ChunkNo(place.chunk);
        let chunk = self.chunks.get(chunk_no)?;
        let region = usize::from(place.extent) / EXTENTS_PER_REGION;
        let is_changing = chunk.pieces > 0 && self.conflicts.is_changing(chunk_no, place.extent);
        if u64::from(place.count) != blocks
            || self.is_withheld(chunk_no)
            || (chunk.hold() | chunk.check) >> region & 1 != 0
            || is_changing && !planted::on(Bug::DirectReadIgnoresWrites)
        {
            return None;
        }
        let disk_of = |replica: u8| chunk.replicas[usize::from(replica)].disk;
        let replica = match on {
            Some(disk) => crate::mirror::parts::chunk::replicas_in(chunk.readable())
                .find(|&replica| disk_of(replica) == disk.0),
            None => self.least_loaded(chunk_no, chunk.readable()),
        }?;
        // Only a request tells the disk the stable version, which lets it clear dirty marks and free discarded extents.
        let has_news =
            on.is_none() && self.disks[usize::from(disk_of(replica))].heard < self.flushes.stable();
        if has_news || self.must_wait(disk_of(replica), Purpose::Nothing) {
            return None;
        }
        Some(DirectRead {
            disk: VolumeDisk(disk_of(replica)),
            header: self.header(),
            span: Span {
                chunk: self.chunk_ref(chunk_no, replica),
                extent: place.extent,
                first: place.first,
                count: place.count,
            },
            view: &self.view,
        })
    }

    /// Whether the volume is served, and has the lease.
    #[inline]
    pub fn may_answer_directly(&self) -> bool {
        self.reads.leased && self.phase == Phase::Serving
    }

    /// Notes a direct read of a block that stays in flight. It adds to the load of its disk, and keeps its chunk loaded.
    pub fn begin_direct(&mut self, disk: VolumeDisk, block: u64) -> DirectFlight {
        let chunk = ChunkNo(self.config.geometry.piece(block, 1).chunk);
        self.disks[usize::from(disk.0)].direct += 1;
        self.chunks[chunk].direct += 1;
        DirectFlight {
            disk,
            chunk,
            at: self.now,
        }
    }

    /// Ends a direct read that was in flight, because the disk has answered or the driver has given it up.
    pub fn end_direct(&mut self, flight: DirectFlight, is_answered: bool) {
        self.disks[usize::from(flight.disk.0)].direct -= 1;
        self.chunks[flight.chunk].direct -= 1;
        if is_answered {
            self.answered_directly(flight.disk, Some(flight.at));
        }
    }

    /// Notes that a disk has answered a direct read that began `at` that time, or just now. A request that is stuck there is
    /// then overtaken, and the disk is not taken for silent.
    #[inline]
    pub fn answered_directly(&mut self, disk: VolumeDisk, at: Option<u64>) {
        self.disks[usize::from(disk.0)].note_answer(at.unwrap_or(self.now), self.now);
    }

    /// Has the region of a block verified, because a direct read of it from `disk` was bad. The retry goes to that disk first, so
    /// that the damage is counted as that of any other read.
    pub fn verify_block(&mut self, block: u64, disk: VolumeDisk) {
        self.reads.suspect_disk = Some(disk.0);
        let place = self.config.geometry.piece(block, 1);
        let chunk_no = ChunkNo(place.chunk);
        self.load(chunk_no);
        self.check_region((chunk_no, (usize::from(place.extent) / EXTENTS_PER_REGION) as u8));
    }
}
