//! Paces the background comparison and verification of regions. `scrub` explains their purpose.
//!
//! Times are in microseconds, because the largest volume needs more than one region per millisecond.

use super::set::Turns;

/// Most regions that are compared in a row.
const COMPARES_MAX: u64 = 1_024;
/// How far the scrub may lag behind its schedule: a few ticks.
const DEBT_US: u64 = 1_000_000;
/// For so long the scrub keeps its schedule while paced work waits.
const PRECEDENCE_US: u64 = 30_000_000;

/// Paces the routine comparison of regions that are not in doubt.
#[derive(Debug)]
pub(super) struct Compares {
    /// Chunks with such regions.
    pub(super) chunks: Turns,
    /// How many comparisons may start now, and the time up to which this budget was accrued.
    left: u64,
    at: u64,
}

impl Compares {
    /// `paced`: regions wait until [`Compares::pace`] lets them begin.
    pub(super) fn new(paced: bool) -> Self {
        Compares {
            chunks: Turns::default(),
            left: if paced { 0 } else { u64::MAX },
            at: 0,
        }
    }

    /// Whether a comparison may start.
    pub(super) fn may_begin(&self) -> bool {
        self.left > 0 && !self.chunks.is_empty()
    }

    pub(super) fn begin(&mut self) {
        self.left -= 1;
    }

    /// Removes the rate limit.
    pub(super) fn let_all_begin(&mut self) {
        self.left = u64::MAX;
    }

    /// Resets the budget to zero as of `now`.
    pub(super) fn restart(&mut self, now: u64) {
        (self.at, self.left) = (now, 0);
    }

    /// Adds one comparison to the budget for each `share` of elapsed time.
    pub(super) fn pace(&mut self, now: u64, share: u64) {
        let more = now.saturating_sub(self.at) / share;
        self.at += more * share;
        self.left = (self.left + more).min(COMPARES_MAX);
    }

    /// When the next comparison may start, in milliseconds.
    pub(super) fn due_ms(&self, share: u64) -> u64 {
        match self.chunks.is_empty() {
            true => u64::MAX,
            false => (self.at + share).div_ceil(1_000),
        }
    }
}

/// The next region of the volume to verify, and when it is due.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    region: u64,
    at: u64,
    /// How often it has passed the end of the volume.
    rounds: u64,
    /// The regions that were taken since the last round by deadline ended.
    pub(super) taken: u64,
    /// Since when paced work has been waiting.
    backlog_since: Option<u64>,
}

impl Scrub {
    pub(super) fn has_begun(&self) -> bool {
        self.at != 0
    }

    pub(super) fn begin(&mut self, region: u64, at: u64) {
        (self.region, self.at) = (region, at);
    }

    pub(super) fn rounds(&self) -> u64 {
        self.rounds
    }

    /// When the next region is due, in milliseconds.
    pub(super) fn due_ms(&self) -> u64 {
        self.at.div_ceil(1_000)
    }

    /// Notes whether paced work waits. Returns whether it has waited for so long that the scrub has to leave it room.
    pub(super) fn yields(&mut self, now: u64, has_backlog: bool) -> bool {
        self.backlog_since = has_backlog.then(|| self.backlog_since.unwrap_or(now));
        self.backlog_since
            .is_some_and(|since| now > since + PRECEDENCE_US)
    }

    /// Limits the backlog, so that a process pause or an attach is not followed by a burst.
    pub(super) fn forgive(&mut self, now: u64, delay: u64) {
        self.at = self.at.max(now.saturating_sub(delay + DEBT_US));
    }

    /// The next of the volume's `regions`, if it has been due for at least `delay`.
    pub(super) fn next(&mut self, now: u64, share: u64, delay: u64, regions: u64) -> Option<u64> {
        if now < self.at + delay {
            return None;
        }
        self.at += delay + share;
        Some(self.advance(regions))
    }

    /// Takes the next of the volume's `regions`.
    pub(super) fn advance(&mut self, regions: u64) -> u64 {
        self.rounds += self.region / regions;
        let region = self.region % regions;
        self.region = region + 1;
        region
    }
}
