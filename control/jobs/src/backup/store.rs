//! Makes a backup: takes a snapshot, and stores the pieces in which it may differ from that of the last backup.
//!
//! The snapshot stays for the next run. A piece is taken over unread only if the parent backup was made from a snapshot that
//! the volume still has, the disks say that the piece has not changed since, and the parent has its file in full.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use unibody_client::Target;
use unibody_client::snapshots::Kind;
use unibody_state::{BACKUP_PREFIX, BackupJob, IMAGE_SNAPSHOT, Keep};

use super::manifest::{DEFINITION, Disk, FORMAT, MANIFEST, Manifest, PIECE, Source};
use super::repository::{Backup, Content, Files, Label, NewBackup, NewFile, Repository};
use super::watch;
use crate::caller::Caller;
use crate::snapshot_reader::Reader;
use crate::volume_io::{Client, zeros};
use crate::{host, image};

/// How long the snapshot of a backup waits for the next one, seconds.
const SNAPSHOT_SECONDS: u32 = 35 * 24 * 3600;

/// A backup that was made.
#[derive(Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The backup.
    pub backup: Backup,
    /// The bytes that were read from volumes.
    pub read: u64,
    /// The location of its repository.
    #[serde(skip)]
    pub location: String,
}

/// The snapshots of a run.
struct Snapshots<'a> {
    target: &'a Target,
    /// The beginning of the names of all snapshots for this job and repository.
    prefix: String,
    name: String,
    /// The VM or volumes of which the snapshot `name` was requested. It is deleted on them when this is dropped.
    taken: Vec<(Kind, String)>,
    /// The snapshots that earlier runs have left on these.
    earlier: Vec<(Kind, String, String)>,
}

impl Snapshots<'_> {
    fn take(&mut self, kind: Kind, of: &str) -> Result<()> {
        let list = self.target.snapshots(kind, of)?;
        // Before control format 13, the limit has no room for backups. Deleted snapshots with clones count too, and are not
        // listed. So only the refusal tells.
        let is_at_limit = |error: &anyhow::Error| format!("{error:#}").contains("snapshots of a volume");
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

    /// What is not deleted expires.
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
fn definition(target: &Target, name: &str) -> Result<(String, BTreeSet<String>)> {
    let client = target
        .cluster()
        .ok()
        .context("only the VMs of a cluster can be backed up")?;
    let detail = client.vm(name)?;
    let mut spec = host::spec_of(&detail.definition)?;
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
        };
        disks.push((disk, sources));
    }
    Ok(disks)
}

/// Sets the size of a disk. Returns the pieces that may have data, each with whether the parent's file can stand for it.
fn plan(target: &Target, disk: &mut Disk, parent: Option<(&Disk, &Files)>) -> Result<Vec<(u64, bool)>> {
    let changes = |since| target.changes(&disk.name, &disk.source.snapshot, since);
    // The older snapshot may go at any time.
    let since =
        parent.and_then(|(old, files)| Some((changes(Some(old.source.snapshot.clone())).ok()?, old, files)));
    let Some((changes, old, files)) = since.filter(|(changes, old, _)| changes.size >= old.size) else {
        let all = changes(None)?;
        disk.size = all.size;
        return Ok(all.pieces.into_iter().map(|piece| (piece, false)).collect());
    };
    disk.size = changes.size;
    let changed: BTreeSet<_> = changes.pieces.into_iter().collect();
    let pieces: BTreeSet<_> = changed.iter().chain(&old.pieces).copied().collect();
    let is_there = |piece| files.size(&disk.path(piece)) == Some(disk.len(piece) as u64);
    let planned = |piece| (piece, !changed.contains(&piece) && is_there(piece));
    Ok(pieces.into_iter().map(planned).collect())
}

/// Reads the pieces of a snapshot, on any thread.
#[derive(Clone)]
struct Pieces {
    /// `None` after an error.
    client: Arc<Mutex<Option<Client>>>,
    /// The bytes that the whole run has read.
    read: Arc<AtomicU64>,
    /// See [`watch`].
    is_tight: Arc<AtomicBool>,
    caller: Caller,
}

impl Pieces {
    fn read(&self, piece: u64, len: usize) -> Result<Vec<u8>> {
        self.caller.check()?;
        ensure!(
            !self.is_tight.load(Ordering::Relaxed),
            "a disk is full, and the guest needs the space that the snapshot of this run holds: make room, or stop the guest, and run it again"
        );
        let mut guard = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        let mut client = guard
            .take()
            .context("a volume can not be read: see `unibody status`")?;
        let bytes = image::read_range(&mut client, piece * PIECE, len)?.to_vec();
        *guard = Some(client);
        self.read.fetch_add(len as u64, Ordering::Relaxed);
        Ok(bytes)
    }
}

/// The files of the new backup, in the order of their paths.
struct NewFiles {
    /// It gets each piece that has a file. `None` once it is written.
    manifest: Option<Manifest>,
    definition: Option<String>,
    /// For each disk of the manifest.
    readers: Vec<Pieces>,
    /// Disk, piece, and whether it is unchanged.
    left: VecDeque<(usize, u64, bool)>,
    total: usize,
    caller: Caller,
}

