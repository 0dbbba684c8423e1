//! The conflict queue: block locks for pieces.
//!
//! An open-addressing table keyed by (chunk, extent). An entry lists the pieces that hold blocks of the extent and
//! those that wait, in order of arrival. Writes lock exclusively and reads share. A write also waits for reads, so that
//! a read that finds a bad block can be retried on another replica without a write in between.
//!
//! A region is *held* during a resync, or while it needs one before its next use. Its pieces wait in the same lists;
//! callers pass this state as `held`. A piece waits only for earlier pieces, so there is no deadlock.
//!
//! Pieces become *runnable* in the order in which they acquire their blocks.

use std::collections::VecDeque;

use crate::ids::{BlockMask, EXTENTS_PER_REGION, block_mask};
use crate::planted::{self, Bug};

use super::index::{ChunkNo, PieceId};
use super::piece::{Piece, PieceKind, Stage};
use super::slab::Slab;

type Pieces = Slab<PieceId, Piece>;

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// Key plus one; zero: free.
    key: u64,
    /// Pieces that hold blocks, and those that wait: lists through [`Piece::next`].
    active: PieceId,
    wait_head: PieceId,
    wait_tail: PieceId,
    /// Blocks that are held.
    writes: BlockMask,
    reads: BlockMask,
}

const FREE: Entry = Entry {
    key: 0,
    active: PieceId::NONE,
    wait_head: PieceId::NONE,
    wait_tail: PieceId::NONE,
    writes: 0,
    reads: 0,
};

/// The hash table. It doubles when it is half full, and never shrinks.
#[derive(Debug, Default)]
struct Table {
    entries: Vec<Entry>,
    live: usize,
}

impl Table {
    #[inline]
    fn key(chunk: ChunkNo, extent: u16) -> u64 {
        (u64::from(chunk.0) << 16 | u64::from(extent)) + 1
    }

    #[inline]
    fn home(&self, key: u64) -> usize {
        (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize & (self.entries.len() - 1)
    }

    #[inline]
    fn find(&self, chunk: ChunkNo, extent: u16) -> Option<usize> {
        if self.entries.is_empty() {
            return None;
        }
        let key = Self::key(chunk, extent);
        let mut i = self.home(key);
        loop {
            match self.entries[i].key {
                0 => return None,
                k if k == key => return Some(i),
                _ => i = (i + 1) & (self.entries.len() - 1),
            }
        }
    }

    #[inline]
    fn find_or_add(&mut self, chunk: ChunkNo, extent: u16) -> usize {
        if self.live * 2 >= self.entries.len() {
            self.grow();
        }
        let key = Self::key(chunk, extent);
        let mut i = self.home(key);
        loop {
            match self.entries[i].key {
                0 => break,
                k if k == key => return i,
                _ => i = (i + 1) & (self.entries.len() - 1),
            }
        }
        self.entries[i] = Entry { key, ..FREE };
        self.live += 1;
        i
    }

    #[cold]
    fn grow(&mut self) {
        let old = std::mem::take(&mut self.entries);
        self.entries = vec![FREE; (old.len() * 2).max(64)];
        for entry in old.into_iter().filter(|entry| entry.key != 0) {
            let mut i = self.home(entry.key);
            while self.entries[i].key != 0 {
                i = (i + 1) & (self.entries.len() - 1);
            }
            self.entries[i] = entry;
        }
    }

    /// Removes an entry and shifts later ones back, so that no probe sequence ends early.
    fn remove(&mut self, mut hole: usize) {
        let mask = self.entries.len() - 1;
        let mut i = hole;
        loop {
            i = (i + 1) & mask;
            let key = self.entries[i].key;
            if key == 0 {
                break;
            }
            let home = self.home(key);
            // The entry may move into the hole unless its home bucket lies after the hole.
            if (i.wrapping_sub(home) & mask) >= (i.wrapping_sub(hole) & mask) {
                self.entries[hole] = self.entries[i];
                hole = i;
            }
        }
        self.entries[hole] = FREE;
        self.live -= 1;
    }
}

#[inline]
fn blocks(piece: &Piece) -> BlockMask {
    block_mask(piece.first, piece.count)
}

/// Whether a piece must wait for the holders of the blocks in `writes` and `reads`.
#[inline]
fn conflicts(writes: BlockMask, reads: BlockMask, kind: PieceKind, mask: BlockMask) -> bool {
    if kind == PieceKind::Read {
        writes & mask != 0 && !planted::on(Bug::ReadsIgnoreConflicts)
    } else {
        if planted::on(Bug::WritesIgnoreConflicts) {
            return false;
        }
        if planted::on(Bug::ReadsIgnoreConflicts) {
            return writes & mask != 0;
        }
        (writes | reads) & mask != 0
    }
}

fn conflicts_with_waiting(pieces: &Pieces, mut w: PieceId, kind: PieceKind, mask: BlockMask) -> bool {
    while w != PieceId::NONE {
        let other = &pieces[w];
        if blocks(other) & mask != 0 && !(kind == PieceKind::Read && other.kind == PieceKind::Read) {
            let bug = if kind == PieceKind::Read {
                Bug::ReadsIgnoreConflicts
            } else {
                Bug::WritesIgnoreConflicts
            };
            return !planted::on(bug);
        }
        w = other.next;
    }
    false
}

fn extents(region: u8) -> std::ops::Range<u16> {
    let first = u16::from(region) * EXTENTS_PER_REGION as u16;
    first..first + EXTENTS_PER_REGION as u16
}

#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    table: Table,
    runnable: VecDeque<PieceId>,
}

