//! What the state remembers of replicas that are not in sync, since they may become the best remaining copy. Since format 19.
//!
//! * A replica that goes stale is an *old copy*: it has all of its chunk, as of that time. If its slot moves to another disk, the
//!   copy is kept until the slot is in sync again, unless its disk had no room for it.
//! * Any other replica that a rebuild has begun is *partial*: its holes may have had data.
//! * While there are such copies no fork is forgotten, because no sweep has removed its records from them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Disk, Point, Replica, ReplicaState, State, Volume, is_default};

/// The last complete copy that a slot has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OldCopy {
    /// Its disk.
    pub disk: Disk,
    /// Its incarnation.
    pub incarnation: u32,
    /// The configuration in which it went stale.
    pub config: u32,
    /// It has the snapshots up to this version.
    #[serde(default, skip_serializing_if = "is_default")]
    pub latest: Point,
    /// A resync had begun on it when its slot moved away, so it may have torn blocks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub begun: bool,
}

/// The configuration that a command makes, and the newest snapshot. `None` in formats without old copies.
pub(crate) type Moment = Option<(u32, Point)>;

impl Replica {
    /// Marks the replica stale.
    pub(crate) fn fall_behind(&mut self, moment: Moment) {
        if self.state == ReplicaState::InSync
            && let Some((config, latest)) = moment
        {
            let (disk, incarnation) = (self.disk, self.incarnation);
            // A replica without a boot may not exist yet.
            self.old = (self.boot != 0).then_some(OldCopy {
                disk,
                incarnation,
                config,
                latest,
                begun: false,
            });
        }
        self.state = ReplicaState::Stale;
    }

    /// Whether the replica itself is the old copy of its slot.
    pub(crate) fn is_old(&self) -> bool {
        self.old
            .is_some_and(|old| (old.disk, old.incarnation) == (self.disk, self.incarnation))
    }

    /// The old copy that stays on its disk when this replica loses its slot.
    pub(crate) fn left_behind(&self) -> Option<OldCopy> {
        let old = self.old.filter(|old| !self.no_space || old.disk != self.disk)?;
        Some(OldCopy {
            begun: old.begun || self.begun && self.is_old(),
            ..old
        })
    }

    /// Whether the replica is not in sync, and may have data.
    pub(crate) fn is_remnant(&self) -> bool {
        self.state != ReplicaState::InSync && (self.begun || self.boot != 0 || self.is_old())
    }
}

/// Makes the old copy on a disk, if there is one, the replica that was just assigned to that disk. A new one would erase it.
pub(crate) fn resume_old_copy(slots: &mut [Replica], disk: Disk) {
    let kept = slots
        .iter()
        .enumerate()
        .find_map(|(at, slot)| Some((at, slot.old.filter(|old| old.disk == disk)?)));
    let new = slots
        .iter()
        .position(|slot| slot.disk == disk && slot.state == ReplicaState::Stale);
    if let (Some((keeper, old)), Some(new)) = (kept, new) {
        slots[keeper].old = slots[new].old;
        let slot = &mut slots[new];
        (slot.incarnation, slot.old, slot.begun) = (old.incarnation, Some(old), old.begun);
    }
}

/// Removes the replica on a disk. An old copy that it has left elsewhere passes to another replica that is not in sync.
pub(crate) fn remove_slot(slots: &mut Vec<Replica>, disk: Disk) {
    let removed = slots.extract_if(.., |slot| slot.disk == disk).last();
    let old = removed.and_then(|slot| slot.old).filter(|old| old.disk != disk);
    if let Some(heir) = slots
        .iter_mut()
        .find(|slot| slot.state != ReplicaState::InSync && slot.old.is_none())
    {
        heir.old = old;
    }
}

impl Volume {
    pub(crate) fn next_moment(&self, format: u32) -> Moment {
        (format >= crate::FORMAT_WITH_STAMPS).then_some((self.config + 1, self.past.latest))
    }

    /// All old copies. One that several chunks share may come once.
    pub(crate) fn old_copies(&self) -> impl Iterator<Item = OldCopy> {
        self.chunks
            .lists()
            .flat_map(|(slots, _)| slots)
            .filter_map(|slot| slot.old)
    }

    /// Whether the time of an old copy is not recorded yet.
    pub fn has_undated_copy(&self) -> bool {
        self.old_copies()
            .any(|old| !self.salvage.dates.contains_key(&old.config))
    }

    pub(crate) fn date_copies(&mut self, time: u64) {
        let dated = |old: OldCopy| (old.config, *self.salvage.dates.get(&old.config).unwrap_or(&time));
        Arc::make_mut(&mut self.salvage).dates = self.old_copies().map(dated).collect();
    }

    pub(crate) fn has_remnants(&self) -> bool {
        self.has_replica(|slot| slot.is_remnant() || slot.old.is_some())
    }

    /// Forgets what was kept for old and partial copies, if none is left.
    pub(crate) fn forget_remnants(&mut self) {
        if (self.salvage.keeps_forks || !self.salvage.dates.is_empty()) && !self.has_remnants() {
            let salvage = Arc::make_mut(&mut self.salvage);
            salvage.dates.clear();
            if std::mem::take(&mut salvage.keeps_forks) && self.past.unswept.is_none() {
                self.forget_forks();
            }
        }
    }
}

impl State {
    /// A volume that has an old copy on a disk.
    pub fn old_copy_on(&self, disk: Disk) -> Option<String> {
        let has_one = |name: &&String| self.volumes[*name].old_copies().any(|old| old.disk == disk);
        self.volumes.counts().unhealthy.keys().find(has_one).cloned()
    }

    /// Stops counting on the old copies on a disk. If it `is_gone`, its replicas do not count as partial either.
    pub(crate) fn forget_copies(&mut self, disk: Disk, is_gone: bool) {
        let is_gone = is_gone && self.format >= crate::FORMAT_WITH_STAMPS;
        let is_partial = |slot: &Replica| is_gone && slot.disk == disk && slot.is_remnant();
        let is_affected = |slot: &Replica| is_partial(slot) || slot.old.is_some_and(|old| old.disk == disk);
        self.volumes.change_each(
            |volume| volume.has_replica(is_affected),
            |volume| {
                let volume = Arc::make_mut(volume);
                volume.config += 1;
                volume.chunks.change_all(|slots| {
                    for slot in slots {
                        slot.old.take_if(|old| old.disk == disk);
                        if is_partial(slot) {
                            (slot.begun, slot.boot, slot.power) = (false, 0, 0);
                        }
                    }
                });
            },
        );
    }
}
