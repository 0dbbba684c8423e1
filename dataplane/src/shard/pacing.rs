//! Feeds the reactor's [`Pacer`], and shares its allowance among the volumes that have something to copy.
//!
//! The most urgent volumes get it, and among equals the same ones until they are done. So few volumes hold memory for
//! copies at a time. Only sweeps take turns. Regions that are due by a deadline need no allowance.

use std::sync::Arc;
use std::time::SystemTime;

use crate::frontend::Kind;
use crate::ids::{VOLUMES_MAX, VolumeIndex};
use crate::mirror::{Allowance, Backlog, SHORT_OF_SPACE};
use crate::pace::{Counts, DueTurns, Pacer, Pressure, Tick, UNPACED};

use super::Shard;

/// Volumes that sweep take turns of this length. A sweep may take days, or wait for a chunk that is unavailable.
const SWEEP_TURN_MS: u64 = 10_000;

pub(super) struct Pacing {
    pacer: Pacer,
    pub(super) pressure: Arc<Pressure>,
    /// Requests since the last tick.
    counts: Counts,
    /// The volumes that had a backlog at the last tick, and those that got a part of the allowance.
    waiting: Vec<(Backlog, VolumeIndex)>,
    allowed: Vec<VolumeIndex>,
    /// Those that had due regions, and whether any of them still has.
    due: Vec<VolumeIndex>,
    is_due_left: bool,
    turns: DueTurns,
}

impl Pacing {
    pub(super) fn new(pressure: Arc<Pressure>) -> Self {
        Pacing {
            pacer: Pacer::default(),
            pressure,
            counts: Counts::default(),
            waiting: Vec::with_capacity(VOLUMES_MAX),
            allowed: Vec::with_capacity(crate::pace::TASKS_MAX.into()),
            due: Vec::with_capacity(VOLUMES_MAX),
            is_due_left: false,
            turns: DueTurns::default(),
        }
    }

    /// Whether a volume waits for the next tick.
    pub(super) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty() || self.is_due_left
    }
}

/// The volumes that share so many tasks. The writes of `crowded` wait for room.
fn choose(
    waiting: &mut [(Backlog, VolumeIndex)],
    tasks: usize,
    now: u64,
    crowded: Option<VolumeIndex>,
) -> &[(Backlog, VolumeIndex)] {
    let class = |backlog| match backlog {
        Backlog::UrgentSweep => Backlog::Sweep,
        other => other,
    };
    waiting.sort_unstable();
    // A more urgent class shares with no other.
    let first = waiting.first().map(|&(backlog, _)| class(backlog));
    let count = waiting.partition_point(|&(backlog, _)| Some(class(backlog)) == first);
    let equals = &mut waiting[..count];
    if first == Some(Backlog::Sweep) {
        let needy = equals.iter().position(|&(_, index)| Some(index) == crowded);
        equals.rotate_left(needy.unwrap_or((now / SWEEP_TURN_MS) as usize % count));
    }
    &equals[..count.min(tasks)]
}

impl Shard {
    /// Counts a guest's request that has ended.
    #[inline]
    pub(super) fn count_latency(&mut self, index: VolumeIndex, kind: Kind, us: u64) {
        if let (Kind::In | Kind::Out, Some(volume)) = (kind, self.volumes.get_mut(index)) {
            let baseline = &mut volume.baselines[usize::from(kind == Kind::Out)];
            self.pacing.counts.requests += 1;
            self.pacing.counts.slow += u64::from(baseline.is_slow(us, self.pacing.pacer.is_copied()));
        }
    }

    /// Call this before idle volumes are put to sleep: a quiet one is idle at most ticks.
    pub(super) fn tick_gates(&mut self) {
        let period = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / crate::gate::PERIOD_S;
        for &index in self.schedule.awake() {
            if let Some(volume) = self.volumes.get_mut(index) {
                volume
                    .gate
                    .tick(&self.pacing.pressure.neighbours, self.clock.now_us(), period);
            }
        }
    }

