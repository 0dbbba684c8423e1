//! Paces rebuilds by the latency of guests (sans-I/O).
//!
//! Each volume learns the p99 of its requests while nothing is copied: its [`Baseline`]. While anything is copied, its
//! requests are counted, and those that take much longer than that. The counts of all volumes on all nodes are pooled
//! ([`Pressure`]), because volumes are striped over all disks and so share them. Each reactor's [`Pacer`] lowers its rate
//! while more than one request in a hundred is slow, and raises it otherwise. Without guests there is no limit, and for a rebuild none beside idle
//! guests either.
//!
//! No capacity of a disk or link is assumed. A floor keeps guests from stopping a rebuild.
//!
//! Sweeps can wait, so they have a lower floor and may make fewer requests slow. While any disk is short of space, or something
//! waits for a sweep, they are paced like rebuilds.
//!
//! These floors are fixed. A large backlog has a higher one, which follows from its deadline: the regions that are due by it begin
//! whatever the rate is, and [`DueTurns`] only limits how many run at a time.

mod reactor;
mod shares;
mod width;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub use reactor::{Facts, Pacing, Volumes};
#[cfg(test)]
pub(crate) use shares::Shares;

use crate::ids::VolumeIndex;
use crate::mirror::{Allowance, RESYNCS_USUAL};

/// A request is slow if it takes this many times the baseline, plus [`SLACK_US`]. That leaves room below 1.5.
const SLOW: f32 = 1.3;
/// Differences that no guest notices, microseconds.
const SLACK_US: f32 = 20.0;
/// A request with a lower baseline is quick: waiting for the transfer of a region would make it slow.
const QUICK_US: f32 = 3_000.0;
/// Requests from which a baseline is learned in large steps. They are not counted.
const FIRST_REQUESTS: u32 = 2048;

/// A request uses up so many microseconds of its guest's time, and twice its latency. The guest is *idle* until it has used
/// [`IDLE_BURST_US`] more than has passed. So it may make 20 requests a second, or wait for half of the time, or have a burst of dozens.
const REQUEST_US: u64 = 50_000;
const IDLE_BURST_US: u64 = 3_000_000;

/// The rate of rebuilds that guests cannot lower, and the highest one beside guests, bytes per second. Reactors that rebuild at the
/// same time share the first (`width`).
pub const FLOOR: u64 = 32 << 20;
const CEILING: u64 = 4 << 30;
/// A debt of this many bytes is never forgiven. It is about what one region costs.
const DEBT: i64 = 4 << 20;
/// Most regions at a time. Each takes about 1 MiB of memory. Beside guests it is one, and another for each `RESYNC_RATE`.
const RESYNCS_MAX: u16 = 128;
const RESYNC_RATE: u64 = 128 << 20;
/// The allowance without guests, except for rebuilds (`width`).
pub const UNPACED: Allowance = Allowance {
    resyncs: RESYNCS_USUAL,
    bytes: u64::MAX,
};
/// Further ones while the rate is not used up, as when the round trips of a region are slow.
const EXTRA_RESYNCS: u64 = 3;
/// Due regions at a time, or one for each disk of the reactor if that is more. This is all that protects guests from
/// work that the disks cannot finish in time.
const DUE_RESYNCS: u16 = 4;
/// Guests count as active, and copying as going on, for this long after the last sign of it, milliseconds.
const HOLD_MS: u64 = 1_000;
/// The first counts of other nodes arrive within this time. Until then there may be guests.
const FIRST_COUNTS_MS: u64 = 600;
/// The rate is changed after the first time if enough requests were counted, else after the second.
const STEP_MS: (u64, u64) = (250, 2_000);
const ENOUGH_REQUESTS: u64 = 200;
/// Beside guests, copying rests for the first seconds of each minute, so that baselines follow changes of the load. The
/// minute is that of the wall clock, which is about the same on all nodes.
const REST_S: u64 = 3;
/// After a rest, copying waits this long, so that other nodes hear of it first. They measure their guests' usual latency
/// while nothing is copied, and must not count requests that the copying slows down.
const ANNOUNCE_MS: u64 = 500;

/// How hard a kind of work may press on guests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Urgency {
    /// The rate that guests cannot lower. The first rate is twice that.
    floor: u64,
    /// One of so many requests may be slow.
    one_in: u64,
}

const URGENT: Urgency = Urgency {
    floor: FLOOR,
    one_in: 100,
};
const PATIENT: Urgency = Urgency {
    floor: 256 << 10,
    one_in: 300,
};

