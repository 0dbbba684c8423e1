//! Makes the volumes of a standby equal to a backup, and makes that its recovery point.
//!
//! A volume is known where it has not changed since a snapshot whose backup the repository still has. The rest is read and compared
//! by its hashes. So a round needs no cleanup after a crash, and a failback is an ordinary round.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use unibody_client::Serving;
use unibody_client::api::NewVolume;
use unibody_client::standby::{StandbyAction, wanted};
use unibody_client::status::VolumeStatus;
use unibody_state::{RecoveryPoint, Standby, StandbyCommand};

use super::Job;
use crate::backup::manifest::{DEFINITION, Disk, Manifest};
use crate::backup::overwrite::{self, Local, Traffic};
use crate::backup::repository::{Backup, Files, Index, Repository};
use crate::space::{self, Space};
use crate::volumes::default_code;

/// How long the snapshot for finding a volume's changes outlasts a killed round.
const SURVEY_SECONDS: u32 = 3600;

/// The outcome of a round.
#[derive(Serialize)]
pub(super) struct Applied {
    pub(super) backup: Backup,
    #[serde(flatten)]
    traffic: Traffic,
    /// Another site has handed the VM over by this backup, and there is no newer one.
    #[serde(skip)]
    pub(super) is_handed_over: bool,
}

/// An open backup.
struct Contents {
    files: Files,
    manifest: Manifest,
}

impl Contents {
    fn read(index: &Index, backup: &Backup) -> Result<Self> {
        let files = index.files(backup)?;
        Ok(Contents {
            manifest: Manifest::read(index, &files)?,
            files,
        })
    }

    fn disk(&self, name: &str) -> Option<&Disk> {
        self.manifest.disks.iter().find(|disk| disk.name == name)
    }
}

