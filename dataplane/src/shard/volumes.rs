//! Adds and removes the volumes that this reactor serves.

use std::collections::BTreeSet;
use std::sync::mpsc;

use crate::config::VolumeConfig;
use crate::gate::Gate;
use crate::ids::{VOLUMES_MAX, Version, VolumeId, VolumeIndex};
use crate::messages::{DiskUp, Pass, Removal, Verified};
use crate::mirror::{Allowance, Limits, Mirror, MirrorStatus, Phase};
use crate::pace::Guest;
use crate::waits::Waits;

use super::Shard;
use super::directory::Route;
use super::isolations::Isolations;
use super::ops::Names;
use super::schedule::Awake;
use super::stalls::Stalls;

/// Most guest requests in flight per volume.
const VOLUME_OPS: u32 = 256;
/// Each volume is verified once in two weeks.
const SCRUB_MS: u64 = 14 * 24 * 3_600_000;
/// After a restart, the records of a volume's replicas are compared within six hours.
const COMPARE_MS: u64 = 6 * 3_600_000;

/// A volume's mirror, and the reactor's state for it.
pub(super) struct Volume {
    pub(super) mirror: Mirror,
    pub(super) id: VolumeId,
    /// The control threads count this node as its owner.
    pub(super) ours: bool,
    /// The allocator of the mirror's operation ids.
    pub(super) names: Names,
    pub(super) gate: Gate,
    /// For each disk of the mirror's table, the route to it.
    pub(super) routes: Vec<Option<Route>>,
    pub(super) isolations: Isolations,
    pub(super) stalls: Stalls,
    /// The cuts of snapshots that are not stable yet, and whom to tell.
    pub(super) stable_cuts: Vec<(Version, mpsc::Sender<()>)>,
    pub(super) guest: Guest,
    pub(super) waits: Waits,
    /// All of the volume's disks complete I/O synchronously, so reads may go directly to guest memory.
    pub(super) inline: bool,
    /// All of the volume's disks are null disks, so writes need not be copied.
    pub(super) null: bool,
    /// Number of large buffers lent to the volume.
    pub(super) large: u32,
    /// When a window that had buffers was last done.
    pub(super) moved: u64,
    /// Set while the volume is being removed.
    removing: Option<Removal>,
    pub(super) awake: Awake,
    /// The cached status, valid while the volume sleeps.
    pub(super) status: Option<MirrorStatus>,
}

/// The volumes of this reactor, by their index on the node.
pub(super) struct Volumes {
    all: Vec<Option<Box<Volume>>>,
    /// The indexes in use.
    present: BTreeSet<VolumeIndex>,
    /// The volumes that are being removed.
    leaving: Vec<VolumeIndex>,
    /// How long new ones wait for an old copy or column before they give up a block.
    pub(super) out_after_ms: u64,
}

impl Volumes {
    pub(super) fn new() -> Self {
        Volumes {
            all: (0..VOLUMES_MAX).map(|_| None).collect(),
            present: BTreeSet::new(),
            leaving: Vec::new(),
            out_after_ms: 0,
        }
    }

    #[inline]
    pub(super) fn get(&self, index: VolumeIndex) -> Option<&Volume> {
        self.all[usize::from(index.0)].as_deref()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, index: VolumeIndex) -> Option<&mut Volume> {
        self.all[usize::from(index.0)].as_deref_mut()
    }

    /// Returns the mirrors. The caller keeps them for as long as a disk may use their memory.
    pub(super) fn into_mirrors(self) -> impl Iterator<Item = Mirror> {
        self.all.into_iter().flatten().map(|volume| volume.mirror)
    }
}

