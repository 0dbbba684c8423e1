//! Paces the background comparison of regions, and keeps the place of their verification. `scrub` explains both.
//!
//! Times are in microseconds, because the largest volume needs more than one region per millisecond.

use super::index::{ChunkNo, Number};
use super::set::Turns;

/// Most regions that are compared in a row.
const COMPARES_MAX: u64 = 1_024;

/// Paces the routine comparison of regions that are not in doubt.
#[derive(Debug)]
pub(crate) struct Compares<N = ChunkNo> {
    /// Chunks with such regions.
    pub(crate) chunks: Turns<N>,
    /// How many comparisons may start now, and the time up to which this budget was accrued.
    left: u64,
    at: u64,
}

impl<N: Number + Default> Compares<N> {
    /// `paced`: regions wait until [`Compares::pace`] lets them begin.
    pub(crate) fn new(paced: bool) -> Self {
        Compares {
            chunks: Turns::default(),
            left: if paced { 0 } else { u64::MAX },
            at: 0,
        }
    }

    /// Whether a comparison may start.
    pub(crate) fn may_begin(&self) -> bool {
        self.left > 0 && !self.chunks.is_empty()
    }

    pub(crate) fn begin(&mut self) {
        self.left -= 1;
    }

    /// Removes the rate limit.
    pub(crate) fn let_all_begin(&mut self) {
        self.left = u64::MAX;
    }

    /// Resets the budget to zero as of `now`.
    pub(crate) fn restart(&mut self, now: u64) {
        (self.at, self.left) = (now, 0);
    }

    /// Adds one comparison to the budget for each `share` of elapsed time.
    pub(crate) fn pace(&mut self, now: u64, share: u64) {
        let more = now.saturating_sub(self.at) / share;
        self.at += more * share;
        self.left = (self.left + more).min(COMPARES_MAX);
    }

    /// When the next comparison may start, in milliseconds.
    pub(crate) fn due_ms(&self, share: u64) -> u64 {
        match self.chunks.is_empty() {
            true => u64::MAX,
            false => (self.at + share).div_ceil(1_000),
        }
    }
}

/// The next region of the volume to verify.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    region: u64,
    has_begun: bool,
    /// How often the scrub has passed the end of the volume.
    rounds: u64,
    /// The regions that were taken since the last round of the deadline ended.
    pub(crate) taken: u64,
}

impl Scrub {
    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(crate) fn begin(&mut self, region: u64) {
        (self.region, self.has_begun) = (region, true);
    }

    pub(crate) fn rounds(&self) -> u64 {
        self.rounds
    }

    /// Takes the next of the volume's `regions`.
    pub(crate) fn advance(&mut self, regions: u64) -> u64 {
        self.rounds += self.region / regions;
        let region = self.region % regions;
        self.region = region + 1;
        region
    }
}
