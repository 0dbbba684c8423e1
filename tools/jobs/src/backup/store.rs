//! Makes a backup: takes a snapshot, finds the parent backup, and stores what may differ. The snapshot stays for the next run.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use unibody_client::Target;
use unibody_client::ancestry::{Listed, Tree};
use unibody_client::api::Cause;
use unibody_client::definition::without_inserted;
use unibody_client::snapshots::Kind;
use unibody_state::{Ancestry, BACKUP_PREFIX, BackupJob, Findings, IMAGE_SNAPSHOT, Keep};

use super::lost::{self, Lost};
use super::manifest::{DEFINITION, Disk, MANIFEST, Manifest, Source};
use super::pieces::{Origin, Origins, Transfer, plan};
use super::repository::{Backup, Files, Index, Label, NewBackup, Repository, Writer};
use super::{tracking, watch};
use crate::caller::Caller;
use crate::image;
use crate::snapshot_reader::Reader;

/// How long the snapshot of a backup waits for the next one, seconds.
const SNAPSHOT_SECONDS: u32 = 35 * 24 * 3600;
/// Most lost ranges in the result of a run. The manifest has all.
const RANGES_MAX: usize = 1000;

/// A backup that was made.
#[derive(Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The backup.
    pub backup: Backup,
    /// The bytes that were read from volumes.
    pub read: u64,
    /// The first ranges that its volumes could not read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<Lost>,
    /// The location of its repository.
    #[serde(skip)]
    pub location: String,
}

/// Why a backup is made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Request,
    Schedule,
    Handover,
    /// The operator declares this copy the real one.
    Claim,
}

/// The snapshots of a run.
struct Snapshots<'a> {
    target: &'a Target,
    /// The beginning of the names of all snapshots for this job and repository.
    prefix: String,
    name: String,
    /// The VM or volumes of which the snapshot `name` was requested. It is deleted on them when this is dropped.
    taken: Vec<(Kind, String)>,
    /// The snapshots that earlier runs have left on the VM or volumes in `taken`.
    earlier: Vec<(Kind, String, String)>,
}

impl Snapshots<'_> {
    fn take(&mut self, kind: Kind, of: &str) -> Result<()> {
        let list = self.target.snapshots(kind, of)?;
        // Before control format 13, the limit has no room for backups. Deleted snapshots with clones count too, and are not
        // listed. So only the refusal tells.
        let is_at_limit = |error: &anyhow::Error| Cause::of(error) == Some(Cause::AtLimit);
        let earlier = list.snapshots.iter();
        let earlier = earlier.filter(|old| old.name.starts_with(&self.prefix) && old.keep != Keep::Forever);
        self.earlier
            .extend(earlier.map(|old| (kind, of.to_owned(), old.name.clone())));
        self.taken.push((kind, of.to_owned()));
        let (target, name) = (self.target, self.name.clone());
        let take = || target.take_snapshot(kind, of, &name, Some(SNAPSHOT_SECONDS));
        match take() {
            // The run then reads all data.
            Err(error) if is_at_limit(&error) && !self.earlier.is_empty() => {
                self.delete_earlier();
                take()
            }
            taken => taken,
        }
    }

    /// Deletes the snapshots of earlier runs. A snapshot that cannot be deleted expires.
    fn delete_earlier(&mut self) {
        for (kind, of, name) in self.earlier.drain(..) {
            self.target.delete_snapshot(kind, &of, &name).ok();
        }
    }

    /// Keeps the snapshot, and deletes those of earlier runs.
    fn replace_earlier(mut self) {
        self.taken.clear();
        self.delete_earlier();
    }
}

impl Drop for Snapshots<'_> {
    fn drop(&mut self) {
        for (kind, of) in &self.taken {
            self.target.delete_snapshot(*kind, of, &self.name).ok();
        }
    }
}

/// The definition of a VM with the MACs that the cluster has chosen, and the names of its volumes.
pub(super) fn definition(target: &Target, name: &str) -> Result<(String, BTreeSet<String>)> {
    let client = target
        .cluster()
        .ok()
        .context("only the VMs of a cluster can be backed up")?;
    let detail = client.vm(name)?;
    let mut spec = without_inserted(&detail.definition, target)?;
    for (nic, assigned) in spec.networks.iter_mut().zip(detail.summary.nics) {
        nic.mac = nic.mac.take().or(assigned.mac);
    }
    Ok((spec.to_toml()?, spec.volume_names().cloned().collect()))
}

