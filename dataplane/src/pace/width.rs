//! How many regions a reactor rebuilds at a time, and at which rate at least.
//!
//! Owners do not see each other's requests, so their resyncs add up on a disk. The reactors of a cluster therefore share
//! [`DISK_RESYNCS`] for each disk, in proportion to what each has left. They then also end at about the same time.
//!
//! All of them may still need the same disk, as when it returns. An owner would abandon it after a few seconds without an answer. So a
//! reactor begins with one resync, takes another for each that ends, and halves their number while a disk is silent.

use super::{FLOOR, RESYNCS_MAX, RESYNCS_USUAL, Tick};

/// The resyncs of all reactors, for each disk of the cluster.
const DISK_RESYNCS: f32 = 4.0;
/// The same for the least rate, bytes per second. It keeps a hard disk busy for a fiftieth of its time.
const DISK_FLOOR: u64 = 1 << 20;
/// Beyond [`RESYNCS_USUAL`], a reactor has as many resyncs as end within this time, milliseconds. That bounds the queue at a slow link.
/// The backlogs are averaged over the same time.
const PERIOD_MS: f32 = 500.0;
/// A disk that has not answered for so long has too long a queue.
const SILENT_MS: u64 = 500;
/// A reactor that had only one resync then has none for so long.
const PAUSE_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct Width {
    /// Sums that decay.
    own: f32,
    pooled: f32,
    ended: f32,
    /// The resyncs that it has earned besides the first, and until when their number neither falls nor rises.
    earned: u16,
    held_until: u64,
    paused_until: u64,
}

impl Width {
    /// Adds what has happened in so many milliseconds, with the backlog that this reactor and that all have counted. Returns the resyncs
    /// for the next tick.
    pub(super) fn tick(&mut self, ms: u64, (own, pooled): (u64, u64), tick: &Tick) -> u16 {
        let kept = PERIOD_MS / (PERIOD_MS + ms as f32);
        self.own = (self.own + own as f32) * kept;
        self.pooled = (self.pooled + pooled as f32) * kept;
        self.ended = (self.ended + tick.ended as f32) * kept;
        if tick.silence >= SILENT_MS && tick.now >= self.held_until {
            if self.earned == 0 {
                self.paused_until = tick.now + PAUSE_MS;
            }
            (self.earned, self.held_until) = (self.earned / 2, tick.now + SILENT_MS);
        } else if tick.now >= self.held_until.max(self.paused_until) {
            self.earned = self
                .earned
                .saturating_add(tick.ended.min(RESYNCS_MAX.into()) as u16);
        }
        let share = (self.share() * DISK_RESYNCS * f32::from(tick.disks)).ceil() as u16;
        let most = share.clamp(1, (self.ended as u16).clamp(RESYNCS_USUAL, RESYNCS_MAX));
        self.earned = self.earned.min(most - 1);
        (1 + self.earned) * u16::from(tick.now >= self.paused_until)
    }

    /// This reactor's part of the cluster's backlog.
    fn share(&self) -> f32 {
        (self.own / self.pooled.max(1.0)).min(1.0)
    }

    /// This reactor's part of the rate that guests cannot lower.
    pub(super) fn floor(&self, disks: u16) -> u64 {
        let all = FLOOR.max(DISK_FLOOR * u64::from(disks));
        ((self.share() * all as f32) as u64).clamp(FLOOR / 32, FLOOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resyncs_are_earned_and_a_silent_disk_halves_them_until_none_is_left() {
        let mut width = Width::default();
        let mut tick = |now, ended, silence| {
            let tick = Tick {
                now,
                ended,
                silence,
                disks: 24,
                ..Tick::default()
            };
            width.tick(100, (1, 1), &tick)
        };
        assert_eq!([tick(0, 0, 0), tick(100, 1, 0), tick(200, 3, 0)], [1, 2, 5]);
        let silent = [300, 400, 800, 1_300, 1_800].map(|now| tick(now, 0, SILENT_MS));
        assert_eq!(silent, [3, 3, 2, 1, 0]);
        assert_eq!([tick(3_700, 0, 0), tick(3_800, 0, 0)], [0, 1]);
    }
}
