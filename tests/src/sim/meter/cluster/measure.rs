//! Measures a rebuild: its time, its bound and its cost. Also measures rates as a drill does, for a forecast.

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::code::is_column;
use unibody_dataplane::ids::{CHUNK, EXTENT, REGION};
use unibody_state::planner::forecast::{self, Part, Rates, Traffic};
use unibody_state::{Disk, State};

use super::{Rig, uuid};

const SAMPLE_US: u64 = 250_000;

/// Counts since the start of the rig.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) sent: u64,
    pub(super) digests: u64,
    pub(super) commits: u64,
    pub(super) abandoned: u64,
}

/// What a rebuild has taken.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// From the decision to rebuild until all copies are in sync, or the time was up.
    pub seconds: f64,
    /// The time that the busiest disk or link needs, and which of the two that is.
    pub bound: (f64, &'static str),
    /// The replicas and columns that were not in sync.
    pub replicas: u64,
    /// The bytes that were copied.
    pub bytes: u64,
    /// The bytes on all links, without those of Raft.
    pub sent: u64,
    /// The bytes that devices have read.
    pub read: u64,
    /// Device operations, with adjacent extents joined.
    pub operations: u64,
    /// Requests for digests.
    pub digests: u64,
    /// Entries of Raft's log.
    pub commits: u64,
    /// The times that an owner has given up a disk.
    pub abandoned: u64,
    /// The median number of disks that read within a quarter of a second.
    pub sources: usize,
    /// The most replicas that one disk has got.
    pub most_on_one: u64,
}

fn name(drive: usize) -> String {
    Disk(uuid(drive)).to_string()
}

impl Rig {
    fn copied(&self) -> u64 {
        (self
            .volumes
            .iter()
            .map(|volume| volume.mirror.status().bytes_synced))
        .sum()
    }

    fn busy(&self) -> Vec<u64> {
        self.drives.iter().map(|drive| drive.device.busy).collect()
    }

    fn is_healed(&self) -> bool {
        let counts = self.state.volumes.counts();
        counts.unhealthy.is_empty() && counts.disks.values().all(|load| load.columns_arriving == 0)
    }

    /// For each volume, the bytes in its average replica on a drive, and in its average column.
    fn stored(&self, drive: usize) -> BTreeMap<u32, [u64; 2]> {
        let mut sums = BTreeMap::<_, [(u64, u64); 2]>::new();
        for (chunk, extents) in self.drives[drive].store.iter().flat_map(|store| store.extents()) {
            let sum =
                &mut sums.entry(chunk.key.volume.0).or_default()[usize::from(is_column(chunk.key.layer))];
            *sum = (sum.0 + u64::from(extents) * EXTENT as u64, sum.1 + 1);
        }
        let mean = |(bytes, count): (u64, u64)| bytes / count.max(1);
        sums.into_iter()
            .map(|(volume, sums)| (volume, sums.map(mean)))
            .collect()
    }

    /// Lets a drive fail for good, and measures until it is rebuilt, for so many seconds at most. `meanwhile` runs before the decision.
    pub fn rebuild(&mut self, drive: usize, seconds: u64, meanwhile: impl FnOnce(&mut Rig)) -> Outcome {
        let (before, stored) = (self.state.clone(), self.stored(drive));
        self.pull(drive);
        self.pass(2_000);
        meanwhile(self);
        let busy = self.busy();
        let mut outcome = self.heal(seconds, |rig| {
            rig.observed.failed.insert(Disk(uuid(drive)));
            rig.lead();
        });
        let traffic = self.traffic_since(&before, Disk(uuid(drive)), &stored);
        let rates = self.rates_of_models();
        let parts = traffic.parts(&rates).map(|(seconds, part)| match part {
            // A disk that has moved several regions after one seek needs less than its rates say.
            Part::Disk(disk) => {
                let drive = (0..busy.len())
                    .find(|&drive| name(drive) == disk)
                    .expect("it is a drive");
                (
                    seconds.min((self.drives[drive].device.busy - busy[drive]) as f64 / 1e6),
                    "disk",
                )
            }
            _ => (seconds, "link"),
        });
        outcome.bound = parts.max_by(|a, b| a.0.total_cmp(&b.0)).unwrap_or_default();
        outcome
    }

