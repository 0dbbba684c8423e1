//! A restic repository. No other module uses `rustic_core`.
//!
//! A backup is one of restic's snapshots. It has the tags `unibody` and `vm` or `volume`, and one directory with the name
//! of its VM or volume. Paths in this module are relative to that directory.
//!
//! * `backend`: the files as the library sees them; `index`: what it reads; `patch`: only the parts that a volume lacks
//! * `writer`, `packer`: the files and the packs of a new backup; `pack`: the format of a pack
//! * `tags`: the ancestry of a backup; `markers`: the records of failovers; `receipts`: what standbys say about themselves
//! * `lock`, `mend`, `prune`: sharing a repository, getting over damage, and freeing space; `cipher`: what these write with

mod backend;
mod cipher;
mod index;
mod lock;
mod markers;
mod mend;
mod pack;
mod packer;
mod patch;
mod prune;
mod receipts;
mod tags;
mod writer;

use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail};
pub(super) use backend::READERS;
use backend::{Backend, guard};
use cipher::{Cipher, hash};
pub(super) use index::{Files, Index};
pub(super) use lock::Lock;
use rustic_core::jiff::{Timestamp, Zoned};
use rustic_core::repofile::{Chunker, SnapshotFile};
use rustic_core::{
    ConfigOptions, Credentials, FileType, Id, KeyOptions, OpenStatus, RepositoryBackends, RepositoryOptions,
    TreeId,
};
use serde::{Deserialize, Serialize};
use unibody_state::{Ancestry, BackupRepository};
pub(super) use writer::{Entry, Writer};

use super::storage::CONFIG;
use crate::caller::Caller;

const TAG: &str = "unibody";
const SCHEDULED: &str = "scheduled";
const HANDED_OVER: &str = "handed-over";
const TAKEN_OVER: &str = "taken-over";
/// The beginning of the tag with [`Label::site`].
const SITE: &str = "site=";
/// The beginning of the tag with [`Backup::order`]. A backup has it only if that is not its time.
const ORDER: &str = "order=";
/// The beginning of the tag with [`Label::lost_bytes`].
const LOST: &str = "lost=";

/// What is said about a backup when it is made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Label {
    /// The VM or volume.
    pub name: String,
    /// Whether it is a VM.
    pub vm: bool,
    /// A schedule has made it, and may forget it.
    pub scheduled: bool,
    /// Seconds since 1970.
    pub time: u64,
    /// The cluster that has made it. Older versions leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// That cluster has stopped the VM for good, so that another can start it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub handed_over: bool,
    /// It repeats the backup that a failover has started, and that cluster runs the VM from now on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub taken_over: bool,
    /// It is incomplete: its volumes could not read so many bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lost_bytes: u64,
    /// Whose it is, and what it continues. A catalog derives this for the backups of older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ancestry: Option<Ancestry>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Label {
    /// Whether it may be of this site.
    pub(super) fn is_from(&self, site: &Option<String>) -> bool {
        self.site.is_none() || self.site == *site
    }
}

/// A backup in a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backup {
    /// The identity of restic's snapshot.
    pub id: String,
    /// What it is of.
    #[serde(flatten)]
    pub label: Label,
    /// The bytes of all its files.
    pub data: u64,
    /// The bytes by which it has enlarged the repository.
    pub added: u64,
    /// In a list: the present name of its VM or volume, if this site has that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub belongs_to: Option<String>,
    /// In a list: a schedule of this site has made it, but none will forget it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub orphaned: bool,
    #[serde(skip)]
    tree: TreeId,
    /// Its time in nanoseconds, or more if an earlier backup claims a later one. So no clock can make an old one the newest.
    #[serde(skip)]
    pub(super) order: i128,
}

