//! Work queues for the current turn. Their allocations are reused across turns.

use std::collections::VecDeque;

use crate::disk::Completion;
use crate::ids::{DISKS_MAX, DiskIndex, VolumeIndex};
use crate::memory::Payload;
use crate::mirror;
use crate::reactor;
use crate::replica::Reply;
use crate::store;

use super::OPS_MAX;
use super::address::Address;

/// The mirror's report that a window is done, or that its memory is released.
#[derive(Clone, Copy)]
pub(super) enum Finish {
    Done {
        result: Result<(), mirror::OpError>,
        released: bool,
    },
    Released,
}

/// Effects, completions and replies that the current turn still has to process.
pub(super) struct Work {
    pub(super) mirror_effects: Vec<mirror::Effect>,
    pub(super) store_effects: Vec<store::Effect>,
    /// Completions from the most recent call into a disk.
    pub(super) done: Vec<Completion>,
    pub(super) completions: VecDeque<(DiskIndex, Completion)>,
    pub(super) replies: VecDeque<(Address, Reply)>,
    /// Disks whose stores have an open batch.
    pub(super) touched: Vec<DiskIndex>,
    pub(super) finished: VecDeque<(VolumeIndex, mirror::OpId, Finish)>,
    pub(super) merges: Vec<(mirror::OpId, Option<Payload>, Option<Payload>)>,
    pub(super) ring_events: Vec<reactor::Event>,
    /// Volumes with a cut that is not stable yet. These stay from turn to turn.
    pub(super) cutting: Vec<VolumeIndex>,
}

impl Work {
    /// Creates the queues, with room for `ring_events` completions of the ring.
    pub(super) fn new(ring_events: usize) -> Self {
        Work {
            mirror_effects: Vec::with_capacity(1024),
            store_effects: Vec::with_capacity(1024),
            done: Vec::with_capacity(1024),
            completions: VecDeque::with_capacity(1024),
            replies: VecDeque::with_capacity(1024),
            touched: Vec::with_capacity(DISKS_MAX),
            finished: VecDeque::with_capacity(OPS_MAX),
            merges: Vec::new(),
            ring_events: Vec::with_capacity(ring_events),
            cutting: Vec::new(),
        }
    }

    /// Moves the entries of `done` to `completions`, attributed to `disk`.
    #[inline]
    pub(super) fn take_done(&mut self, disk: DiskIndex) {
        for &done in &self.done {
            self.completions.push_back((disk, done));
        }
        self.done.clear();
    }

    /// Whether [`Shard::carry`](super::Shard::carry) has nothing left to do.
    pub(super) fn is_done(&self) -> bool {
        self.finished.is_empty()
            && self.touched.is_empty()
            && self.completions.is_empty()
            && self.replies.is_empty()
    }
}