impl Job<'_> {
    pub(super) fn wanted<'a>(
        &self,
        standby: &Standby,
        site: Option<&str>,
        all: &'a [Backup],
    ) -> Result<&'a Backup> {
        let found = wanted(
            self.name,
            standby,
            site,
            &Vec::from_iter(all.iter().map(Backup::listed)),
        );
        found.map(|at| &all[at]).with_context(|| {
            format!(
                "{0} has no current backup of VM {1} from another site: run `unibody backup run {1}` there",
                standby.settings.repository, self.name
            )
        })
    }

    /// Finds out what an existing volume has. `base` is the backup of the point, or else this site's last one.
    fn survey<'a>(
        &self,
        volume: &VolumeStatus,
        point: Option<&RecoveryPoint>,
        base: Option<&'a Contents>,
        is_urgent: bool,
    ) -> Result<Local<'a>> {
        let (name, applied) = (
            &volume.name,
            point.and_then(|point| point.snapshots.get(&volume.name)),
        );
        self.tidy(name, applied)?;
        // Only a snapshot that expires is refused on nearly full disks.
        let now = self.snapshot(name, volume.is_image(), (!is_urgent).then_some(SURVEY_SECONDS))?;
        let since_base = base.and_then(|base| {
            let old = base.disk(name)?;
            let snapshot = match point?.backup {
                Some(_) => applied?,
                None => Some(&old.source.snapshot).filter(|_| old.source.volume == volume.number)?,
            };
            Some((
                Some((old, &base.files)),
                self.target.changes(name, &now, Some(snapshot.clone())).ok()?,
            ))
        });
        let (equals, changes) =
            since_base.map_or_else(|| anyhow::Ok((None, self.target.changes(name, &now, None)?)), Ok)?;
        self.tidy(name, applied)?;
        Ok(Local {
            size: changes.size,
            equals,
            unknown: changes.masks().collect(),
        })
    }

    fn create(
        &self,
        standby: &Standby,
        space: &mut Space,
        index: &Index,
        (disk, files): (&Disk, &Files),
    ) -> Result<()> {
        let (name, asked) = (&disk.name, standby.settings.mirror);
        let is_coded =
            asked.is_none() && default_code(self.target).is_some_and(|scheme| scheme.copies() >= disk.mirror);
        let mirror = asked.unwrap_or(disk.mirror);
        let new = NewVolume {
            mirror: (!is_coded).then_some(mirror),
            ..NewVolume::new(name, disk.size, mirror)
        };
        let data = index.amount(files, disk.pieces.iter().map(|&piece| disk.path(piece)));
        let created = space.create(self.target, &new, &Serving::default(), Some(&data), self.caller);
        created.map(drop).with_context(|| {
            format!(
                "volume {name} can not be created (`unibody standby follow {} --mirror N` sets its copies)",
                self.name
            )
        })
    }

    fn update(
        &self,
        index: &Index,
        new: (&Disk, &Files),
        local: Local<'_>,
        traffic: &mut Traffic,
    ) -> Result<()> {
        let mut volume = overwrite::connect(self.target, new.0, local.size)?;
        overwrite::run(
            index,
            new,
            local,
            &mut volume,
            traffic,
            &mut |_| Ok(()),
            self.caller,
        )
    }

    pub(super) fn round(&self, standby: &Standby, repository: &Repository) -> Result<Applied> {
        ensure!(
            !standby.is_leaving,
            "its handover has not finished: repeat `unibody standby hand-over {}`",
            self.name
        );
        let (_lock, status, point) = (
            repository.lock_to_read()?,
            self.client.status()?,
            standby.point.as_ref(),
        );
        let backups = repository.backups_of_vm(self.name)?;
        let backup = self.wanted(standby, status.site.as_deref(), &backups)?;
        // An earlier attempt at a failover may have taken the VM over.
        let is_newest = backups
            .iter()
            .rfind(|one| !one.label.taken_over || one.label.site != status.site)
            .is_some_and(|last| last.id == backup.id);
        let mut applied = Applied {
            backup: backup.clone(),
            traffic: Traffic::default(),
            is_handed_over: is_newest && backup.label.handed_over && backup.label.site != status.site,
        };
        let last = point.and_then(|point| point.backup.as_ref());
        if last == Some(&backup.id)
            && status
                .standbys
                .iter()
                .any(|one| one.name == self.name && one.ready)
        {
            return Ok(applied);
        }

        let index = repository.index()?;
        let new = Contents::read(&index, backup)
            .and_then(|new| new.manifest.check(&index, &new.files).map(|()| new));
        let new = new.with_context(|| format!("the backup {} can not be used", backup.short_id()))?;
        let definition = String::from_utf8(index.read(&new.files, DEFINITION)?)?;
        unibody_vmm_adapter::VmSpec::parse_unplaced(&definition)
            .context("the definition in the backup can not be used: upgrade this site")?;
        let base = backups
            .iter()
            .rfind(|one| last.map_or(one.label.site == status.site, |id| one.id == *id));
        let base = base.and_then(|base| Contents::read(&index, base).ok());
        // The VM runs at neither site, so this round may use the last space.
        let is_urgent = self.work.action == StandbyAction::FailOver && applied.is_handed_over;
        let (mut space, mut planned) = (Space::default(), Vec::new());
        for disk in &new.manifest.disks {
            let (name, mut volumes) = (&disk.name, status.volumes.iter().map(|one| &one.volume));
            let Some(volume) = volumes.find(|volume| volume.name == *name) else {
                self.create(standby, &mut space, &index, (disk, &new.files))?;
                self.change(StandbyCommand::Own(name.clone()))?;
                planned.push((
                    disk,
                    false,
                    Local {
                        size: disk.size,
                        ..Local::default()
                    },
                ));
                continue;
            };
            ensure!(
                standby.volumes.contains(name),
                "this site has a volume {name} that is not the standby's, and nothing is overwritten: back it up or clone it, and delete it"
            );
            planned.push((
                disk,
                volume.is_image(),
                // If an interrupted round has filled the disks, only a restore makes room for the next.
                self.survey(volume, point, base.as_ref(), is_urgent)
                    .inspect_err(|_| _ = point.map(|point| self.restore(point)))?,
            ));
        }
        let mut snapshots = BTreeMap::new();
        for (disk, is_image, local) in planned {
            let updated = self.update(&index, (disk, &new.files), local, &mut applied.traffic);
            updated
                .map_err(|error| space::explain(self.target, &disk.name, error))
                .inspect_err(|_| _ = point.filter(|_| is_urgent).map(|point| self.restore(point)))?;
            snapshots.insert(disk.name.clone(), self.snapshot(&disk.name, is_image, None)?);
        }
        self.change(StandbyCommand::Advance(RecoveryPoint {
            backup: Some(backup.id.clone()),
            site: backup.label.site.clone(),
            time: backup.label.time,
            definition,
            snapshots: snapshots.clone(),
        }))?;
        for volume in &standby.volumes {
            match snapshots.get(volume) {
                None => _ = self.release(volume, !status.vms.iter().any(|vm| vm.volumes.contains(volume)))?,
                kept => self.tidy(volume, kept)?,
            }
        }
        Ok(applied)
    }
}