impl Conflicts {
    #[inline]
    pub(crate) fn next_runnable(&mut self) -> Option<PieceId> {
        self.runnable.pop_front()
    }

    #[inline]
    pub(crate) fn has_runnable(&self) -> bool {
        !self.runnable.is_empty()
    }

    /// Locks the piece's blocks and makes it runnable, or queues it if it must wait.
    #[inline(always)]
    pub(crate) fn enter(&mut self, pieces: &mut Pieces, p: PieceId, held: bool) {
        let piece = &pieces[p];
        let (kind, mask) = (piece.kind, blocks(piece));
        let i = self.table.find_or_add(piece.chunk, piece.extent);
        let entry = self.table.entries[i];
        let free = !held
            && (!conflicts(entry.writes, entry.reads, kind, mask)
                && (entry.wait_head == PieceId::NONE
                    || !conflicts_with_waiting(pieces, entry.wait_head, kind, mask))
                || planted::on(Bug::EdgesWithoutLock) && piece.has_edges());
        if free {
            return self.take_blocks(pieces, i, p);
        }
        (pieces[p].stage, pieces[p].next) = (Stage::Waiting, PieceId::NONE);
        match entry.wait_head {
            PieceId::NONE => self.table.entries[i].wait_head = p,
            _ => pieces[entry.wait_tail].next = p,
        }
        self.table.entries[i].wait_tail = p;
    }

    #[inline]
    fn take_blocks(&mut self, pieces: &mut Pieces, i: usize, p: PieceId) {
        let entry = &mut self.table.entries[i];
        let piece = &mut pieces[p];
        piece.next = entry.active;
        entry.active = p;
        if piece.kind == PieceKind::Read {
            entry.reads |= blocks(piece);
        } else {
            entry.writes |= blocks(piece);
        }
        piece.stage = Stage::Ready;
        self.runnable.push_back(p);
    }

    /// Unlocks the piece's blocks and wakes waiting pieces.
    #[inline(always)]
    pub(crate) fn leave(&mut self, pieces: &mut Pieces, p: PieceId, held: bool) {
        let (i, _) = self.drop_blocks(pieces, p);
        self.wake_entry(pieces, i, held);
    }

    /// Removes the piece from the lock holders of its extent and recomputes the masks of held blocks. Returns the index
    /// of the entry, and whether the piece was a holder.
    #[inline(always)]
    fn drop_blocks(&mut self, pieces: &mut Pieces, p: PieceId) -> (usize, bool) {
        let i = self
            .table
            .find(pieces[p].chunk, pieces[p].extent)
            .expect("a piece that holds blocks has an entry");
        let entry = &mut self.table.entries[i];
        (entry.writes, entry.reads) = (0, 0);
        let (mut at, mut before, mut held) = (entry.active, PieceId::NONE, false);
        while at != PieceId::NONE {
            let next = pieces[at].next;
            held |= at == p;
            if at != p {
                if pieces[at].kind == PieceKind::Read {
                    entry.reads |= blocks(&pieces[at]);
                } else {
                    entry.writes |= blocks(&pieces[at]);
                }
                before = at;
            } else if before == PieceId::NONE {
                entry.active = next;
            } else {
                pieces[before].next = next;
            }
            at = next;
        }
        (i, held)
    }

