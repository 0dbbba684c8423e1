//! A control state that is older than the disks, because it was restored from a backup. Since format 19.
//!
//! 1. A node that opens a disk compares what it has recorded (`contents`) with the state. Volumes of which it knows more are
//!    *held back*: they and their clones get no owner, and none of their replicas is changed or dropped.
//! 2. Every node reports what its disks have of those volumes.
//! 3. The state takes the placement from the disks (`adopt`). If the result is what their newest stamp describes (`judge`), the volume
//!    goes on. Otherwise it stays held back until an operator accepts it as it is.
//!
//! `standing` has the records of the disks on which replicas are in sync. `later_volumes` keeps volumes that the state never knew.

mod adopt;
mod contents;
mod judge;
mod later_volumes;
pub mod standing;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use adopt::Found;
pub use contents::DiskContents;
use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::{Generation, VolumeId};
use unibody_dataplane::stamp::Stamp;

use crate::{Applied, Disk, Named, Point, Refused, State, Volume, hex_u128, is_default};

/// What a disk has of a volume that is held back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Report {
    /// Its replicas and columns. `sealed` is not used.
    pub found: Found,
    /// The generation of the last owner that it has accepted.
    pub seal: u32,
    /// The generation of the last owner whose writes it has.
    #[serde(default, skip_serializing_if = "is_default")]
    pub writer: u32,
    /// Its stamp.
    pub stamp: Stamp,
    /// The chunks that were guarded after the backup, and so may have data in stripes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guarded: Vec<u32>,
}

/// Why the state cannot serve what the disks have of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mismatch {
    /// It was deleted.
    Deleted,
    /// It has other forks or clones.
    History,
    /// No disk has a replica of some chunk that is known to be current.
    Replicas,
    /// The same for the columns of some group.
    Columns,
}

/// The record of a volume that is held back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Held {
    /// Its stamp in the backup.
    stamp: Stamp,
    /// Its configuration number when it was held back.
    config: u32,
    /// At most one for each disk.
    pub reports: Vec<Report>,
    /// `None` while reports are missing.
    pub mismatch: Option<Mismatch>,
}

impl Held {
    /// Whether a disk has reported.
    pub fn has_report(&self, disk: Disk) -> bool {
        self.reports.iter().any(|report| report.found.disk == disk)
    }
}

/// A step in bringing a restored state up to date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum RestoredCommand {
    /// Holds volumes back: their numbers, each with the stamp that a disk was compared with.
    Hold(Vec<(u32, Stamp)>),
    /// Adds what disks have of a volume that is held back.
    Report(Named, Vec<Report>),
    /// Serves a volume and its bases although they do not match the disks. The number is random.
    Accept(Named, #[serde(with = "hex_u128")] u128),
}

impl Volume {
    /// Gives up the later clones of some versions.
    pub(crate) fn unpin(&mut self, which: impl Fn(Point) -> bool) {
        for retained in Arc::make_mut(&mut self.past)
            .retained
            .iter_mut()
            .filter(|retained| which(retained.version))
        {
            retained.clones -= u32::from(std::mem::take(&mut retained.pinned));
        }
    }
}

impl State {
    /// Whether a volume is held back because it was deleted after the backup, and was not kept for clones of its own.
    pub(crate) fn was_deleted(&self, volume: &Volume) -> bool {
        let held = volume
            .held
            .iter()
            .filter(|held| held.mismatch == Some(Mismatch::Deleted));
        held.flat_map(|held| &held.reports).any(|report| {
            report.seal >= Generation::LAST.0
                && self.disks.get(&report.found.disk).is_some_and(|disk| !disk.out)
        })
    }

