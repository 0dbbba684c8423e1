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

use crate::config::{Change, SLOTS_MAX, Slot as Committed, SlotState};
use crate::mirror::Mirror;
use crate::mirror::parts::chunk::{ChangeKind, Chunk, ReplicaFault, Slot};
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::mirror::parts::tally::Tally;

/// Each tick checks one in `LOADED_PART` of the loaded chunks for idleness, and at least `LOADED_MIN`.
const LOADED_MIN: u32 = 16;
const LOADED_PART: u32 = 64;

impl Mirror {
    /// Loads the chunk if necessary. Call this before using or changing a chunk.
    #[inline]
    pub(in crate::mirror) fn load(&mut self, c: ChunkNo) {
        if !self.chunks.is_loaded(c) {
            self.make(c);
        }
    }

    /// Loads the chunks with a replica on a disk that is about to change. Before the volume is served
    /// unprepared chunks do not depend on the disk's state and stay as they are.
    pub(in crate::mirror) fn load_all_on(&mut self, d: u16) {
        if !self.is_active() {
            return;
        }
        let mut from = ChunkNo::FIRST;
        while let Some(c) = self.next_on(d, from) {
            if self.reported_loss.is_some() || !self.agenda.unprepared.contains(c) {
                self.load(c);
            }
            from = c.next();
        }
    }

    #[cold]
    fn make(&mut self, c: ChunkNo) {
        let unprepared = self.agenda.unprepared.remove(c);
        let list = &self.config.chunks[c];
        let mut chunk = Chunk {
            ready: !unprepared,
            served: !unprepared,
            intact: if unprepared { 0 } else { !0 },
            compare: if !unprepared && self.compares.chunks.contains(c) {
                !0
            } else {
                0
            },
            ..Chunk::default()
        };
        for (slot, committed) in chunk.slots.iter_mut().zip(list) {
            let d = self.disks.known(committed.disk);
            let disk = &self.disks[usize::from(d)];
            *slot = Slot::of(committed, d);
            if unprepared && disk.sealed {
                disk.found.tell(c, slot);
            }
            if !unprepared && slot.state == SlotState::InSync {
                (slot.boot, slot.power, slot.lost) = (disk.boot, disk.power, ReplicaFault::No);
                slot.present = true;
                slot.change = (slot.recorded != disk.boot).then_some(ChangeKind::Renew);
            }
        }
        chunk.derive(|d| self.disks[usize::from(d)].sealed);
        // These are the counts that the chunk had while it was not loaded.
        let in_sync = chunk.in_sync;
        let readable = if unprepared && self.reported_loss.is_some() {
            in_sync
        } else {
            chunk.readable()
        };
        for (i, slot) in chunk.slots.iter_mut().enumerate() {
            slot.counted = in_sync >> i & 1 != 0;
            slot.faulty = slot.counted && unprepared;
            slot.alone = slot.counted && readable & !(1 << i) == 0;
        }
        chunk.counted = if unprepared {
            self.tally_of(list)
        } else {
            chunk.tally()
        };
        self.chunks.load(c, chunk);
        if unprepared {
            self.recount(c);
            self.touch(c);
        }
    }

    /// Drops the chunk from memory if it is idle.
    pub(super) fn unload(&mut self, c: ChunkNo) {
        if !self.is_idle(c) {
            return;
        }
        let chunk = &self.chunks[c];
        if chunk.compare == 0 {
            self.compares.chunks.remove(c);
        } else {
            self.compares.chunks.insert(c);
        }
        self.sync_queue.remove(c);
        self.chunks.unload(c);
    }

