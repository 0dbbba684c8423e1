//! A reactor's cached time. The system clock is read at the end of each turn with work, and of a few others.

use std::time::{Duration, Instant};

/// Interval between ticks of stores and mirrors, milliseconds.
pub(super) const TICK_MS: u64 = 50;
/// How often volumes look again for disks that they have no route to, milliseconds.
const CONNECT_MS: u64 = 1000;
/// Most busy time that one sample adds to a disk. A longer interval would measure a pause of the process, not the disk.
const SAMPLE_MAX: Duration = Duration::from_secs(1);

/// The time between two samples of what requests wait for, microseconds. It is prime, so that it does not keep step with a guest's timer.
const WAITS_US: u64 = 3_989;

/// The cached time, and the deadlines of periodic work.
pub(super) struct Clock {
    started: Instant,
    now: u64,
    now_us: u64,
    /// When the present turn and the one before began, microseconds.
    turns_us: [u64; 2],
    next_tick: u64,
    next_connect: u64,
    /// When [`Clock::sample`] was last called, microseconds.
    sampled_us: u64,
    next_waits_us: u64,
}

impl Clock {
    pub(super) fn new() -> Self {
        Clock {
            started: Instant::now(),
            now: 0,
            now_us: 0,
            turns_us: [0; 2],
            next_tick: 0,
            next_connect: 0,
            sampled_us: 0,
            next_waits_us: 0,
        }
    }

    /// Milliseconds since the reactor started, when the clock was last read.
    #[inline]
    pub(super) fn now(&self) -> u64 {
        self.now
    }

    /// Microseconds since the reactor started, when the clock was last read or sampled.
    #[inline]
    pub(super) fn now_us(&self) -> u64 {
        self.now_us
    }

    #[inline]
    pub(super) fn begin_turn(&mut self) {
        self.turns_us = [self.now_us, self.turns_us[0]];
    }

    /// Since when a request that is found in this turn may have waited in its queue, microseconds.
    #[inline]
    pub(super) fn polled_us(&self) -> u64 {
        self.turns_us[1]
    }

    /// The length of the turn before this one, microseconds. After a sleep it is zero.
    #[inline]
    pub(super) fn last_turn_us(&self) -> u64 {
        self.now_us - self.turns_us[1]
    }

    /// If a sample of the waits is due, the time that it stands for.
    #[inline]
    pub(super) fn take_waits(&mut self) -> Option<u64> {
        let time = (self.now_us.checked_sub(self.next_waits_us)? / WAITS_US + 1) * WAITS_US;
        self.next_waits_us += time;
        Some(time)
    }

    /// Reads the clock.
    pub(super) fn read(&mut self) {
        let passed = self.started.elapsed();
        self.now_us = passed.as_secs() * 1_000_000 + u64::from(passed.subsec_micros());
        self.now = self.now_us / 1000;
    }

    /// Whether a tick is due.
    pub(super) fn is_tick_due(&self) -> bool {
        self.now >= self.next_tick
    }

    /// Schedules the next tick.
    pub(super) fn begin_tick(&mut self) {
        self.next_tick = self.now + TICK_MS;
    }

    /// Returns true once per [`CONNECT_MS`].
    pub(super) fn take_connect(&mut self) -> bool {
        let due = self.now >= self.next_connect;
        if due {
            self.next_connect = self.now + CONNECT_MS;
        }
        due
    }

    /// Microseconds since this was last called, at most [`SAMPLE_MAX`].
    pub(super) fn sample(&mut self) -> u64 {
        let now = self.started.elapsed().as_micros() as u64;
        let passed = (now - self.sampled_us).min(SAMPLE_MAX.as_micros() as u64);
        (self.sampled_us, self.now_us) = (now, now);
        passed
    }

    #[cfg(test)]
    pub(super) fn set(&mut self, now: u64) {
        self.now = now;
    }
}