    pub(crate) fn apply_restored(&mut self, command: &RestoredCommand) -> Result<Applied, Refused> {
        match command {
            RestoredCommand::Hold(volumes) => self.hold(volumes)?,
            RestoredCommand::Report(named, reports) => {
                self.named(named)?;
                let held = self.volume_mut(&named.name)?.held.as_mut();
                let held = Arc::make_mut(held.ok_or_else(|| Refused::overtaken(&named.name))?);
                for report in reports {
                    if !held.has_report(report.found.disk) {
                        held.reports.push(report.clone());
                    }
                }
            }
            RestoredCommand::Accept(named, salt) => self.accept(named, *salt)?,
        }
        Ok(Applied::Done)
    }

    fn hold(&mut self, volumes: &[(u32, Stamp)]) -> Result<(), Refused> {
        crate::check_limit(self.skipped.len(), later_volumes::RANGES_MAX, "restored backups")?;
        let mut stamps = std::collections::BTreeMap::from_iter(volumes.iter().copied());
        let is_new = |volume: &Volume| volume.held.is_none() && stamps.contains_key(&volume.id);
        let affected = self
            .volumes
            .iter()
            .filter(|(_, volume)| is_new(volume) || self.bases_of(volume).any(|(base, _)| is_new(base)));
        let affected = Vec::from_iter(affected.map(|(name, volume)| (name.clone(), is_new(volume))));
        for (name, is_new) in affected {
            let is_unfinished = self.task_making(&name).is_some();
            let Ok(volume) = self.volume_mut(&name) else {
                continue;
            };
            if is_new && is_unfinished {
                self.remove_volume(&name);
                continue;
            }
            if is_new {
                let (stamp, config) = (stamps[&volume.id], volume.config);
                volume.held = Some(Arc::new(Held {
                    stamp,
                    config,
                    reports: Vec::new(),
                    mismatch: None,
                }));
            }
            volume.config += 1;
            volume.end_generation();
        }
        // What a task had not finished in the backup, or was deleted before the disk was opened, is kept like a later volume.
        self.volumes
            .values()
            .for_each(|volume| _ = stamps.remove(&volume.id));
        stamps.retain(|&id, _| !self.is_later(VolumeId(id)));
        self.skipped.extend(stamps.keys().map(|&id| (id, id + 1)));
        Ok(())
    }

    /// Judges the held volumes on which the present command may have a bearing. Returns whether there were any.
    pub(crate) fn judge_held(&mut self) -> bool {
        let mut has_judged = false;
        let mut names: BTreeSet<String> = self.volumes.pending().map(|(name, _)| name.clone()).collect();
        if self.disks.pending().next().is_some() {
            names.extend(self.volumes.counts().held.values().cloned());
        }
        while let Some(name) = names.pop_first() {
            let Some(verdict) = self
                .volumes
                .get(&name)
                .and_then(|volume| self.judge(&name, volume))
            else {
                continue;
            };
            let Ok(volume) = self.volume_mut(&name) else {
                continue;
            };
            has_judged = true;
            // A base does without the clones that were deleted.
            names.extend(volume.past.base.iter().map(|origin| origin.volume.clone()));
            match (verdict.mismatch, &mut volume.held) {
                (Some(_), Some(held)) => Arc::make_mut(held).mismatch = verdict.mismatch,
                _ => *volume = verdict.volume,
            }
            if verdict.mismatch.is_none() && verdict.is_kept && !volume.past.kept {
                self.remove_volume(&name);
            }
        }
        has_judged
    }

