//! Decides which volumes get ticks: active ones, and those with a due timer. The others sleep.
//!
//! Invariant: a volume is awake from before the first call into its mirror until a tick after which the mirror is idle
//! and no guest request is in flight. Waking a volume updates its time and its lease.

use std::collections::BTreeSet;

use crate::ids::{VOLUMES_MAX, VolumeIndex};

use super::Shard;

/// A volume's scheduling state.
#[derive(Debug, Default)]
pub(super) struct Awake {
    awake: bool,
    /// When a sleeping volume is to be woken.
    due: Option<u64>,
}

impl Awake {
    pub(super) fn is_awake(&self) -> bool {
        self.awake
    }
}

/// The awake volumes, and the timers of the sleeping ones.
#[derive(Debug)]
pub(super) struct Schedule {
    awake: Vec<VolumeIndex>,
    /// The sleeping volumes, by wake-up time.
    due: BTreeSet<(u64, VolumeIndex)>,
}

impl Schedule {
    pub(super) fn new() -> Self {
        Schedule {
            // Preallocated, so that waking a volume for a guest request does not allocate.
            awake: Vec::with_capacity(VOLUMES_MAX),
            due: BTreeSet::new(),
        }
    }

    /// Volumes that are awake.
    pub(super) fn awake(&self) -> &[VolumeIndex] {
        &self.awake
    }

    /// Removes a volume from the schedule.
    pub(super) fn remove(&mut self, index: VolumeIndex, place: &Awake) {
        if let Some(at) = place.due {
            self.due.remove(&(at, index));
        }
        if place.awake {
            self.awake.retain(|&other| other != index);
        }
    }
}

impl Shard {
    /// Wakes the volume if it sleeps. Call this before each call into its mirror.
    #[inline]
    pub(super) fn wake(&mut self, index: VolumeIndex) {
        if self.volumes.get(index).is_some_and(|volume| !volume.awake.awake) {
            self.wake_up(index);
        }
    }

    #[cold]
    fn wake_up(&mut self, index: VolumeIndex) {
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        volume.awake.awake = true;
        volume.status = None;
        self.schedule.awake.push(index);
        volume.mirror.woken(self.clock.now());
        self.tell_of_lease(index);
    }

    /// Ticks the volumes that are awake or due, and puts idle ones to sleep.
    pub(super) fn tick_volumes(&mut self) {
        let now = self.clock.now();
        while let Some(&(at, index)) = self.schedule.due.first()
            && at <= now
        {
            self.schedule.due.pop_first();
            if let Some(volume) = self.volumes.get_mut(index) {
                volume.awake.due = None;
            }
            self.wake(index);
        }
        let mut position = 0;
        while let Some(&index) = self.schedule.awake.get(position) {
            self.stats.ticks += 1;
            self.tell_disk_activity(index);
            self.watch_isolations(index);
            self.watch_stalls(index);
            let ends = self.queues.is_stopping(index);
            self.with_mirror(index, |mirror, out| {
                mirror.shorten_timeouts(ends);
                mirror.tick(now, out);
            });
            let Some(volume) = self.volumes.get_mut(index) else {
                self.schedule.awake.swap_remove(position);
                continue;
            };
            // The volume was woken before it was due.
            if let Some(at) = volume.awake.due.take() {
                self.schedule.due.remove(&(at, index));
            }
            // A request that waits for buffers is in flight, but has not reached the mirror yet. Isolations and stalls end at a tick.
            let is_idle =
                volume.names.in_flight() == 0 && volume.isolations.is_empty() && volume.stalls.are_over();
            let rests = is_idle.then(|| volume.mirror.rests_until());
            match rests.flatten().filter(|&until| until > now) {
                Some(until) => {
                    volume.awake = Awake {
                        awake: false,
                        due: Some(until),
                    };
                    self.schedule.due.insert((until, index));
                    self.schedule.awake.swap_remove(position);
                }
                None => position += 1,
            }
        }
    }
}
