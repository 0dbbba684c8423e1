//! Moves a VM between sites: the handover, the failover, and taking a handover back.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::vm::addresses;
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use unibody_client::ancestry::{Fresh, Listed, Receipt, Site, Tree, Unclear, fork, place_of};
use unibody_client::api::VmDefinition;
use unibody_client::definition::spec_of;
use unibody_client::vm_control::WAIT_SECONDS;
use unibody_state::{Ancestry, BackupJob, Findings, RecoveryPoint, StandbyCommand};
use unibody_vmm_adapter::VmSpec;

use super::{Job, PAUSE};
use crate::backup::access::open_known;
use crate::backup::catalog::Catalog;
use crate::backup::repository::{Backup, Repository};
use crate::backup::store::{Occasion, store};
use crate::backup::tracking;
use crate::clones::returned;
use crate::vm::kills::Kills;

/// How long a standby may take to notice a backup, to do that after a failed round, and to apply it.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
const APPLY_TIMEOUT: Duration = Duration::from_secs(3600);
const RECEIPT_PAUSE: Duration = Duration::from_secs(1);
/// How long `--force` waits for the repository, which may have been lost with the other site.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);

const FORCE: &str = "If that site is lost, make sure that the VM does not run there, and add --force";

fn site_id(site: &Site) -> Result<&str> {
    site.id
        .as_deref()
        .context("this cluster has no identity yet: try again")
}

