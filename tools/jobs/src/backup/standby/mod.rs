//! The tasks of a standby. `round` applies a backup.
//!
//! Invariants:
//! * A volume is written only while the standby owns it. The snapshots of the recovery point stay until the next one is committed.
//! * A failover starts the VM only after its volumes were restored to that point.
//! * Without `force`, a VM starts only from the backup by which the other site has handed it over, and only if none is newer.
//!   The site that starts it first writes a newer one.

mod round;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use unibody_client::api::VmDefinition;
use unibody_client::snapshots::Kind;
use unibody_client::standby::{Listed, StandbyAction, StandbyWork};
use unibody_client::{Client, Target};
use unibody_state::{
    BackupJob, IMAGE_SNAPSHOT, RecoveryPoint, STANDBY_PREFIX, Standby, StandbyCommand, StandbySettings,
};
use unibody_vmm_adapter::VmSpec;

use super::access::{Access, open_known};
use super::repository::{Backup, Repository};
use super::store::{Occasion, definition, store};
use crate::caller::Caller;
use crate::clones::renamed;
use crate::vm::kills::Kills;

/// The default for [`StandbySettings::lag_max`].
const LAG_MAX: u32 = 3600;
/// The default for [`StandbyWork::timeout`].
const STOP_SECONDS: u64 = 300;
/// How long a node may take to notice that a round has disconnected.
const NOTICED: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(100);

struct Job<'a> {
    work: &'a StandbyWork,
    name: &'a str,
    target: &'a Target,
    client: &'a Client,
    caller: &'a Caller,
}

/// Runs the work of a task. The control state lets a standby have one at a time.
pub(crate) fn run(work: &StandbyWork, target: &Target, caller: &Caller) -> Result<Value> {
    caller.needs_cleanup();
    let job = Job {
        work,
        name: &work.name,
        target,
        client: target.cluster()?,
        caller,
    };
    match work.action {
        StandbyAction::Follow => job.follow(),
        StandbyAction::Sync => Ok(json!(job.sync()?.0)),
        StandbyAction::Test => job.test(),
        StandbyAction::HandOver => job.hand_over(),
        StandbyAction::FailOver => job.fail_over(),
        StandbyAction::Remove => job.remove(),
    }
}

/// Brings the listing of a repository up to date.
pub(crate) fn poll(
    location: &str,
    known: &[Listed],
    target: &Target,
    caller: &Caller,
) -> Result<Vec<Listed>> {
    open_known(target, location, caller)?.update_listing(known)
}

