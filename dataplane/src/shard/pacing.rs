//! Feeds the reactor's [`Pacer`], and shares its allowance among the volumes that have something to copy.
//!
//! The most urgent volumes get it, and among equals the same ones until they are done. So few volumes hold memory for
//! copies at a time.

use std::sync::Arc;
use std::time::SystemTime;

use crate::frontend::Kind;
use crate::ids::{VOLUMES_MAX, VolumeIndex};
use crate::mirror::{Allowance, Backlog};
use crate::pace::{Counts, Pacer, Pressure, TIGHT, Tick};

use super::Shard;

/// Volumes that only sweep take turns of this length.
const SWEEP_TURN_MS: u64 = 10_000;

pub(super) struct Pacing {
    pacer: Pacer,
    pressure: Arc<Pressure>,
    /// Requests since the last tick.
    counts: Counts,
    /// The volumes that had a backlog at the last tick, and those that got a part of the allowance.
    waiting: Vec<(Backlog, VolumeIndex)>,
    allowed: Vec<VolumeIndex>,
}

impl Pacing {
    pub(super) fn new(pressure: Arc<Pressure>) -> Self {
        Pacing {
            pacer: Pacer::default(),
            pressure,
            counts: Counts::default(),
            waiting: Vec::with_capacity(VOLUMES_MAX),
            allowed: Vec::with_capacity(crate::pace::TASKS_MAX.into()),
        }
    }

    /// Whether a volume waits for the next tick.
    pub(super) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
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

    /// Gives out the allowance until the next tick.
    pub(super) fn pace(&mut self) {
        let mut waiting = std::mem::take(&mut self.pacing.waiting);
        waiting.clear();
        let mut spent = 0;
        let mut is_tight = self
            .local_disks
            .stores()
            .any(|(_, served)| served.store.fill() >= TIGHT);
        // A volume that copies, or has something to copy, is awake.
        for &index in self.schedule.awake() {
            if let Some(volume) = self.volumes.get_mut(index) {
                spent += volume.mirror.take_spent();
                is_tight |= volume.mirror.waits_for_room();
                waiting.extend(volume.mirror.backlog().map(|backlog| (backlog, index)));
            }
        }
        waiting.sort_unstable();
        self.pacing.counts.tight = is_tight.into();
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let tick = Tick {
            now: self.clock.now(),
            second: wall.as_secs() % 60,
            counts: std::mem::take(&mut self.pacing.counts),
            spent,
            has_backlog: !waiting.is_empty(),
            only_sweeps: waiting.iter().all(|(backlog, _)| *backlog == Backlog::Sweep),
        };
        let all = self.pacing.pacer.tick(&self.pacing.pressure, tick);
        if tick.only_sweeps {
            // A sweep may take days, or wait for a chunk that is unavailable.
            let turn = (tick.now / SWEEP_TURN_MS) as usize % waiting.len().max(1);
            waiting.rotate_left(turn);
        }
        let first = &waiting[..waiting.len().min(all.tasks.into())];
        // Chunks with one copy share with no others.
        let chosen = &first[..first.partition_point(|(backlog, _)| *backlog == waiting[0].0)];
        while let Some(index) = self.pacing.allowed.pop() {
            if !chosen.iter().any(|&(_, other)| other == index) {
                self.with_mirror(index, |mirror, out| mirror.allow(Allowance::default(), out));
            }
        }
        for &(_, index) in chosen {
            let part = Allowance {
                tasks: all.tasks / chosen.len() as u16,
                bytes: all.bytes / chosen.len() as u64,
            };
            self.pacing.allowed.push(index);
            self.with_mirror(index, |mirror, out| mirror.allow(part, out));
        }
        self.pacing.waiting = waiting;
    }
}
