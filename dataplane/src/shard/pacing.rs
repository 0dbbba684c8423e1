//! Feeds the reactor's [`Pacer`], and passes its allowance on to the volumes. Regions that are due by a deadline need none.

use std::sync::Arc;
use std::time::SystemTime;

use crate::frontend::Kind;
use crate::ids::{VOLUMES_MAX, VolumeIndex};
use crate::mirror::{Allowance, SHORT_OF_SPACE};
use crate::pace::{Counts, DueTurns, Pacer, Pressure, Shares, Tick};

use super::Shard;

pub(super) struct Pacing {
    pacer: Pacer,
    pub(super) pressure: Arc<Pressure>,
    /// Requests since the last tick.
    counts: Counts,
    shares: Shares,
    /// The volumes that had due regions, and whether any of them still has.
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
            shares: Shares::new(),
            due: Vec::with_capacity(VOLUMES_MAX),
            is_due_left: false,
            turns: DueTurns::default(),
        }
    }

    /// Whether a volume waits for the next tick.
    pub(super) fn is_awaited(&self) -> bool {
        self.shares.has_backlog() || self.is_due_left
    }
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
        let mut shares = std::mem::take(&mut self.pacing.shares);
        shares.begin();
        // A volume that copies, or has something to copy, is awake.
        for &index in self.schedule.awake() {
            if let Some(volume) = self.volumes.get_mut(index) {
                shares.note(index, &mut volume.mirror);
            }
        }
        let is_tight = self
            .local_disks
            .stores()
            .any(|(_, served)| served.store.fill() >= SHORT_OF_SPACE);
        self.pacing.counts.tight = (is_tight || shares.is_crowded()).into();
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let tick = Tick {
            now: self.clock.now(),
            second: wall.as_secs() % 60,
            counts: std::mem::take(&mut self.pacing.counts),
            spent: shares.spent(),
            has_backlog: shares.has_backlog(),
            only_sweeps: shares.only_sweeps(),
        };
        let all = self.pacing.pacer.tick(&self.pacing.pressure, tick);
        shares.give(all, tick.now, |index, part| {
            self.with_mirror(index, |mirror, out| mirror.allow(part, out));
            self.volumes
                .get(index)
                .is_some_and(|volume| volume.mirror.is_copying())
        });
        self.pacing.shares = shares;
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
