//! Writing the journal: the open batch, the blocks in flight, and how far the chain is complete and durable.
//!
//! Numbers: `next` is the sequence of the open block; every block before `complete` has been written, every block
//! before `durable` has been flushed, every block before `tail` may be overwritten. Invariant:
//! `tail <= durable <= complete <= next` (the tail moves only to what a flush covered), `next - tail <= ring`.

use super::codec::Seed;
use super::entries::{BlockHeader, CHUNK_CHANGE, Entry, JOURNAL_HEADER};
use super::ops::List;
use super::{Effect, Kind, Store};
use crate::disk::{Io, Token};
use crate::ids::BLOCK;
use crate::memory::Arena;

/// Number of block buffers. It limits the number of incomplete blocks, including the open one.
pub(super) const BUFFERS: usize = 32;
/// With this many blocks in flight a partial batch waits, so that batches grow under load.
const IN_FLIGHT_NORMAL: usize = 2;
/// With this many blocks in flight even a full batch waits.
const IN_FLIGHT_MAX: usize = 16;

/// State of the journal.
#[derive(Debug)]
pub(super) struct Journal {
    first_page: usize,
    ring: u64,
    tail: u64,
    next: u64,
    complete: u64,
    durable: u64,
    in_flight: usize,
    boot: u128,
    last_hash: [u8; 32],
    used: usize,
    count: u32,
    done: [bool; BUFFERS],
    waiters: [List; BUFFERS],
}

impl Journal {
    /// An empty chain that begins with block `sequence`; the buffers are the arena's pages from `first_page`.
    pub(super) fn new(first_page: usize, ring: u64, sequence: u64, boot: u128, last_hash: [u8; 32]) -> Self {
        Journal {
            first_page,
            ring,
            tail: sequence,
            next: sequence,
            complete: sequence,
            durable: sequence,
            in_flight: 0,
            boot,
            last_hash,
            used: JOURNAL_HEADER,
            count: 0,
            done: [false; BUFFERS],
            waiters: [List::EMPTY; BUFFERS],
        }
    }

    /// Whether the open batch has entries.
    #[inline]
    pub(super) fn pending(&self) -> bool {
        self.count > 0
    }

    /// Everything appended so far is written once `complete` reaches this.
    pub(super) fn end(&self) -> u64 {
        self.next + u64::from(self.pending())
    }

    /// Every block before this one has been written.
    #[inline]
    pub(super) fn complete(&self) -> u64 {
        self.complete
    }

    /// Every block before this one has been flushed.
    #[inline]
    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    /// Records that a flush has made all blocks before `complete` durable.
    pub(super) fn flushed(&mut self, complete: u64) {
        self.durable = self.durable.max(complete);
    }

    /// Allows the blocks before `tail` to be overwritten, because a checkpoint covers them.
    pub(super) fn free_before(&mut self, tail: u64) {
        self.tail = tail;
    }

    /// Whether few enough blocks are in flight that the open batch should be written before it is full.
    #[inline]
    pub(super) fn should_close(&self) -> bool {
        self.pending() && self.in_flight < IN_FLIGHT_NORMAL
    }

    /// Whether any block is in flight.
    pub(super) fn is_writing(&self) -> bool {
        self.in_flight > 0
    }

    /// Blocks of the ring that are in use, the open one included.
    pub(super) fn ring_used(&self) -> u64 {
        self.next - self.tail + u64::from(self.count > 0)
    }

    /// Blocks of the ring.
    pub(super) fn ring(&self) -> u64 {
        self.ring
    }

    /// Whether ring space and a buffer are free for block `sequence`.
    #[inline]
    fn may_begin(&self, sequence: u64) -> bool {
        sequence - self.tail < self.ring && sequence - self.complete < BUFFERS as u64
    }

    /// Checks whether `size` bytes can be appended.
    #[inline]
    fn room(&self, size: usize) -> Room {
        let fits = self.used + size <= BLOCK;
        if self.count == 0 {
            return if self.may_begin(self.next) {
                Room::Here
            } else {
                Room::None
            };
        }
        if fits {
            Room::Here
        } else if self.in_flight < IN_FLIGHT_MAX && self.may_begin(self.next + 1) {
            Room::AfterClose
        } else {
            Room::None
        }
    }

    /// Adds an entry to the open batch; call [`Store::make_room`] first. The entry is written once `complete` reaches
    /// the returned sequence.
    #[inline]
    pub(super) fn append(&mut self, arena: &mut Arena, entry: &Entry<'_>) -> u64 {
        let size = entry.size();
        assert!(self.used + size <= BLOCK, "the caller should have made room");
        let page = self.page(self.next);
        entry.encode(&mut arena.bytes_mut(page, 1)[self.used..self.used + size]);
        self.used += size;
        self.count += 1;
        self.next + 1
    }

