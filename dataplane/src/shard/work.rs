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

/// See [`Work::spare`].
pub(super) struct Spare {
    pub(super) done: Vec<Completion>,
    pub(super) done_disks: Vec<DiskIndex>,
    pub(super) replies: Vec<(Address, Reply)>,
}

/// Effects, completions and replies that the current turn still has to process.
pub(super) struct Work {
    pub(super) mirror_effects: Vec<mirror::Effect>,
    pub(super) store_effects: Vec<store::Effect>,
    /// Disks append their completions here. The caller then names the disk with [`Work::done_by`].
    pub(super) done: Vec<Completion>,
    /// The disk of each completion.
    pub(super) done_disks: Vec<DiskIndex>,
    pub(super) replies: Vec<(Address, Reply)>,
    /// Empty vectors that take the place of these three while their entries are processed, so that none is copied.
    pub(super) spare: Spare,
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
            done: Vec::with_capacity(OPS_MAX),
            done_disks: Vec::with_capacity(OPS_MAX),
            replies: Vec::with_capacity(OPS_MAX),
            spare: Spare {
                done: Vec::with_capacity(OPS_MAX),
                done_disks: Vec::with_capacity(OPS_MAX),
                replies: Vec::with_capacity(OPS_MAX),
            },
            touched: Vec::with_capacity(DISKS_MAX),
            finished: VecDeque::with_capacity(OPS_MAX),
            merges: Vec::new(),
            ring_events: Vec::with_capacity(ring_events),
            cutting: Vec::new(),
        }
    }

    /// Attributes the new entries of `done` to `disk`.
    #[inline]
    pub(super) fn done_by(&mut self, disk: DiskIndex) {
        while self.done_disks.len() < self.done.len() {
            self.done_disks.push(disk);
        }
    }

    /// Whether [`Shard::carry`](super::Shard::carry) has nothing left to do.
    pub(super) fn is_done(&self) -> bool {
        self.finished.is_empty() && self.touched.is_empty() && self.done.is_empty() && self.replies.is_empty()
    }
}
