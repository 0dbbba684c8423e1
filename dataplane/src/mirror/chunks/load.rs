//! Keeps a chunk in memory only while it is in use or has pending work.
//!
//! A chunk is *idle* if it is ready, its replicas are equal, it has no operations, and its whole state can be derived
//! from its list of replicas, its disks and a few bits. A [`Chunk`] is built on demand (`load`), and dropped if it is
//! idle after processing. Memory and time therefore depend on the working set, not on the size of the volume.
//!
//! Invariants:
//! * Code that accesses `chunks` must have loaded the chunk or know that it is not idle. An operation, a lock or a
//!   modifying request keeps a chunk loaded.
//! * Loading an idle chunk restores the state in which it was dropped and creates no work. `audit` checks that.
//! * Unprepared chunks are not loaded either (`attach`). Loading one prepares it.

use crate::config::{Change, REPLICAS_MAX, Replica as Committed, ReplicaState};
use crate::mirror::Mirror;
use crate::mirror::parts::chunk::{ChangeKind, Chunk, Replica, ReplicaFault};
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::mirror::parts::tally::Tally;

/// Each tick checks one in `LOADED_PART` of the loaded chunks for idleness, and at least `LOADED_MIN`.
const LOADED_MIN: u32 = 16;
const LOADED_PART: u32 = 64;

impl Mirror {
    /// Loads the chunk if necessary. Call this before using or changing a chunk.
    #[inline]
    pub(in crate::mirror) fn load(&mut self, chunk_no: ChunkNo) {
        if !self.chunks.is_loaded(chunk_no) {
            self.make(chunk_no);
        }
    }

    /// Loads the chunks with a replica on a disk that is about to change. Before the volume is served
    /// unprepared chunks do not depend on the disk's state and stay as they are.
    pub(in crate::mirror) fn load_all_on(&mut self, disk_no: u16) {
        if !self.is_active() {
            return;
        }
        let mut from = ChunkNo::FIRST;
        while let Some(chunk_no) = self.next_on(disk_no, from) {
            if self.attachment.reported_loss.is_some() || !self.agenda.unprepared.contains(chunk_no) {
                self.load(chunk_no);
            }
            from = chunk_no.next();
        }
    }

    #[cold]
    fn make(&mut self, chunk_no: ChunkNo) {
        let unprepared = self.agenda.unprepared.remove(chunk_no);
        let list = &self.config.chunks[chunk_no];
        let mut chunk = Chunk {
            ready: !unprepared,
            served: !unprepared,
            intact: if unprepared { 0 } else { !0 },
            compare: if !unprepared && self.compares.chunks.contains(chunk_no) {
                !0
            } else {
                0
            },
            ..Chunk::default()
        };
        for (replica, committed) in chunk.replicas.iter_mut().zip(list) {
            let disk_no = self.disks.known(committed.disk);
            let disk = &self.disks[usize::from(disk_no)];
            *replica = Replica::of(committed, disk_no);
            if unprepared && disk.sealed {
                disk.found.tell(chunk_no, replica);
            }
            if !unprepared && replica.state == ReplicaState::InSync {
                (replica.boot, replica.power, replica.lost) = (disk.boot, disk.power, ReplicaFault::No);
                replica.present = true;
                replica.change = (replica.recorded != disk.boot).then_some(ChangeKind::Renew);
            }
        }
        chunk.derive(|disk_no| self.disks[usize::from(disk_no)].sealed);
        // These are the counts that the chunk had while it was not loaded.
        let in_sync = chunk.in_sync;
        let readable = if unprepared && self.attachment.reported_loss.is_some() {
            in_sync
        } else {
            chunk.readable()
        };
        for (replica_no, replica) in chunk.replicas.iter_mut().enumerate() {
            replica.counted = in_sync >> replica_no & 1 != 0;
            replica.faulty = replica.counted && unprepared;
            replica.alone = replica.counted && readable & !(1 << replica_no) == 0;
        }
        chunk.counted = if unprepared {
            self.tally_of(list)
        } else {
            chunk.tally()
        };
        self.chunks.load(chunk_no, chunk);
        if unprepared {
            self.recount(chunk_no);
            self.touch(chunk_no);
        }
    }

    /// Drops the chunk from memory if it is idle.
    pub(super) fn unload(&mut self, chunk_no: ChunkNo) {
        if !self.is_idle(chunk_no) {
            return;
        }
        let chunk = &self.chunks[chunk_no];
        if chunk.compare == 0 {
            self.compares.chunks.remove(chunk_no);
        } else {
            self.compares.chunks.insert(chunk_no);
        }
        self.sync_queue.remove(chunk_no);
        self.chunks.unload(chunk_no);
    }

