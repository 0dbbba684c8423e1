//! The owner's view of the disks that hold the volume's replicas.
//!
//! A disk is *up* when the driver reports it reachable, and *sealed* once it has answered `Seal`. No other request is
//! sent to it before that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use super::chunk::Replica;
use super::index::ChunkNo;
use super::limits::FULL;
use super::set::ChunkSet;
use crate::ids::{BootId, DiskUuid, PowerId, Version};
use crate::replica::{Age, Held};

/// A flush is late after this many times [`Limits::silent_ms`](crate::mirror::Limits::silent_ms), since flushing a
/// large cache takes long while reads go on. The same holds for requests that may have to wait for flushes.
pub(crate) const FLUSH_SILENCES: u64 = 10;

/// A remote disk is read only when the local one has this many more outstanding requests. The network costs both nodes
/// more than the disk access itself, and a disk handles dozens of requests concurrently.
pub(crate) const FAR: u32 = 32;

/// The slots of a disk, as it has last told the owner.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Room {
    /// Those for data, without the reserve.
    pub(crate) free: u64,
    pub(crate) slots: u64,
    /// The free slots that trims may take, and those that they may have taken without the next answer showing it.
    pub(crate) for_trims: u64,
    pub(crate) trimmed: u64,
    /// The slots that discards above snapshots may take before the disk is asked again.
    pub(crate) for_discards: u64,
    /// Trims rely on the figures until then.
    pub(crate) known_until: u64,
    /// The volume's records, as [`Reply::Room`](crate::replica::Reply::Room) has them.
    pub(crate) records: [u32; 3],
    pub(crate) is_asked: bool,
}

impl Room {
    /// The slots that discards above snapshots may take. They never fill a disk to 85 %, where clones are refused, or to 90 %,
    /// where snapshots are deleted. A disk between the two needs them most.
    pub(crate) fn spare_for_discards(free: u64, slots: u64) -> u64 {
        let free_at = |fill: u64| slots * (100 - fill) / 100;
        let most = if free > free_at(FULL) { FULL - 1 } else { FULL + 3 };
        free.saturating_sub(free_at(most))
    }

    /// The used part, in percent.
    pub(crate) fn fill(self) -> u64 {
        100u64.saturating_sub(self.free.saturating_mul(100) / self.slots)
    }

    /// Counts a request that may take a slot.
    pub(crate) fn take(&mut self, may: bool) {
        self.free = self.free.saturating_sub(may.into());
        self.for_trims = self.for_trims.saturating_sub(may.into());
    }

    pub(crate) fn take_for_trim(&mut self) {
        self.take(true);
        self.trimmed += u64::from(self.is_asked);
    }

    pub(crate) fn is_short(self) -> bool {
        self.free == 0 || self.fill() >= super::limits::SHORT_OF_SPACE
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) uuid: DiskUuid,
    pub(crate) up: bool,
    pub(crate) sealed: bool,
    /// The disk is sealed, and a seal with the next generation is in flight (`renew`).
    pub(crate) resealing: bool,
    /// The disk has refused the seal, because it knows a later generation or stamp than this owner.
    pub(crate) has_early_seal: bool,
    /// The configuration of the stamp that it has, and whether requests wait for a later one (`stamps`).
    pub(crate) stamp: u32,
    pub(crate) awaits_stamp: bool,
    /// Number of requests held back for a stamp or a generation change (`versions`).
    pub(crate) held: u32,
    pub(crate) boot: BootId,
    pub(crate) power: PowerId,
    /// The disk is on this node, and preferred for reads.
    pub(crate) near: bool,
    /// It is a hard disk on this node.
    pub(crate) seeks: bool,
    /// Number of outstanding requests.
    pub(crate) out: u32,
    /// Number of direct reads in flight.
    pub(crate) direct: u32,
    /// The paced resyncs and jobs that read from it, and that wrote to it, when `spread` last counted them.
    pub(crate) resyncs: [u16; 2],
    /// The time from which the timeout of outstanding requests runs.
    pub(crate) progress: u64,
    /// The latest send time of any answered request.
    pub(crate) answered: u64,
    /// Like `answered`, but only for requests that modify a replica.
    pub(crate) changed: u64,
    /// Until this time, reads of bases avoid the disk, because one of them was stuck there.
    pub(crate) avoided_until: u64,
    /// The last value given to [`Mirror::at_work`](crate::mirror::Mirror::at_work), and when it last changed.
    pub(crate) activity: u64,
    pub(crate) works: u64,
    /// The driver was told to give the disk up.
    pub(crate) abandoned: bool,
    /// Number of replicas here that flushes have to cover: in sync, or being rebuilt.
    pub(crate) counted: u32,
    /// Of these, the number of replicas that are lost, and neither dropped nor trusted again.
    pub(crate) faulty: u32,
    /// Number of in-sync replicas here whose chunk has no other readable replica.
    pub(crate) alone: u32,
    /// Chunks with a replica here.
    pub(crate) replicas: ChunkSet,
    /// Chunks that wait for a flush here.
    pub(crate) unflushed: ChunkSet,
    /// The part of the seal reply that concerns unprepared chunks.
    pub(crate) found: Found,
    /// The `seq` of the last write that the disk has answered, and the one up to which it has flushed.
    pub(crate) last_write: u64,
    pub(crate) flushed_to: u64,
    pub(crate) flushing: bool,
    pub(crate) flush_again: bool,
    /// The stable version last sent to the disk. A seal resets it, because a seal does not convey the stable version
    /// and the disk may have been reopened.
    pub(crate) heard: Version,
    /// The stable version that it had heard from any owner when it was sealed.
    pub(crate) stable: Version,
    /// The disk was lost while it had acknowledged, unflushed writes.
    pub(crate) lost_unflushed: bool,
    /// Chunk and incarnation of its replicas that may be old copies outside of the configuration. They may return to it.
    pub(crate) unassigned: BTreeSet<(ChunkNo, u32)>,
    pub(crate) room: Room,
}