/// Describes the volumes at the snapshot, still without sizes and pieces. Each comes with all snapshots that it has.
fn find_disks(
    snapshots: &mut Snapshots<'_>,
    job: &BackupJob,
    names: &BTreeSet<String>,
) -> Result<Vec<(Disk, Vec<Source>)>> {
    let (target, mut disks) = (snapshots.target, Vec::new());
    let changing = match job.vm {
        true => target.snapshots(Kind::Vm, &job.name)?.volumes,
        false => Vec::new(),
    };
    let statuses = target.volumes()?;
    for name in names {
        let status = statuses.iter().find(|status| status.name == *name);
        let status =
            status.with_context(|| format!("there is no volume {name}: see `unibody volume list`"))?;
        let mut snapshot = snapshots.name.clone();
        if status.is_image() {
            snapshot = IMAGE_SNAPSHOT.into();
        } else if !changing.contains(name) {
            // The snapshot of a VM leaves out the volumes that are read-only.
            snapshots.take(Kind::Volume, name)?;
        }
        let list = target.snapshots(Kind::Volume, name)?;
        let sure = list.snapshots.into_iter().filter(|found| !found.doubtful);
        let sources: Vec<_> = sure
            .map(|found| Source {
                volume: status.number,
                snapshot: found.name,
                time: found.time,
            })
            .collect();
        let source = sources.iter().find(|source| source.snapshot == snapshot);
        let source = source.with_context(|| {
            format!("volume {name} lacks the snapshot {snapshot}: it was just added, or a disk is nearly full. Try again")
        })?;
        let disk = Disk {
            name: name.clone(),
            size: 0,
            mirror: status.mirror,
            source: source.clone(),
            pieces: Vec::new(),
            lost: Vec::new(),
        };
        disks.push((disk, sources));
    }
    Ok(disks)
}

/// Takes the next place in the branch of a VM or volume, and records whether that is also in use elsewhere. For a claim it
/// returns a place in a new branch instead, which counts once its backup is made.
fn draw(
    target: &Target,
    repository: &Repository,
    job: &BackupJob,
    (all, proven): (&[Listed], Option<&Listed>),
    occasion: Occasion,
    caller: &Caller,
) -> Result<Ancestry> {
    let name = &job.name;
    // A backup that is drawn after a handover would pass for newer than that.
    let check_no_standby = || {
        let is_free = !job.vm || occasion == Occasion::Handover;
        ensure!(
            is_free
                || target
                    .cluster()?
                    .status()?
                    .standbys
                    .iter()
                    .all(|one| one.name != *name),
            "VM {name} is a standby: back it up at the site where it runs"
        );
        Ok(())
    };
    let mut claim = None;
    let drawn = tracking::update(target, job, |site, subject, fresh| {
        check_no_standby()?;
        let (tree, before) = (Tree::of(all, &subject.id), subject.findings(&job.location));
        let mut own = tree.own(site, subject, proven, fresh);
        own.at.count += 1;
        let mut findings = tree.review(&mut own, site, &before, &[]);
        if findings.rival.is_some() {
            findings = tree.review(&mut own, site, &before, &repository.receipts(Some(&subject.id))?);
        }
        let rival = findings.rival.as_ref().filter(|_| occasion != Occasion::Claim);
        caller.warn_if(rival.map(|tip| {
            format!("{name} is also in use at another site, as the backup {tip} shows: see `unibody status`")
        }));
        if occasion == Occasion::Claim {
            claim = Some(tree.claim(&own, site, &tracking::fresh_branch(fresh)));
        }
        Ok((own, findings))
    })?;
    let Some((mut claimed, lost)) = claim else {
        return Ok(drawn);
    };
    for tip in lost {
        caller.warn(format!(
            "{tip} is given up with its branch: standbys leave it, and a restore needs its ID"
        ));
    }
    claimed.at.count = 1;
    Ok(claimed)
}