    /// Whether the chunk can be dropped without losing anything.
    fn is_idle(&self, c: ChunkNo) -> bool {
        let chunk = &self.chunks[c];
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
        let mut slots = chunk.slots.iter().filter(|slot| slot.used);
        slots.all(|slot| {
            let disk = &self.disks[usize::from(slot.disk)];
            let plain = slot.lost == ReplicaFault::No
                && !(slot.refused || slot.pending || slot.creating || slot.rotten || slot.begins_lost);
            plain
                && match slot.state {
                    SlotState::InSync => {
                        disk.sealed
                            && slot.present
                            && !slot.suspect
                            && (slot.boot, slot.power) == (disk.boot, disk.power)
                            && slot.last_write <= disk.flushed_to
                            && !slot.last_repair.counts(self.now)
                    }
                    // The chunk is loaded again when the disk is back.
                    SlotState::Stale => !disk.sealed && slot.not_before <= self.now,
                    SlotState::Rebuilding => false,
                }
        })
    }

    /// Drops some idle chunks. This is needed because finishing an operation does not check whether its chunk is idle.
    pub(in crate::mirror) fn unload_some(&mut self) {
        if !self.is_active() {
            return;
        }
        for _ in 0..(self.chunks.loaded() / LOADED_PART).max(LOADED_MIN) {
            let Some(c) = self.chunks.next_loaded() else { break };
            if !self.agenda.due.contains(c) {
                self.unload(c);
            }
        }
    }

    /// Follows a configuration that only records boots for an idle chunk, without loading it. Returns false
    /// if the chunk has to be loaded.
    pub(super) fn records_only(&mut self, c: ChunkNo, new: &[Committed]) -> bool {
        let old = &self.config.chunks[c];
        let but_boots = |slot: &Committed| (slot.disk, slot.state, slot.incarnation, slot.lost);
        let same = old.iter().map(but_boots).eq(new.iter().map(but_boots));
        if !same || self.chunks.is_loaded(c) || self.agenda.unprepared.contains(c) {
            return false;
        }
        for slot in new.iter().filter(|slot| slot.state == SlotState::InSync) {
            let d = self.disks.known(slot.disk);
            let (key, changes) = ((ChangeKind::Renew, d), &mut self.agenda.changes);
            if slot.boot != self.disks[usize::from(d)].boot {
                changes.entry(key).or_default().insert(c);
            } else if let Some(list) = changes.get_mut(&key) {
                list.remove(c);
                if list.is_empty() {
                    changes.remove(&key);
                }
            }
        }
        true
    }

    /// Whether the chunk is unloaded and the configuration already contains the proposed `MarkInSync`.
    pub(super) fn is_recorded(&self, c: ChunkNo, change: &Change) -> bool {
        let Change::MarkInSync { disk, boot, .. } = change else {
            return false;
        };
        let mut list = self.config.chunks[c].iter();
        !self.chunks.is_loaded(c)
            && list.any(|slot| (slot.disk, slot.state, slot.boot) == (*disk, SlotState::InSync, *boot))
    }

    /// Adds the chunks from number `from` on. They are unprepared.
    pub(super) fn add_chunks(&mut self, from: usize) {
        let chunks = self.config.chunks.clone();
        self.chunks.grow(chunks.len());
        let mut rows: Vec<([u16; SLOTS_MAX], Tally<u16>)> = Vec::new();
        for number in 0..chunks.numbers() {
            let list = chunks.list(number);
            let mut disks = [0; SLOTS_MAX];
            for (d, slot) in disks.iter_mut().zip(list) {
                *d = self.disks.place(slot.disk);
            }
            rows.push((disks, self.tally_of(list)));
        }
        for c in self.chunks.ids().skip(from) {
            let number = chunks.number(c.to_usize());
            let (disks, tally) = &rows[number as usize];
            self.agenda.unprepared.insert(c);
            self.tally.exchange(Tally::default(), *tally);
            let mut away = false;
            for (&d, slot) in disks.iter().zip(chunks.list(number)) {
                let disk = &mut self.disks[usize::from(d)];
                disk.replicas.insert(c);
                let in_sync = u32::from(slot.state == SlotState::InSync);
                disk.counted += in_sync;
                disk.faulty += in_sync;
                disk.alone += if tally.in_sync > 1 { 0 } else { in_sync };
                away |= !disk.sealed;
            }
            if away && self.reported_loss.is_some() {
                self.load(c);
            }
        }
    }
}