    /// Makes the waiting pieces of an extent runnable if they no longer conflict.
    pub(crate) fn wake(&mut self, pieces: &mut Pieces, chunk: ChunkNo, extent: u16, held: bool) {
        if let Some(i) = self.table.find(chunk, extent) {
            self.wake_entry(pieces, i, held);
        }
    }

    /// The same for the extent of entry `i`, which is removed if no piece is left in it.
    #[inline(always)]
    fn wake_entry(&mut self, pieces: &mut Pieces, i: usize, held: bool) {
        let entry = &self.table.entries[i];
        if entry.wait_head != PieceId::NONE && !held {
            self.wake_waiting(pieces, i);
        }
        let entry = &self.table.entries[i];
        if entry.active == PieceId::NONE && entry.wait_head == PieceId::NONE {
            self.table.remove(i);
        }
    }

    #[inline(never)]
    fn wake_waiting(&mut self, pieces: &mut Pieces, i: usize) {
        let entry = &self.table.entries[i];
        let (mut writes, mut reads) = (entry.writes, entry.reads);
        let (mut at, mut before) = (entry.wait_head, PieceId::NONE);
        while at != PieceId::NONE {
            let next = pieces[at].next;
            let (kind, mask) = (pieces[at].kind, blocks(&pieces[at]));
            let stays = conflicts(writes, reads, kind, mask);
            if kind == PieceKind::Read {
                reads |= mask;
            } else {
                writes |= mask;
            }
            if stays {
                before = at;
            } else {
                self.unlink_waiting(pieces, i, before, at);
                self.take_blocks(pieces, i, at);
            }
            at = next;
        }
    }

    fn unlink_waiting(&mut self, pieces: &mut Pieces, i: usize, before: PieceId, at: PieceId) {
        let (entry, next) = (&mut self.table.entries[i], pieces[at].next);
        match before {
            PieceId::NONE => entry.wait_head = next,
            before => pieces[before].next = next,
        }
        if entry.wait_tail == at {
            entry.wait_tail = before;
        }
    }

    /// Removes a waiting piece from its queue and wakes the pieces that it blocked.
    pub(crate) fn stop_waiting(&mut self, pieces: &mut Pieces, p: PieceId, held: bool) {
        let i = self
            .table
            .find(pieces[p].chunk, pieces[p].extent)
            .expect("a piece that waits has an entry");
        let (mut at, mut before) = (self.table.entries[i].wait_head, PieceId::NONE);
        while at != p {
            assert_ne!(at, PieceId::NONE, "a piece that waits is in its extent's list");
            before = at;
            at = pieces[at].next;
        }
        self.unlink_waiting(pieces, i, before, p);
        self.wake_entry(pieces, i, held);
    }

    /// Unlocks the piece's blocks and puts it at the front of the wait queue.
    pub(crate) fn step_back(&mut self, pieces: &mut Pieces, p: PieceId) {
        let (i, held) = self.drop_blocks(pieces, p);
        // Queueing a piece twice would create a cycle, and the next walk of the list would never end.
        assert!(held, "a piece that steps back holds blocks of its extent");
        let entry = &mut self.table.entries[i];
        (pieces[p].next, pieces[p].stage) = (entry.wait_head, Stage::Waiting);
        if entry.wait_head == PieceId::NONE {
            entry.wait_tail = p;
        }
        entry.wait_head = p;
    }

    /// Whether a piece writes the extent, or waits for it.
    #[inline]
    pub(crate) fn is_changing(&self, chunk: ChunkNo, extent: u16) -> bool {
        self.table.find(chunk, extent).is_some_and(|i| {
            let entry = &self.table.entries[i];
            entry.writes != 0 || entry.wait_head != PieceId::NONE
        })
    }

    /// Whether no piece holds a block of the region.
    pub(crate) fn is_region_free(&self, chunk: ChunkNo, region: u8) -> bool {
        let mut entries = extents(region).filter_map(|extent| self.table.find(chunk, extent));
        entries.all(|i| self.table.entries[i].active == PieceId::NONE)
    }

    /// Whether a piece waits in the region.
    pub(crate) fn is_region_wanted(&self, chunk: ChunkNo, region: u8) -> bool {
        let mut entries = extents(region).filter_map(|extent| self.table.find(chunk, extent));
        entries.any(|i| self.table.entries[i].wait_head != PieceId::NONE)
    }
}