/// An estimate of the 99th percentile of latencies. It goes up by a step for each longer request, and down by a 99th of that
/// for each other one.
#[derive(Clone, Copy, Debug)]
pub struct Baseline {
    us: f32,
    requests: u32,
}

impl Default for Baseline {
    fn default() -> Self {
        Baseline {
            us: 1_000.0,
            requests: 0,
        }
    }
}

impl Baseline {
    /// Takes the latency of a request, and returns whether it was slow. It is learned from unless anything `is_copied`.
    #[inline]
    pub fn is_slow(&mut self, us: u64, is_copied: bool) -> bool {
        let (us, is_new) = (us as f32, self.requests < FIRST_REQUESTS);
        if is_copied && !is_new {
            return us > self.us * SLOW + SLACK_US;
        }
        self.requests += u32::from(is_new);
        let step = if is_new { 1.0 / 4.0 } else { 1.0 / 32.0 };
        self.us = (self.us * (1.0 + if us > self.us { step } else { -step / 99.0 })).max(1.0);
        false
    }
}

/// What a reactor knows of a volume's guest.
#[derive(Clone, Copy, Debug, Default)]
pub struct Guest {
    /// Of reads, and of writes.
    baselines: [Baseline; 2],
    /// Until when its requests have used up its time.
    used_until: u64,
}

impl Guest {
    /// Counts a request that has ended: when, after how many microseconds, and whether it is a write.
    #[inline]
    pub fn count(&mut self, (now_us, us, is_write): (u64, u64, bool), is_copied: bool, counts: &mut Counts) {
        self.used_until = (self.used_until.max(now_us) + REQUEST_US + 2 * us).min(now_us + 2 * IDLE_BURST_US);
        counts.requests += 1;
        counts.idle += u64::from(self.used_until < now_us + IDLE_BURST_US);
        let baseline = &mut self.baselines[usize::from(is_write)];
        counts.slow += u64::from(baseline.is_slow(us, is_copied));
        counts.quick += u64::from(baseline.us < QUICK_US);
    }
}

/// Numbers of guest requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Counts {
    /// All reads and writes.
    pub requests: u64,
    /// Those that were slow.
    pub slow: u64,
    /// Ticks at which a disk was short of space.
    #[serde(default)]
    pub tight: u64,
    /// The requests of idle guests.
    #[serde(default)]
    pub idle: u64,
    /// The requests whose baseline is short.
    #[serde(default)]
    pub quick: u64,
    /// What reactors had left to rebuild, times the milliseconds for which they had it.
    #[serde(default)]
    pub backlog: u64,
}

impl Counts {
    fn list(self) -> [u64; 6] {
        [
            self.requests,
            self.slow,
            self.tight,
            self.idle,
            self.quick,
            self.backlog,
        ]
    }

    fn of([requests, slow, tight, idle, quick, backlog]: [u64; 6]) -> Self {
        Counts {
            requests,
            slow,
            tight,
            idle,
            quick,
            backlog,
        }
    }

    /// What was counted since `earlier`. Nothing, if the counting has begun anew.
    pub fn since(self, earlier: Counts) -> Counts {
        Counts::of(std::array::from_fn(|n| {
            self.list()[n].saturating_sub(earlier.list()[n])
        }))
    }
}

#[derive(Debug, Default)]
struct SharedCounts([AtomicU64; 6]);

impl SharedCounts {
    fn add(&self, counts: Counts) {
        for (sum, count) in self.0.iter().zip(counts.list()) {
            sum.fetch_add(count, Ordering::Relaxed);
        }
    }

    fn get(&self) -> Counts {
        Counts::of(self.0.each_ref().map(|count| count.load(Ordering::Relaxed)))
    }
}

/// The counts of a node's reactors, and of other nodes. All are hints that only grow, so no memory order is needed.
#[derive(Debug, Default)]
pub struct Pressure {
    /// Which kinds of volumes are in use.
    pub neighbours: crate::gate::Neighbours,
    /// Whether snapshots stay on full disks, so that stores have to spare room for the volumes that have none.
    pub keeps_snapshots: AtomicBool,
    here: SharedCounts,
    pooled: SharedCounts,
    /// These grow while a reactor of this node copies, and while any reactor of the cluster does.
    copies_here: AtomicU64,
    copies: AtomicU64,
}

impl Pressure {
    /// A number that grows while this node copies. Meanwhile the caller should pass on what other nodes
    /// [report](Pressure::report), several times a second.
    pub fn copies_here(&self) -> u64 {
        self.copies_here.load(Ordering::Relaxed)
    }