    /// Gives out the allowance until the next tick.
    pub(super) fn pace(&mut self) {
        let mut waiting = std::mem::take(&mut self.pacing.waiting);
        waiting.clear();
        let (mut spent, mut spent_beside) = (0, 0);
        let mut crowded = None;
        // A volume that copies, or has something to copy, is awake.
        for &index in self.schedule.awake() {
            if let Some(volume) = self.volumes.get_mut(index) {
                let is_last_copy = volume.mirror.backlog() == Some(Backlog::OneCopy);
                match is_last_copy || self.pacing.allowed.contains(&index) {
                    true => spent += volume.mirror.take_spent(),
                    false => spent_beside += volume.mirror.take_spent(),
                }
                if let Some(backlog) = volume.mirror.backlog() {
                    waiting.push((backlog, index));
                    let waits = volume.mirror.waits_for_room() || volume.mirror.waits_for_coding();
                    crowded = crowded.or(waits.then_some(index));
                }
            }
        }
        let only_sweeps = waiting.iter().all(|(backlog, _)| *backlog == Backlog::Sweep);
        // The due work of other volumes must not use up the rate of more urgent work.
        if only_sweeps && crowded.is_none() {
            spent += spent_beside;
        }
        let is_tight = self
            .local_disks
            .stores()
            .any(|(_, served)| served.store.fill() >= SHORT_OF_SPACE);
        self.pacing.counts.tight = (is_tight || crowded.is_some()).into();
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let tick = Tick {
            now: self.clock.now(),
            second: wall.as_secs() % 60,
            counts: std::mem::take(&mut self.pacing.counts),
            spent,
            has_backlog: !waiting.is_empty(),
            only_sweeps,
        };
        let all = self.pacing.pacer.tick(&self.pacing.pressure, tick);
        let chosen = choose(&mut waiting, all.tasks.into(), tick.now, crowded);
        while let Some(index) = self.pacing.allowed.pop() {
            if !chosen.iter().any(|&(_, other)| other == index) {
                self.with_mirror(index, |mirror, out| mirror.allow(Allowance::default(), out));
            }
        }
        for &(backlog, index) in chosen {
            let part = Allowance {
                tasks: all.tasks / chosen.len() as u16,
                bytes: all.bytes / chosen.len() as u64,
            };
            self.pacing.allowed.push(index);
            self.with_mirror(index, |mirror, out| {
                // Writes that wait for the coding are slow because of the pace, so a lower pace would not help them.
                let is_unpaced =
                    mirror.waits_for_coding() && matches!(backlog, Backlog::Sweep | Backlog::UrgentSweep);
                mirror.allow(if is_unpaced { UNPACED } else { part }, out);
            });
        }
        self.pacing.waiting = waiting;
        self.catch_up(all);
    }

    /// Gives out the tasks for due regions until the next tick.
    fn catch_up(&mut self, allowance: Allowance) {
        let mut due = std::mem::take(&mut self.pacing.due);
        due.clear();
        let mut working = 0u16;
        for &index in self.schedule.awake() {
            if let Some(volume) = self.volumes.get(index) {
                working = working.saturating_add(volume.mirror.background_tasks());
                due.extend(volume.mirror.has_due_regions().then_some(index));
            }
        }
        let disks = self.local_disks.stores().count() as u16;
        for (index, tasks) in self.pacing.turns.grant(&mut due, working, disks, allowance) {
            self.with_mirror(index, |mirror, out| mirror.catch_up(tasks, out));
        }
        self.pacing.is_due_left = due
            .iter()
            .filter_map(|&index| self.volumes.get(index))
            .any(|volume| volume.mirror.has_due_regions());
        self.pacing.due = due;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mirror::Backlog::{Hashing, Rebuild, Sweep, UrgentSweep};

    #[test]
    fn sweeps_take_turns_behind_rebuilds_and_one_whose_writes_wait_comes_first() {
        let chosen = |backlogs: &[Backlog], tasks, turn: u64, crowded: Option<u16>| {
            let mut waiting: Vec<_> = backlogs.iter().copied().zip((0..).map(VolumeIndex)).collect();
            let chosen = choose(
                &mut waiting,
                tasks,
                turn * SWEEP_TURN_MS,
                crowded.map(VolumeIndex),
            );
            chosen.iter().map(|(_, index)| index.0).collect::<Vec<_>>()
        };
        let sweeps = [Sweep, Hashing, UrgentSweep, Sweep];
        assert_eq!(
            [0, 1, 2, 3].map(|turn| chosen(&sweeps, 1, turn, None)),
            [[2], [0], [3], [2]]
        );
        assert_eq!(chosen(&sweeps, 9, 0, Some(3)), [3, 2, 0]);
        assert_eq!(chosen(&[Sweep, Rebuild, Rebuild], 9, 1, Some(0)), [1, 2]);
        assert!(chosen(&[], 9, 1, None).is_empty());
    }
}
