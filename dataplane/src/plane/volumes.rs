//! Volumes that this node owns, their queues, and the lease under which their owners answer reads.

use std::sync::mpsc;

use super::{Plane, post};
use crate::boot_time::BootTime;
use crate::config::{Outcome, VolumeConfig};
use crate::frontend::{Queue, Return};
use crate::ids::VolumeIndex;
use crate::messages::{Command, DiskUp, Notice, QueueKey, Removal};

/// Receivers for the two stages of a volume's removal.
#[derive(Debug)]
pub struct Removed {
    /// Signalled when all operations are answered and flushed. Another node may then own the volume.
    pub ended: mpsc::Receiver<()>,
    /// Signalled when, in addition, no disk uses the volume's memory. Its index is then free.
    pub gone: mpsc::Receiver<()>,
}

impl Plane {
    /// Attaches a volume: its reactor seals the disks, compares the replicas and serves I/O.
    pub fn add_volume(&self, index: VolumeIndex, config: VolumeConfig, disks: Vec<DiskUp>) {
        self.send(self.owner(index.0), Command::AddVolume(index, config, disks));
    }

    /// Shortens the wait of a volume that was just added for replicas that it can do without, since its guest stands still.
    pub fn hurry(&self, index: VolumeIndex) {
        self.send(self.owner(index.0), Command::Hurry(index));
    }

    /// Replaces what a drill does to a volume.
    pub fn rehearse(&self, index: VolumeIndex, rehearsal: super::Rehearsal) {
        self.send(self.owner(index.0), Command::Rehearse(index, rehearsal));
    }

    /// Replaces the limit of a volume.
    pub fn set_limit(&self, index: VolumeIndex, limit: crate::gate::Limit) {
        self.send(self.owner(index.0), Command::Limit(index, limit));
    }

    /// Answers a proposal.
    pub fn decided(&self, index: VolumeIndex, outcome: Outcome) {
        self.send(self.owner(index.0), Command::Decided(index, outcome));
    }

    /// Tells the owner of a change that it did not propose.
    pub fn reconfigured(&self, index: VolumeIndex, config: VolumeConfig) {
        self.send(self.owner(index.0), Command::Reconfigured(index, config));
    }

    /// Tells the owner that it was given the next generation: it goes on under that one.
    pub fn renewed(&self, index: VolumeIndex, config: VolumeConfig) {
        self.send(self.owner(index.0), Command::Renewed(index, config));
    }

    /// Tells the mirror that this node no longer owns the volume. The mirror loses its lease, and is fenced if the
    /// volume has a new owner. If it has none yet, call this again when it gets one.
    pub fn disowned(&self, index: VolumeIndex, config: VolumeConfig) {
        self.send(self.owner(index.0), Command::Disowned(index, config));
    }

    /// Starts to detach a volume: finishes the operations in flight and flushes. Its queues must have been stopped.
    pub fn remove_volume(&self, index: VolumeIndex) -> Removed {
        let ((ended, hears_end), (gone, hears_gone)) = (mpsc::channel(), mpsc::channel());
        let tell = move || {
            ended.send(()).ok();
        };
        let removal = Removal {
            ended: Some(Notice::new(tell)),
            gone,
        };
        self.send(self.owner(index.0), Command::RemoveVolume(index, removal));
        Removed {
            ended: hears_end,
            gone: hears_gone,
        }
    }

    /// Like `remove_volume`, for a caller that cannot wait. The returned function starts the removal and does not
    /// borrow the plane. `ended` is called when all operations are answered and flushed, with a receiver that is
    /// signalled when the volume's index is free. It runs on the reactor, so it must not block.
    pub fn removal<F>(&self, index: VolumeIndex, ended: F) -> impl FnOnce() + Send + use<F>
    where
        F: FnOnce(mpsc::Receiver<()>) + Send + 'static,
    {
        let (gone, hears_gone) = mpsc::channel();
        let removal = Removal {
            ended: Some(Notice::new(move || ended(hears_gone))),
            gone,
        };
        let mailbox = self.ports[self.owner(index.0)].mailbox.clone();
        move || post(&mailbox, Command::RemoveVolume(index, removal))
    }

    /// Gives a guest's queue to the volume's reactor.
    pub fn start_queue(&self, key: QueueKey, volume: VolumeIndex, queue: Box<Queue>) {
        self.send(self.owner(volume.0), Command::StartQueue(key, volume, queue));
    }

    /// Stops a guest's queue and returns it through `back` once no request is in flight. If the queue was not running,
    /// `back` is dropped.
    pub fn stop_queue(&self, key: QueueKey, volume: VolumeIndex, back: Return) {
        self.send(self.owner(volume.0), Command::StopQueue(key, back));
    }

    /// Lets this node's volumes answer reads from one replica until `until`; later reads are confirmed with every
    /// required replica. The caller must first report the volumes that the node no longer owns, so that reactors learn
    /// of them before the lease. A standalone node never calls this, and its lease never expires.
    pub fn set_lease(&self, until: BootTime) {
        self.send_all(|| Command::Lease(until));
    }
}
