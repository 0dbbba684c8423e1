//! The status of a mirror. Its figures are counted when they change (`tally`).

use super::parts::index::ChunkNo;
use super::{Mirror, MirrorStatus};
use crate::ids::{EXTENT, REGION};

impl Mirror {
    /// Brings the counts up to date with the chunk.
    pub(super) fn recount(&mut self, chunk_no: ChunkNo) {
        let chunk = &mut self.chunks[chunk_no];
        let new = chunk.tally();
        let old = std::mem::replace(&mut chunk.counted, new);
        self.tally.exchange(old, new);
    }

    /// Whether work that needs an allowance is in progress, was since [`Mirror::take_spent`], or waits for a free resync.
    pub fn is_copying(&self) -> bool {
        let queue = &self.sync_queue;
        // In a large volume, each tick gives all resyncs to comparisons just before the allowance comes.
        let busy = self.resyncs.iter().filter(|resync| resync.works()).count();
        queue.paced > 0
            || queue.spent > 0
            || busy >= usize::from(self.limits.sync.max(queue.allowance.resyncs))
    }

    /// An estimate of the work that rebuilds have left, in records. A region without any counts as one.
    pub fn rebuild_work(&self) -> u64 {
        let rows = u64::from(self.coding.rows_to_build());
        self.tally.extents.max(self.tally.unequal) + rows * (REGION / EXTENT) as u64
    }

    /// A summary of the present state.
    pub fn status(&self) -> MirrorStatus {
        let (tally, coding) = (&self.tally, self.coding_status());
        MirrorStatus {
            phase: self.phase,
            in_sync: tally.in_sync as u32,
            lost: tally.lost as u32,
            stale: tally.stale as u32,
            rebuilding: tally.rebuilding as u32,
            unavailable: tally.unavailable as u32 + coding.unavailable,
            unready: tally.unready as u32,
            degraded: tally.degraded > 0 || coding.away + coding.unbuilt + coding.rows_to_build > 0,
            exposed: tally.exposed as u32 + coding.exposed,
            coding,
            chores: self.chores.deadlines.map(|deadline| deadline.status()),
            hashes: self.passes.hashing.as_ref().map(|hashing| super::HashPass {
                regions_left: hashing.pass.regions_left + self.unproved_groups(),
                ..hashing.pass
            }),
            regions_unsettled: self.unsettled.regions,
            regions_to_rebuild: tally.unequal + u64::from(coding.rows_to_build),
            bytes_to_rebuild: tally.extents * EXTENT as u64 + u64::from(coding.rows_to_build) * REGION as u64,
            regions_unreadable: (self.unreadable.len() + self.coding.troubled_rows()) as u64,
            bytes_synced: self.counts.bytes_synced,
            read_repairs: self.counts.read_repairs,
            regions_verified: self.counts.verified,
            blocks_repaired: self.counts.repaired,
            renewals: self.counts.renewals,
            blocks_adopted: self.counts.adopted,
            blocks_lost: self.counts.lost,
            last_damaged: self.counts.last_damaged,
            errors_io: self.counts.io,
            discards_ignored: self.counts.discards_ignored,
            errors_no_space: self.counts.no_space,
            errors_timeout: self.counts.timeout,
            answers_odd: self.counts.odd,
            stable: self.flushes.stable(),
            ops: self.ops.live(),
        }
    }
}
