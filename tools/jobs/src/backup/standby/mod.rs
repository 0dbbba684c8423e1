//! The tasks of a standby. `round` applies a backup, `switch` moves the VM between sites.
//!
//! Invariants:
//! * A volume is written only while the standby owns it. The snapshots of the recovery point stay until the next one is committed.
//! * A failover starts the VM only after its volumes were restored to that point.
//! * Without `force`, a VM starts only from the backup by which the other site has handed it over, and only if nobody has gone on
//!   from that. The site that starts it first writes a marker.
//! * Without `force`, a standby never becomes another VM.

mod round;
mod switch;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use unibody_client::ancestry::{Listed, Site, Tree, is_related, place_of, replacement, wanted};
use unibody_client::snapshots::Kind;
use unibody_client::standby::{StandbyAction, StandbyWork};
use unibody_client::tasks::runner::{Poll, Polled};
use unibody_client::{Client, Target};
use unibody_state::{
    IMAGE_SNAPSHOT, RecoveryPoint, STANDBY_PREFIX, Standby, StandbyCommand, StandbySettings,
};
use unibody_vmm_adapter::VmSpec;

use super::access::{Access, open_known};
use super::catalog::Catalog;
use super::repository::Repository;
use super::store::definition;
use super::tracking;
use crate::caller::Caller;
use crate::clones::{Purpose, renamed};

/// The default for [`StandbySettings::lag_max`].
const LAG_MAX: u32 = 3600;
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
        StandbyAction::Sync => job.finish(job.sync(&job.repository()?)?),
        StandbyAction::Test => job.test(),
        StandbyAction::HandOver => job.hand_over(),
        StandbyAction::FailOver => job.fail_over(),
        StandbyAction::Remove => job.remove(),
    }
}