    /// The volume and those of its bases that are held back.
    fn held_in<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Volume, &'a Held)> {
        self.with_bases(name)
            .filter_map(|(name, volume)| Some((name, volume, volume.held.as_deref()?)))
    }

    /// Whether a volume must have no owner, because it or a base is held back.
    pub fn is_held(&self, name: &str) -> bool {
        self.held_in(name).next().is_some()
    }

    /// Why a volume is held back, and how to go on.
    pub fn why_held(&self, name: &str) -> Option<String> {
        let (key, _, held) = self
            .held_in(name)
            .min_by_key(|(.., held)| held.mismatch.map(|mismatch| mismatch != Mismatch::Deleted))?;
        let it = if key == name {
            "it".into()
        } else {
            format!("its base {key}")
        };
        let salvage = format!(
            "`unibody volume salvage {}` serves what the disks have",
            crate::shell_word(name)
        );
        let (what, otherwise) = match held.mismatch {
            None => {
                let disk = self.unreported(held).next()?;
                (
                    format!("disk {disk}, which is not in service, may have newer data"),
                    format!("put that disk into service, or give it up with `unibody disk remove {disk}`"),
                )
            }
            Some(Mismatch::Deleted) => (format!("{it} was deleted since"), format!("delete {it} again")),
            Some(Mismatch::History) => (
                format!("{it} was restored to a snapshot, cloned or enlarged since"),
                salvage,
            ),
            Some(Mismatch::Replicas) => (
                format!("{it} may have newer data on disks that the backup does not know"),
                salvage,
            ),
            Some(Mismatch::Columns) => (
                format!("{it} is coded, and no disk has its columns, or too few have"),
                salvage,
            ),
        };
        Some(format!(
            "it is held back, unchanged: the control state was restored from a backup, and {what}. Put back the newest copy of the state, on all nodes. If there is none, {otherwise}"
        ))
    }

    /// The disks whose report a held volume lacks. Those that are being removed do not count.
    fn unreported(&self, held: &Held) -> impl Iterator<Item = Disk> {
        let disks = self
            .disks
            .iter()
            .filter(|(disk, record)| !record.out && !held.has_report(**disk));
        disks.map(|(disk, _)| *disk)
    }

    /// Refuses while a restored cluster waits for disks. A new volume could get a number that they know, and a deleted snapshot
    /// could overtake their stamps.
    pub(crate) fn check_all_reported(&self) -> Result<(), Refused> {
        let counts = self.volumes.counts();
        let mut held = counts
            .held
            .values()
            .filter_map(|name| self.volumes.get(name)?.held.as_deref());
        let awaited = held
            .find(|held| held.mismatch.is_none())
            .and_then(|held| self.unreported(held).next());
        match awaited.filter(|_| self.nodes.len() > 1) {
            Some(disk) => Err(Refused::Conflict(format!(
                "the control state was restored from a backup, and disk {disk} may know more: put it into service, or remove it"
            ))),
            None => Ok(()),
        }
    }

    /// What [`RestoredCommand::Accept`] would accept, in the volume and its bases.
    ///
    /// # Errors
    /// If one of them waits for a disk, or was deleted.
    pub fn mismatches(&self, name: &str) -> Result<Vec<Mismatch>, Refused> {
        let refused = || {
            Refused::Conflict(format!(
                "volume {name}: {}",
                self.why_held(name).unwrap_or_default()
            ))
        };
        let all = self
            .held_in(name)
            .map(|(.., held)| held.mismatch.filter(|&mismatch| mismatch != Mismatch::Deleted));
        all.collect::<Option<_>>().ok_or_else(refused)
    }

    fn accept(&mut self, named: &Named, salt: u128) -> Result<(), Refused> {
        self.named(named)?;
        self.mismatches(&named.name)?;
        let verdicts = self
            .held_in(&named.name)
            .filter_map(|(name, volume, _)| Some((name.to_owned(), self.judge(name, volume)?.volume)));
        for (name, accepted) in Vec::from_iter(verdicts) {
            let id = accepted.id;
            *self.volume_mut(&name)? = accepted;
            let readers = self
                .volumes
                .values()
                .filter(|volume| volume.id == id || self.bases_of(volume).any(|(base, _)| base.id == id));
            let readers = BTreeSet::from_iter(readers.map(|volume| volume.id));
            self.volumes.change_each(
                |volume| readers.contains(&volume.id),
                |volume| {
                    let volume = Arc::make_mut(volume);
                    volume.instance = salt ^ u128::from(volume.id);
                    volume.doubt_snapshots();
                },
            );
        }
        Ok(())
    }
}