/// Backs up a VM or volume. With `is_full` nothing is taken over from an earlier backup unread.
pub(super) fn store(
    target: &Target,
    repository: &Repository,
    job: &BackupJob,
    (occasion, is_full): (Occasion, bool),
    caller: &Caller,
) -> Result<Stored> {
    let lock = repository.lock()?;
    let site = tracking::site(target, Some(&job.name))?;
    let (subject, catalog) = (
        site.named(&job.name, job.vm),
        tracking::catalog(repository, &site, &job.name)?,
    );
    let is_named = |one: &Listed| (&one.name, one.vm) == (&job.name, job.vm);
    let is_own = |one: &Listed| subject.map_or(is_named(one), |own| one.ancestry.subject == own.id);
    let earlier = catalog.listed.iter().zip(&catalog.backups);
    let earlier = Vec::from_iter(earlier.filter(|(one, _)| is_named(one) || is_own(one)));
    let index = repository.mended_index()?;
    let mut snapshots = new_snapshots(target, repository, job);
    let (definition, names) = take_of_vm(&mut snapshots, job)?;
    let disks = find_disks(&mut snapshots, job, &names)?;
    let own = earlier
        .iter()
        .filter(|(one, backup)| is_own(one) && backup.label.is_from(&site.id));
    let parent = find_parent(own.rev().copied(), &index, &disks, &snapshots.prefix);
    let (proven, parent) = parent.unzip();
    let parent = parent.filter(|_| !is_full);
    let ancestry = draw(
        target,
        repository,
        job,
        (&catalog.listed, proven),
        occasion,
        caller,
    )?;

    let label = label(
        job,
        occasion,
        site.id.clone(),
        ancestry,
        time_of(&disks, &snapshots.name),
    );
    // The clones outlive the connections to them.
    let mut clones = Vec::new();
    let (mut planned, sources) = open_sources(target, disks, parent.as_ref(), &mut clones, caller)?;
    let new = NewBackup {
        label,
        after: earlier.last().map(|(_, backup)| *backup),
        parent: parent.as_ref().map(|(_, files)| files.id.clone()),
    };
    let (read, is_tight) = (AtomicU64::default(), AtomicBool::default());
    let last = || {
        index
            .files(earlier.last()?.1)
            .ok()
            .filter(|files| files.lost.is_empty())
    };
    let transfer = Transfer {
        earlier: parent.map(|(_, files)| files).or_else(last),
        read: &read,
        is_tight: &is_tight,
        needs_all: (occasion == Occasion::Handover).then_some("a handover takes only a complete backup"),
        target,
        caller,
    };
    let mut lost = Vec::new();
    let write = |writer: &Writer<'_>| {
        let disks = transfer.store(writer, &mut planned, sources);
        caller.end_stage();
        let manifest = Manifest::new(definition.as_ref().map(String::len), planned);
        lost = manifest.lost();
        let mut entries = vec![disks?, writer.file(MANIFEST, &serde_json::to_vec(&manifest)?)?];
        if let Some(text) = &definition {
            entries.push(writer.file(DEFINITION, text.as_bytes())?);
        }
        anyhow::Ok((entries, lost::total(&lost)))
    };
    let backup = watch::beside(target, &names, &is_tight, || {
        repository.store((lock, index), new, write, |index, files| {
            Manifest::read(index, files)?.check(index, files)
        })
    })?;
    drop(clones);
    snapshots.replace_earlier();
    if let Some(claimed) = backup
        .label
        .ancestry
        .as_ref()
        .filter(|_| occasion == Occasion::Claim)
    {
        record_claim(target, job, claimed)?;
    }
    caller.warn_if((!lost.is_empty()).then(|| {
        format!(
            "the backup is incomplete. It lacks what could not be read: {}",
            lost::describe(&lost)
        )
    }));
    lost.truncate(RANGES_MAX);
    Ok(Stored {
        backup,
        lost,
        read: read.into_inner(),
        location: job.location.clone(),
    })
}

