//! Tracks durability, the stable version, and the operations and pieces that wait for a flush.
//!
//! `seq` counts the write replies of all replicas. A flush of a disk covers the writes up to the `seq` at which it was
//! sent.
//!
//! A *round* flushes every disk. When it completes, every write up to its version is *stable*: it is on all required
//! replicas or on none. Disks receive the stable version and mark regions without later writes as clean. The stable
//! version therefore must not advance while replicas may differ anywhere.

use std::collections::VecDeque;

use super::index::PieceId;
use crate::ids::Version;

#[derive(Clone, Copy, Debug)]
struct Round {
    covers: u64,
    /// The stable version once the round completes.
    version: Version,
}

#[derive(Debug)]
pub(crate) struct Flushes {
    seq: u64,
    stable: Version,
    /// The version of the last zeros. At first it stands for those of earlier owners.
    zeroed: Version,
    round: Option<Round>,
    /// Bytes written since the last round began, and the time of the first such write.
    unstable_bytes: u64,
    unstable_since: Option<u64>,
    /// Waiting flush operations in order, each with the `seq` that must become durable.
    ops: VecDeque<(u32, u64)>,
    /// Acknowledged, unflushed writes up to this `seq` were lost; zero if none were. The flushes that wait for them
    /// fail, or else the next flush does.
    lost: u64,
    /// Written pieces that wait for a flush of their only replica.
    pieces: VecDeque<PieceId>,
}

impl Default for Flushes {
    fn default() -> Self {
        Flushes {
            seq: 0,
            stable: Version::ZERO,
            zeroed: Version(1),
            round: None,
            unstable_bytes: 0,
            unstable_since: None,
            ops: VecDeque::new(),
            lost: 0,
            pieces: VecDeque::new(),
        }
    }
}

impl Flushes {
    #[inline]
    pub(crate) fn seq(&self) -> u64 {
        self.seq
    }

    /// Counts a write reply and returns its `seq`.
    #[inline]
    pub(crate) fn count_answer(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    #[inline]
    pub(crate) fn stable(&self) -> Version {
        self.stable
    }

    pub(crate) fn note_zeros(&mut self, version: Version) {
        self.zeroed = self.zeroed.max(version);
    }

    pub(crate) fn zeroed(&self) -> Version {
        self.zeroed
    }

    /// Whether all writes are flushed and no flush is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.unstable_since.is_none() && self.round.is_none() && self.ops.is_empty()
    }

    // ---- rounds ----------------------------------------------------------------------------------------------------

    pub(crate) fn has_round(&self) -> bool {
        self.round.is_some()
    }

    pub(crate) fn begin_round(&mut self, version: Version) {
        self.round = Some(Round {
            covers: self.seq,
            version,
        });
        (self.unstable_bytes, self.unstable_since) = (0, None);
    }

    /// Keeps the current round from advancing the stable version, because replicas may differ.
    pub(crate) fn keep_stable(&mut self) {
        if let Some(round) = &mut self.round {
            round.version = self.stable;
        }
    }

    /// Ends the round if everything that it covers is durable.
    pub(crate) fn end_round(&mut self, is_durable: impl Fn(u64) -> bool) {
        if let Some(round) = self.round.take_if(|round| is_durable(round.covers)) {
            self.stable = self.stable.max(round.version);
        }
    }

    /// Starts the timer for the next round, unless it is running.
    pub(crate) fn want_round(&mut self, now: u64) {
        self.unstable_since.get_or_insert(now);
    }

    /// Counts written bytes. Returns true if they exceed `max` and a round should begin.
    #[inline]
    pub(crate) fn count_bytes(&mut self, bytes: u64, now: u64, max: u64) -> bool {
        self.unstable_bytes += bytes;
        self.want_round(now);
        self.unstable_bytes > max && self.round.is_none()
    }

    /// Whether a round should begin because a write has been unflushed for `max_ms`.
    pub(crate) fn is_round_due(&self, now: u64, max_ms: u64) -> bool {
        let since = self.unstable_since;
        self.round.is_none() && since.is_some_and(|since| now.saturating_sub(since) >= max_ms)
    }

    // ---- who waits -------------------------------------------------------------------------------------------------

    /// The lowest `seq` that a flush operation or the round waits for.
    pub(crate) fn wanted(&self) -> Option<u64> {
        let op = self.ops.front().map(|&(_, want)| want);
        op.into_iter().chain(self.round.map(|round| round.covers)).min()
    }

    /// Queues a flush operation that covers all writes answered so far.
    pub(crate) fn add_op(&mut self, op: u32) {
        self.ops.push_back((op, self.seq));
    }

    pub(crate) fn remove_op(&mut self, op: u32) {
        self.ops.retain(|&(waiting, _)| waiting != op);
    }

    /// Dequeues the next operation if the writes that it covers are durable.
    pub(crate) fn next_done(&mut self, is_durable: impl Fn(u64) -> bool) -> Option<u32> {
        let done = self.ops.pop_front_if(|&mut (_, want)| is_durable(want));
        done.map(|(op, _)| op)
    }

    /// Records that acknowledged, unflushed writes up to `seq` were lost.
    pub(crate) fn lose(&mut self, seq: u64) {
        self.lost = self.lost.max(seq);
    }

    pub(crate) fn has_lost(&self) -> bool {
        self.lost > 0
    }

    /// Whether a new flush must fail because writes were lost. Clears the loss, so that the guest is told once.
    pub(crate) fn take_loss(&mut self) -> bool {
        std::mem::take(&mut self.lost) > 0
    }

    /// Dequeues the next operation that fails because writes were lost.
    pub(crate) fn next_failed(&mut self) -> Option<u32> {
        let (op, want) = self.ops.pop_front()?;
        if want >= self.lost {
            self.lost = 0;
        }
        Some(op)
    }

    /// Queues a piece that waits for a flush of its only replica.
    pub(crate) fn add_piece(&mut self, piece: PieceId) {
        self.pieces.push_back(piece);
    }

    pub(crate) fn remove_piece(&mut self, piece: PieceId) {
        self.pieces.retain(|&waiting| waiting != piece);
    }

    /// How many pieces wait.
    pub(crate) fn pieces(&self) -> usize {
        self.pieces.len()
    }

    /// Takes the piece that has waited longest.
    pub(crate) fn next_piece(&mut self) -> Option<PieceId> {
        self.pieces.pop_front()
    }
}
