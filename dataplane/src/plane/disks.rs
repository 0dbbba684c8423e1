//! Commands that add, fail and close this node's disks, and that manage the replicas on them.

use std::io;
use std::sync::mpsc;

use super::Plane;
use crate::ids::{DiskIndex, Generation};
use crate::messages::{Command, DiskService, DiskUp};
use crate::replica::ChunkRef;
use crate::store::{Position, Store};

impl Plane {
    /// Puts a disk into service and tells all volumes.
    ///
    /// # Errors
    /// When the reactor cannot drive the device.
    pub fn add_disk(&self, up: DiskUp, service: DiskService) -> io::Result<()> {
        self.ask(self.owner(up.index.0), |reply| {
            Command::AddDisk(up, service, reply)
        })
        .unwrap_or_else(|| Err(io::Error::other("the reactor has ended")))?;
        self.send_all(|| Command::DiskUp(up));
        Ok(())
    }

    /// Sets how long a disk that is away may still return. Volumes that are added from now on give up no block for that long if it has
    /// an old copy or a column there.
    pub fn set_out_after(&self, time: std::time::Duration) {
        self.send_all(|| Command::OutAfter(time.as_millis().try_into().unwrap_or(u64::MAX)));
    }

    /// Tells the store of a disk that had no volatile cache that it has one now. It flushes, and sends real flushes from then on.
    pub fn cache_appeared(&self, index: DiskIndex) {
        self.send(self.owner(index.0), Command::CacheAppeared(index));
    }

    /// Takes a disk out of service as if it had failed: all further requests to it are refused.
    /// [`Event::DiskFailed`](super::Event::DiskFailed) follows when its last I/O has ended and the device is closed.
    pub fn fail_disk(&self, index: DiskIndex) {
        self.send(self.owner(index.0), Command::FailDisk(index));
    }

    /// Tells all volumes that a disk cannot be reached any more, and that none of its I/Os uses their memory.
    pub fn disk_down(&self, index: DiskIndex) {
        self.send_all(|| Command::DiskDown(index));
    }

    /// Begins to flush a disk, mark it clean and close it. When that is done, the receiver gets the disk's last
    /// position, or `None` if the disk failed before.
    pub fn close_disk(&self, index: DiskIndex) -> mpsc::Receiver<Option<Position>> {
        let (sender, receiver) = mpsc::channel();
        self.send(self.owner(index.0), Command::CloseDisk(index, sender));
        receiver
    }

    /// Drops replicas that no longer belong to any volume. `generation` is the volume's generation, or
    /// [`Generation::LAST`] if the volume does not exist. If the disk was sealed with a later one, nothing is dropped.
    pub fn drop_chunks(&self, index: DiskIndex, chunks: Vec<ChunkRef>, generation: Generation) {
        self.send(
            self.owner(index.0),
            Command::DropChunks(index, chunks, generation),
        );
    }

    /// Tells a disk which of its replicas are in sync, see
    /// [`Store::tell_standing`](crate::store::Store::tell_standing). The disk receives this before any request caused
    /// by a later `add_volume` or `decided`.
    pub fn tell_standing(&self, index: DiskIndex, replicas: Vec<(ChunkRef, u32)>) {
        self.send(self.owner(index.0), Command::TellStanding(index, replicas));
    }

    /// Calls `read` with the store of a disk, on its reactor. `None` if the disk is not in service.
    pub fn inspect<T: Send + 'static>(&self, index: DiskIndex, read: fn(&Store) -> T) -> Option<T> {
        self.ask(self.owner(index.0), |reply| {
            Command::Inspect(index, Box::new(move |store| drop(reply.send(read(store)))))
        })
    }

    /// The replicas on a disk and how many extents each takes; none if it is not in service.
    pub fn extents(&self, index: DiskIndex) -> Vec<(ChunkRef, u32)> {
        let extents = self.ask(self.owner(index.0), |reply| Command::Extents(index, reply));
        extents.unwrap_or_default()
    }
}