impl NewFiles {
    fn next_file(&mut self) -> Result<Option<NewFile>> {
        let new = |path: &str, bytes| NewFile {
            path: path.to_owned(),
            content: Content::New(bytes),
        };
        while let (Some((number, piece, is_unchanged)), Some(manifest)) =
            (self.left.pop_front(), &mut self.manifest)
        {
            self.caller
                .progress("backup", (self.total - self.left.len()) as u64, self.total as u64);
            let (disk, reader) = (&mut manifest.disks[number], self.readers[number].clone());
            let len = disk.len(piece);
            let content = match is_unchanged {
                true => Content::Unchanged(len as u64, Box::new(move || reader.read(piece, len))),
                false => match reader.read(piece, len)? {
                    bytes if zeros(&bytes) => continue,
                    bytes => Content::New(bytes),
                },
            };
            disk.pieces.push(piece);
            let path = disk.path(piece);
            return Ok(Some(NewFile { path, content }));
        }
        if let Some(manifest) = self.manifest.take() {
            return Ok(Some(new(MANIFEST, serde_json::to_vec(&manifest)?)));
        }
        Ok(self
            .definition
            .take()
            .map(|text| new(DEFINITION, text.into_bytes())))
    }
}

impl Drop for NewFiles {
    fn drop(&mut self) {
        self.caller.end_stage();
    }
}

/// Backs up a VM or volume. With `is_full` nothing is taken over from an earlier backup unread.
pub(super) fn store(
    target: &Target,
    repository: &Repository,
    job: &BackupJob,
    (scheduled, is_full): (bool, bool),
    caller: &Caller,
) -> Result<Stored> {
    let lock = repository.lock()?;
    let mut earlier = repository.backups()?;
    earlier.retain(|backup| (&backup.label.name, backup.label.vm) == (&job.name, job.vm));
    let index = repository.mended_index()?;
    let prefix = format!(
        "{BACKUP_PREFIX}{:.8}-{}-",
        repository.id(),
        if job.vm { "vm" } else { "volume" }
    );
    let mut snapshots = Snapshots {
        target,
        name: format!(
            "{prefix}{:016x}",
            RandomState::new().hash_one(std::time::SystemTime::now())
        ),
        prefix,
        taken: Vec::new(),
        earlier: Vec::new(),
    };
    let (definition, names) = match job.vm {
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
    };
    let disks = find_disks(&mut snapshots, job, &names)?;
    let has_source = |old: &Disk| {
        let mut disks = disks.iter();
        disks.any(|(disk, sources)| disk.name == old.name && sources.contains(&old.source))
    };
    // A random name proves that the backup is from this cluster. The snapshots of all images have the same name.
    let is_proof = |old: &Disk| old.source.snapshot.starts_with(&snapshots.prefix) && has_source(old);
    // A backup that cannot be read is no parent. Two are tried, since runs may have overlapped.
    let parent = earlier
        .iter()
        .rev()
        .take(if is_full { 0 } else { 2 })
        .find_map(|backup| {
            let files = index.files(backup).ok().filter(|files| files.lost.is_empty())?;
            let mut old = Manifest::read(&index, &files).ok()?.disks;
            old.retain(has_source);
            old.iter().any(is_proof).then(|| (old, Arc::new(files)))
        });

    let is_fresh = |disk: &&Disk| disk.source.snapshot == snapshots.name;
    let taken = disks.iter().map(|(disk, _)| disk).filter(is_fresh);
    let label = Label {
        name: job.name.clone(),
        vm: job.vm,
        scheduled,
        time: taken
            .map(|disk| disk.source.time)
            .min()
            .unwrap_or_else(|| crate::now().as_secs()),
    };
    // The clones outlive the connections to them.
    let (mut clones, read) = (Vec::new(), Arc::<AtomicU64>::default());
    let is_tight = Arc::<AtomicBool>::default();
    let (mut planned, mut readers, mut left) = (Vec::new(), Vec::new(), VecDeque::new());
    for (number, (mut disk, _)) in disks.into_iter().enumerate() {
        caller.check()?;
        let old = parent
            .as_ref()
            .and_then(|(old, files)| Some((old.iter().find(|old| old.name == disk.name)?, &**files)));
        let pieces = plan(target, &mut disk, old)?;
        left.extend(
            pieces
                .into_iter()
                .map(|(piece, is_unchanged)| (number, piece, is_unchanged)),
        );
        clones.push(Reader::open(target, &disk.name, &disk.source.snapshot, caller)?);
        let client = image::connect(clones[number].socket())?;
        ensure!(
            client.capacity() == disk.size,
            "the snapshot of {} has two sizes",
            disk.name
        );
        readers.push(Pieces {
            client: Arc::new(Mutex::new(Some(client))),
            read: Arc::clone(&read),
            is_tight: Arc::clone(&is_tight),
            caller: caller.clone(),
        });
        planned.push(disk);
    }
    let mut files = NewFiles {
        manifest: Some(Manifest {
            format: FORMAT,
            definition: definition.as_ref().map(String::len),
            disks: planned,
        }),
        definition,
        readers,
        total: left.len(),
        left,
        caller: caller.clone(),
    };
    let new = NewBackup {
        label,
        after: earlier.last(),
        parent: parent.map(|(_, files)| files),
    };
    let backup = watch::beside(target, &names, &is_tight, || {
        repository.store(
            (lock, index),
            new,
            std::iter::from_fn(move || files.next_file().transpose()),
            |index, files| Manifest::read(index, files)?.check(index, files),
        )
    })?;
    drop(clones);
    snapshots.replace_earlier();
    let read = read.load(Ordering::Relaxed);
    Ok(Stored {
        backup,
        read,
        location: job.location.clone(),
    })
}