impl Backup {
    fn of(snapshot: &SnapshotFile) -> Option<Self> {
        let path = snapshot
            .paths
            .iter()
            .next()
            .filter(|_| snapshot.tags.contains(TAG))?;
        let summary = snapshot.summary.as_ref();
        let order = snapshot
            .tags
            .iter()
            .find_map(|tag| tag.strip_prefix(ORDER)?.parse().ok());
        Some(Backup {
            order: order.unwrap_or(snapshot.time.timestamp().as_nanosecond()),
            id: snapshot.id.to_hex().to_string(),
            label: Label {
                name: path.strip_prefix('/')?.to_owned(),
                vm: snapshot.tags.contains("vm"),
                scheduled: snapshot.tags.contains(SCHEDULED),
                site: snapshot
                    .tags
                    .iter()
                    .find_map(|tag| tag.strip_prefix(SITE))
                    .map(str::to_owned),
                handed_over: snapshot.tags.contains(HANDED_OVER),
                taken_over: snapshot.tags.contains(TAKEN_OVER),
                lost_bytes: (snapshot.tags.iter())
                    .find_map(|tag| tag.strip_prefix(LOST)?.parse().ok())
                    .unwrap_or_default(),
                ancestry: tags::read(
                    Vec::from_iter(snapshot.tags.iter())
                        .iter()
                        .map(|tag| tag.as_str()),
                ),
                time: snapshot.time.timestamp().as_second().try_into().ok()?,
            },
            data: summary.map_or(0, |summary| summary.total_bytes_processed),
            added: summary.map_or(0, |summary| summary.data_added_packed),
            belongs_to: None,
            orphaned: false,
            tree: snapshot.tree,
        })
    }

    /// The beginning of its identity, as restic shows it.
    pub fn short_id(&self) -> &str {
        &self.id[..8]
    }
}

/// A backup that is about to be made.
pub(super) struct NewBackup<'a> {
    pub(super) label: Label,
    /// The newest backup of its VM or volume.
    pub(super) after: Option<&'a Backup>,
    /// The identity of the backup from which unchanged data is taken.
    pub(super) parent: Option<String>,
}

/// An open repository.
pub(super) struct Repository {
    backend: Arc<Backend>,
    key: Credentials,
    cipher: Cipher,
    id: String,
}

fn closed(backend: &Arc<Backend>) -> Result<rustic_core::Repository<()>> {
    let backends = RepositoryBackends::new(backend.clone(), None);
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends)
        .map_err(|error| backend.explain(error))
}

impl Repository {
    /// Whether what was written survives a loss of power on its server.
    pub(super) fn flushes(&self) -> bool {
        self.backend.storage.flushes()
    }

    /// Opens a repository. If there is none, it is made if `may_create` says so, and otherwise the result is `None`.
    pub(super) fn open(
        secrets: &BackupRepository,
        may_create: bool,
        caller: &Caller,
    ) -> Result<Option<Self>> {
        let backend = Arc::new(Backend::open(secrets, caller)?);
        let password = Credentials::Password(secrets.password.clone());
        let opened = if backend.storage.size(("", CONFIG))?.is_some() {
            closed(&backend)?.open(&password)
        } else if !backend.storage.list(FileType::Key.dirname())?.is_empty() {
            // A new configuration would make all that is there unreadable.
            bail!(
                "it has keys, but its file `{CONFIG}` is missing or can not be read: try again, or use another place"
            );
        } else if may_create {
            // The blocks of a disk do not shift, so parts of a fixed size are found again.
            let config = ConfigOptions::default().set_chunker(Chunker::FixedSize);
            closed(&backend)?.init(&password, &KeyOptions::default(), &config)
        } else {
            return Ok(None);
        };
        match opened {
            Err(error) if error.is_incorrect_password() => {
                bail!("the password is wrong: give the right one with --password-file")
            }
            Err(error) => Err(backend.explain(error)),
            Ok(opened) => Ok(Some(Repository {
                backend,
                cipher: Cipher::new(&opened.key()),
                key: Credentials::Masterkey(opened.key()),
                id: opened.config().id.to_hex().to_string(),
            })),
        }
    }

