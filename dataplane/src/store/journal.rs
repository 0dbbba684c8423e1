//! Writing the journal: the open batch, the blocks in flight, and how far the chain is complete and durable.
//!
//! Numbers: `next` is the sequence of the open block; every block before `complete` has been written, every block
//! before `durable` has been flushed, every block before `tail` may be overwritten. Invariant:
//! `tail <= durable <= complete <= next` (the tail moves only to what a flush covered), `next - tail <= ring`.
//!
//! Carried data follows its block and takes sequences too. So buffers go by a block's *number*, which counts only blocks.

use super::codec::{FORMAT_LOG, Seed};
use super::entries::{BlockHeader, CHUNK_CHANGE, Entry, JOURNAL_HEADER};
use super::ops::List;
use super::{Effect, Kind, Store};
use crate::disk::{Io, Token};
use crate::ids::BLOCK;
use crate::memory::{Arena, Payload, Seg};

/// Number of block buffers. It limits the number of incomplete blocks, including the open one.
pub(super) const BUFFERS: usize = 32;
/// With this many blocks in flight a partial batch waits, so that batches grow under load.
const IN_FLIGHT_NORMAL: usize = 2;
/// With this many blocks in flight even a full batch waits.
const IN_FLIGHT_MAX: usize = 16;
const NO_SEG: Seg = Seg {
    ptr: std::ptr::null_mut(),
    len: 0,
};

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
    /// Blocks of data that follow the open block.
    carried: u64,
    /// The numbers of the open block, and of the first that is not complete.
    open: u64,
    oldest: u64,
    /// Boxed, since payloads refer to it.
    buffers: Box<[Buffer; BUFFERS]>,
}

