//! The rules for the [stamps](unibody_dataplane::stamp) of volumes. Since format 19.
//!
//! A stamp is renewed by each change after which the earlier record could misread or harm the disks: a replica stops being in
//! sync, or the whole columns, the size, the snapshots, the clones or the forks change. A new owner is no such change, so
//! the attachments of a restored state do not overtake the stamps on the disks.

use std::collections::BTreeSet;
use std::sync::Arc;

use unibody_dataplane::columns::Columns;
use unibody_dataplane::config::Outcome;
use unibody_dataplane::planted::{self, Bug};
use unibody_dataplane::stamp::Stamp;

use crate::{Applied, Disk, Origin, Point, Replica, ReplicaState, Retained, State, Tasks, Volume};

pub(crate) const MIB: u64 = 1 << 20;
/// Limit on [`State::discarded`].
const DISCARDED_MAX: usize = 256;

/// What the records on the disks cannot tell of a volume. A stamp has its digest.
#[derive(Clone, Debug)]
pub(crate) struct Shape<'a> {
    /// The size, rounded up.
    pub(crate) mib: u64,
    pub(crate) is_kept: bool,
    /// Replicas that count as in sync have old data, and wait for a salvage.
    pub(crate) withholds: bool,
    pub(crate) forks: &'a [(u32, Point)],
    /// The versions that have clones.
    pub(crate) cloned: BTreeSet<Point>,
    /// The hash of the groups that may have stripes.
    pub(crate) groups: blake3::Hash,
}

impl Shape<'_> {
    /// Disks have this value, so it must never change.
    pub(crate) fn digest(&self) -> u32 {
        let mut hasher = blake3::Hasher::new_keyed(self.groups.as_bytes());
        let forks = self
            .forks
            .iter()
            .flat_map(|&(start, from)| [start.into(), from.0]);
        let words = [
            self.mib,
            u64::from(self.is_kept) | u64::from(self.withholds) << 1,
            self.forks.len() as u64,
        ]
        .into_iter();
        for word in words
            .chain(forks)
            .chain(self.cloned.iter().map(|version| version.0))
        {
            hasher.update(&word.to_le_bytes());
        }
        let [a, b, c, d, ..] = *hasher.finalize().as_bytes();
        u32::from_le_bytes([a, b, c, d]) | 1
    }
}

fn hash_groups(columns: &Columns<Disk>) -> blake3::Hash {
    let groups = columns.groups().filter(|&group| !columns.is_new(group));
    let words = groups.flat_map(|group| [group.first, group.scheme.layer().0]);
    blake3::hash(&Vec::from_iter(words.flat_map(u32::to_le_bytes)))
}

impl Volume {
    pub(crate) fn shape(&self) -> Shape<'_> {
        let cloned = self.past.retained.iter().filter(|retained| retained.clones > 0);
        Shape {
            mib: self.size.div_ceil(MIB),
            is_kept: self.past.kept,
            withholds: !self.salvage.withheld.is_empty(),
            forks: &self.past.forks,
            cloned: cloned.map(|retained| retained.version).collect(),
            groups: hash_groups(&self.columns),
        }
    }

    /// Renews the stamp. The configuration number was raised.
    pub(crate) fn renew_stamp(&mut self) {
        self.renew_stamp_without(&[]);
    }

    /// The same, without one clone for each of these versions. A newer state, which lacks those clones, must recognise the digest.
    fn renew_stamp_without(&mut self, deleted: &[Point]) {
        let mut shape = self.shape();
        for retained in &self.past.retained {
            if deleted
                .iter()
                .filter(|&&version| version == retained.version)
                .count()
                == retained.clones as usize
            {
                shape.cloned.remove(&retained.version);
            }
        }
        self.stamp = Stamp {
            config: self.config,
            digest: shape.digest(),
        };
    }

    /// Whether the record `before` could misread or harm the disks of this one.
    fn outdates(&self, before: &Volume) -> bool {
        let in_sync = |slot: &Replica| {
            (slot.state == ReplicaState::InSync).then_some((slot.disk, slot.incarnation, slot.lost))
        };
        let has_dropped = |chunk: u32| {
            let [old, new] =
                [before, self].map(|volume| volume.chunks.get(chunk as usize).unwrap_or_default());
            old.iter()
                .filter_map(in_sync)
                .any(|old| !new.iter().any(|new| in_sync(new) == Some(old)))
        };
        let has_moved = |column| self.columns.whole(column) != before.columns.whole(column);
        let view = |retained: &Retained| (retained.version, retained.clones > 0);
        let (old, new) = (&before.past, &self.past);
        (before.size, old.kept, &old.forks) != (self.size, new.kept, &new.forks)
            || before.salvage.withheld.is_empty() != self.salvage.withheld.is_empty()
            || old.retained.iter().map(view).ne(new.retained.iter().map(view))
            || !planted::on(Bug::DropUnstamped)
                && (self.chunks.differences(&before.chunks).any(has_dropped)
                    || self.columns.differences(&before.columns).any(has_moved))
    }
}