impl Shard {
    pub(super) fn add_volume(&mut self, index: VolumeIndex, config: VolumeConfig, disks: Vec<DiskUp>) {
        for up in disks {
            self.directory.add(up);
        }
        let limits = Limits {
            // `Names` needs ids for operations, and as many for detached buffers.
            ops: 2 * VOLUME_OPS,
            scrub_ms: SCRUB_MS,
            compare_ms: COMPARE_MS,
            old_copy_ms: self.volumes.out_after_ms,
            away_ms: self.volumes.out_after_ms.max(Limits::default().away_ms),
            ..Limits::default()
        };
        self.volumes.all[usize::from(index.0)] = Some(Box::new(Volume {
            id: config.id,
            ours: true,
            mirror: Mirror::new(config, limits),
            names: Names::new(VOLUME_OPS),
            gate: Gate::new(&self.pacing.pressure.neighbours),
            routes: Vec::new(),
            isolations: Isolations::default(),
            stalls: Stalls::default(),
            stable_cuts: Vec::new(),
            guest: Guest::default(),
            waits: Waits::default(),
            inline: false,
            null: false,
            large: 0,
            moved: 0,
            removing: None,
            awake: Awake::default(),
            status: None,
        }));
        self.volumes.present.insert(index);
        let now = self.clock.now();
        self.with_mirror(index, |mirror, out| {
            mirror.allow(Allowance::default(), out);
            mirror.tick(now, out);
        });
        self.connect(index);
        self.with_mirror(index, |mirror, out| mirror.attach(out));
    }

    pub(super) fn remove_volume(&mut self, index: VolumeIndex, removal: Removal) {
        if let Some(volume) = self.volumes.get_mut(index) {
            volume.removing = Some(removal);
            self.volumes.leaving.push(index);
            self.with_mirror(index, |mirror, out| mirror.detach(out));
        }
    }

    /// Drops the volumes that are being removed and have nothing in flight.
    pub(super) fn forget_volumes(&mut self) {
        for position in (0..self.volumes.leaving.len()).rev() {
            let index = self.volumes.leaving[position];
            let Some(volume) = self.volumes.get_mut(index) else {
                continue;
            };
            let phase = volume.mirror.phase();
            let Some(removal) = &mut volume.removing else {
                continue;
            };
            if !matches!(phase, Phase::Detached | Phase::Fenced | Phase::Failed) {
                continue;
            }
            drop(removal.ended.take());
            // The volume's memory and index will be reused, so none of its requests or replies may be in flight.
            if volume.mirror.is_quiet() && volume.names.in_flight() == 0 {
                let gone = removal.gone.clone();
                self.schedule.remove(index, &volume.awake);
                self.directory.remove_user(index, volume.mirror.disks());
                self.volumes.leaving.swap_remove(position);
                self.volumes.present.remove(&index);
                self.volumes.all[usize::from(index.0)] = None;
                gone.send(()).ok();
            }
        }
    }

    pub(super) fn volume_status(&mut self) -> Vec<(VolumeIndex, MirrorStatus)> {
        let mut status_of = |index: VolumeIndex| {
            let volume = self.volumes.all[usize::from(index.0)].as_deref_mut()?;
            // The status of a volume that is not awake does not change.
            let status = volume.status.take().unwrap_or_else(|| volume.mirror.status());
            volume.status = (!volume.awake.is_awake()).then_some(status);
            Some((index, status))
        };
        self.volumes
            .present
            .iter()
            .filter_map(|&index| status_of(index))
            .collect()
    }

    /// Follows the passes, which are sorted by volume. Reports on the volumes that have one, or a divergence.
    pub(super) fn verify(&mut self, passes: &[Pass]) -> Vec<Verified> {
        let mut reports = Vec::new();
        for index in self.volumes.present.iter().copied().collect::<Vec<_>>() {
            let serving = self.volumes.get(index).map(|volume| &volume.mirror);
            let Some(mirror) = serving.filter(|mirror| mirror.phase() == Phase::Serving) else {
                continue;
            };
            let volume = mirror.config().id;
            let pass = passes.binary_search_by_key(&volume, |pass| pass.volume).ok();
            if pass.is_none() && mirror.divergences().is_empty() {
                continue;
            }
            self.with_mirror(index, |mirror, out| {
                if let Some((number, region)) = pass.and_then(|at| passes[at].from) {
                    mirror.verify(number, region, out);
                }
                reports.push(Verified {
                    index,
                    volume,
                    verification: mirror.verification(),
                    divergences: mirror.divergences().to_vec(),
                });
            });
        }
        reports
    }
}