    /// The counts of this node's guests, for another node that is copying.
    pub fn report(&self) -> Counts {
        self.copies.fetch_add(1, Ordering::Relaxed);
        self.here.get()
    }

    /// Adds counts of another node.
    pub fn add_remote(&self, counts: Counts) {
        self.pooled.add(counts);
    }
}

/// What has happened on a reactor since its last tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tick {
    /// The reactor's time, milliseconds.
    pub now: u64,
    /// The second of the wall clock's minute.
    pub second: u64,
    /// The requests of its guests.
    pub counts: Counts,
    /// Bytes that it has copied.
    pub spent: u64,
    /// Whether it has more to copy.
    pub has_backlog: bool,
    /// Whether all of that is sweeping that can wait.
    pub only_sweeps: bool,
    /// What it has left to rebuild, weighted by the risk. Only its ratio to that of other reactors matters.
    pub to_rebuild: u64,
    /// Its resyncs that have ended.
    pub ended: u32,
    /// The longest time for which a disk has not answered a volume with resyncs, milliseconds.
    pub silence: u64,
    /// The disks that its volumes use.
    pub disks: u16,
}

/// The rate at which one reactor copies.
#[derive(Debug, Default)]
pub struct Pacer {
    /// Bytes per second beside guests. Zero while there is nothing to copy.
    rate: u64,
    /// The rate has never been too high, so it doubles.
    is_starting: bool,
    /// Bytes that may be copied now. A region is not divided, so this may be a debt.
    balance: i64,
    ticked: u64,
    /// The time and the pooled counts at the last change of the rate, and the bytes copied since.
    step: (u64, Counts, u64),
    /// The pooled counts at the last tick, and until when guests count as active.
    seen: Counts,
    guests_until: u64,
    are_quick: bool,
    width: width::Width,
    /// The last value seen of the signs of copying, with the time until which it counts.
    copies: (u64, u64),
    /// The same for the signs that a disk is short of space. Work that is urgent by itself extends the time, too.
    urgent: (u64, u64),
    is_patient: bool,
    backlog_until: u64,
    /// When copying resumes after a rest.
    resumes: u64,
}

impl Pacer {
    /// Whether anything was being copied in the cluster at the last tick.
    #[inline]
    pub fn is_copied(&self) -> bool {
        self.ticked < self.copies.1
    }

    /// Whether there are guests that the transfer of a whole region would slow down.
    pub fn is_gentle(&self) -> bool {
        self.are_quick && self.ticked < self.guests_until
    }

    /// Whether guests hold the rate down.
    pub fn is_yielding(&self) -> bool {
        self.rate > 0 && !self.is_starting && self.ticked < self.guests_until
    }