    /// The operations that wait for the block before `need`.
    #[inline]
    pub(super) fn waiters(&mut self, need: u64) -> &mut List {
        &mut self.waiters[((need - 1) % BUFFERS as u64) as usize]
    }

    /// Arena page of a block.
    #[inline]
    fn page(&self, sequence: u64) -> usize {
        self.first_page + (sequence % BUFFERS as u64) as usize
    }

    /// Completes the open batch. Returns its sequence and its arena page, to be written.
    #[inline]
    fn close(&mut self, seed: &Seed, arena: &mut Arena) -> (u64, usize) {
        assert!(self.count > 0);
        let sequence = self.next;
        let page = self.page(sequence);
        let header = BlockHeader {
            used: self.used as u32,
            count: self.count,
            sequence,
            flushed: self.durable,
            boot: self.boot,
            previous: self.last_hash,
        };
        self.last_hash = header.seal(seed, arena.bytes_mut(page, 1));
        self.done[(sequence % BUFFERS as u64) as usize] = false;
        self.next += 1;
        self.used = JOURNAL_HEADER;
        self.count = 0;
        self.in_flight += 1;
        (sequence, page)
    }

    /// Records that a block was written. Calls `ready` with the waiters of each block that `complete` advances past.
    #[inline]
    pub(super) fn written(&mut self, sequence: u64, mut ready: impl FnMut(&mut List)) {
        self.in_flight -= 1;
        self.done[(sequence % BUFFERS as u64) as usize] = true;
        while self.complete < self.next {
            let i = (self.complete % BUFFERS as u64) as usize;
            if !self.done[i] {
                break;
            }
            self.done[i] = false;
            self.complete += 1;
            ready(&mut self.waiters[i]);
        }
    }

    /// A block could not be written, or has ended after the disk failed.
    pub(super) fn failed(&mut self) {
        self.in_flight -= 1;
    }

    /// The sequence at which replay would start after a checkpoint of all entries so far, and its predecessor hash.
    pub(super) fn position(&self) -> (u64, [u8; 32]) {
        assert!(self.count == 0);
        (self.next, self.last_hash)
    }

    /// Forgets all waiters: the disk has failed.
    pub(super) fn forget_waiting(&mut self) {
        self.waiters = [List::EMPTY; BUFFERS];
    }
}

/// Whether an entry can be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Room {
    /// The entry fits into the open batch.
    Here,
    /// The open batch must be closed first.
    AfterClose,
    /// A block write must complete first, or a checkpoint must free ring space.
    None,
}

impl Store {
    /// Makes room for `size` bytes in the open batch. Returns false if the journal is full; the caller must then wait
    /// with [`super::ops::Ops::await_journal`].
    #[inline]
    pub(super) fn make_room(&mut self, size: usize, out: &mut Vec<Effect>) -> bool {
        match self.journal.room(size) {
            Room::Here => true,
            Room::AfterClose => {
                self.close_batch(out);
                true
            }
            Room::None => false,
        }
    }

    /// Writes the open batch, which must not be empty.
    pub(super) fn close_batch(&mut self, out: &mut Vec<Effect>) {
        let (sequence, page) = self.journal.close(&self.seed, &mut self.arena);
        self.counters.journal_blocks += 1;
        out.push(Effect::Io {
            token: Token(u64::from(Kind::Journal as u8) << 56 | sequence & ((1 << 56) - 1)),
            io: Io::Write {
                offset: self.layout.journal_at(sequence),
                len: BLOCK as u32,
                data: self.arena.payload(page),
            },
        });
    }

    /// Repeats a chunk's entry if that fills the open batch to its last byte. BLAKE3 hashes the quarters of a block side by
    /// side only if all are whole, which is twice as fast. The entry must be one that a checkpoint could write now.
    #[inline]
    pub(super) fn fill_batch(&mut self, place: u32) {
        if self.journal.used + CHUNK_CHANGE == BLOCK {
            self.journal_chunk(place);
        }
    }

    /// Journals a chunk's current entry. The caller must have made room. Returns the journal sequence to wait for.
    pub(super) fn journal_chunk(&mut self, place: u32) -> u64 {
        self.tables.recount(place);
        let entry = self.tables.chunks[place as usize].entry;
        self.journal
            .append(&mut self.arena, &Entry::Chunk { index: place, entry })
    }
}

#[cfg(test)]
impl Journal {
    /// Sequence of the open block.
    pub(super) fn next(&self) -> u64 {
        self.next
    }
}