/// Plans what has to be read of each disk, and connects to a clone of its snapshot, which it adds to `clones`.
fn open_sources<'a>(
    target: &'a Target,
    disks: Vec<(Disk, Vec<Source>)>,
    parent: Option<&(Vec<Disk>, Files)>,
    clones: &mut Vec<Reader<'a>>,
    caller: &'a Caller,
) -> Result<(Vec<Disk>, Origins)> {
    let (mut planned, mut sources) = (Vec::new(), Vec::new());
    for (number, (mut disk, _)) in disks.into_iter().enumerate() {
        caller.check()?;
        let old =
            parent.and_then(|(old, files)| Some((old.iter().find(|old| old.name == disk.name)?, files)));
        let pieces = plan(target, &mut disk, old)?;
        clones.push(Reader::open(target, &disk.name, &disk.source.snapshot, caller)?);
        let client = image::connect(clones[number].socket())?;
        ensure!(
            client.capacity() == disk.size,
            "the snapshot of {} has two sizes",
            disk.name
        );
        sources.push((pieces, Origin::new(clones[number].name(), client)));
        planned.push(disk);
    }
    Ok((planned, sources))
}

fn record_claim(target: &Target, job: &BackupJob, claimed: &Ancestry) -> Result<Ancestry> {
    tracking::update(target, job, |_, own, _| {
        ensure!(own.id == claimed.subject, "{} was just renamed", job.name);
        Ok((claimed.clone(), Findings::default()))
    })
}

fn label(job: &BackupJob, occasion: Occasion, site: Option<String>, ancestry: Ancestry, time: u64) -> Label {
    Label {
        name: job.name.clone(),
        vm: job.vm,
        scheduled: occasion == Occasion::Schedule,
        site,
        ancestry: Some(ancestry),
        handed_over: occasion == Occasion::Handover,
        taken_over: false,
        lost_bytes: 0,
        time,
    }
}

/// The instant of a backup: that of the first snapshot which its run has taken under this name.
fn time_of(disks: &[(Disk, Vec<Source>)], name: &str) -> u64 {
    let taken = disks
        .iter()
        .map(|(disk, _)| &disk.source)
        .filter(|source| source.snapshot == name);
    taken
        .map(|source| source.time)
        .min()
        .unwrap_or_else(|| crate::now().as_secs())
}

/// The first of these backups that was made of snapshots which the disks still have, with those of its disks and its files.
fn find_parent<'a>(
    newest_first: impl Iterator<Item = (&'a Listed, &'a Backup)>,
    index: &Index,
    disks: &[(Disk, Vec<Source>)],
    prefix: &str,
) -> Option<(&'a Listed, (Vec<Disk>, Files))> {
    let has_source = |old: &Disk| {
        let mut disks = disks.iter();
        disks.any(|(disk, sources)| disk.name == old.name && sources.contains(&old.source))
    };
    // A random name proves that the backup is from this cluster. The snapshots of all images have the same name.
    let is_proof = |old: &Disk| old.source.snapshot.starts_with(prefix) && has_source(old);
    // A backup that cannot be read is no parent. Two are tried, since runs may have overlapped.
    newest_first.take(2).find_map(|(one, backup)| {
        let files = index.files(backup).ok().filter(|files| files.lost.is_empty())?;
        let mut old = Manifest::read(index, &files).ok()?.disks;
        old.retain(has_source);
        old.iter().any(is_proof).then_some((one, (old, files)))
    })
}

/// Takes the snapshots of a VM. Returns its definition at that instant and its volumes, or only the name of a volume.
fn take_of_vm(snapshots: &mut Snapshots<'_>, job: &BackupJob) -> Result<(Option<String>, BTreeSet<String>)> {
    let target = snapshots.target;
    Ok(match job.vm {
        true => {
            let before = definition(target, &job.name)?;
            snapshots.take(Kind::Vm, &job.name)?;
            ensure!(
                definition(target, &job.name)? == before,
                "the definition of {} has just changed: try again",
                job.name
            );
            (Some(before.0), before.1)
        }
        false => (None, BTreeSet::from([job.name.clone()])),
    })
}

/// The snapshots of one run, before any is taken. Their name is random, and begins with the repository's ID.
fn new_snapshots<'a>(target: &'a Target, repository: &Repository, job: &BackupJob) -> Snapshots<'a> {
    let prefix = format!(
        "{BACKUP_PREFIX}{:.8}-{}-",
        repository.id(),
        if job.vm { "vm" } else { "volume" }
    );
    Snapshots {
        target,
        name: format!(
            "{prefix}{:016x}",
            RandomState::new().hash_one(std::time::SystemTime::now())
        ),
        prefix,
        taken: Vec::new(),
        earlier: Vec::new(),
    }
}
