//! Derives the least pace of background work from its backlog and its deadline.
//!
//! Work is done in *rounds*. A round ends when as much is done as was waiting when it began. Meanwhile regions become *due* at the
//! rate of the backlog divided by the time left. A round aims at a time before its deadline, and from then on all regions are due.

use super::types::{Chore, ChoreStatus};

/// Most regions that are due at once before the aim, so that no burst follows a pause.
const DUE_MAX: f64 = 256.0;

/// What is left of a chore.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Remaining {
    /// The regions that may need work, including those in progress. Its decreases count as progress.
    pub(crate) regions: u64,
    /// An estimate of the resyncs that have yet to begin.
    pub(crate) resyncs: u64,
    /// The work waits for something that has an alert of its own, so the time does not count.
    pub(crate) is_blocked: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deadline {
    /// The ages at which a round should end, and at which it is behind, milliseconds.
    aim: u64,
    limit: u64,
    remaining: Remaining,
    ticked: u64,
    /// The age of the round, and the regions that it has left.
    age: u64,
    round: u64,
    /// The resyncs that should have begun by now.
    due: f64,
    /// The part of a resync that is due at the start.
    phase: f64,
}

impl Deadline {
    pub(crate) fn new(chore: Chore, limit: u64) -> Self {
        let aim = match chore {
            Chore::Scrub => limit - limit / 14,
            // What arrives during one round is done in the next.
            _ => limit / 2,
        };
        Deadline {
            aim,
            limit,
            ..Deadline::default()
        }
    }

    /// Shifts the times by a volume's number, so that equal volumes do not all wake at once.
    pub(crate) fn staggered(self, number: u32) -> Self {
        let phase = (f64::from(number.saturating_sub(1)) * 0.618).fract();
        Deadline { phase, ..self }
    }

    /// Advances the time by any step.
    pub(crate) fn tick(&mut self, now: u64, remaining: Remaining) {
        let passed = now - std::mem::replace(&mut self.ticked, now);
        let before = std::mem::replace(&mut self.remaining, remaining);
        if before.regions == 0 || remaining.regions == 0 {
            (self.age, self.round, self.due) = (0, remaining.regions, self.phase);
            return;
        }
        let (resyncs, time_left) = (remaining.resyncs as f64, self.aim.saturating_sub(self.age));
        self.due = match passed < time_left {
            true => (self.due + (resyncs - self.due) * passed as f64 / time_left as f64)
                .min(resyncs)
                .min(DUE_MAX),
            false => resyncs,
        };
        self.age += if before.is_blocked { 0 } else { passed };
        self.round = self
            .round
            .saturating_sub(before.regions.saturating_sub(remaining.regions));
        if self.round == 0 {
            // The next round inherits the delay, so that a backlog that keeps growing stays behind.
            (self.age, self.round) = (self.age.saturating_sub(self.aim), remaining.regions);
        }
    }

    pub(crate) fn is_due(&self) -> bool {
        self.due >= 1.0
    }

    /// Notes that a resync has begun, due or not.
    pub(crate) fn begin(&mut self) {
        self.due = (self.due - 1.0).max(0.0);
        self.remaining.resyncs = self.remaining.resyncs.saturating_sub(1);
    }

    /// When the next resync is due, or at once if the backlog is not known yet.
    pub(crate) fn due_ms(&self) -> u64 {
        if self.remaining.regions == 0 {
            return self.ticked;
        }
        let share = (1.0 - self.due).max(0.0) / (self.remaining.resyncs as f64 - self.due).max(1.0);
        self.ticked + (share * self.aim.saturating_sub(self.age) as f64).ceil() as u64
    }

    pub(crate) fn status(&self) -> ChoreStatus {
        ChoreStatus {
            regions: self.remaining.regions,
            ms_left: self.limit.saturating_sub(self.age),
            is_hurried: self.age > self.aim,
            is_behind: self.age > self.limit,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticks at which a chore with a deadline of 1,000 ticks is behind, and the most regions that were begun at one.
    fn run(arrivals: impl Fn(u64) -> u64, capacity: u64) -> (Vec<u64>, u64) {
        let mut deadline = Deadline::new(Chore::Merge, 1_000);
        let (mut regions, mut behind, mut most) = (0, Vec::new(), 0);
        for now in 0..20_000 {
            regions += arrivals(now);
            deadline.tick(
                now,
                Remaining {
                    regions,
                    resyncs: regions,
                    is_blocked: false,
                },
            );
            let mut begun = 0;
            while begun < capacity && deadline.is_due() {
                deadline.begin();
                begun += 1;
            }
            (regions, most) = (regions - begun, most.max(begun));
            behind.extend(deadline.status().is_behind.then_some(now));
        }
        (behind, most)
    }

    #[test]
    fn equal_volumes_are_due_at_different_times() {
        let times = std::collections::BTreeSet::from_iter((1..=100).map(|number| {
            let mut deadline = Deadline::new(Chore::Scrub, 1 << 30).staggered(number);
            deadline.tick(
                0,
                Remaining {
                    regions: 64,
                    resyncs: 64,
                    is_blocked: false,
                },
            );
            deadline.due_ms()
        }));
        assert_eq!(times.len(), 100);
    }

    #[test]
    fn the_pace_follows_the_backlog() {
        for rate in [2, 50] {
            let (behind, most) = run(|now| if now % 1_000 == 0 { 500 * rate } else { 0 }, 1_000);
            assert!(behind.is_empty() && (rate..=rate + 1).contains(&most), "{most}");
        }
    }

    #[test]
    fn endless_work_is_behind_only_if_it_outgrows_the_disks_and_then_stays_so() {
        let arrivals = |now| if now % 20 == 0 { 200 } else { 0 };
        assert_eq!(run(arrivals, 13).0, [0; 0]);
        let (behind, _) = run(arrivals, 7);
        assert!(behind.ends_with(&Vec::from_iter(6_000..20_000)));
    }
}
