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
        let mut bucket = self.home(key);
        loop {
            match self.entries[bucket].key {
                0 => return None,
                k if k == key => return Some(bucket),
                _ => bucket = (bucket + 1) & (self.entries.len() - 1),
            }
        }
    }

    #[inline]
    fn find_or_add(&mut self, chunk: ChunkNo, extent: u16) -> usize {
        if self.live * 2 >= self.entries.len() {
            self.grow();
        }
        let key = Self::key(chunk, extent);
        let mut bucket = self.home(key);
        loop {
            match self.entries[bucket].key {
                0 => break,
                k if k == key => return bucket,
                _ => bucket = (bucket + 1) & (self.entries.len() - 1),
            }
        }
        self.entries[bucket] = Entry { key, ..FREE };
        self.live += 1;
        bucket
    }

    #[cold]
    fn grow(&mut self) {
        let old = std::mem::take(&mut self.entries);
        self.entries = vec![FREE; (old.len() * 2).max(64)];
        for entry in old.into_iter().filter(|entry| entry.key != 0) {
            let mut bucket = self.home(entry.key);
            while self.entries[bucket].key != 0 {
                bucket = (bucket + 1) & (self.entries.len() - 1);
            }
            self.entries[bucket] = entry;
        }
    }

    /// Removes an entry and shifts later ones back, so that no probe sequence ends early.
    fn remove(&mut self, mut hole: usize) {
        let mask = self.entries.len() - 1;
        let mut bucket = hole;
        loop {
            bucket = (bucket + 1) & mask;
            let key = self.entries[bucket].key;
            if key == 0 {
                break;
            }
            let home = self.home(key);
            // The entry may move into the hole unless its home bucket lies after the hole.
            if (bucket.wrapping_sub(home) & mask) >= (bucket.wrapping_sub(hole) & mask) {
                self.entries[hole] = self.entries[bucket];
                hole = bucket;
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

fn conflicts_with_waiting(pieces: &Pieces, mut waiting: PieceId, kind: PieceKind, mask: BlockMask) -> bool {
    while waiting != PieceId::NONE {
        let other = &pieces[waiting];
        if blocks(other) & mask != 0 && !(kind == PieceKind::Read && other.kind == PieceKind::Read) {
            let bug = if kind == PieceKind::Read {
                Bug::ReadsIgnoreConflicts
            } else {
                Bug::WritesIgnoreConflicts
            };
            return !planted::on(bug);
        }
        waiting = other.next;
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
    pub(crate) fn enter(&mut self, pieces: &mut Pieces, piece_id: PieceId, held: bool) {
        let piece = &pieces[piece_id];
        let (kind, mask) = (piece.kind, blocks(piece));
        let bucket = self.table.find_or_add(piece.chunk, piece.extent);
        let entry = self.table.entries[bucket];
        let free = !held
            && (!conflicts(entry.writes, entry.reads, kind, mask)
                && (entry.wait_head == PieceId::NONE
                    || !conflicts_with_waiting(pieces, entry.wait_head, kind, mask))
                || planted::on(Bug::EdgesWithoutLock) && piece.has_edges());
        if free {
            return self.take_blocks(pieces, bucket, piece_id);
        }
        (pieces[piece_id].stage, pieces[piece_id].next) = (Stage::Waiting, PieceId::NONE);
        match entry.wait_head {
            PieceId::NONE => self.table.entries[bucket].wait_head = piece_id,
            _ => pieces[entry.wait_tail].next = piece_id,
        }
        self.table.entries[bucket].wait_tail = piece_id;
    }

    #[inline]
    fn take_blocks(&mut self, pieces: &mut Pieces, bucket: usize, piece_id: PieceId) {
        let entry = &mut self.table.entries[bucket];
        let piece = &mut pieces[piece_id];
        piece.next = entry.active;
        entry.active = piece_id;
        if piece.kind == PieceKind::Read {
            entry.reads |= blocks(piece);
        } else {
            entry.writes |= blocks(piece);
        }
        piece.stage = Stage::Ready;
        self.runnable.push_back(piece_id);
    }

    /// Unlocks the piece's blocks and wakes waiting pieces.
    #[inline(always)]
    pub(crate) fn leave(&mut self, pieces: &mut Pieces, piece_id: PieceId, held: bool) {
        let (bucket, _) = self.drop_blocks(pieces, piece_id);
        self.wake_entry(pieces, bucket, held);
    }

    /// Removes the piece from the lock holders of its extent and recomputes the masks of held blocks. Returns the index
    /// of the entry, and whether the piece was a holder.
    #[inline(always)]
    fn drop_blocks(&mut self, pieces: &mut Pieces, piece_id: PieceId) -> (usize, bool) {
        let bucket = self
            .table
            .find(pieces[piece_id].chunk, pieces[piece_id].extent)
            .expect("a piece that holds blocks has an entry");
        let entry = &mut self.table.entries[bucket];
        (entry.writes, entry.reads) = (0, 0);
        let (mut at, mut before, mut held) = (entry.active, PieceId::NONE, false);
        while at != PieceId::NONE {
            let next = pieces[at].next;
            held |= at == piece_id;
            if at != piece_id {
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
        (bucket, held)
    }

    /// Makes the waiting pieces of an extent runnable if they no longer conflict.
    pub(crate) fn wake(&mut self, pieces: &mut Pieces, chunk: ChunkNo, extent: u16, held: bool) {
        if let Some(bucket) = self.table.find(chunk, extent) {
            self.wake_entry(pieces, bucket, held);
        }
    }

    /// The same for the extent of entry `bucket`, which is removed if no piece is left in it.
    #[inline(always)]
    fn wake_entry(&mut self, pieces: &mut Pieces, bucket: usize, held: bool) {
        let entry = &self.table.entries[bucket];
        if entry.wait_head != PieceId::NONE && !held {
            self.wake_waiting(pieces, bucket);
        }
        let entry = &self.table.entries[bucket];
        if entry.active == PieceId::NONE && entry.wait_head == PieceId::NONE {
            self.table.remove(bucket);
        }
    }

    #[inline(never)]
    fn wake_waiting(&mut self, pieces: &mut Pieces, bucket: usize) {
        let entry = &self.table.entries[bucket];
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
                self.unlink_waiting(pieces, bucket, before, at);
                self.take_blocks(pieces, bucket, at);
            }
            at = next;
        }
    }

    fn unlink_waiting(&mut self, pieces: &mut Pieces, bucket: usize, before: PieceId, at: PieceId) {
        let (entry, next) = (&mut self.table.entries[bucket], pieces[at].next);
        match before {
            PieceId::NONE => entry.wait_head = next,
            before => pieces[before].next = next,
        }
        if entry.wait_tail == at {
            entry.wait_tail = before;
        }
    }

    /// Removes a waiting piece from its queue and wakes the pieces that it blocked.
    pub(crate) fn stop_waiting(&mut self, pieces: &mut Pieces, piece_id: PieceId, held: bool) {
        let bucket = self
            .table
            .find(pieces[piece_id].chunk, pieces[piece_id].extent)
            .expect("a piece that waits has an entry");
        let (mut at, mut before) = (self.table.entries[bucket].wait_head, PieceId::NONE);
        while at != piece_id {
            assert_ne!(at, PieceId::NONE, "a piece that waits is in its extent's list");
            before = at;
            at = pieces[at].next;
        }
        self.unlink_waiting(pieces, bucket, before, piece_id);
        self.wake_entry(pieces, bucket, held);
    }

    /// Unlocks the piece's blocks and puts it at the front of the wait queue.
    pub(crate) fn step_back(&mut self, pieces: &mut Pieces, piece_id: PieceId) {
        let (bucket, held) = self.drop_blocks(pieces, piece_id);
        // Queueing a piece twice would create a cycle, and the next walk of the list would never end.
        assert!(held, "a piece that steps back holds blocks of its extent");
        let entry = &mut self.table.entries[bucket];
        (pieces[piece_id].next, pieces[piece_id].stage) = (entry.wait_head, Stage::Waiting);
        if entry.wait_head == PieceId::NONE {
            entry.wait_tail = piece_id;
        }
        entry.wait_head = piece_id;
    }

    /// Whether a piece writes the extent, or waits for it.
    #[inline]
    pub(crate) fn is_changing(&self, chunk: ChunkNo, extent: u16) -> bool {
        self.table.find(chunk, extent).is_some_and(|bucket| {
            let entry = &self.table.entries[bucket];
            entry.writes != 0 || entry.wait_head != PieceId::NONE
        })
    }

    /// Whether no piece holds a block of the region.
    pub(crate) fn is_region_free(&self, chunk: ChunkNo, region: u8) -> bool {
        let mut entries = extents(region).filter_map(|extent| self.table.find(chunk, extent));
        entries.all(|bucket| self.table.entries[bucket].active == PieceId::NONE)
    }

    /// Whether a piece waits in the region.
    pub(crate) fn is_region_wanted(&self, chunk: ChunkNo, region: u8) -> bool {
        let mut entries = extents(region).filter_map(|extent| self.table.find(chunk, extent));
        entries.any(|bucket| self.table.entries[bucket].wait_head != PieceId::NONE)
    }
}