impl Disk {
    fn new(uuid: DiskUuid) -> Self {
        Disk {
            uuid,
            up: false,
            sealed: false,
            resealing: false,
            has_early_seal: false,
            stamp: 0,
            awaits_stamp: false,
            avoided_until: 0,
            held: 0,
            boot: BootId::default(),
            power: PowerId::default(),
            near: true,
            seeks: false,
            out: 0,
            direct: 0,
            resyncs: [0; 2],
            progress: 0,
            answered: 0,
            changed: 0,
            activity: 0,
            works: 0,
            abandoned: false,
            counted: 0,
            faulty: 0,
            alone: 0,
            replicas: ChunkSet::default(),
            unflushed: ChunkSet::default(),
            found: Found::default(),
            last_write: 0,
            flushed_to: 0,
            flushing: false,
            flush_again: false,
            heard: Version::ZERO,
            stable: Version::ZERO,
            lost_unflushed: false,
            unassigned: Default::default(),
            room: Room::default(),
        }
    }

    /// What is added to its load in the choice of a replica, if the network counts for `far` requests.
    #[inline]
    pub(crate) fn handicap(&self, far: u32) -> u32 {
        match self.near {
            true if self.seeks => far - FAR,
            true => 0,
            false => far,
        }
    }

    /// Notes the answer to a request or direct read that was sent at `sent`.
    #[inline]
    pub(crate) fn note_answer(&mut self, sent: u64, now: u64) {
        self.progress = now;
        self.answered = self.answered.max(sent);
    }

    /// Whether all writes that the disk answered up to sequence number `want` are durable.
    pub(crate) fn is_flushed(&self, want: u64) -> bool {
        self.flushed_to >= want || self.last_write <= self.flushed_to
    }
}

/// All disks that ever held a replica of the volume or were reported by the driver. The table only grows.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    list: Vec<Disk>,
    /// The index of each disk in `list`.
    places: BTreeMap<DiskUuid, u16>,
}

impl Disks {
    /// The index of a disk. Adds the disk if it is new.
    pub(crate) fn place(&mut self, uuid: DiskUuid) -> u16 {
        if let Some(disk_no) = self.find(uuid) {
            return disk_no;
        }
        let disk_no = self.list.len() as u16;
        self.places.insert(uuid, disk_no);
        self.list.push(Disk::new(uuid));
        disk_no
    }

    /// The index of a disk that holds a replica of the volume.
    pub(crate) fn known(&self, uuid: DiskUuid) -> u16 {
        self.places[&uuid]
    }

    /// Whether every disk with in-sync or rebuilding replicas has flushed all writes answered up to `want`.
    pub(crate) fn are_flushed(&self, want: u64) -> bool {
        self.list.iter().all(|disk| {
            // A flush cannot restore writes that the disk lost. Flushes wait until it is decided whether its replicas
            // stay in sync.
            let forgot = disk.faulty > 0 && disk.lost_unflushed;
            disk.counted == 0 || disk.is_flushed(want) && !forgot && !disk.awaits_stamp
        })
    }

    /// The index of a disk, if it is in the table.
    pub(crate) fn find(&self, uuid: DiskUuid) -> Option<u16> {
        self.places.get(&uuid).copied()
    }
}

impl Deref for Disks {
    type Target = [Disk];
    fn deref(&self) -> &[Disk] {
        &self.list
    }
}

impl DerefMut for Disks {
    fn deref_mut(&mut self) -> &mut [Disk] {
        &mut self.list
    }
}

/// The part of a disk's seal reply that concerns unprepared chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Found {
    /// The chunks whose replica exists on the disk.
    pub(crate) held: ChunkSet,
    /// Replicas with doubtful regions or missing records, by chunk.
    pub(crate) marked: Vec<Held>,
    /// The ages of the replicas, until the attach has compared them.
    pub(crate) ages: Vec<Age>,
    /// The `seq` at the time of the seal.
    seq: u64,
}

impl Found {
    pub(crate) fn new(seq: u64) -> Self {
        Found {
            seq,
            ..Found::default()
        }
    }

    pub(crate) fn add(&mut self, held: &Held) {
        self.held.insert(ChunkNo(held.chunk.key.chunk));
        if held.doubtful != 0 || held.suspect {
            self.marked.push(*held);
        }
    }

    pub(crate) fn sort(&mut self) {
        self.marked.sort_unstable_by_key(|held| held.chunk.key.chunk);
    }

    pub(crate) fn tell(&self, chunk_no: ChunkNo, replica: &mut Replica) {
        // A `begins_lost` replica counts as missing, because it is unknown how many of its regions were given up.
        replica.present = self.held.contains(chunk_no) && !replica.begins_lost;
        if let Ok(at) = self
            .marked
            .binary_search_by_key(&chunk_no.0, |held| held.chunk.key.chunk)
        {
            (replica.doubtful, replica.suspect) = (self.marked[at].doubtful, self.marked[at].suspect);
            replica.last_write = if replica.doubtful != 0 { self.seq } else { 0 };
        }
    }
}
