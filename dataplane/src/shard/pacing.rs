//! Feeds the reactor's [`Pacer`], and shares its allowance among the volumes that have something to copy.
//!
//! The most urgent volumes get it, and among equals the same ones until they are done. So few volumes hold memory for
//! copies at a time.

use std::sync::Arc;
use std::time::SystemTime;

use crate::frontend::Kind;
use crate::ids::{VOLUMES_MAX, VolumeIndex};
use crate::mirror::{Allowance, Backlog};
use crate::pace::{Counts, Pacer, Pressure, Tick};

use super::Shard;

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
        // A volume that copies, or has something to copy, is awake.
        for &index in self.schedule.awake() {
            if let Some(volume) = self.volumes.get_mut(index) {
                spent += volume.mirror.take_spent();
                waiting.extend(volume.mirror.backlog().map(|backlog| (backlog, index)));
            }
        }
        waiting.sort_unstable();
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let tick = Tick {
            now: self.clock.now(),
            second: wall.as_secs() % 60,
            counts: std::mem::take(&mut self.pacing.counts),
            spent,
            has_backlog: !waiting.is_empty(),
        };
        let all = self.pacing.pacer.tick(&self.pacing.pressure, tick);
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