/// Brings the listing of a repository up to date, and records forced failovers in it.
pub(crate) fn poll(order: &Poll, target: &Target, caller: &Caller) -> Result<Polled> {
    let repository = open_known(target, &order.location, caller)?;
    let mut listing = repository.update_listing(&order.known)?;
    if let Some(site) = order.site.as_ref().filter(|_| !order.unannounced.is_empty()) {
        for branch in &order.unannounced {
            // An alert says that it is still missing.
            repository.announce(&listing, site, branch).ok();
        }
        listing = repository.update_listing(&listing)?;
    }
    let receipts = order
        .wants_receipts
        .then(|| repository.receipts(None))
        .transpose()?;
    Ok(Polled {
        listing,
        receipts: receipts.unwrap_or_default(),
    })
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
        let is_leaving = old.is_some_and(|old| old.is_leaving);
        let old = old.map(|old| &old.settings);
        let location = self
            .work
            .repository
            .clone()
            .or(old.map(|old| old.repository.clone()));
        let access = Access {
            location,
            ..Access::default()
        };
        let repository = access.location(&self.target.backup_settings()?)?;
        if let Some(old) = old.filter(|old| is_leaving && old.repository != repository) {
            bail!(
                "{} is being handed over through {}: finish that there, or cancel it with `unibody standby delete`",
                self.name,
                old.repository
            );
        }
        Ok(StandbySettings {
            repository,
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
            ancestry: None,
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
            bail!(
                "VM {} is not in a network {other}: check --map-network",
                self.name
            );
        }
        for network in spec.networks.iter_mut().filter_map(|nic| nic.network.as_mut()) {
            let new = map.get(network).unwrap_or(network).clone();
            ensure!(
                known.iter().any(|one| one.name == new),
                "this site has no network {new}: create it, or choose one with --map-network {network}=NAME"
            );
            *network = new;
        }
        self.caller
            .warn_if(crate::vm::addresses::adapt(&mut spec, &known));
        spec.volumes.iter_mut().for_each(|volume| volume.socket.clear());
        Ok(spec)
    }

    fn repository(&self) -> Result<Repository> {
        open_known(self.target, &self.standby()?.settings.repository, self.caller)
    }

    /// This site, and the backups with an exact ancestry for the VM.
    fn catalog(&self, repository: &Repository) -> Result<(Site, Catalog)> {
        let site = tracking::site(self.target, Some(self.name))?;
        let point = self
            .client
            .standby(self.name)?
            .and_then(|standby| standby.point?.ancestry);
        let subject = point.as_ref().map(|point| &*point.subject);
        let subject = subject.or(site.named(self.name, true).map(|own| &*own.id));
        let catalog = repository.catalog(Some((self.name, subject)))?;
        Ok((site, catalog))
    }

    fn sync(&self, repository: &Repository) -> Result<round::Applied> {
        self.round(&self.standby()?, repository, None)
    }

    /// Ends a task after its round. The standby takes the name that its VM has at the other site.
    fn finish(&self, applied: round::Applied) -> Result<Value> {
        let (name, new) = (self.name, &applied.backup.label.name);
        if new != name {
            self.caller
                .warn(match self.change(StandbyCommand::Rename(new.clone())) {
                    Ok(()) => format!("the standby {name} is now {new}, as its VM is at the other site"),
                    Err(why) => format!("the VM is {new} at the other site, and stays {name} here: {why:#}"),
                });
        }
        Ok(json!(applied))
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
        let (point, owns_volumes) = old
            .map(|old| (old.point, !old.volumes.is_empty()))
            .unwrap_or_default();
        let vm = status
            .vms
            .iter()
            .find(|vm| vm.name == name)
            .filter(|_| point.is_none());
        ensure!(
            vm.is_none() || self.work.replace,
            "this site has a VM {name}. If it runs at the other site now, --replace makes this one its standby, and keeps its disks as a snapshot"
        );
        ensure!(
            !(is_new || was_leaving) || vm.is_none_or(|vm| !vm.protected),
            "VM {name} is protected: end that first, with `unibody vm set {name} --protect off`"
        );
        ensure!(
            vm.is_none_or(|vm| vm.node.is_none()),
            "VM {name} runs here: stop it first, with `unibody vm stop {name}`"
        );
        let repository = open_known(self.target, &settings.repository, self.caller)?;
        let (site, catalog) = self.catalog(&repository)?;
        let chosen = match self.work.replace {
            true => self.replacement(point.as_ref(), &site, &catalog)?,
            false => self.wanted(point.as_ref(), &site, &catalog, &settings.repository)?,
        };
        for other in status
            .standbys
            .iter()
            .filter(|other| is_new && other.name != name)
        {
            let followed = self
                .client
                .standby(&other.name)?
                .and_then(|other| other.point?.ancestry);
            ensure!(
                followed.is_none_or(|followed| !is_related(&followed, &chosen.ancestry)),
                "the standby {0} follows this VM already: `unibody standby sync {0}` updates and renames it",
                other.name
            );
        }
        if was_leaving {
            self.change(StandbyCommand::End { start: false })?;
        }
        if vm.is_some() && !owns_volumes {
            let kept = format!(
                "before-standby-{}",
                jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S")
            );
            self.target.take_snapshot(Kind::Vm, name, &kept, None)?;
            self.caller.warn(format!("the snapshot {kept} has the disks as this site left them: delete it when you no longer need it"));
        }
        self.change(StandbyCommand::Follow(settings))?;
        if vm.is_some() {
            self.adopt()?;
        }
        let chosen = self.work.replace.then_some(&*chosen.id);
        self.finish(self.round(&self.standby()?, &repository, chosen)?)
    }

    /// The backup to which `--replace` changes.
    fn replacement<'a>(
        &self,
        point: Option<&RecoveryPoint>,
        site: &Site,
        catalog: &'a Catalog,
    ) -> Result<&'a Listed> {
        let (name, all) = (self.name, &catalog.listed);
        let applied = point.filter(|point| point.backup.is_some());
        let place = point.and_then(|point| place_of(name, point, site, all));
        let own = site.named(name, true);
        let place = place.or_else(|| Tree::of(all, &own?.id).place(site, own?));
        let subject = place
            .as_ref()
            .map(|place| &*place.subject)
            .or(own.map(|own| &*own.id));
        let present = applied.and_then(|point| wanted(name, Some(point), site, all).ok()?);
        let chosen = replacement(name, (subject, present), site, all).with_context(|| match applied {
            Some(_) => format!("no third site has backed up {name}: run `unibody backup create {name}` there, or leave out --replace"),
            None => format!("the repository has no current backup of VM {name} from another site: run `unibody backup create {name}` there. If this site has replaced that copy, as by a forced failover, run `unibody backup claim {name}` there"),
        })?;
        if subject.is_some()
            && !place
                .as_ref()
                .is_some_and(|place| is_related(place, &chosen.ancestry))
        {
            let risk =
                format!("{chosen} may be of another VM than this site's {name}, whose disks it overwrites");
            ensure!(self.work.force, "{risk}: add --force if that is meant");
            self.caller.warn(risk);
        }
        Ok(chosen)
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
            "there is a VM {name} already: delete it with `unibody vm delete {name} --volumes`, or choose another name with --name"
        );
        let original = VmSpec::parse_unplaced(&point.definition)?;
        let is_mapped = |network: &String| self.work.networks.contains_key(network);
        let format = self.client.status()?.format;
        let spec = renamed(&original, &name, Purpose::Restore, format)?.changed(|spec| {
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
        if has_vm {
            self.keep_vm(point.as_ref())?;
        }
        match point.as_ref().filter(|_| !self.work.volumes && !is_leaving) {
            Some(point) if self.is_ready()? => self.restore(point)?,
            Some(point) => self.caller.warn(match self.restore(point) {
                Ok(()) => "the recovery point is damaged: see `unibody status`".into(),
                Err(_) => "the recovery point is damaged, so the volumes may be between two backups".into(),
            }),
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
