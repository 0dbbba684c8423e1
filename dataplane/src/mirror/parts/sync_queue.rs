//! Regions that wait for a resync, and how much of that work may begin; see `regions` for their order.

use std::collections::VecDeque;

use super::index::ChunkNo;
use super::set::{ChunkSet, Turns};
use super::types::{Allowance, Backlog, RESYNCS_USUAL};
use crate::ids::{EXTENT, EXTENTS_PER_REGION};

/// Bytes of a region: the most that one resync copies in one pass.
const REGION: u64 = (EXTENT * EXTENTS_PER_REGION) as u64;

#[derive(Debug)]
pub(crate) struct SyncQueue {
    /// Regions that operations wait for, each once, in order.
    pub(crate) wanted: VecDeque<(ChunkNo, u8)>,
    /// Chunks with regions to resync.
    pub(crate) chunks: Turns,
    /// Chunks that only have regions to rebuild: first those with one replica in sync, then the others.
    pub(crate) rebuilds: [ChunkSet; 2],
    /// A waiting resync may be able to continue, or a new one to start.
    pub(crate) resyncs_due: bool,
    pub(crate) allowance: Allowance,
    /// Bytes that paced resyncs have moved since the driver last asked.
    pub(crate) spent: u64,
    /// Number of paced resyncs that are working.
    pub(crate) paced: u16,
    /// Those that have ended since the driver last asked.
    pub(crate) ended: u32,
    /// No rebuild can begin before a resync ends, or the next tick. Requests need not look for one meanwhile.
    pub(crate) is_blocked: bool,
    /// See [`Mirror::copy_gently`](crate::mirror::Mirror::copy_gently).
    pub(crate) is_gentle: bool,
}

impl SyncQueue {
    /// A queue that lets so many paced resyncs work, at any rate.
    pub(crate) fn new(resyncs: u16) -> Self {
        SyncQueue {
            wanted: VecDeque::new(),
            chunks: Turns::default(),
            rebuilds: Default::default(),
            resyncs_due: false,
            allowance: Allowance {
                resyncs,
                bytes: u64::MAX,
            },
            spent: 0,
            paced: 0,
            ended: 0,
            is_blocked: false,
            is_gentle: false,
        }
    }

    /// Whether another paced resync may begin. Those that work are expected to move a whole region.
    #[inline]
    pub(crate) fn is_allowed(&self) -> bool {
        self.paced < self.allowance.resyncs
            && self.spent + u64::from(self.paced) * REGION < self.allowance.bytes
    }

    /// The same for work that is no rebuild. It has no windows for its disks (`spread`), so it gets fewer resyncs.
    pub(crate) fn is_upkeep_allowed(&self) -> bool {
        self.is_allowed() && self.paced < RESYNCS_USUAL
    }

    /// Counts a resync or job that has ended.
    pub(crate) fn end(&mut self, was_paced: bool) {
        self.paced -= u16::from(was_paced);
        self.ended = self.ended.saturating_add(was_paced.into());
    }

    /// The most urgent rebuild that waits.
    #[inline]
    pub(crate) fn backlog(&self) -> Option<Backlog> {
        match self.rebuilds.each_ref().map(ChunkSet::is_empty) {
            [false, _] => Some(Backlog::OneCopy),
            [_, false] => Some(Backlog::Rebuild),
            _ => None,
        }
    }

    /// Leaves the chunk to the paced resyncs.
    pub(crate) fn defer(&mut self, chunk_no: ChunkNo, has_one_copy: bool) {
        self.remove(chunk_no);
        self.rebuilds[usize::from(!has_one_copy)].insert(chunk_no);
    }

    pub(crate) fn remove(&mut self, chunk_no: ChunkNo) {
        self.chunks.remove(chunk_no);
        for rebuilds in &mut self.rebuilds {
            rebuilds.remove(chunk_no);
        }
    }

    #[cfg(debug_assertions)]
    pub(crate) fn contains(&self, chunk_no: ChunkNo) -> bool {
        self.chunks.contains(chunk_no) || self.rebuilds.iter().any(|rebuilds| rebuilds.contains(chunk_no))
    }
}
