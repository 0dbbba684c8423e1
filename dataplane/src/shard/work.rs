//! Work queues for the current turn. Their allocations are reused across turns.

use std::collections::VecDeque;

use super::OPS_MAX;
use super::address::Address;
use crate::disk::Completion;
use crate::ids::{DISKS_MAX, DiskIndex, DiskUuid, VolumeIndex};
use crate::memory::Payload;
use crate::replica::Reply;
use crate::{mirror, reactor, store};

/// The mirror's report that a window is done, or that its memory is released.
#[derive(Clone, Copy)]
pub(super) enum Finish {
    Done {
        result: Result<(), mirror::OpError>,
        released: bool,
    },
    Released,
}

/// What disks and stores have delivered.
pub(super) struct Arrivals {
    /// Disks append their completions here. The caller then names the disk with [`Work::done_by`].
    pub(super) done: Vec<Completion>,
    /// The disk of each completion.
    pub(super) done_disks: Vec<DiskIndex>,
    pub(super) replies: Vec<(Address, Reply)>,
}

impl Arrivals {
    fn new() -> Self {
        Arrivals {
            done: Vec::with_capacity(OPS_MAX),
            done_disks: Vec::with_capacity(OPS_MAX),
            replies: Vec::with_capacity(OPS_MAX),
        }
    }
}

/// Effects, completions and replies that the current turn still has to process.
pub(super) struct Work {
    pub(super) mirror_effects: Vec<mirror::Effect>,
    pub(super) store_effects: Vec<store::Effect>,
    pub(super) arrived: Arrivals,
    /// Empty vectors that take the place of those while their entries are processed, so that none is copied.
    pub(super) spare: Arrivals,
    /// Disks whose stores have an open batch.
    pub(super) touched: Vec<DiskIndex>,
    pub(super) finished: VecDeque<(VolumeIndex, mirror::OpId, Finish)>,
    pub(super) merges: Vec<(mirror::OpId, Option<Payload>, Option<Payload>)>,
    pub(super) ring_events: Vec<reactor::Event>,
    /// Volumes with a cut that is not stable yet. These stay from turn to turn.
    pub(super) cutting: Vec<VolumeIndex>,
    /// The disks at which the present sample of the waits has found background work.
    pub(super) sampled_disks: Vec<DiskUuid>,
}

impl Work {
    /// Creates the queues, with room for `ring_events` completions of the ring.
    pub(super) fn new(ring_events: usize) -> Self {
        Work {
            mirror_effects: Vec::with_capacity(1024),
            store_effects: Vec::with_capacity(1024),
            arrived: Arrivals::new(),
            spare: Arrivals::new(),
            touched: Vec::with_capacity(DISKS_MAX),
            finished: VecDeque::with_capacity(OPS_MAX),
            merges: Vec::new(),
            ring_events: Vec::with_capacity(ring_events),
            cutting: Vec::new(),
            sampled_disks: Vec::with_capacity(DISKS_MAX),
        }
    }

    /// Attributes the new entries of `done` to `disk`.
    #[inline]
    pub(super) fn done_by(&mut self, disk: DiskIndex) {
        while self.arrived.done_disks.len() < self.arrived.done.len() {
            self.arrived.done_disks.push(disk);
        }
    }

    /// Whether [`Shard::carry`](super::Shard::carry) has nothing left to do.
    pub(super) fn is_done(&self) -> bool {
        self.finished.is_empty()
            && self.touched.is_empty()
            && self.arrived.done.is_empty()
            && self.arrived.replies.is_empty()
    }
}
