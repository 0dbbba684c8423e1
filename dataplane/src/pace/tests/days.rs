//! Days of background work on a large node, in virtual time.
//!
//! The deadlines, the pacer and the turns are the real ones, at the real ticks. Volumes are numbers of regions, and a region costs
//! the disks a fixed time. All nodes of the cluster are alike, so one node's disks do the work for both copies of its volumes.
//!
//! One reactor owns all volumes. Guests and backups take a part of the disks' time, and the guests always find their requests slow,
//! so the pacer stays at its floor.

use super::super::*;
use super::TICK_MS;
use crate::mirror::deadline::{Deadline, Remaining};
use crate::mirror::{Chore, Limits};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
const SCRUB_MS: u64 = 14 * DAY;
const MIB: u64 = 1 << 20;
const VOLUMES: usize = 4;
/// The regions of each volume, and how many MiB of it change in a day.
const REGIONS: u64 = 20 * MIB / VOLUMES as u64;
const CHANGE: u64 = REGIONS / 50;
const GUESTS: f64 = 0.25;
/// The round trips of a resync, microseconds.
const NETWORK_US: f64 = 1_000.0;

/// A modelled device of `benches/README.md`, in microseconds. A write includes the seek that its flush pays for.
struct Device {
    read: f64,
    write: f64,
    flush: f64,
    block: f64,
    lanes: f64,
}

const NVME: Device = Device {
    read: 80.0,
    write: 20.0,
    flush: 0.0,
    block: 1.0,
    lanes: 64.0,
};
const HDD: Device = Device {
    read: 8_000.0,
    write: 4_200.0,
    flush: 4_000.0,
    block: 20.0,
    lanes: 1.0,
};

impl Device {
    fn time(&self, [reads, writes, flushes, blocks]: [f64; 4]) -> f64 {
        reads * self.read + writes * self.write + flushes * self.flush + blocks * self.block
    }
}

/// Reads, writes, flushes and blocks, for all copies. A region lies in five runs. The coding is at the limits of
/// `tests/tests/sim/upkeep.rs`, and seeks for every operation.
const READ_MIB: [f64; 4] = [5.0, 0.0, 0.0, 256.0];
const REBUILD_MIB: [f64; 4] = [5.0, 11.0, 1.5, 517.0];
const CODE_MIB: [f64; 4] = [40.0, 58.0, 2.0, 2_500.0];

/// The same for the merge of an extent that was changed in runs of so many blocks, and what it costs an allowance.
/// `tests/tests/sim/node_deadlines.rs` checks these counts.
fn merge_extent(run: u64) -> ([f64; 4], f64) {
    match run {
        1 => ([1.1, 4.6, 0.1, 9.0], 32_768.0),
        16 => ([0.0, 3.2, 2.0, 34.0], 131_072.0),
        _ => ([0.0, 2.4, 0.3, 34.0], 131_072.0),
    }
}

struct Volume {
    deadlines: [Deadline; 4],
    waiting: [u64; 4],
    working: [u64; 4],
    /// When each backlog was last empty.
    emptied: [u64; 4],
    turn: usize,
}

impl Volume {
    fn new() -> Self {
        Volume {
            deadlines: Chore::ALL.map(|chore| match chore {
                Chore::Scrub => Deadline::new(chore, SCRUB_MS),
                _ => Deadline::new(chore, Limits::default().deadline_ms),
            }),
            waiting: [0, 0, 0, REGIONS],
            working: [0; 4],
            emptied: [0; 4],
            turn: 0,
        }
    }

    /// Ticks the deadlines, and notes how long each backlog has lasted.
    fn tick(&mut self, now: u64, outcome: &mut Outcome) {
        for chore in 0..4 {
            let (resyncs, is_blocked) = (self.waiting[chore], self.is_blocked(chore));
            let regions = resyncs + self.working[chore];
            self.deadlines[chore].tick(
                now,
                Remaining {
                    regions,
                    resyncs,
                    is_blocked,
                },
            );
            if regions == 0 {
                self.emptied[chore] = now;
            } else if now.is_multiple_of(60_000) {
                outcome.hours[chore] = outcome.hours[chore].max((now - self.emptied[chore]) / HOUR);
                outcome.was_behind[chore] |= self.deadlines[chore].status().is_behind;
            }
        }
    }

