//! Regions that wait for a resync; see `regions` for their order.

use std::collections::VecDeque;

use super::set::Turns;

#[derive(Debug, Default)]
pub(super) struct SyncQueue {
    /// Regions that operations wait for, each once, in order.
    pub(super) wanted: VecDeque<(u32, u8)>,
    /// Chunks with regions to resync.
    pub(super) chunks: Turns,
    /// A waiting task may be able to continue, or a new one to start.
    pub(super) tasks_due: bool,
}