    /// Returns what the reactor may copy until its next tick.
    pub fn tick(&mut self, pressure: &Pressure, tick: Tick) -> Allowance {
        let Tick { now, spent, .. } = tick;
        let passed = now - std::mem::replace(&mut self.ticked, now);
        let counts = Counts {
            backlog: tick.to_rebuild * passed.min(100),
            ..tick.counts
        };
        if counts != Counts::default() {
            pressure.here.add(counts);
            pressure.pooled.add(counts);
        }
        let pooled = pressure.pooled.get();
        let new = pooled.since(std::mem::replace(&mut self.seen, pooled));
        let width = self.width.tick(passed, (counts.backlog, new.backlog), &tick);
        // Only work that can wait yields to idle guests.
        let is_rebuild = tick.to_rebuild > 0;
        if new.requests > if is_rebuild { new.idle } else { 0 } {
            self.guests_until = self.guests_until.max(now + HOLD_MS);
            self.are_quick = 2 * new.quick > new.requests;
        }
        self.are_quick &= now < self.guests_until;
        let hold = |seen: &mut (u64, u64), value| {
            if seen.0 != value {
                *seen = (value, now + HOLD_MS);
            }
        };
        hold(&mut self.urgent, pooled.tight);
        hold(&mut self.copies, pressure.copies.load(Ordering::Relaxed));
        if !tick.has_backlog {
            // A rebuild has short gaps, as when it waits for a commit.
            self.rate *= u64::from(now < self.backlog_until);
            return Allowance::default();
        }
        self.backlog_until = now + HOLD_MS;
        if !tick.only_sweeps {
            self.urgent.1 = self.urgent.1.max(now + HOLD_MS);
        }
        let is_patient = now >= self.urgent.1;
        let mut urgency = if is_patient { PATIENT } else { URGENT };
        if is_rebuild {
            urgency.floor = self.width.floor(tick.disks);
        }
        let is_first = self.rate == 0;
        if std::mem::replace(&mut self.is_patient, is_patient) != is_patient || is_first {
            (self.rate, self.is_starting) = (2 * urgency.floor, true);
            (self.balance, self.step) = (0, (now, pooled, 0));
        }
        // A rate that guests have never lowered needs no new baseline.
        if tick.second < REST_S && now < self.guests_until && (!self.is_starting || is_patient) {
            // Other nodes report nothing meanwhile.
            if !is_patient {
                self.urgent.1 = now + ANNOUNCE_MS + HOLD_MS;
            }
            (self.guests_until, self.resumes) = (now + ANNOUNCE_MS + HOLD_MS, now + ANNOUNCE_MS);
            return Allowance::default();
        }
        pressure.copies_here.fetch_add(1, Ordering::Relaxed);
        let copies = pressure.copies.fetch_add(1, Ordering::Relaxed) + 1;
        hold(&mut self.copies, copies);
        if now < self.resumes {
            self.step = (now, pooled, 0);
            return Allowance::default();
        }
        if is_first {
            self.guests_until = self.guests_until.max(now + FIRST_COUNTS_MS);
        }
        let most = if is_rebuild { width } else { RESYNCS_USUAL };
        if now >= self.guests_until {
            (self.balance, self.step) = (0, (now, pooled, 0));
            return Allowance {
                resyncs: most,
                ..UNPACED
            };
        }
        self.step.2 += spent;
        self.change_rate(now, pooled, urgency);
        // Neither savings nor debts last long: the first would be a burst, the second a pause.
        let (earned, rate) = ((self.rate * passed.min(100) / 1_000) as i64, self.rate as i64);
        self.balance = (self.balance - spent as i64 + earned).clamp(-DEBT.max(rate / 2), rate / 10);
        let extra = if self.balance == rate / 10 {
            EXTRA_RESYNCS
        } else {
            0
        };
        Allowance {
            resyncs: (1 + extra + self.rate / RESYNC_RATE).min(most.into()) as u16,
            bytes: self.balance.max(0) as u64,
        }
    }

    fn change_rate(&mut self, now: u64, pooled: Counts, urgency: Urgency) {
        let (since, earlier, spent) = self.step;
        let (Counts { requests, slow, .. }, ms) = (pooled.since(earlier), now - since);
        // At a low rate a step must last until a region was copied and paid for, or it would see no slow request.
        // A longer debt comes from work that is due by its deadline.
        let is_paying = self.balance < 0 && ms <= DEBT as u64 * 1_000 / urgency.floor;
        if self.is_patient && (spent == 0 || is_paying) {
            return;
        }
        if ms < STEP_MS.0 || requests < ENOUGH_REQUESTS && ms < STEP_MS.1 {
            return;
        }
        self.step = (now, pooled, 0);
        // A count that chance explains changes nothing. Otherwise chance alone would keep the rate at the floor.
        let allowed = requests / urgency.one_in;
        if slow > allowed + allowed.max(1).isqrt() {
            let reached = self.rate.min(spent * 1_000 / ms);
            self.rate = if slow > 10 * allowed.max(1) {
                reached / 4
            } else {
                reached * 7 / 10
            };
            self.is_starting = false;
        } else if slow <= allowed {
            self.rate += if self.is_starting {
                self.rate
            } else {
                self.rate / 16
            };
        }
        self.rate = self.rate.clamp(urgency.floor, CEILING);
    }
}

/// Shares a reactor's resyncs for due regions among its volumes, in turns.
#[derive(Debug, Default)]
pub struct DueTurns {
    /// The volume that had the last turn.
    last: Option<VolumeIndex>,
}

impl DueTurns {
    /// Which of the `due` volumes get how many further resyncs, while `working` ones are in progress on a reactor with so many `disks`.
    pub fn grant<'a>(
        &mut self,
        due: &'a mut [VolumeIndex],
        working: u16,
        disks: u16,
        allowance: Allowance,
    ) -> impl Iterator<Item = (VolumeIndex, u16)> + use<'a> {
        let most = disks.max(DUE_RESYNCS);
        let resyncs = (most + allowance.resyncs).saturating_sub(working).min(most);
        due.sort_unstable();
        due.rotate_left(due.partition_point(|&index| Some(index) <= self.last));
        let chosen = &due[..due.len().min(resyncs.into())];
        self.last = chosen.last().copied().or(self.last);
        let count = chosen.len() as u16;
        chosen
            .iter()
            .zip(resyncs..)
            .map(move |(&index, rounded)| (index, rounded / count))
    }
}

#[cfg(test)]
mod tests;