impl Job<'_> {
    fn standby(&self) -> Result<Standby> {
        let found = self.client.standby(self.name)?;
        found.with_context(|| format!("{} is no standby any more: see `unibody status`", self.name))
    }

    fn point(&self) -> Result<RecoveryPoint> {
        let point = self.standby()?.point;
        point.with_context(|| {
            format!(
                "no backup was applied yet: run `unibody standby sync {}`",
                self.name
            )
        })
    }

    fn change(&self, command: StandbyCommand) -> Result<()> {
        self.client.change_standby(self.name, &command)
    }

    fn settings(&self, old: Option<&Standby>) -> Result<StandbySettings> {
        let old = old.map(|old| &old.settings);
        let location = self
            .work
            .repository
            .clone()
            .or(old.map(|old| old.repository.clone()));
        Ok(StandbySettings {
            repository: Access {
                location,
                ..Access::default()
            }
            .location(&self.target.backup_settings()?)?,
            lag_max: self
                .work
                .lag_max
                .or(old.map(|old| old.lag_max))
                .unwrap_or(LAG_MAX),
            mirror: self.work.mirror.or(old.and_then(|old| old.mirror)),
        })
    }

    /// Takes a snapshot of a volume, unless it is an image, which has one. Returns its name.
    fn snapshot(&self, volume: &str, is_image: bool, seconds: Option<u32>) -> Result<String> {
        if is_image {
            return Ok(IMAGE_SNAPSHOT.into());
        }
        let name = format!("{STANDBY_PREFIX}{:016x}", crate::now().as_nanos());
        self.target
            .take_snapshot(Kind::Volume, volume, &name, seconds)
            .map(|()| name)
    }

    /// Deletes the snapshots that tasks have taken of a volume, but for one.
    fn tidy(&self, volume: &str, kept: Option<&String>) -> Result<()> {
        let is_ours = |name: &str| {
            name.strip_prefix(STANDBY_PREFIX)
                .is_some_and(|rest| rest.len() == 16 && u64::from_str_radix(rest, 16).is_ok())
        };
        let all = self.target.snapshots(Kind::Volume, volume)?.snapshots;
        let mut old = all
            .iter()
            .filter(|one| is_ours(&one.name) && Some(&one.name) != kept);
        old.try_for_each(|one| self.target.delete_snapshot(Kind::Volume, volume, &one.name))
    }

    /// Makes the stopped VM of this site the recovery point.
    fn adopt(&self) -> Result<RecoveryPoint> {
        let ((definition, names), all) = (definition(self.target, self.name)?, self.target.volumes()?);
        let mut snapshots = BTreeMap::new();
        for name in names {
            self.change(StandbyCommand::Own(name.clone()))?;
            let snapshot = self.snapshot(
                &name,
                all.iter().any(|one| one.name == name && one.is_image()),
                None,
            )?;
            snapshots.insert(name, snapshot);
        }
        let point = RecoveryPoint {
            backup: None,
            site: self.client.status()?.site,
            time: crate::now().as_secs(),
            definition,
            snapshots,
        };
        self.change(StandbyCommand::Advance(point.clone()))
            .map(|()| point)
    }

    /// Takes back whatever was written after a recovery point. The time does not depend on the size.
    fn restore(&self, point: &RecoveryPoint) -> Result<()> {
        let end = Instant::now() + NOTICED;
        for (volume, snapshot) in point
            .snapshots
            .iter()
            .filter(|(_, snapshot)| *snapshot != IMAGE_SNAPSHOT)
        {
            while let Err(error) = self.target.restore_snapshot(Kind::Volume, volume, snapshot, true) {
                if Instant::now() > end {
                    return Err(error);
                }
                std::thread::sleep(PAUSE);
            }
        }
        Ok(())
    }

    /// A definition with this site's networks.
    fn mapped(&self, mut spec: VmSpec) -> Result<VmSpec> {
        let (known, map) = (self.client.networks()?, &self.work.networks);
        if let Some(other) = map
            .keys()
            .find(|old| !spec.networks.iter().any(|nic| nic.network.as_ref() == Some(old)))
        {
            bail!("VM {} is not in a network {other}: check --network", self.name);
        }
        for network in spec.networks.iter_mut().filter_map(|nic| nic.network.as_mut()) {
            let new = map.get(network).unwrap_or(network).clone();
            ensure!(
                known.iter().any(|one| one.name == new),
                "this site has no network {new}: create it, or choose one with --network {network}=NAME"
            );
            *network = new;
        }
        spec.volumes.iter_mut().for_each(|volume| volume.socket.clear());
        Ok(spec)
    }

    fn repository(&self) -> Result<Repository> {
        open_known(self.target, &self.standby()?.settings.repository, self.caller)
    }

    fn sync(&self) -> Result<(round::Applied, Repository)> {
        let repository = self.repository()?;
        Ok((self.round(&self.standby()?, &repository)?, repository))
    }

    fn site(&self) -> Result<String> {
        self.client
            .status()?
            .site
            .context("this cluster has no identity yet: try again")
    }

    fn is_ready(&self) -> Result<bool> {
        Ok(self
            .client
            .status()?
            .standbys
            .iter()
            .any(|one| one.name == self.name && one.ready))
    }

    fn follow(&self) -> Result<Value> {
        let (name, mut old, status) = (self.name, self.client.standby(self.name)?, self.client.status()?);
        let is_new = old.is_none();
        let (settings, was_leaving) = (
            self.settings(old.as_ref())?,
            old.take_if(|old| old.is_leaving && self.work.replace).is_some(),
        );
        let mut new = Standby {
            settings,
            point: old.as_ref().and_then(|old| old.point.clone()),
            volumes: old.map(|old| old.volumes).unwrap_or_default(),
            is_leaving: false,
        };
        let vm = status
            .vms
            .iter()
            .find(|vm| vm.name == name)
            .filter(|_| new.point.is_none());
        ensure!(
            vm.is_none() || self.work.replace,
            "this site has a VM {name}. If it runs at the other site now, --replace makes this one its standby, and keeps its disks as a snapshot"
        );
        ensure!(
            !is_new || vm.is_none_or(|vm| !vm.protected),
            "VM {name} is protected: end that first, with `unibody vm set {name} --protect off`"
        );
        ensure!(
            vm.is_none_or(|vm| vm.node.is_none()),
            "VM {name} runs here: stop it first, with `unibody vm stop {name}`"
        );
        let repository = open_known(self.target, &new.settings.repository, self.caller)?;
        let backups = repository.backups_of_vm(name)?;
        // A repeated `--replace` finds the point of its first attempt, which has no backup.
        if let Some(point) = new
            .point
            .as_mut()
            .filter(|point| self.work.replace && point.backup.is_some())
        {
            let mut labels = backups.iter().map(|one| &one.label);
            let third = labels.rfind(|one| ![&None, &point.site, &status.site].contains(&&one.site));
            let third = third.with_context(|| format!("no third site has backed up {name}: run `unibody backup run {name}` there, or leave out --replace"))?;
            point.site.clone_from(&third.site);
            self.change(StandbyCommand::Advance(point.clone()))?;
        }
        new.point = new.point.or(vm.map(|_| RecoveryPoint {
            site: status.site.clone(),
            ..RecoveryPoint::default()
        }));
        self.wanted(&new, status.site.as_deref(), &backups)?;
        if was_leaving {
            self.change(StandbyCommand::End { start: false })?;
        }
        if vm.is_some() && new.volumes.is_empty() {
            let kept = format!("before-standby-{}", chrono::Utc::now().format("%Y%m%d-%H%M%S"));
            self.target.take_snapshot(Kind::Vm, name, &kept, None)?;
            self.caller.warn(format!("the snapshot {kept} has the disks as this site left them: delete it when you no longer need it"));
        }
        self.change(StandbyCommand::Follow(new.settings))?;
        if vm.is_some() {
            self.adopt()?;
        }
        Ok(json!(self.round(&self.standby()?, &repository)?))
    }

    fn test(&self) -> Result<Value> {
        let (point, name) = (
            self.point()?,
            self.work
                .clone
                .clone()
                .unwrap_or_else(|| format!("{}-test", self.name)),
        );
        ensure!(
            self.client.status()?.vms.iter().all(|vm| vm.name != name),
            "there is a VM {name} already: delete it with `unibody vm delete {name} --volumes`, or choose another name with --as"
        );
        let original = VmSpec::parse_unplaced(&point.definition)?;
        let is_mapped = |network: &String| self.work.networks.contains_key(network);
        let spec = renamed(&original, &name)?.changed(|spec| {
            spec.networks
                .retain(|nic| nic.network.as_ref().is_some_and(is_mapped))
        });
        let spec = self.mapped(spec)?;
        for (old, new) in original.volume_names().zip(spec.volume_names()) {
            let snapshot = point
                .snapshots
                .get(old)
                .with_context(|| format!("the backup lacks volume {old}"))?;
            self.target
                .clone_volume(old, vec![new.clone()], Some(snapshot), None)?;
        }
        self.client.define_new_vm(&name, spec.to_toml()?)?;
        self.client.start_vm(&name, None)?;
        Ok(json!({ "vm": name, "time": point.time }))
    }

    fn hand_over(&self) -> Result<Value> {
        let (name, old) = (self.name, self.client.standby(self.name)?);
        ensure!(
            old.as_ref().is_none_or(|old| old.is_leaving),
            "{name} is a standby already: see `unibody standby list`"
        );
        let settings = self.settings(old.as_ref())?;
        let repository = open_known(self.target, &settings.repository, self.caller)?;
        let job = BackupJob {
            name: name.into(),
            vm: true,
            location: settings.repository.clone(),
        };
        let (seconds, kills) = (
            self.work.timeout.unwrap_or(STOP_SECONDS),
            Kills::watch(self.client, name)?,
        );
        self.client.stop_vm(name, seconds)?;
        while self.client.vm(name)?.summary.node.is_some() {
            self.caller.check()?;
            std::thread::sleep(PAUSE);
        }
        let killed = kills.was_killed();
        self.caller.warn_if(killed.then(|| format!("VM {name} was killed, because its guest did not shut down within {seconds} s. Its disks are as after a power cut")));
        self.change(StandbyCommand::Leave(settings))?;
        let (earlier, site) = (old.and_then(|old| old.point), self.client.status()?.site);
        // An earlier attempt may have made the backup, and the other site may run the VM by now. Another would pass for the newest.
        let backups = repository.backups_of_vm(name)?;
        let is_overtaken = backups.iter().any(|Backup { label, .. }| {
            !label.is_from(&site) && earlier.as_ref().is_some_and(|point| label.time > point.time)
        });
        let made = backups.into_iter().rfind(|Backup { label, .. }| {
            label.handed_over
                && label.site == site
                && earlier.as_ref().is_some_and(|point| label.time >= point.time)
        });
        ensure!(
            made.is_some() || !is_overtaken,
            "another site has run {name} meanwhile: use `unibody standby follow {name} --replace`"
        );
        let is_ready = self.is_ready()?;
        let point = earlier.filter(|_| is_ready).map_or_else(|| self.adopt(), Ok)?;
        let backup = match made {
            Some(backup) => backup,
            None => {
                store(
                    self.target,
                    &repository,
                    &job,
                    (Occasion::Handover, false),
                    self.caller,
                )?
                .backup
            }
        };
        self.change(StandbyCommand::Advance(RecoveryPoint {
            backup: Some(backup.id.clone()),
            ..point
        }))?;
        // `killed` is true or null, never false: an earlier attempt may have killed the VM.
        Ok(json!({ "vm": name, "backup": backup, "killed": killed.then_some(true) }))
    }

    fn fail_over(&self) -> Result<Value> {
        let (name, mut handover) = (self.name, None);
        if !self.work.force {
            let force = "If that site is lost, make sure that the VM does not run there, and add --force";
            let (applied, repository) = self
                .sync()
                .with_context(|| format!("the last backup of the other site was not applied. {force}"))?;
            ensure!(
                applied.is_handed_over,
                "the other site may still run {name}: first run `unibody standby hand-over {name}` there. {force}"
            );
            handover = Some((applied.backup, repository));
        }
        let point = self.point()?;
        let spec = self.mapped(VmSpec::parse_unplaced(&point.definition)?)?;
        let vms = self.client.status()?.vms;
        ensure!(
            vms.iter().all(|vm| vm.name != name
                || vm
                    .volumes
                    .iter()
                    .any(|volume| point.snapshots.contains_key(volume))),
            "this site has another VM with the name {name}: delete it first"
        );
        self.restore(&point)?;
        self.client
            .define_vm(name, &VmDefinition::replacing(None, spec.to_toml()?))?;
        if let Some((backup, repository)) = handover {
            repository
                .take_over(&backup, &self.site()?)
                .context("the failover was not recorded in the repository, which --force skips")?;
        }
        let volumes = self.standby()?.volumes;
        self.change(StandbyCommand::End { start: true })?;
        for volume in &volumes {
            let released = self.release(volume, !point.snapshots.contains_key(volume));
            self.caller.warn_if(
                released
                    .err()
                    .map(|why| format!("volume {volume} keeps a snapshot: {why:#}")),
            );
        }
        if self
            .target
            .backup_settings()
            .is_ok_and(|all| !all.schedules.iter().any(|one| one.job.vm && one.job.name == name))
        {
            self.caller.warn(format!(
                "this site does not back {name} up yet: see `unibody backup schedule --help`"
            ));
        }
        Ok(json!({ "vm": name, "time": point.time }))
    }

    /// Takes back this site's handover. Fails if another site has the VM.
    fn revoke(&self) -> Result<()> {
        let (name, repository, site) = (self.name, self.repository()?, self.site()?);
        let is_here = |one: &Backup| one.label.is_from(&Some(site.clone()));
        // An earlier attempt to take the handover back may have lost a race against another site.
        match repository
            .backups_of_vm(name)?
            .iter()
            .rfind(|one| !(one.label.taken_over && is_here(one)))
        {
            Some(last) if !is_here(last) => bail!("another site has taken it over"),
            Some(last) if last.label.handed_over => repository.take_over(last, &site),
            _ => Ok(()),
        }
    }

    fn remove(&self) -> Result<Value> {
        let (
            name,
            Standby {
                point,
                volumes,
                is_leaving,
                ..
            },
        ) = (self.name, self.standby()?);
        let has_vm = self.client.status()?.vms.iter().any(|vm| vm.name == name);
        ensure!(
            !(self.work.volumes && has_vm),
            "VM {name} has these volumes: first run `unibody vm delete {name}`, or leave out --volumes"
        );
        if has_vm && !self.work.force {
            self.revoke()
                .with_context(|| format!("VM {name} could then run at two sites. Run `unibody vm delete {name}` first, or add --force"))?;
        }
        match point.as_ref().filter(|_| !self.work.volumes && !is_leaving) {
            Some(point) if self.is_ready()? => self.restore(point)?,
            Some(_) => self
                .caller
                .warn("the recovery point is damaged, so the volumes may be between two backups".to_owned()),
            None => {}
        }
        self.change(StandbyCommand::End { start: false })?;
        let (mut kept, mut deleted) = (Vec::new(), Vec::new());
        for volume in volumes {
            let is_partial = !is_leaving && !point.iter().any(|point| point.snapshots.contains_key(&volume));
            if self.release(&volume, self.work.volumes || is_partial)? {
                &mut deleted
            } else {
                &mut kept
            }
            .push(volume);
        }
        Ok(json!({ "standby": name, "volumes_kept": kept, "volumes_deleted": deleted }))
    }

    /// Cleans up a volume that the standby no longer has. It is deleted only if it has no VM and no other snapshots.
    fn release(&self, volume: &str, deletes: bool) -> Result<bool> {
        self.tidy(volume, None)?;
        let deleted = deletes.then(|| self.target.delete_when_unused(volume, false));
        Ok(deleted.is_some_and(|done| {
            done.inspect_err(|why| self.caller.warn(format!("volume {volume} stays: {why:#}")))
                .is_ok()
        }))
    }
}
