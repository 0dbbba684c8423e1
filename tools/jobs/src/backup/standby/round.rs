//! Makes the volumes of a standby equal to a backup, and makes that its recovery point.
//!
//! A volume is known where it has not changed since a snapshot whose backup the repository still has. The rest is read and compared
//! by its hashes. So a round needs no cleanup after a crash, and a failback is an ordinary round. A damaged volume is read in full.
//!
//! An incomplete backup is never applied: its zeros would pass for data.

use std::collections::BTreeMap;

use crate::vm::addresses;
use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use unibody_client::Serving;
use unibody_client::ancestry::{Listed, Receipt, Site, continues, wanted};
use unibody_client::api::NewVolume;
use unibody_client::salvage::{SalvageAction, SalvageRequest};
use unibody_client::standby::StandbyAction;
use unibody_client::status::VolumeStatus;
use unibody_client::text::size;
use unibody_state::{RecoveryPoint, Standby, StandbyCommand};
use unibody_vmm_adapter::VmSpec;

use super::Job;
use crate::backup::catalog::Catalog;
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
    /// Another site has handed the VM over by this backup.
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
        point: Option<&RecoveryPoint>,
        site: &Site,
        catalog: &'a Catalog,
        location: &str,
    ) -> Result<&'a Listed> {
        let name = self.name;
        match wanted(name, point, site, &catalog.listed) {
            Ok(Some(backup)) => Ok(backup),
            Ok(None) => bail!(
                "{location} has no current backup of VM {name} from another site: run `unibody backup create {name}` there"
            ),
            Err(heads) => bail!(
                "VM {name} has gone on at several places, as {heads} show: run `unibody backup claim {name}` where the real one is, or follow the newest with --replace"
            ),
        }
    }

    /// Says why a newer backup with the standby's name is not applied.
    fn explain_newer(&self, backup: &Listed, site: &Site, all: &[Listed]) {
        let (name, own) = (self.name, &backup.ancestry);
        let newest = all
            .iter()
            .rfind(|one| one.vm && one.name == name && !one.taken_over);
        if let Some(newest) = newest.filter(|one| one.order > backup.order && one.site != site.id) {
            self.caller.warn(match newest.ancestry.subject == own.subject {
                true => format!("the newer backup {newest} is of another branch, and is not applied: see `unibody backup list {name}`"),
                false => format!("the newer backup {newest} is of another VM, which has got the name. The standby keeps the one that it has"),
            });
        }
    }

    /// Tells a site that wants to hand the VM over how far this one is. `None` for a round that begins.
    fn report(
        &self,
        repository: &Repository,
        (site, backup): (&Site, &Listed),
        outcome: Option<Result<(), String>>,
    ) {
        let can_run = || {
            let (mut spec, status) = (
                VmSpec::parse_unplaced(&self.point()?.definition)?,
                self.client.status()?,
            );
            addresses::adapt(&mut spec, &status.networks);
            addresses::check(&status, &spec)?;
            let nodes = status.nodes;
            let fits = nodes
                .iter()
                .any(|node| node.alive && node.memory_free >= spec.memory.0);
            ensure!(fits, "no node has {} of memory free", size(spec.memory.0));
            Ok(())
        };
        let outcome =
            outcome.map(|outcome| outcome.and_then(|()| can_run().map_err(|why| format!("{why:#}"))));
        let own = site.named(self.name, true).and_then(|own| own.tracking.as_ref());
        let receipt = Receipt {
            site: site.id.clone().unwrap_or_default(),
            subject: backup.ancestry.subject.clone(),
            backup: backup.id.clone(),
            is_busy: outcome.is_none(),
            obstacle: outcome.and_then(Result::err),
            ended: own.map(|own| own.ancestry.at.clone()),
        };
        // A site that may only read the repository can still follow.
        repository.leave_receipt(&receipt).ok();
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
        let since_base = base.filter(|_| volume.damage.is_none()).and_then(|base| {
            let old = base.disk(name)?;
            let snapshot = match point?.backup {
                Some(_) => applied?,
                None => (old.source.volume == volume.number).then_some(&old.source.snapshot)?,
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
            unknown: match volume.damage {
                Some(_) => overwrite::everything(changes.size),
                None => changes.masks().collect(),
            },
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
                "volume {name} can not be created (`unibody standby follow {} --copies N` sets its copies)",
                self.name
            )
        })
    }

    fn update(
        &self,
        index: &Index,
        new: (&Disk, &Files),
        (local, is_damaged): (Local<'_>, bool),
        traffic: &mut Traffic,
    ) -> Result<()> {
        let mut volume = overwrite::connect(self.target, &new.0.name, new.0.size, local.size)?;
        overwrite::run(
            index,
            new,
            local,
            &mut volume,
            traffic,
            &mut |_| Ok(()),
            self.caller,
        )?;
        match is_damaged {
            true => overwrite::read_back(
                index,
                new,
                overwrite::everything(volume.capacity()),
                &mut volume,
                self.caller,
            ),
            false => Ok(()),
        }
    }

    /// The last complete backup that an incomplete one continues, if the standby may have that.
    fn complete_before<'a>(
        &self,
        incomplete: &Listed,
        point: Option<&RecoveryPoint>,
        (site, catalog): (&Site, &'a Catalog),
    ) -> Option<&'a Listed> {
        let mut complete = catalog.listed.clone();
        complete.retain(|one| catalog.backup(one).label.lost_bytes == 0);
        let found = wanted(self.name, point, site, &complete).ok()??;
        let is_before = continues(&incomplete.ancestry, &found.ancestry.at);
        catalog.listed.iter().find(|one| is_before && one.id == found.id)
    }

    /// Applies the backup with the identity `chosen`, or else the one that the standby should have.
    pub(super) fn round(
        &self,
        standby: &Standby,
        repository: &Repository,
        chosen: Option<&str>,
    ) -> Result<Applied> {
        ensure!(
            !standby.is_leaving,
            "its handover has not finished: repeat `unibody standby hand-over {}`",
            self.name
        );
        let (_lock, (site, catalog)) = (repository.lock_to_read()?, self.catalog(repository)?);
        let (point, all) = (standby.point.as_ref(), &catalog.listed);
        let backup = match all.iter().find(|one| Some(&*one.id) == chosen) {
            Some(chosen) => chosen,
            None => self.wanted(point, &site, &catalog, &standby.settings.repository)?,
        };
        self.explain_newer(backup, &site, all);
        let outcome = match catalog.backup(backup).label.lost_bytes {
            0 => self.advance(standby, repository, (&site, &catalog), backup),
            lost => {
                let complete = self.complete_before(backup, point, (&site, &catalog));
                let advanced = complete.map(|one| self.advance(standby, repository, (&site, &catalog), one));
                advanced.transpose().and_then(|_| bail!(
                    "the newest backup {backup} lacks {} that its site could not read, so the standby stays at the last complete one. Mend the volume there: see `unibody status`",
                    size(lost)
                ))
            }
        };
        let told = outcome.as_ref().map(drop).map_err(|why| format!("{why:#}"));
        self.report(repository, (&site, backup), Some(told));
        outcome
    }

    /// Makes a complete backup the recovery point, unless it is that.
    fn advance(
        &self,
        standby: &Standby,
        repository: &Repository,
        (site, catalog): (&Site, &Catalog),
        backup: &Listed,
    ) -> Result<Applied> {
        let (point, all) = (standby.point.as_ref(), &catalog.listed);
        let mut applied = Applied {
            backup: catalog.backup(backup).clone(),
            traffic: Traffic::default(),
            is_handed_over: backup.handed_over && backup.site != site.id,
        };
        let last = point.and_then(|point| point.backup.as_ref());
        if last != Some(&backup.id) || !self.is_ready()? {
            self.report(repository, (site, backup), None);
            let is_own = |one: &Listed| one.vm && one.name == self.name && one.site == site.id;
            let base = all
                .iter()
                .rfind(|one| last.map_or(is_own(one), |id| one.id == *id));
            self.apply(
                standby,
                repository,
                base.map(|base| catalog.backup(base)),
                &mut applied,
            )?;
        } else if let Some(point) = point.filter(|point| point.ancestry.is_none()) {
            // The point is from before the upgrade. A forced failover needs its place without the repository.
            let ancestry = Some(backup.ancestry.clone().into());
            self.change(StandbyCommand::Advance(RecoveryPoint {
                ancestry,
                ..point.clone()
            }))?;
        }
        Ok(applied)
    }

    /// `base` is the backup of the point, or else this site's last one.
    fn apply(
        &self,
        standby: &Standby,
        repository: &Repository,
        base: Option<&Backup>,
        applied: &mut Applied,
    ) -> Result<()> {
        let (backup, point, status) = (&applied.backup, standby.point.as_ref(), self.client.status()?);
        let index = repository.index()?;
        let new = Contents::read(&index, backup)
            .and_then(|new| new.manifest.check(&index, &new.files).map(|()| new));
        let new = new.with_context(|| format!("the backup {} can not be used", backup.short_id()))?;
        // Its tag may have been removed.
        ensure!(
            new.manifest.lost().is_empty(),
            "the backup {} is incomplete",
            backup.short_id()
        );
        let definition = String::from_utf8(index.read(&new.files, DEFINITION)?)?;
        VmSpec::parse_unplaced(&definition)
            .context("the definition in the backup can not be used: upgrade this site")?;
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
                    None,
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
                Some(volume),
                // If an interrupted round has filled the disks, only a restore makes room for the next.
                self.survey(volume, point, base.as_ref(), is_urgent)
                    .inspect_err(|_| _ = point.map(|point| self.restore(point)))?,
            ));
        }
        let (mut snapshots, mut mended) = (BTreeMap::new(), Vec::new());
        for (disk, volume, local) in planned {
            let is_image = volume.is_some_and(VolumeStatus::is_image);
            let is_damaged = volume.is_some_and(|volume| volume.damage.is_some());
            mended.extend(is_damaged.then_some(&disk.name));
            let updated = self.update(
                &index,
                (disk, &new.files),
                (local, is_damaged),
                &mut applied.traffic,
            );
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
            ancestry: backup.label.ancestry.clone().map(Box::new),
        }))?;
        for volume in mended {
            let (action, plan) = (SalvageAction::Acknowledge, None);
            self.target
                .salvage(volume, Some(SalvageRequest { action, plan }))?;
        }
        for volume in &standby.volumes {
            match snapshots.get(volume) {
                None => _ = self.release(volume, !status.vms.iter().any(|vm| vm.volumes.contains(volume)))?,
                kept => self.tidy(volume, kept)?,
            }
        }
        Ok(())
    }
}
