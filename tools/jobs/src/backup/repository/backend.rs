//! A [`Storage`] as a back end of `rustic_core`.
//!
//! The library does not see files that are known to be damaged. It sees changes of the index that are not written yet, so
//! that a repository which is full or read-only can be worked on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use rayon::prelude::*;
use rustic_core::repofile::PackId;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use unibody_state::BackupRepository;

use crate::backup::directory::Directory;
use crate::backup::location::Location;
use crate::backup::rclone::Rclone;
use crate::backup::storage::{CONFIG, Name, Storage};
use crate::caller::Caller;

/// The directory of locks.
pub(super) const LOCKS: &str = "locks";
/// How many files or parts are fetched at a time.
pub(in crate::backup) const READERS: usize = 8;

/// What has happened in a backup or a prune.
#[derive(Default)]
pub(super) struct Run {
    /// The first failure of the library to write. It only logs some of them, and goes on.
    pub(super) failure: Option<String>,
    /// The packs that a backup has written.
    pub(super) packs: BTreeSet<PackId>,
    /// The library's changes of the index become [`Pending`].
    pub(super) defers_index: bool,
}

/// Changes of the index that are not written yet.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) added: BTreeMap<Id, Bytes>,
    pub(super) removed: BTreeSet<Id>,
}

pub(super) struct Backend {
    pub(super) storage: Box<dyn Storage>,
    pub(super) caller: Caller,
    location: String,
    run: Mutex<Run>,
    pending: Mutex<Pending>,
    /// The index files that were read. A file never changes, and each is needed several times.
    indexes: Mutex<BTreeMap<Id, Bytes>>,
    pub(super) damaged_snapshots: Mutex<BTreeSet<Id>>,
    lock_name: Mutex<Option<String>>,
}

pub(super) fn guard<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wrap<T>(result: Result<T>) -> RusticResult<T> {
    result.map_err(|error| RusticError::new(ErrorKind::Backend, format!("{error:#}")))
}

impl Backend {
    pub(super) fn open(secrets: &BackupRepository, caller: &Caller) -> Result<Self> {
        Ok(Backend {
            storage: match Location::parse(&secrets.location)? {
                Location::Directory(root) => Box::new(Directory(root)),
                remote => Box::new(Rclone::start(&remote, &secrets.access, caller)?),
            },
            caller: caller.clone(),
            location: secrets.location.clone(),
            run: Mutex::default(),
            pending: Mutex::default(),
            indexes: Mutex::default(),
            damaged_snapshots: Mutex::default(),
            lock_name: Mutex::default(),
        })
    }

