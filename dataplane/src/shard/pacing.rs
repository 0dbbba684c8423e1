//! Connects the reactor to the pacing of background work ([`crate::pace`]), and to the gates of its volumes.

use std::sync::Arc;
use std::time::SystemTime;

use crate::frontend::Kind;
use crate::ids::VolumeIndex;
use crate::mirror::{Effect, Mirror, SHORT_OF_SPACE};
use crate::pace::{self, Counts, Facts, Pressure};

use super::Shard;

pub(super) struct Pacing {
    core: pace::Pacing,
    pub(super) pressure: Arc<Pressure>,
    /// Requests since the last tick, and whether anything was being copied then.
    counts: Counts,
    is_copied: bool,
}

impl Pacing {
    pub(super) fn new(pressure: Arc<Pressure>) -> Self {
        Pacing {
            core: pace::Pacing::new(),
            pressure,
            counts: Counts::default(),
            is_copied: false,
        }
    }

    /// Whether a volume waits for the next tick.
    pub(super) fn is_awaited(&self) -> bool {
        self.core.is_awaited()
    }

    /// Whether guests hold its background work down.
    pub(super) fn is_yielding(&self) -> bool {
        self.core.is_yielding()
    }
}

impl pace::Volumes for Shard {
    fn awake(&self) -> &[VolumeIndex] {
        self.schedule.awake()
    }

    fn mirror(&mut self, index: VolumeIndex) -> Option<&mut Mirror> {
        self.volumes.get_mut(index).map(|volume| &mut volume.mirror)
    }

    fn call(&mut self, index: VolumeIndex, call: impl FnOnce(&mut Mirror, &mut Vec<Effect>)) {
        self.with_mirror(index, call);
    }
}

impl Shard {
    /// Counts a guest's request that has ended.
    #[inline]
    pub(super) fn count_latency(&mut self, index: VolumeIndex, kind: Kind, us: u64) {
        if let (Kind::In | Kind::Out, Some(volume)) = (kind, self.volumes.get_mut(index)) {
            let request = (self.clock.now_us(), us, kind == Kind::Out);
            (volume.guest).count(request, self.pacing.is_copied, &mut self.pacing.counts);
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
        let stores = || self.local_disks.stores();
        self.pacing.counts.tight = (stores().any(|(_, served)| served.store.fill() >= SHORT_OF_SPACE)).into();
        let facts = Facts {
            now: self.clock.now(),
            second: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() % 60,
            own_disks: stores().count() as u16,
            disks: self.directory.used() as u16,
            counts: std::mem::take(&mut self.pacing.counts),
        };
        let mut core = std::mem::take(&mut self.pacing.core);
        core.tick(&Arc::clone(&self.pacing.pressure), facts, self);
        (self.pacing.is_copied, self.pacing.core) = (core.is_copied(), core);
    }
}
