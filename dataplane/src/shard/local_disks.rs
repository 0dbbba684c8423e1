//! Adds, drives and removes the disks of this reactor, each with its store and device.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::Shard;
use super::address::Address;
use crate::disk::{Disk, Io, Token};
use crate::ids::{BootId, DISKS_MAX, DiskIndex, Generation};
use crate::messages::{DiskService, DiskUp, Event, LedgerRequest};
use crate::replica::{ChunkRef, Reply};
use crate::status::DeviceWork;
use crate::store::{self, Position, Store};

/// How long a stopping reactor waits for its disks.
const LAST_IO: Duration = Duration::from_millis(500);
/// Most replicas dropped per tick.
const DROPS: usize = 64;
const TAKEN_OUT: &str = "taken out of service";

/// A store with its device.
pub(super) struct Served {
    pub(super) boot: BootId,
    pub(super) store: Box<Store>,
    pub(super) disk: Box<dyn Disk>,
    /// I/Os that wait for room in the device's queue, which each completion makes. Bounded by the store's outstanding
    /// I/Os.
    pub(super) waiting: VecDeque<(Token, Io)>,
    /// Without the operations, which the back end counts.
    pub(super) work: DeviceWork,
    /// The number of completed I/Os at the last tick.
    pub(super) ios_seen: u64,
    /// Direct reads that are late and still in flight, and when direct reads are allowed again after the last one.
    pub(super) late_reads: u32,
    pub(super) direct_from: u64,
    /// Replicas to be dropped, with the generation under which that is done.
    drops: VecDeque<(ChunkRef, Generation)>,
    /// The store was called since its batch was last closed.
    pub(super) touched: bool,
    /// The request of the ledger's writer that the store has not answered.
    ledger: Option<Box<LedgerRequest>>,
    /// Why the disk failed. It is removed when its last I/O has ended.
    ending: Option<String>,
    closed: bool,
    /// Gets the disk's position when it is closed.
    closing: Option<mpsc::Sender<Option<Position>>>,
}

impl Served {
    /// The work of the device, with its operations.
    pub(super) fn device_work(&self) -> DeviceWork {
        DeviceWork {
            operations: self.disk.device_ios().unwrap_or(self.work.ios),
            ..self.work
        }
    }

    /// Drops a batch of the replicas in `drops`.
    pub(super) fn drop_some(&mut self, out: &mut Vec<store::Effect>) {
        for _ in 0..DROPS {
            let Some(&(chunk, generation)) = self.drops.front() else {
                return;
            };
            if !self.store.drop_orphan(Address::NOBODY, chunk, generation, out) {
                return;
            }
            self.drops.pop_front();
        }
    }

    /// Marks the store as failed. The disk is removed once no I/O is in flight.
    pub(super) fn fail(&mut self, reason: impl FnOnce() -> String) {
        self.ending.get_or_insert_with(reason);
    }

    /// Marks the store as closed. The disk is removed once no I/O is in flight.
    pub(super) fn closed(&mut self) {
        self.closed = true;
    }

    fn is_over(&self) -> bool {
        (self.ending.is_some() || self.closed)
            && self.disk.in_flight() == 0
            && self.waiting.is_empty()
            && self.store.idle()
    }
}

/// This reactor's entry for a disk of the node.
pub(super) enum LocalDisk {
    /// The disk belongs to another reactor, or is gone.
    Absent,
    /// A disk with a store.
    Store(Box<Served>),
    /// A null disk, which stores nothing.
    Null(Box<DiskUp>),
}

/// The disks of this reactor, by their index on the node.
pub(super) struct LocalDisks {
    all: Vec<LocalDisk>,
    /// The disks that have a store.
    stores: Vec<DiskIndex>,
}