    pub(super) fn run(&self) -> MutexGuard<'_, Run> {
        guard(&self.run)
    }

    pub(super) fn pending(&self) -> MutexGuard<'_, Pending> {
        guard(&self.pending)
    }

    /// The name of our lock file.
    pub(super) fn lock_name(&self) -> MutexGuard<'_, Option<String>> {
        guard(&self.lock_name)
    }

    /// Fails unless our lock is still there.
    pub(super) fn confirm_lock(&self) -> Result<()> {
        let name = self.lock_name();
        let name = name.as_ref().context("the repository is not locked")?;
        ensure!(
            self.storage.size((LOCKS, name))?.is_some(),
            "another program has treated the repository's lock as stale: check the clocks, and try again"
        );
        Ok(())
    }

    /// Fails if the repository is out of reach, or the job is cancelled. Otherwise a failed read means damage.
    pub(super) fn check_reachable(&self) -> Result<()> {
        self.caller.check()?;
        let size = self.storage.size(("", CONFIG))?;
        size.map(drop).context("the repository is unreachable: try again")
    }

    /// The library's error as one line.
    #[expect(clippy::boxed_local, reason = "the library boxes its errors")]
    pub(super) fn explain(&self, error: Box<RusticError>) -> anyhow::Error {
        if let Err(interrupted) = self.caller.check() {
            return interrupted;
        }
        let text = error.display_log();
        let text = text.strip_prefix("Error: ").unwrap_or(&text);
        let text = match text.split_once(" (kind: related to ") {
            Some((what, rest)) => what.to_owned() + rest.split_once(')').unwrap_or_default().1,
            None => text.to_owned(),
        };
        anyhow!(text.replace('\n', " "))
    }

    /// Notes a failure that has to end the run.
    fn note<T>(&self, result: Result<T>) -> RusticResult<T> {
        if let Err(error) = &result {
            self.run().failure.get_or_insert_with(|| format!("{error:#}"));
        }
        wrap(result)
    }

    fn with<T>(&self, kind: FileType, id: &Id, work: impl FnOnce(Name<'_>) -> Result<T>) -> Result<T> {
        self.caller.check()?;
        match kind {
            FileType::Config => work(("", CONFIG)),
            _ => work((kind.dirname(), id.to_hex().as_str())),
        }
    }

    pub(super) fn list(&self, kind: FileType) -> Result<Vec<(Id, u32)>> {
        if kind == FileType::Config {
            let size = self.storage.size(("", CONFIG))?;
            return Ok(Vec::from_iter(size.map(|size| (Id::default(), size as u32))));
        }
        let files = self.storage.list(kind.dirname())?.into_iter();
        let files = files.filter_map(|(name, size)| Some((name.parse().ok()?, size as u32)));
        let mut files: Vec<(Id, u32)> = files.collect();
        if kind == FileType::Index {
            let pending = self.pending();
            files.retain(|(id, _)| !pending.removed.contains(id) && !pending.added.contains_key(id));
            files.extend(pending.added.iter().map(|(id, bytes)| (*id, bytes.len() as u32)));
        } else if kind == FileType::Snapshot {
            let damaged = guard(&self.damaged_snapshots);
            files.retain(|(id, _)| !damaged.contains(id));
        }
        Ok(files)
    }

    /// Calls `read` for all files of a kind, a few at a time. The results are in the order of the listing.
    pub(super) fn read_all<T: Send>(
        &self,
        kind: FileType,
        read: impl Fn(Id) -> Result<T> + Sync,
    ) -> Result<Vec<T>> {
        let files = Backend::list(self, kind)?;
        let share = (files.len() / READERS).max(1);
        files
            .into_par_iter()
            .with_min_len(share)
            .map(|(id, _)| read(id))
            .collect()
    }

    /// The size of each pack.
    pub(super) fn packs(&self) -> Result<BTreeMap<PackId, u32>> {
        let packs = self.list(FileType::Pack)?.into_iter();
        Ok(packs.map(|(id, size)| (id.into(), size)).collect())
    }

    pub(super) fn read(&self, kind: FileType, id: &Id) -> Result<Bytes> {
        let read = || {
            self.with(kind, id, |file| self.storage.read(file, None))
                .map(Bytes::from)
        };
        if kind != FileType::Index {
            return read();
        }
        let pending = self.pending().added.get(id).cloned();
        let known = pending.or_else(|| guard(&self.indexes).get(id).cloned());
        let bytes = known.map_or_else(read, Ok)?;
        guard(&self.indexes).insert(*id, bytes.clone());
        Ok(bytes)
    }

    pub(super) fn read_range(&self, pack: &Id, offset: u32, len: u32) -> Result<Vec<u8>> {
        let range = Some((offset.into(), len as usize));
        self.with(FileType::Pack, pack, |file| self.storage.read(file, range))
    }

    pub(super) fn write(&self, kind: FileType, id: &Id, content: &[u8]) -> Result<()> {
        self.with(kind, id, |file| self.storage.write(file, content))
    }

    /// Removes a file that others might need if they had taken our lock away.
    pub(super) fn remove_locked(&self, kind: FileType, id: &Id) -> Result<()> {
        self.confirm_lock()?;
        self.with(kind, id, |file| self.storage.remove(file))
    }

    /// Writes the pending changes of the index, the new files first.
    pub(super) fn commit(&self) -> Result<()> {
        let mut pending = self.pending();
        while let Some(file) = pending.added.first_entry() {
            self.write(FileType::Index, file.key(), file.get())?;
            file.remove();
        }
        while let Some(id) = pending.removed.first() {
            self.remove_locked(FileType::Index, id)?;
            pending.removed.pop_first();
        }
        Ok(())
    }

    fn remove_for_library(&self, kind: FileType, id: &Id) -> Result<()> {
        // The data may have been copied to a pack that could not be written.
        if let Some(failure) = &self.run().failure {
            bail!(failure.clone());
        }
        if kind != FileType::Index || !self.run().defers_index {
            return self.remove_locked(kind, id);
        }
        let mut pending = self.pending();
        if pending.added.remove(id).is_none() {
            pending.removed.insert(*id);
        }
        Ok(())
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        wrap(Backend::list(self, kind))
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        wrap(self.read(kind, id))
    }

    fn read_partial(&self, _: FileType, id: &Id, _: bool, offset: u32, len: u32) -> RusticResult<Bytes> {
        wrap(self.read_range(id, offset, len)).map(Bytes::from)
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        format!("{}/{}", kind.dirname(), id.to_hex().as_str())
    }
}

impl WriteBackend for Backend {
    fn create(&self) -> RusticResult<()> {
        wrap(self.storage.create())
    }

    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let (content, defers_index) = (content.slice().concat(), self.run().defers_index);
        match kind {
            FileType::Index if defers_index => drop(self.pending().added.insert(*id, content.into())),
            _ => self.note(self.write(kind, id, &content))?,
        }
        Ok(())
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        wrap(self.remove_for_library(kind, id))
    }
}
