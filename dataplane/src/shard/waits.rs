//! Counts what the requests of this reactor wait for ([`crate::waits`]).

use crate::frontend::Kind;
use crate::ids::{DiskUuid, VolumeIndex};
use crate::mirror::{Mirror, Wait};
use crate::waits::{Cause, ReactorWaits, Waits};

use super::Shard;

/// Adds to a volume's time for a cause, and to that of the reactor.
fn add(volume: &mut Waits, all: &mut ReactorWaits, cause: Cause, us: u64) {
    volume.causes[cause as usize] += us;
    all.all.causes[cause as usize] += us;
}

/// Adds `time` for each request in a mirror. `busy` has the disks at which this sample has found background work.
fn sample(mirror: &Mirror, own: &mut Waits, all: &mut ReactorWaits, time: u64, busy: &mut Vec<DiskUuid>) {
    mirror.sample_waits(time, |wait, us| match wait {
        Wait::Other(cause) => add(own, all, cause, us),
        Wait::Disk(disk) => {
            for disks in [&mut own.disks, &mut all.all.disks] {
                disks.entry(mirror.disk(disk)).and_modify(|sum| *sum += us);
            }
        }
        Wait::Background { disk, is_rebuild } => {
            let uuid = mirror.disk(disk);
            if let Some(background) = all.background.get_mut(&uuid) {
                background.requests_us += us;
                background.rebuild_us += if is_rebuild { us } else { 0 };
                if !busy.contains(&uuid) {
                    busy.push(uuid);
                    background.present_us += us;
                }
            }
        }
    });
}

impl Shard {
    /// Counts a guest's request that has ended.
    ///
    /// It has waited for about one turn when it was taken, and for another when its answer had come.
    #[inline]
    pub(super) fn count_time(&mut self, index: VolumeIndex, kind: Kind, took_us: u64) {
        let reactor_us = took_us.min(2 * self.clock.last_turn_us());
        let histogram = match kind {
            Kind::In => 0,
            Kind::Out | Kind::Discard | Kind::WriteZeroes => 1,
            Kind::Flush => 2,
        };
        self.waits.latencies[histogram].count(took_us);
        self.waits.all.count(took_us, reactor_us);
        if let Some(volume) = self.volumes.get_mut(index) {
            volume.waits.count(took_us, reactor_us);
        }
    }

    #[inline]
    pub(super) fn sample_waits_if_due(&mut self) {
        if let Some(time) = self.clock.take_waits() {
            self.sample_waits(time);
        }
    }

    /// Adds `time` to what each request is waiting for now.
    #[inline(never)]
    pub(super) fn sample_waits(&mut self, time: u64) {
        self.links.sample(time);
        self.work.sampled_disks.clear();
        for &index in self.schedule.awake() {
            if let Some(volume) = self.volumes.get_mut(index)
                && (volume.names.in_flight() > 0 || !volume.mirror.is_quiet())
            {
                let busy = &mut self.work.sampled_disks;
                sample(&volume.mirror, &mut volume.waits, &mut self.waits, time, busy);
            }
        }
        for index in self.lending.waiting().map(|id| self.ops.volume(id)) {
            if let Some(volume) = self.volumes.get_mut(index) {
                add(&mut volume.waits, &mut self.waits, Cause::Buffers, time);
            }
        }
        for (index, queue) in self.queues.polled() {
            let now_us = self.clock.now_us();
            if let Some(volume) = self.volumes.get_mut(index)
                && volume.gate.is_narrow()
                && !volume.gate.is_open(now_us, 0)
            {
                let cause = match volume.gate.is_at_limit(now_us) {
                    true => Cause::Limit,
                    false => Cause::Neighbours,
                };
                add(&mut volume.waits, &mut self.waits, cause, time * queue.waiting());
            }
        }
    }

    /// Makes the entries for the disks of a volume, so that a sample allocates nothing.
    pub(super) fn prepare_waits(&mut self, index: VolumeIndex) {
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        for uuid in volume.mirror.disks().skip(volume.waits.disks.len()) {
            volume.waits.disks.insert(uuid, 0);
            self.waits.all.disks.entry(uuid).or_default();
            self.waits.background.entry(uuid).or_default();
        }
    }

    /// The sums of this reactor, and those of the volumes among `wanted` that it has.
    pub(super) fn report_waits(&self, wanted: &[VolumeIndex]) -> (ReactorWaits, Vec<(VolumeIndex, Waits)>) {
        let of = |&index: &VolumeIndex| Some((index, self.volumes.get(index)?.waits.clone()));
        (self.waits.clone(), wanted.iter().filter_map(of).collect())
    }
}