    /// The identity of the repository, in hexadecimal digits.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    fn opened(&self) -> Result<rustic_core::Repository<OpenStatus>> {
        closed(&self.backend)?
            .open(&self.key)
            .map_err(|error| self.backend.explain(error))
    }

    /// Keeps others from removing data.
    pub(super) fn lock(&self) -> Result<Lock> {
        Lock::shared(&self.backend, &self.cipher)?.context(
            "the repository can not be locked: if it is full, use `unibody backup delete` or `unibody backup prune`",
        )
    }

    /// Takes a shared lock for a reader. Returns `None` if the repository is read-only or full, or has an abandoned lock.
    pub(super) fn lock_to_read(&self) -> Result<Option<Lock>> {
        let lock = Lock::shared(&self.backend, &self.cipher);
        self.backend.caller.check()?;
        let lock = lock.inspect_err(|why| {
            self.backend
                .caller
                .warn(format!("going on without a lock: {why:#}"))
        });
        Ok(lock.ok().and_then(Result::ok))
    }

    /// The backups, oldest first. Snapshots that other programs have made are left out.
    pub(super) fn backups(&self) -> Result<Vec<Backup>> {
        self.backups_where(|_| true)
    }

    /// Like `backups`, but reads only the files with wanted ids.
    pub(super) fn backups_where(&self, is_wanted: impl Fn(Id) -> bool + Sync) -> Result<Vec<Backup>> {
        let read = |id: Id| match self.backend.read(FileType::Snapshot, &id) {
            Ok(sealed) => anyhow::Ok(Some((id, sealed))),
            // A failed read is an error unless the backup was just forgotten: an older backup must not pass for the newest.
            Err(error) => match self.backend.list(FileType::Snapshot)? {
                now if now.iter().any(|(there, _)| *there == id) => Err(error),
                _ => Ok(None),
            },
        };
        let files = self.backend.read_all(FileType::Snapshot, |id| {
            if is_wanted(id) { read(id) } else { Ok(None) }
        })?;
        let mut backups = Vec::new();
        for (id, sealed) in files.into_iter().flatten() {
            let name = id.to_hex();
            match self.cipher.open_json::<SnapshotFile>(&sealed) {
                Ok(Some(snapshot)) => backups.extend(Backup::of(&SnapshotFile {
                    id: id.into(),
                    ..snapshot
                })),
                Ok(None) => {
                    self.backend.caller.warn(format!(
                        "the file snapshots/{} is damaged, and its backup is left out",
                        name.as_str()
                    ));
                    guard(&self.backend.damaged_snapshots).insert(id);
                }
                Err(why) => self.backend.caller.warn(format!(
                    "the file snapshots/{} is left out: {why:#}",
                    name.as_str()
                )),
            }
        }
        backups.sort_by(|a, b| (a.order, &a.id).cmp(&(b.order, &b.id)));
        Ok(backups)
    }

    /// Fails if the repository is out of reach, or a signal has arrived.
    pub(super) fn check_reachable(&self) -> Result<()> {
        self.backend.check_reachable()
    }

    /// The files of the backups that [`Repository::backups`] has left out as damaged.
    pub(super) fn damaged_files(&self) -> Vec<String> {
        let damaged = guard(&self.backend.damaged_snapshots);
        damaged
            .iter()
            .map(|id| format!("snapshots/{}", id.to_hex().as_str()))
            .collect()
    }

    fn load_index(&self) -> Result<Index> {
        // Another run may mend the index between its listing and its reading.
        let load = || {
            self.opened()?
                .to_indexed()
                .map_err(|error| self.backend.explain(error))
        };
        Ok(Index {
            indexed: load().or_else(|_| self.index_files().and_then(|_| load()))?,
            packs: self.backend.packs()?,
            backend: Arc::clone(&self.backend),
            suspects: Mutex::default(),
        })
    }

    /// Reads the index as it is now. It has all data of the backups that were listed before. Nothing is written.
    pub(super) fn index(&self) -> Result<Index> {
        self.adopt(false)?;
        self.load_index()
    }

    /// Reads the index without damaged copies of duplicate data. With `salvages` it has all intact data, and nothing may be
    /// written afterwards.
    pub(super) fn checked_index(&self, salvages: bool) -> Result<Index> {
        let mut adopted = self.adopt(salvages)?;
        let mended = self.disown_damaged_duplicates(&adopted);
        if let Err(why) = &mended {
            self.backend.caller.check()?;
            let risk = match salvages {
                true => "a damaged copy of some data may be read instead of a good one",
                false => "data that is stored twice may have a damaged copy",
            };
            self.backend.caller.warn(format!("{risk}: {why:#}"));
        }
        // Mending may have dropped a pack that was only out of reach.
        if mended.unwrap_or(true) {
            adopted = self.adopt(salvages)?;
        }
        self.add_to_index(&adopted.remains)?;
        self.load_index()
    }

    /// The index for a new backup: it has no data that is known to be lost.
    pub(super) fn mended_index(&self) -> Result<Index> {
        self.mend_for_run()?;
        self.load_index()
    }

    /// Takes the damaged data that reads have met out of the index.
    pub(super) fn disown_damage(&self, index: &Index) -> Result<()> {
        self.backend.confirm_lock()?;
        self.mend(&guard(&index.suspects))
    }

    /// Makes a backup of the entries that `write` returns, with [`Label::lost_bytes`]. It becomes visible only if a new index has all their data, and
    /// `check` accepts it. A run that fails frees its space if it can.
    pub(super) fn store(
        &self,
        (lock, index): (Lock, Index),
        new: NewBackup<'_>,
        write: impl FnOnce(&Writer<'_>) -> Result<(Vec<Entry>, u64)>,
        check: impl FnOnce(&Index, &Files) -> Result<()>,
    ) -> Result<Backup> {
        let stored = self.store_locked(index, new, write, check);
        let written = std::mem::take(&mut self.backend.run().packs);
        drop(lock);
        // Packs that cannot be discarded are used by the next run, or pruned.
        stored.inspect_err(|_| drop(self.discard(&written)))
    }

    fn store_locked(
        &self,
        index: Index,
        NewBackup { label, after, parent }: NewBackup<'_>,
        write: impl FnOnce(&Writer<'_>) -> Result<(Vec<Entry>, u64)>,
        check: impl FnOnce(&Index, &Files) -> Result<()>,
    ) -> Result<Backup> {
        let mut snapshot = SnapshotFile {
            hostname: TAG.into(),
            program_version: concat!("unibody ", env!("CARGO_PKG_VERSION")).into(),
            ..SnapshotFile::default()
        };
        // The fraction keeps backups of one second in order.
        let second = Timestamp::from_second(label.time.try_into()?)?;
        let time = snapshot
            .time
            .timestamp()
            .clamp(second, Timestamp::new(second.as_second(), 999_999_999)?);
        snapshot.time = time.to_zoned(snapshot.time.time_zone().clone());
        let tags = [TAG, if label.vm { "vm" } else { "volume" }].into_iter();
        let site = label.site.map(|site| format!("{SITE}{site}"));
        let more = [
            label.scheduled.then_some(SCHEDULED),
            label.handed_over.then_some(HANDED_OVER),
            site.as_deref(),
        ];
        for tag in tags.chain(more.into_iter().flatten()) {
            snapshot.tags.add(tag.to_owned());
        }
        for tag in label.ancestry.iter().flat_map(tags::write) {
            snapshot.tags.add(tag);
        }
        if let Some(last) = after.filter(|last| last.order >= time.as_nanosecond()) {
            snapshot
                .tags
                .add(format!("{ORDER}{}", last.order.saturating_add(1)));
        }
        snapshot.paths.add(format!("/{}", label.name));
        snapshot.parent = parent.and_then(|id| id.parse().ok());
        let writer = Writer::new(&index, &self.cipher, time)?;
        let (entries, lost_bytes) = write(&writer)?;
        if lost_bytes > 0 {
            snapshot.tags.add(format!("{LOST}{lost_bytes}"));
        }
        let top = writer.directory(&label.name, entries)?;
        let (tree, mut summary) = writer.finish(top)?;
        snapshot.tree = tree;
        drop(index);
        let describe = |snapshot: &SnapshotFile| Backup::of(snapshot).context("the backup has lost its tags");
        let index = self.load_index()?;
        let files = index.files(&describe(&snapshot)?);
        let files = match files.and_then(|files| check(&index, &files).map(|()| files)) {
            Ok(files) => files,
            Err(why) => {
                self.disown_damage(&index)?;
                return Err(why.context(
                    "the new backup found damage in the repository, and was dropped: run it again",
                ));
            }
        };
        summary.total_files_processed = files.nodes.len() as u64;
        summary.total_bytes_processed = files.nodes.values().map(|node| node.meta.size).sum();
        summary.backup_end = Zoned::now();
        let end = summary.backup_end.timestamp();
        summary.backup_duration = end.duration_since(summary.backup_start.timestamp()).as_secs_f64();
        summary.total_duration = end.duration_since(time).as_secs_f64();
        snapshot.summary = Some(summary);
        let sealed = self.cipher.seal_json(&snapshot)?;
        snapshot.id = hash(&sealed).into();
        let backup = describe(&snapshot)?;
        self.backend.write(FileType::Snapshot, &snapshot.id, &sealed)?;
        // Whoever takes the lock away later sees the backup, and keeps its data.
        if let Err(lost) = self.backend.confirm_lock() {
            self.forget(&[&backup])?;
            return Err(lost);
        }
        Ok(backup)
    }

    /// Removes backups. Their data stays until [`Repository::prune`], so this disturbs nobody and needs no lock.
    pub(super) fn forget(&self, backups: &[&Backup]) -> Result<()> {
        let remove = |backup: &&Backup| {
            self.backend
                .storage
                .remove((FileType::Snapshot.dirname(), &backup.id))
        };
        backups.iter().try_for_each(remove)
    }
}