impl Job<'_> {
    fn job(&self, location: &str) -> BackupJob {
        BackupJob {
            name: self.name.into(),
            vm: true,
            location: location.into(),
        }
    }

    /// Gives this site's VM an ancestry.
    fn continue_as(&self, new: &Ancestry, unannounced: bool) -> Result<()> {
        let job = self.job(&self.standby()?.settings.repository);
        let findings = Findings {
            rival: None,
            unannounced,
        };
        let decide = |_: &Site, _: &_, fresh: &Fresh| {
            Ok((
                Ancestry {
                    maker: fresh.maker.clone(),
                    ..new.clone()
                },
                findings.clone(),
            ))
        };
        tracking::update(self.target, &job, decide).map(drop)
    }

    /// Opens the repository, unless it does not answer soon.
    fn reach(&self) -> Result<Repository> {
        let location = self.standby()?.settings.repository;
        let ((answer, answered), target, caller) =
            (mpsc::channel(), self.target.clone(), self.caller.clone());
        // The thread may hang on a mount for good. It ends with the process.
        std::thread::spawn(move || {
            answer
                .send(open_known(&target, &location, &caller).map(drop))
                .ok()
        });
        answered
            .recv_timeout(REACH_TIMEOUT)
            .ok()
            .context("the repository does not answer")??;
        self.repository()
    }

    /// Backs the running VM up, and waits until a standby has that backup and room for the VM.
    fn await_standby(&self, repository: &Repository, job: &BackupJob) -> Result<()> {
        let Backup { id, label, .. } = store(
            self.target,
            repository,
            job,
            (Occasion::Schedule, false),
            self.caller,
        )?
        .backup;
        let (subject, begun) = (
            label.ancestry.as_ref().map(|ancestry| &*ancestry.subject),
            Instant::now(),
        );
        let (name, mut later, mut looked_up) = (self.name, vec![id], BTreeSet::new());
        loop {
            let mut receipts = repository.receipts(subject)?;
            let (is_followed, before) = (!receipts.is_empty(), looked_up.len());
            looked_up.extend(
                receipts
                    .iter()
                    .map(|one| one.backup.clone())
                    .filter(|id| !later.contains(id)),
            );
            if looked_up.len() > before {
                // A schedule may have made a newer one.
                let all = self
                    .catalog(repository)?
                    .1
                    .listed
                    .into_iter()
                    .skip_while(|one| one.id != later[0]);
                later.extend(Vec::from_iter(
                    all.filter(|one| one.name == name && one.site == label.site)
                        .map(|one| one.id),
                ));
            }
            receipts.retain(|one| later.contains(&one.backup));
            let is_busy = receipts.iter().any(|one| one.is_busy);
            let timeout = match (is_busy, is_followed) {
                (true, _) => APPLY_TIMEOUT,
                (false, true) => RETRY_TIMEOUT,
                (false, false) => NOTICE_TIMEOUT,
            };
            match receipts
                .iter()
                .filter(|one| !one.is_busy)
                .min_by_key(|one| one.obstacle.is_some())
            {
                Some(Receipt { obstacle: None, .. }) => return Ok(()),
                Some(Receipt {
                    site,
                    obstacle: Some(why),
                    ..
                }) if !is_busy => bail!("site {site:.8} can not take it: {why}"),
                _ => ensure!(
                    begun.elapsed() < timeout,
                    "no other site has applied its last backup in time. Run `unibody standby follow {name}`  there"
                ),
            }
            self.caller.check()?;
            std::thread::sleep(RECEIPT_PAUSE);
        }
    }

    /// The backup of an earlier attempt at this handover. Without one, it fails if this site's copy may not be the real one.
    fn earlier_handover(
        &self,
        repository: &Repository,
        earlier: Option<&RecoveryPoint>,
    ) -> Result<Option<Backup>> {
        let (name, (site, catalog)) = (self.name, self.catalog(repository)?);
        let Some(subject) = site.named(name, true) else {
            bail!("VM {name} was just deleted or renamed")
        };
        let tree = Tree::of(&catalog.listed, &subject.id);
        let own = tree.own(&site, subject, None, &tracking::fresh(&site));
        let is_made = |last: &&Listed| {
            last.handed_over && last.site == site.id && earlier.is_some_and(|point| last.time >= point.time)
        };
        if let Some(made) = tree.line(&own).pop().filter(is_made) {
            return Ok(Some(catalog.backup(made).clone()));
        }
        let others = tree.other_heads(&own);
        ensure!(
            others.is_empty(),
            "another site has run {name} meanwhile, as {} shows: use `unibody standby follow {name} --replace`, or `unibody backup claim {name}`",
            Unclear(others)
        );
        ensure!(
            own.confirmed,
            "VM {name} was restored or rescued here, and may be only a copy: if the original is gone, run `unibody backup claim {name}`"
        );
        Ok(None)
    }

    pub(super) fn hand_over(&self) -> Result<Value> {
        let (name, old) = (self.name, self.client.standby(self.name)?);
        ensure!(
            old.as_ref().is_none_or(|old| old.is_leaving),
            "{name} is a standby already: see `unibody standby list`"
        );
        let settings = self.settings(old.as_ref())?;
        let (repository, job) = (
            open_known(self.target, &settings.repository, self.caller)?,
            self.job(&settings.repository),
        );
        let earlier = old.and_then(|old| old.point);
        // The other site may run the VM by now. Another backup would pass for the newest.
        let made = self.earlier_handover(&repository, earlier.as_ref())?;
        if self.client.vm(name)?.summary.node.is_some() {
            match self.work.force {
                true => self.caller.warn(format!(
                    "VM {name} is stopped without asking whether another site can take it"
                )),
                false => (self.await_standby(&repository, &job))
                    .with_context(|| format!("VM {name} keeps running (--force hands it over anyway)"))?,
            }
        }
        let (seconds, kills) = (
            self.work.timeout.unwrap_or(WAIT_SECONDS),
            Kills::watch(self.client, name)?,
        );
        self.client.stop_vm(name, self.work.timeout)?;
        let asked = Instant::now();
        while self.client.vm(name)?.summary.node.is_some() {
            ensure!(
                self.work.timeout.is_some() || asked.elapsed().as_secs() < seconds,
                "the guest of VM {name} has not shut down within {seconds} s, so it is not handed over. It stops when it has: repeat \
                 this command then, or run `unibody vm start {name}` to keep it here. --timeout kills it"
            );
            self.caller.check()?;
            std::thread::sleep(PAUSE);
        }
        let killed = kills.was_killed();
        self.caller.warn_if(killed.then(|| format!("VM {name} was killed, because its guest did not shut down within {seconds} s. Its disks are as after a power cut")));
        self.change(StandbyCommand::Leave(settings))?;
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
        let ancestry = backup
            .label
            .ancestry
            .clone()
            .filter(|ancestry| !ancestry.maker.is_empty());
        self.change(StandbyCommand::Advance(RecoveryPoint {
            backup: Some(backup.id.clone()),
            ancestry: ancestry.map(Box::new),
            ..point
        }))?;
        // `killed` is true or null, never false: an earlier attempt may have killed the VM.
        Ok(json!({ "vm": name, "backup": backup, "killed": killed.then_some(true) }))
    }

    /// Writes the marker that takes a handover, and returns its ancestry. Of two sites that try, each sees the other or is seen by it.
    fn take(&self, repository: &Repository, id: &str) -> Result<Ancestry> {
        let mut written = None;
        loop {
            let (site, catalog) = self.catalog(repository)?;
            let handover = catalog.listed.iter().find(|one| one.id == id);
            let handover = handover.context("the repository no longer has the backup of the handover")?;
            let tree = Tree::of(&catalog.listed, &handover.ancestry.subject);
            let (takers, own) = (
                tree.takers(handover, &site),
                tree.0.iter().filter(|one| site.has_tried(one, handover)),
            );
            if !takers.is_empty() {
                repository.forget(&Vec::from_iter(own.map(|one| catalog.backup(one))))?;
                bail!("another site has taken it over, as {} shows", Unclear(takers));
            }
            if let Some(file) = repository.damaged_files().first() {
                bail!(
                    "the damaged file {file} may show that another site has taken it over: check that, and remove the file"
                );
            }
            if let Some(new) = written {
                return Ok(new);
            }
            let fresh = Fresh {
                branch: site.taking(handover),
                ..tracking::fresh(&site)
            };
            let new = fork(&handover.ancestry, &fresh, true);
            if own.count() == 0 {
                repository.mark((handover, &tree), site_id(&site)?, &new)?;
            }
            written = Some(new);
        }
    }

    /// Applies the newest backup for a forced failover, as far as that is possible.
    fn catch_up(&self) -> Option<(Repository, Catalog)> {
        let reached = self.reach().and_then(|repository| {
            let failed = self.sync(&repository).err();
            self.caller
                .warn_if(failed.map(|why| format!("the update has failed: {why:#}")));
            Ok((self.catalog(&repository)?.1, repository))
        });
        let unknown = |why: &anyhow::Error| {
            self.caller
                .warn(format!("newer backups, if there are any, are given up: {why:#}"))
        };
        reached
            .inspect_err(unknown)
            .ok()
            .map(|(catalog, repository)| (repository, catalog))
    }

    /// Says what a forced failover gives up, and begins its branch.
    fn overrule(&self, point: &RecoveryPoint, reached: Option<&(Repository, Catalog)>) -> Result<()> {
        let (site, all) = (
            tracking::site(self.target, Some(self.name))?,
            reached.map_or(&[][..], |(_, catalog)| &catalog.listed),
        );
        self.caller.warn(format!(
            "all that another site has written after {} is lost",
            crate::local_time(point.time)
        ));
        let Some(place) = place_of(self.name, point, &site, all) else {
            return Ok(());
        };
        let (new, lost) = Tree::of(all, &place.subject).overrule(&place, &tracking::fresh(&site));
        for tip in lost {
            self.caller.warn(format!(
                "{tip} is given up with its branch, and another site may still run the VM from it"
            ));
        }
        self.continue_as(&new, true)?;
        let announce = |(repository, _): &(Repository, _)| repository.announce(all, site_id(&site)?, &new);
        match reached.is_some_and(|reached| announce(reached).unwrap_or_default()) {
            true => self.continue_as(&new, false),
            false => {
                self.caller.warn(
                    "other sites do not know of this failover until it is recorded in the repository".into(),
                );
                Ok(())
            }
        }
    }

    pub(super) fn fail_over(&self) -> Result<Value> {
        let (name, mut handover) = (self.name, None);
        let reached = self.work.force.then(|| self.catch_up()).flatten();
        if !self.work.force {
            let synced = self
                .repository()
                .and_then(|repository| Ok((self.sync(&repository)?, repository)));
            let (applied, repository) = synced
                .with_context(|| format!("the last backup of the other site was not applied. {FORCE}"))?;
            ensure!(
                applied.is_handed_over,
                "the other site may still run {name}: first run `unibody standby hand-over {name}` there. {FORCE}"
            );
            handover = Some((applied.backup, repository));
        }
        self.caller.check()?;
        let point = self.point()?;
        let (status, followed) = (self.client.status()?, self.standby()?.volumes);
        let mut spec = self.mapped(VmSpec {
            name: name.into(),
            ..returned(&VmSpec::parse_unplaced(&point.definition)?, status.format)
        })?;
        if status.vms.iter().any(|vm| vm.name == name) {
            let here = spec_of(&self.client.vm(name)?.definition)?;
            self.caller.warn_if(addresses::bring_home(&mut spec, &here));
        }
        addresses::check(&status, &spec)
            .context("change that VM's address first, or choose another network with --map-network")?;
        let (vms, volumes) = (status.vms, status.volumes.into_iter().map(|one| one.volume));
        // Without --force, the update has just mended them.
        for volume in volumes.filter(|volume| point.snapshots.contains_key(&volume.name)) {
            self.caller.warn_if(
                volume
                    .damage
                    .map(|what| format!("volume {} is damaged: {what}", volume.name)),
            );
        }
        ensure!(
            vms.iter().all(|vm| vm.name != name
                || vm
                    .volumes
                    .iter()
                    .any(|volume| point.snapshots.contains_key(volume) || followed.contains(volume))),
            "this site has another VM with the name {name}: delete it first"
        );
        let taken = handover
            .map(|(backup, repository)| self.take(&repository, &backup.id))
            .transpose();
        let taken =
            taken.with_context(|| format!("the other site may still run {name}, or a third one. {FORCE}"))?;
        self.restore(&point)?;
        self.client
            .define_vm(name, &VmDefinition::replacing(None, spec.to_toml()?))?;
        match taken {
            Some(new) => self.continue_as(&new, false)?,
            None => self.overrule(&point, reached.as_ref())?,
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

    /// Takes back this site's handover, if it has made one. Fails if another site has the VM.
    fn take_back(&self, point: Option<&RecoveryPoint>) -> Result<()> {
        let repository = if self.work.force {
            self.reach()
        } else {
            self.repository()
        }?;
        let (site, catalog) = self.catalog(&repository)?;
        ensure!(
            point.is_none_or(|point| point.site == site.id),
            "another site has taken it over"
        );
        let subject = site.named(self.name, true).context("the VM was just deleted")?;
        let tree = Tree::of(&catalog.listed, &subject.id);
        let own = tree.own(&site, subject, None, &tracking::fresh(&site));
        let unrecorded = || {
            tree.line(&own)
                .pop()
                .filter(|last| last.handed_over)
                .map(|last| last.id.clone())
        };
        match point.and_then(|point| point.backup.clone()).or_else(unrecorded) {
            Some(handover) => self.continue_as(&self.take(&repository, &handover)?, false),
            None if tree.other_heads(&own).is_empty() => Ok(()),
            None => bail!("another site has taken it over"),
        }
    }

    /// Lets this site's VM outlast its standby.
    pub(super) fn keep_vm(&self, point: Option<&RecoveryPoint>) -> Result<()> {
        let (name, Err(why)) = (self.name, self.take_back(point)) else {
            return Ok(());
        };
        let risk = format!("VM {name} could then run at two sites");
        if !self.work.force {
            return Err(why.context(format!(
                "{risk}. Run `unibody vm delete {name}` first, or add --force"
            )));
        }
        self.caller.warn(format!("{risk}: {why:#}"));
        let site = tracking::site(self.target, Some(name))?;
        let own = site
            .named(name, true)
            .and_then(|own| Some(&own.tracking.as_ref()?.ancestry));
        match point.and_then(|point| point.ancestry.as_deref()).or(own) {
            Some(from) => self.continue_as(&fork(from, &tracking::fresh(&site), false), false),
            None => Ok(()),
        }
    }
}