/// A block that is not complete.
#[derive(Clone, Copy, Debug)]
struct Buffer {
    /// The sequence after it and its data.
    end: u64,
    /// Its writes in flight: two where the ring wraps around.
    ios: u8,
    waiters: List,
    /// Its page, then its data, which has two parts where the pages of `carry.rs` wrap around.
    memory: [Seg; 3],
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
            carried: 0,
            open: 0,
            oldest: 0,
            buffers: Box::new(
                [Buffer {
                    end: 0,
                    ios: 0,
                    waiters: List::EMPTY,
                    memory: [NO_SEG; 3],
                }; BUFFERS],
            ),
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
        self.next - self.tail + u64::from(self.count > 0) + self.carried
    }

    /// Blocks of the ring.
    pub(super) fn ring(&self) -> u64 {
        self.ring
    }

    /// Checks whether `size` bytes can be appended, with so many blocks of data.
    #[inline]
    fn room(&self, size: usize, data: u64) -> Room {
        let has_ring = |blocks: u64| self.next + blocks + self.carried + data - self.tail <= self.ring;
        let has_buffer = |number: u64| number - self.oldest < BUFFERS as u64;
        if self.used + size <= BLOCK {
            if has_ring(1) && has_buffer(self.open) {
                Room::Here
            } else {
                Room::None
            }
        } else if self.in_flight < IN_FLIGHT_MAX && has_ring(2) && has_buffer(self.open + 1) {
            Room::AfterClose
        } else {
            Room::None
        }
    }

    /// Adds an entry to the open batch; call [`Store::make_room`] first. The entry is written once `complete` reaches
    /// the returned sequence.
    #[inline(always)]
    pub(super) fn append(&mut self, arena: &mut Arena, entry: &Entry<'_>) -> u64 {
        let size = entry.size();
        assert!(self.used + size <= BLOCK, "the caller should have made room");
        let page = self.page();
        entry.encode(&mut arena.bytes_mut(page, 1)[self.used..self.used + size]);
        self.used += size;
        self.count += 1;
        self.next + 1
    }

    /// Has pages of the arena follow the open block. They must stay as they are until it is written.
    pub(super) fn attach(&mut self, arena: &Arena, page: usize, count: usize) {
        let (ptr, len) = (arena.span().0.wrapping_add(page * BLOCK), (count * BLOCK) as u32);
        let [_, first, second] = &mut self.buffers[self.open as usize % BUFFERS].memory;
        if self.carried == 0 {
            (*first, *second) = (Seg { ptr, len }, NO_SEG);
        } else if second.len == 0 && first.ptr.wrapping_add(first.len as usize) == ptr {
            first.len += len;
        } else if second.len == 0 {
            *second = Seg { ptr, len };
        } else {
            second.len += len;
        }
        self.carried += count as u64;
    }

    /// The operations that wait for the open block.
    #[inline]
    pub(super) fn waiters(&mut self) -> &mut List {
        &mut self.buffers[self.open as usize % BUFFERS].waiters
    }

    /// Arena page of the open block.
    #[inline]
    fn page(&self) -> usize {
        self.first_page + self.open as usize % BUFFERS
    }

    /// Completes the open batch. Returns its number, its sequences with those of its data, and the memory to be written.
    #[inline]
    fn close(&mut self, seed: &Seed, arena: &mut Arena, home: u64) -> (u64, std::ops::Range<u64>, Payload) {
        assert!(self.count > 0);
        let (number, sequence, page) = (self.open, self.next, self.page());
        let header = BlockHeader {
            used: self.used as u32,
            count: self.count,
            sequence,
            flushed: self.durable,
            boot: self.boot,
            previous: self.last_hash,
            home,
        };
        self.last_hash = header.seal(seed, arena.bytes_mut(page, 1));
        self.next += 1 + std::mem::take(&mut self.carried);
        (self.open, self.used, self.count) = (number + 1, JOURNAL_HEADER, 0);
        let buffer = &mut self.buffers[number as usize % BUFFERS];
        buffer.end = self.next;
        buffer.ios = 1 + u8::from(sequence % self.ring + (self.next - sequence) > self.ring);
        buffer.memory[0] = Seg {
            ptr: arena.span().0.wrapping_add(page * BLOCK),
            len: BLOCK as u32,
        };
        self.in_flight += usize::from(buffer.ios);
        (number, sequence..self.next, Payload::new(&buffer.memory))
    }

    /// Records that a write of a block has ended. Calls `ready` with the waiters of each block that `complete` advances past.
    #[inline]
    pub(super) fn written(&mut self, number: u64, mut ready: impl FnMut(&mut List)) {
        self.in_flight -= 1;
        self.buffers[number as usize % BUFFERS].ios -= 1;
        while self.oldest < self.open {
            let buffer = &mut self.buffers[self.oldest as usize % BUFFERS];
            if buffer.ios > 0 {
                break;
            }
            (self.oldest, self.complete) = (self.oldest + 1, buffer.end);
            ready(&mut buffer.waiters);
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
        self.buffers
            .iter_mut()
            .for_each(|buffer| buffer.waiters = List::EMPTY);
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
        self.make_room_with(size, 0, out)
    }

    /// The same, for entries with so many blocks of data.
    #[inline]
    pub(super) fn make_room_with(&mut self, size: usize, data: u64, out: &mut Vec<Effect>) -> bool {
        match self.journal.room(size, data) {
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
        let home = match self.layout.superblock.format >= FORMAT_LOG {
            true => self.carry.oldest().unwrap_or(self.journal.next),
            false => 0,
        };
        let (number, mut left, mut data) = self.journal.close(&self.seed, &mut self.arena, home);
        self.counters.journal_blocks += 1;
        while !left.is_empty() {
            let blocks = (left.end - left.start).min(self.journal.ring - left.start % self.journal.ring);
            let (offset, len) = (self.layout.journal_at(left.start), blocks as u32 * BLOCK as u32);
            out.push(Effect::Io {
                token: Token(u64::from(Kind::Journal as u8) << 56 | number),
                io: Io::Write { offset, len, data },
            });
            (left.start, data) = (left.start + blocks, data.advance(len as usize));
        }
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
        self.tables.changed_chunks.note(place);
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