impl State {
    /// Renews the stamps that the present command has outdated. `tasks` are those before it.
    pub(crate) fn renew_stamps(&mut self, tasks: &Arc<Tasks>) {
        if !Arc::ptr_eq(tasks, &self.tasks) {
            self.follow_unfinished(tasks);
        }
        let outdated = self.volumes.pending().filter_map(|(name, before)| {
            let now = self.volumes.get(name)?;
            // The first stamp takes no new configuration, which could hide what unstamped disks know.
            let before = before.filter(|before| before.id == now.id && before.stamp.is_set());
            let is_due = before.is_none_or(|before| {
                now.stamp.config < now.config.max(before.config + 1) && now.outdates(before)
            });
            is_due.then(|| (name.clone(), before.map_or(0, |before| before.config)))
        });
        let outdated = Vec::from_iter(outdated);
        let has_clones = outdated
            .iter()
            .any(|(name, _)| self.volumes[name].past.has_clones());
        let origins = has_clones.then(|| self.origins_of_deleted_clones());
        for (name, before) in outdated {
            let own = origins.iter().flatten().filter(|origin| origin.volume == name);
            let deleted = Vec::from_iter(own.map(|origin| origin.version));
            if let Ok(volume) = self.volume_mut(&name) {
                volume.config = volume.config.max(before + 1);
                volume.renew_stamp_without(&deleted);
            }
        }
    }

    /// The origin of each clone that a restored state has, and that was deleted since.
    fn origins_of_deleted_clones(&self) -> Vec<Origin> {
        let counts = self.volumes.counts();
        let held = counts.held.values().filter_map(|name| self.volumes.get(name));
        held.filter(|volume| self.was_deleted(volume))
            .filter_map(|volume| volume.past.base.clone())
            .collect()
    }

    /// A restored state deletes what its tasks had not finished. So the disks learn when a volume is finished, and the state
    /// remembers the stamps of those that it has deleted.
    fn follow_unfinished(&mut self, before: &Tasks) {
        for (name, &id) in before.values().flat_map(|task| &task.volumes) {
            let gone = self
                .volumes
                .pending()
                .find(|(key, _)| *key == name && !self.volumes.contains_key(name));
            if let Some((_, Some(volume))) = gone {
                self.discarded.insert(volume.id, volume.stamp);
            } else if self.task_making(name).is_none()
                && let Ok(volume) = self.volume_mut(name)
                && volume.id == id
            {
                volume.config += 1;
                volume.renew_stamp();
            }
        }
        while self.discarded.len() > DISCARDED_MAX {
            self.discarded.pop_first();
        }
    }

    /// Puts the renewed stamp into the answer to a command for this volume.
    pub(crate) fn stamp_answer(&self, name: &str, applied: &mut Applied) {
        let config = match applied {
            Applied::Volume(config) => &mut **config,
            Applied::Outcome(Outcome::Committed(config)) => config,
            _ => return,
        };
        if let Some(volume) = self.volumes.get(name) {
            (config.config, config.stamp) = (volume.config, volume.stamp);
        }
    }
}