impl LocalDisks {
    pub(super) fn new() -> Self {
        LocalDisks {
            all: (0..DISKS_MAX).map(|_| LocalDisk::Absent).collect(),
            stores: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn get_mut(&mut self, disk: DiskIndex) -> &mut LocalDisk {
        &mut self.all[usize::from(disk.0)]
    }

    #[inline]
    pub(super) fn store(&self, disk: DiskIndex) -> Option<&Served> {
        match &self.all[usize::from(disk.0)] {
            LocalDisk::Store(served) => Some(served),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn store_mut(&mut self, disk: DiskIndex) -> Option<&mut Served> {
        match &mut self.all[usize::from(disk.0)] {
            LocalDisk::Store(served) => Some(served),
            _ => None,
        }
    }

    /// The disk with the `position`-th store. A loop over positions may change the disks between two steps.
    #[inline]
    pub(super) fn nth_store(&self, position: usize) -> Option<DiskIndex> {
        self.stores.get(position).copied()
    }

    pub(super) fn stores(&self) -> impl Iterator<Item = (DiskIndex, &Served)> {
        let stores = self.stores.iter();
        stores.filter_map(|&disk| Some((disk, self.store(disk)?)))
    }

    pub(super) fn for_each_store(&mut self, mut visit: impl FnMut(DiskIndex, &mut Served)) {
        for &disk in &self.stores {
            if let LocalDisk::Store(served) = &mut self.all[usize::from(disk.0)] {
                visit(disk, served);
            }
        }
    }

    /// Whether any store has requests in flight.
    pub(super) fn has_in_flight(&self) -> bool {
        self.stores().any(|(_, served)| served.store.is_busy())
    }

    /// Returns the stores and devices. The caller keeps them for as long as a device may use their memory.
    pub(super) fn into_stores(self) -> impl Iterator<Item = Box<Served>> {
        self.all.into_iter().filter_map(|disk| match disk {
            LocalDisk::Store(served) => Some(served),
            _ => None,
        })
    }
}

impl Shard {
    pub(super) fn add_disk(&mut self, up: DiskUp, service: DiskService) -> io::Result<()> {
        assert!(
            matches!(self.local_disks.get_mut(up.index), LocalDisk::Absent),
            "a disk's number is used by one disk at a time"
        );
        let local_disk = match service {
            DiskService::Null => LocalDisk::Null(Box::new(up)),
            DiskService::Store(mut store, mut disk) => {
                store.set_write_through(disk.info().is_write_through());
                disk.attach(&mut self.ring, u32::from(up.index.0))?;
                if disk.info().direct {
                    self.lending.register(&mut self.ring);
                }
                self.local_disks.stores.push(up.index);
                LocalDisk::Store(Box::new(Served {
                    boot: up.boot,
                    store,
                    disk,
                    waiting: VecDeque::new(),
                    work: DeviceWork::default(),
                    ios_seen: 0,
                    late_reads: 0,
                    direct_from: 0,
                    drops: VecDeque::new(),
                    touched: false,
                    ledger: None,
                    ending: None,
                    closed: false,
                    closing: None,
                }))
            }
        };
        *self.local_disks.get_mut(up.index) = local_disk;
        Ok(())
    }

    /// Takes a disk out of service as if it had died.
    pub(super) fn fail_disk(&mut self, disk: DiskIndex) {
        match self.local_disks.get_mut(disk) {
            LocalDisk::Store(served) => {
                served.fail(|| TAKEN_OUT.into());
                served.store.remove(&mut self.work.store_effects);
                self.apply_store(disk);
            }
            local_disk @ LocalDisk::Null(_) => {
                *local_disk = LocalDisk::Absent;
                let reason = TAKEN_OUT.into();
                self.tell(Event::DiskFailed { disk, reason });
            }
            // The disk has already failed, and that was reported.
            LocalDisk::Absent => {}
        }
    }

    pub(super) fn close_disk(&mut self, disk: DiskIndex, reply: mpsc::Sender<Option<Position>>) {
        match self.local_disks.get_mut(disk) {
            LocalDisk::Store(served) => {
                served.closing = Some(reply);
                served.store.close(&mut self.work.store_effects);
                self.apply_store(disk);
                self.touch(disk);
            }
            local_disk => {
                *local_disk = LocalDisk::Absent;
                reply.send(Some(Position::default())).ok();
            }
        }
    }

    pub(super) fn begin_ledger_request(&mut self, disk: DiskUp, asked: Box<LedgerRequest>) {
        let served = self.local_disks.store_mut(disk.index);
        if let Some(served) = served.filter(|served| served.boot == disk.boot && served.ledger.is_none()) {
            let LedgerRequest { header, request, .. } = **served.ledger.insert(asked);
            served.store.submit(
                store::Tag(Address::LEDGER),
                header,
                request,
                &mut self.work.store_effects,
            );
            self.apply_store(disk.index);
            self.touch(disk.index);
        }
    }

    pub(super) fn end_ledger_request(&mut self, disk: DiskIndex, reply: Reply) {
        if let Some(asked) = self
            .local_disks
            .store_mut(disk)
            .and_then(|served| served.ledger.take())
        {
            asked.reply.send((reply, asked.buffer)).ok();
        }
    }

    /// Queues replicas that no longer belong to any volume. The following ticks drop them.
    pub(super) fn drop_chunks(&mut self, disk: DiskIndex, chunks: Vec<ChunkRef>, generation: Generation) {
        if let Some(served) = self.local_disks.store_mut(disk) {
            served
                .drops
                .extend(chunks.into_iter().map(|chunk| (chunk, generation)));
        }
    }

    /// Polls the devices, submits waiting I/Os, and removes failed or closed disks.
    pub(super) fn poll_disks(&mut self) -> bool {
        let mut worked = false;
        let mut position = 0;
        while let Some(disk) = self.local_disks.nth_store(position) {
            position += 1;
            let Some(served) = self.local_disks.store_mut(disk) else {
                continue;
            };
            let done = &mut self.work.arrived.done;
            if served.disk.in_flight() > 0 {
                worked |= served.disk.poll(&mut self.ring, done);
            }
            while let Some(&(token, io)) = served.waiting.front() {
                // SAFETY: as in `apply_store`.
                if unsafe { served.disk.submit(&mut self.ring, token, io, done) }.is_err() {
                    break;
                }
                worked = true;
                served.waiting.pop_front();
            }
            let is_over = served.is_over();
            self.work.done_by(disk);
            if is_over {
                worked = true;
                self.remove_disk(disk);
            }
        }
        worked
    }

    fn remove_disk(&mut self, disk: DiskIndex) {
        let local_disk = std::mem::replace(self.local_disks.get_mut(disk), LocalDisk::Absent);
        let LocalDisk::Store(mut served) = local_disk else {
            return;
        };
        self.local_disks.stores.retain(|&other| other != disk);
        served.disk.detach(&mut self.ring);
        // This releases the device's lock, which must happen before the events below.
        drop(served.disk);
        let position = served.closed.then(|| served.store.position());
        drop(served.store);
        if let Some(reply) = served.closing {
            reply.send(position).ok();
        }
        if let Some(reason) = served.ending {
            self.tell(Event::DiskFailed { disk, reason });
        }
    }

    /// Adds the time since the last call to the busy time of each disk with I/O in flight. On a tick this is a
    /// statistical sample. After a sleep it is exact, because no I/O started or ended meanwhile. Sampling avoids a
    /// clock read per I/O.
    pub(super) fn sample_disks(&mut self) {
        let passed = self.clock.sample();
        self.local_disks.for_each_store(|_, served| {
            if served.disk.in_flight() > 0 {
                served.work.busy_us += passed;
            }
        });
    }

    /// Waits briefly for the I/Os in flight, then detaches the disks from the ring. Returns false on timeout.
    pub(super) fn wait_for_disks(&mut self) -> bool {
        let begun = Instant::now();
        while self
            .local_disks
            .stores()
            .any(|(_, served)| served.disk.in_flight() > 0)
        {
            if begun.elapsed() > LAST_IO {
                return false;
            }
            // No store waits for these completions any more.
            let (ring, done) = (&mut self.ring, &mut Vec::new());
            self.local_disks.for_each_store(|_, served| {
                served.disk.poll(ring, done);
            });
            self.wait(Duration::from_millis(1));
            self.take_ring_events();
        }
        let ring = &mut self.ring;
        self.local_disks
            .for_each_store(|_, served| served.disk.detach(ring));
        true
    }
}