    fn is_due(&self, chore: usize) -> bool {
        self.deadlines[chore].is_due() && !self.is_blocked(chore)
    }

    fn is_blocked(&self, chore: usize) -> bool {
        self.waiting[Chore::Rebuild as usize] > 0 && matches!(Chore::ALL[chore], Chore::Merge | Chore::Code)
    }

    /// The chore that an allowance goes to.
    fn backlog(&self) -> Option<usize> {
        (0..Chore::Scrub as usize).find(|&chore| self.waiting[chore] > 0)
    }

    fn resyncs(&self) -> u16 {
        self.working.iter().sum::<u64>() as u16
    }
}

struct Node {
    device: Device,
    disks: u64,
    /// Guests change runs of so many blocks, evenly spread.
    run: u64,
    /// Otherwise all work has the fixed floor of a rebuild, and nothing else.
    has_deadlines: bool,
}

#[derive(Debug, Default)]
struct Outcome {
    /// For each chore, the longest time for which a volume had a backlog.
    hours: [u64; 4],
    was_behind: [bool; 4],
    /// How long the scrub takes at its pace so far.
    scrub_days: f64,
    /// The part of the disks' time that the chores took.
    load: f64,
}

impl Node {
    /// For each chore: the time that a region costs the disks, and the bytes that it costs an allowance. A changed region has so many
    /// changed extents.
    fn costs(&self, extents: f64) -> [(f64, u64); 4] {
        let device = &self.device;
        let (merge, merge_bytes) = merge_extent(self.run);
        [
            (device.time(REBUILD_MIB), MIB),
            (extents * device.time(merge), (extents * merge_bytes) as u64),
            (device.time(CODE_MIB), 5 * MIB),
            (2.0 * device.time(READ_MIB), 0),
        ]
    }

    /// Each night a backup deletes a snapshot of every volume, and a day's change turns cold in the first one, which is coded. On
    /// the second day a disk of one of three nodes fails.
    fn live(&self, days: u64) -> Outcome {
        let device = &self.device;
        let runs = CHANGE * 256 / self.run;
        let (changed, blocks) = (runs.min(REGIONS), self.run.min(16));
        let extents = (CHANGE * 256 / blocks) as f64 / changed as f64;
        let costs = self.costs(extents);
        let lanes = self.disks as f64 * device.lanes;
        let backups = (VOLUMES as u64 * changed) as f64 * device.time(READ_MIB) / (lanes * 1e3 * DAY as f64);
        let free = 1.0 - GUESTS - backups.min(0.5);
        let mut volumes = [(); VOLUMES].map(|()| Volume::new());
        let (pressure, mut pacer, mut turns) = (Pressure::default(), Pacer::default(), DueTurns::default());
        // Volume, chore, and the time that the resync still needs.
        let mut resyncs: Vec<(usize, usize, f64)> = Vec::new();
        let (mut outcome, mut spent, mut due) = (Outcome::default(), 0, Vec::new());
        for now in (0..days * DAY).step_by(TICK_MS as usize) {
            due.clear();
            for (v, volume) in volumes.iter_mut().enumerate() {
                if now % DAY == 0 {
                    volume.waiting[Chore::Merge as usize] += changed;
                    volume.waiting[Chore::Code as usize] += if v == 0 { CHANGE } else { 0 };
                } else if now == DAY + 14 * HOUR {
                    volume.waiting[Chore::Rebuild as usize] = 2 * REGIONS / (3 * self.disks);
                }
                volume.tick(now, &mut outcome);
                if self.has_deadlines && (0..4).any(|chore| volume.is_due(chore)) {
                    due.push(VolumeIndex(v as u16));
                }
            }
            let first = (0..VOLUMES)
                .filter_map(|v| Some((volumes[v].backlog()?, v)))
                .min();
            let is_rebuilding = first.is_some_and(|(chore, _)| chore == Chore::Rebuild as usize);
            let tick = Tick {
                now,
                second: now / 1_000 % 60,
                counts: Counts {
                    requests: 100,
                    slow: 20,
                    ..Counts::default()
                },
                spent: std::mem::take(&mut spent),
                has_backlog: first.is_some(),
                only_sweeps: self.has_deadlines && !is_rebuilding,
                ..Tick::default()
            };
            let allowance = pacer.tick(&pressure, tick);
            let mut granted = [0; VOLUMES];
            for (VolumeIndex(v), more) in
                turns.grant(&mut due, resyncs.len() as u16, self.disks as u16, allowance)
            {
                granted[usize::from(v)] = volumes[usize::from(v)].resyncs() + more;
            }
            let mut us = 1e3 * TICK_MS as f64;
            while us > 0.0 {
                for (v, volume) in volumes.iter_mut().enumerate() {
                    loop {
                        let mut turn = (1..=4).map(|ahead| (volume.turn + ahead) % 4);
                        let chore = if volume.resyncs() < granted[v]
                            && let Some(chore) = turn.find(|&chore| volume.is_due(chore))
                        {
                            volume.turn = chore;
                            chore
                        } else if first.is_some_and(|(_, first)| first == v)
                            && volume.resyncs() < allowance.resyncs
                            && spent < allowance.bytes
                            && let Some(chore) = volume.backlog()
                        {
                            chore
                        } else {
                            break;
                        };
                        volume.deadlines[chore].begin();
                        volume.waiting[chore] -= 1;
                        volume.working[chore] += 1;
                        let (time, bytes) = costs[chore];
                        spent += if is_rebuilding && chore != Chore::Rebuild as usize {
                            0
                        } else {
                            bytes
                        };
                        outcome.load += time / (lanes * 1e3 * (days * DAY) as f64);
                        resyncs.push((v, chore, time / 2.0 + NETWORK_US));
                    }
                }
                us -= advance(&mut resyncs, &mut volumes, us, free, lanes);
            }
        }
        let unscrubbed = volumes
            .iter()
            .map(|volume| volume.waiting[Chore::Scrub as usize])
            .max()
            .unwrap();
        outcome.scrub_days = (days * REGIONS) as f64 / (REGIONS - unscrubbed) as f64;
        println!(
            "{} disks, runs of {} blocks: backups {backups:.3}, {outcome:?}",
            self.disks, self.run
        );
        outcome
    }
}

