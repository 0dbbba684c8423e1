//! Memory for the edge blocks of unaligned writes: a pair of blocks for each piece that reads its edges.
//!
//! There are [`Limits::edges`](crate::mirror::Limits::edges) pairs, plus one for each pair that a late read may still write to.
//! Pairs are mapped in groups on first use, and kept. If none is free, pieces queue here.

use std::collections::VecDeque;

use super::index::PieceId;
use crate::memory::{Arena, Payload};

/// Edges of an unaligned write, as a mask: the block it begins in, and the block it ends in.
pub(crate) const HEAD: u8 = 1;
pub(crate) const TAIL: u8 = 2;

/// No pair.
pub(crate) const NO_PAIR: u16 = u16::MAX;
/// Pairs in one mapping. Those that are never used take no memory.
const GROUP: u16 = 128;

#[derive(Debug, Default)]
pub(crate) struct EdgeMemory {
    groups: Vec<Arena>,
    /// Pairs that have been used.
    pairs: u16,
    free: Vec<u16>,
    /// Pieces that wait for a pair, in order.
    waiting: VecDeque<PieceId>,
    /// Pairs that a late read may still write to.
    late: u16,
}

/// The group of a block, and its page there.
fn locate(pair: u16, edge: u8) -> (usize, usize) {
    (
        usize::from(pair / GROUP),
        2 * usize::from(pair % GROUP) + usize::from(edge == TAIL),
    )
}

impl EdgeMemory {
    /// Takes a pair. None: all are in use, or there is no memory for another one.
    pub(crate) fn take(&mut self, limit: u16) -> Option<u16> {
        if let Some(pair) = self.free.pop() {
            return Some(pair);
        }
        if self.pairs >= limit.saturating_add(self.late) {
            return None;
        }
        if self.pairs.is_multiple_of(GROUP) {
            self.groups.push(Arena::new(2 * usize::from(GROUP)).ok()?);
            self.free.reserve(self.groups.len() * usize::from(GROUP));
        }
        self.pairs += 1;
        Some(self.pairs - 1)
    }

    /// Frees a pair that no request refers to.
    pub(crate) fn give(&mut self, pair: u16) {
        self.free.push(pair);
    }

    /// Counts a pair that its piece has released, but that an outstanding read may still write to.
    pub(crate) fn give_late(&mut self) {
        self.late += 1;
    }

    /// Frees a pair counted by `give_late`, after its last read has ended.
    pub(crate) fn late_read_ended(&mut self, pair: u16) {
        self.late -= 1;
        self.free.push(pair);
    }

    pub(crate) fn block(&self, pair: u16, edge: u8) -> Payload {
        let (group, page) = locate(pair, edge);
        self.groups[group].payload(page)
    }

    pub(crate) fn fill_with_zeros(&mut self, pair: u16, edge: u8) {
        let (group, page) = locate(pair, edge);
        self.groups[group].bytes_mut(page, 1).fill(0);
    }

    pub(crate) fn wait(&mut self, piece: PieceId) {
        self.waiting.push_back(piece);
    }

    pub(crate) fn stop_waiting(&mut self, piece: PieceId) {
        self.waiting.retain(|&waiting| waiting != piece);
    }

    /// Dequeues the next piece that waits for a pair.
    pub(crate) fn next_waiting(&mut self) -> Option<PieceId> {
        self.waiting.pop_front()
    }

    #[cfg(test)]
    pub(crate) fn late(&self) -> u16 {
        self.late
    }
}