    /// Whether the chunk can be dropped without losing anything.
    fn is_idle(&self, chunk_no: ChunkNo) -> bool {
        let chunk = &self.chunks[chunk_no];
        let regions = chunk.unsettled
            | chunk.busy()
            | chunk.check
            | chunk.thorough
            | chunk.given_up
            | chunk.shortcut.flawed;
        let whole = chunk.compare == 0 || chunk.compare == !0;
        let is_used = chunk.pieces > 0 || chunk.direct > 0 || chunk.shortcut.is_asked;
        if !chunk.ready || is_used || regions != 0 || !whole || chunk.pause_until > self.now {
            return false;
        }
        let mut replicas = chunk.replicas.iter().filter(|replica| replica.used);
        replicas.all(|replica| {
            let disk = &self.disks[usize::from(replica.disk)];
            let plain = replica.lost == ReplicaFault::No
                && !(replica.refused
                    || replica.pending
                    || replica.creating
                    || replica.rotten
                    || replica.begins_lost);
            plain
                && match replica.state {
                    ReplicaState::InSync => {
                        disk.sealed
                            && replica.present
                            && !replica.suspect
                            && (replica.boot, replica.power) == (disk.boot, disk.power)
                            && replica.last_write <= disk.flushed_to
                            && !replica.last_repair.counts(self.now)
                    }
                    // The chunk is loaded again when the disk is back.
                    ReplicaState::Stale => !disk.sealed && replica.not_before <= self.now,
                    ReplicaState::Rebuilding => false,
                }
        })
    }

    /// Drops some idle chunks. This is needed because finishing an operation does not check whether its chunk is idle.
    pub(in crate::mirror) fn unload_some(&mut self) {
        if !self.is_active() {
            return;
        }
        for _ in 0..(self.chunks.loaded() / LOADED_PART).max(LOADED_MIN) {
            let Some(chunk_no) = self.chunks.next_loaded() else {
                break;
            };
            if !self.agenda.due.contains(chunk_no) {
                self.unload(chunk_no);
            }
        }
    }

    /// Follows a configuration that only records boots for an idle chunk, without loading it. Returns false
    /// if the chunk has to be loaded.
    pub(super) fn records_only(&mut self, chunk_no: ChunkNo, new: &[Committed]) -> bool {
        let old = &self.config.chunks[chunk_no];
        let but_boots =
            |replica: &Committed| (replica.disk, replica.state, replica.incarnation, replica.lost);
        let same = old.iter().map(but_boots).eq(new.iter().map(but_boots));
        if !same || self.chunks.is_loaded(chunk_no) || self.agenda.unprepared.contains(chunk_no) {
            return false;
        }
        for replica in new.iter().filter(|replica| replica.state == ReplicaState::InSync) {
            let disk_no = self.disks.known(replica.disk);
            let (key, changes) = ((ChangeKind::Renew, disk_no), &mut self.agenda.changes);
            if replica.boot != self.disks[usize::from(disk_no)].boot {
                changes.entry(key).or_default().insert(chunk_no);
            } else if let Some(list) = changes.get_mut(&key) {
                list.remove(chunk_no);
                if list.is_empty() {
                    changes.remove(&key);
                }
            }
        }
        true
    }

    /// Whether the chunk is unloaded and the configuration already contains the proposed `MarkInSync`.
    pub(super) fn is_recorded(&self, chunk_no: ChunkNo, change: &Change) -> bool {
        let Change::MarkInSync { disk, boot, .. } = change else {
            return false;
        };
        let mut list = self.config.chunks[chunk_no].iter();
        !self.chunks.is_loaded(chunk_no)
            && list.any(|replica| {
                (replica.disk, replica.state, replica.boot) == (*disk, ReplicaState::InSync, *boot)
            })
    }

    /// Adds the chunks from number `from` on. They are unprepared.
    pub(super) fn add_chunks(&mut self, from: usize) {
        let chunks = self.config.chunks.clone();
        self.chunks.grow(chunks.len());
        let mut rows: Vec<([u16; REPLICAS_MAX], Tally<u16>)> = Vec::new();
        for number in 0..chunks.numbers() {
            let list = chunks.list(number);
            let mut disks = [0; REPLICAS_MAX];
            for (disk_no, replica) in disks.iter_mut().zip(list) {
                *disk_no = self.disks.place(replica.disk);
            }
            rows.push((disks, self.tally_of(list)));
        }
        for chunk_no in self.chunks.ids().skip(from) {
            let number = chunks.number(chunk_no.to_usize());
            let (disks, tally) = &rows[number as usize];
            self.agenda.unprepared.insert(chunk_no);
            self.tally.exchange(Tally::default(), *tally);
            let mut away = false;
            for (&disk_no, replica) in disks.iter().zip(chunks.list(number)) {
                let disk = &mut self.disks[usize::from(disk_no)];
                disk.replicas.insert(chunk_no);
                let in_sync = u32::from(replica.state == ReplicaState::InSync);
                disk.counted += in_sync;
                disk.faulty += in_sync;
                disk.alone += if tally.in_sync > 1 { 0 } else { in_sync };
                away |= !disk.sealed;
            }
            if away && self.attachment.reported_loss.is_some() {
                self.load(chunk_no);
            }
        }
    }
}