/// Lets the resyncs work until one ends, or for `us`, on the `free` part of so many lanes. Returns the time that has passed.
fn advance(
    resyncs: &mut Vec<(usize, usize, f64)>,
    volumes: &mut [Volume],
    us: f64,
    free: f64,
    lanes: f64,
) -> f64 {
    // A resync keeps one lane of two disks busy, and may meet other resyncs there.
    let speed = free / (1.0 + 2.0 * resyncs.len().saturating_sub(1) as f64 / lanes);
    let step = resyncs.iter().map(|resync| resync.2 / speed).fold(us, f64::min);

    resyncs.retain_mut(|(v, chore, time)| {
        *time -= step * speed;
        volumes[*v].working[*chore] -= u64::from(*time < 1.0);
        *time >= 1.0
    });
    step
}

impl Outcome {
    fn is_in_time(&self) -> bool {
        self.was_behind == [false; 4] && self.scrub_days < 13.1
    }
    fn longest_hours(&self) -> u64 {
        *self.hours[..Chore::Scrub as usize].iter().max().unwrap()
    }
}

fn node(device: Device, disks: u64, run: u64) -> Node {
    Node {
        device,
        disks,
        run,
        has_deadlines: true,
    }
}

#[test]
fn nvme_catches_up_with_scattered_blocks() {
    let outcome = node(NVME, 8, 1).live(3);
    // The third night's work waits two hours for the rebuild.
    assert!(outcome.is_in_time() && outcome.longest_hours() <= 12 + 2);
}

#[test]
fn at_a_fixed_floor_even_nvme_falls_behind() {
    let fixed = Node {
        has_deadlines: false,
        ..node(NVME, 8, 1)
    };
    assert_eq!(fixed.live(2).was_behind, [false, true, true, false]);
}

#[test]
fn twelve_hard_disks_catch_up_with_whole_mib() {
    let outcome = node(HDD, 12, 256).live(3);
    assert!(outcome.is_in_time() && outcome.longest_hours() < 16);
}

#[test]
fn sixteen_hard_disks_keep_the_deadlines_with_scattered_extents() {
    assert!(node(HDD, 16, 16).live(3).is_in_time());
}

#[test]
fn hard_disks_fall_behind_scattered_blocks_and_say_so() {
    assert_eq!(node(HDD, 12, 1).live(2).was_behind, [false, true, true, false]);
}