    /// Measures from `begin` until all copies are in sync, for so many seconds at most.
    pub fn heal(&mut self, seconds: u64, begin: impl FnOnce(&mut Rig)) -> Outcome {
        self.drives
            .iter_mut()
            .for_each(|drive| drive.device.counts = Default::default());
        let (began, copied) = (self.now, self.copied());
        self.totals = Totals::default();
        begin(self);
        let arriving = self.state.volumes.counts().disks.clone().into_values();
        let arriving: Vec<_> =
            (arriving.map(|load| load.replicas - load.in_sync + load.columns_arriving)).collect();
        let reads = |rig: &Rig| Vec::from_iter(rig.drives.iter().map(|drive| drive.device.counts.reads));
        let (mut sampled, mut sources) = ((began, reads(self)), Vec::new());
        while !self.is_healed() && self.now < began + seconds * 1_000_000 {
            self.pass(5);
            if self.now >= sampled.0 + SAMPLE_US {
                let next = (sampled.0 + SAMPLE_US, reads(self));
                let (_, before) = std::mem::replace(&mut sampled, next);
                sources.push(
                    sampled
                        .1
                        .iter()
                        .zip(before)
                        .filter(|(now, before)| *now > before)
                        .count(),
                );
            }
        }
        sources.sort_unstable();
        let counts = || self.drives.iter().map(|drive| drive.device.counts);
        Outcome {
            seconds: (self.now - began) as f64 / 1e6,
            bound: (0.0, ""),
            replicas: arriving.iter().sum(),
            bytes: self.copied() - copied,
            sent: self.totals.sent,
            read: counts().map(|counts| counts.bytes_read).sum(),
            operations: counts().map(|counts| counts.operations()).sum(),
            digests: self.totals.digests,
            commits: self.totals.commits,
            abandoned: self.totals.abandoned,
            sources: sources.get(sources.len() / 2).copied().unwrap_or(0),
            most_on_one: arriving.iter().copied().max().unwrap_or(0),
        }
    }

    /// The traffic of the replicas that have left a disk. It follows from the two placements, not from the forecast.
    fn traffic_since(&self, before: &State, victim: Disk, stored: &BTreeMap<u32, [u64; 2]>) -> Traffic {
        let mut traffic = Traffic::default();
        for (name, volume) in self.state.volumes.iter() {
            let [replica, column] = stored.get(&volume.id).copied().unwrap_or_default();
            let was = &before.volumes[name];
            for (old, new) in was.chunks.iter().zip(&volume.chunks) {
                if let Some(at) = old.iter().position(|slot| slot.disk == victim) {
                    traffic.add(&self.state, volume, &[old[1 - at].disk], new[at].disk, replica);
                }
            }
            for group in was.columns.groups() {
                let (lost, left): (Vec<_>, Vec<_>) = was
                    .columns
                    .of_group(group)
                    .partition(|(_, home)| home.disk == victim);
                let sources: Vec<_> = (left
                    .iter()
                    .map(|(_, home)| home.disk)
                    .take(group.scheme.data() as usize))
                .collect();
                for target in lost
                    .iter()
                    .filter_map(|(n, _)| volume.columns.locations(group.first + *n as u32).last())
                {
                    traffic.add(&self.state, volume, &sources, target.disk, column);
                }
            }
        }
        traffic
    }

    fn link_rates(&self) -> BTreeMap<String, f64> {
        let nodes = self.state.nodes.values();
        nodes
            .map(|node| (node.name.clone(), self.hardware.link as f64))
            .collect()
    }

    /// The rates that the models give for whole regions, each in another place.
    fn rates_of_models(&self) -> Rates {
        let [read, write] = self.hardware.kind.us_for(REGION as u64).map(|us| {
            let drives = 0..self.drives.len();
            drives
                .map(|drive| (name(drive), REGION as f64 * 1e6 / us))
                .collect()
        });
        Rates {
            read,
            write,
            link: self.link_rates(),
            owner: None,
        }
    }

    /// Measures the disks as a drill does: by the time for which each is busy while a new volume is filled, and while it is hashed.
    pub fn measure_rates(&mut self) -> Rates {
        let volume = self.create(self.drives.len().div_ceil(2) as u32);
        self.pass(2_000);
        let rates = |rig: &Rig, before: Vec<u64>| {
            let rate = |drive: usize| {
                let bytes = rig.chunks(volume, Some(drive)).len() as u64 * CHUNK;
                let seconds = (rig.drives[drive].device.busy - before[drive]) as f64 / 1e6;
                (bytes > 0).then(|| (name(drive), bytes as f64 / seconds))
            };
            (0..before.len()).filter_map(rate).collect()
        };
        let before = self.busy();
        self.fill(volume, &self.chunks(volume, None));
        let (write, before) = (rates(self, before), self.busy());
        self.with_mirror(volume, |mirror, out| mirror.hash_replicas(Some(1), out));
        while (self.volumes[volume].mirror.status().hashes).is_none_or(|pass| pass.regions_left > 0) {
            self.pass(100);
        }
        Rates {
            read: rates(self, before),
            write,
            link: self.link_rates(),
            owner: None,
        }
    }

    /// The seconds that the rebuild of a drive would take, as a drill forecasts them.
    pub fn forecast(&self, drive: usize, rates: &Rates) -> f64 {
        let (stored, victims) = (self.stored(drive), BTreeSet::from([Disk(uuid(drive))]));
        let traffic = forecast::traffic(&self.state, &self.observed, &victims, |volume| {
            stored.get(&volume.id).copied().unwrap_or_default()
        });
        let mut rates = rates.clone();
        rates.level(
            &(0..self.drives.len())
                .map(|drive| (name(drive), String::new()))
                .collect(),
        );
        traffic.forecast(&rates).map_or(0.0, |(seconds, _)| seconds)
    }
}
