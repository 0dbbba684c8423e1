//! A restic repository. No other module uses `rustic_core`.
//!
//! A backup is one of restic's snapshots. It has the tags `unibody` and `vm` or `volume`, and one directory with the name
//! of its VM or volume. Paths in this module are relative to that directory.

mod backend;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, Chunker, Node, PackId, SnapshotFile, SnapshotId};
use rustic_core::{
    BackupOptions, ConfigOptions, Credentials, DataId, FileType, IndexedFullStatus, KeyOptions, OpenStatus,
    PruneOptions, ReadBackend, RepositoryBackends, RepositoryOptions, RusticError, TreeId,
};
use serde::Serialize;
use unibody_control::state::BackupRepository;

use super::storage::{self, CONFIG};
use crate::image::check_signals;
use backend::Backend;
pub(super) use source::{Content, NewFile};

const TAG: &str = "unibody";
const SCHEDULED: &str = "scheduled";
/// How many parts of a file are fetched at a time.
const READERS: usize = 8;

/// The library's error as one line.
#[expect(clippy::boxed_local, reason = "the library boxes its errors")]
fn explain(error: Box<RusticError>) -> anyhow::Error {
    if let Err(interrupted) = check_signals() {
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

/// What is said about a backup when it is made.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Label {
    /// The VM or volume.
    pub(super) name: String,
    pub(super) vm: bool,
    /// A schedule has made it, and may forget it.
    pub(super) scheduled: bool,
    /// Seconds since 1970.
    pub(super) time: u64,
}

/// A backup in a repository.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Backup {
    /// The identity of restic's snapshot.
    pub(super) id: String,
    #[serde(flatten)]
    pub(super) label: Label,
    /// The bytes of all its files.
    pub(super) data: u64,
    /// The bytes by which it has enlarged the repository.
    pub(super) added: u64,
    #[serde(skip)]
    tree: TreeId,
}

impl Backup {
    fn of(snapshot: &SnapshotFile) -> Option<Self> {
        let path = snapshot
            .paths
            .iter()
            .next()
            .filter(|_| snapshot.tags.contains(TAG))?;
        let summary = snapshot.summary.as_ref();
        Some(Backup {
            id: snapshot.id.to_hex().to_string(),
            label: Label {
                name: path.strip_prefix('/')?.to_owned(),
                vm: snapshot.tags.contains("vm"),
                scheduled: snapshot.tags.contains(SCHEDULED),
                time: snapshot.time.timestamp().as_second().try_into().ok()?,
            },
            data: summary.map_or(0, |summary| summary.total_bytes_processed),
            added: summary.map_or(0, |summary| summary.data_added_packed),
            tree: snapshot.tree,
        })
    }

    /// The beginning of its identity, as restic shows it.
    pub(super) fn short_id(&self) -> &str {
        &self.id[..8]
    }
}

/// The files of a backup.
pub(super) struct Files {
    id: String,
    nodes: BTreeMap<String, Node>,
}

impl Files {
    /// The size of a file, if the backup has it.
    pub(super) fn size(&self, path: &str) -> Option<u64> {
        self.nodes.get(path).map(|node| node.meta.size)
    }

    /// The hashes of the parts of a file.
    fn parts(&self, path: &str) -> Result<&[DataId]> {
        let node = self
            .nodes
            .get(path)
            .with_context(|| format!("{path} is missing"))?;
        Ok(node.content.as_deref().unwrap_or_default())
    }

    /// A value that is equal only for files with equal content.
    pub(super) fn fingerprint(&self, path: &str) -> Result<impl Ord + use<>> {
        Ok(self.parts(path)?.to_vec())
    }
}

/// An open repository.
pub(super) struct Repository {
    backend: Arc<Backend>,
    key: Credentials,
    id: String,
}

fn closed(backend: &Arc<Backend>) -> Result<rustic_core::Repository<()>> {
    let backends = RepositoryBackends::new(backend.clone(), None);
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends).map_err(explain)
}

impl Repository {
    /// Opens a repository. If there is none, it is made if `may_create` says so, and otherwise the result is `None`.
    pub(super) fn open(secrets: &BackupRepository, may_create: bool) -> Result<Option<Self>> {
        let backend = Arc::new(Backend {
            storage: storage::open(secrets)?,
            location: secrets.location.clone(),
            run: Mutex::default(),
        });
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
            Err(error) => Err(explain(error)),
            Ok(opened) => Ok(Some(Repository {
                backend,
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
        closed(&self.backend)?.open(&self.key).map_err(explain)
    }

    /// The backups, oldest first. Snapshots that other programs have made are left out.
    pub(super) fn backups(&self) -> Result<Vec<Backup>> {
        let (opened, mut snapshots) = (self.opened()?, Vec::new());
        for id in opened.list::<SnapshotId>().map_err(explain)? {
            match opened.get_file::<SnapshotFile>(&id) {
                Ok(snapshot) => snapshots.push(SnapshotFile { id, ..snapshot }),
                Err(error) => {
                    // Only a damaged file is skipped. After a failed read, an older backup must not pass for the newest.
                    self.backend.read_full(FileType::Snapshot, &id).map_err(explain)?;
                    let (id, why) = (id.to_hex(), explain(error));
                    eprintln!(
                        "unibody: the file snapshots/{} is damaged, and its backup is left out: {why}",
                        id.as_str()
                    );
                }
            }
        }
        snapshots.sort_by_key(|snapshot| snapshot.time.timestamp());
        Ok(snapshots.iter().filter_map(Backup::of).collect())
    }

    /// Reads the index as it is now. It has all data of the backups that were listed before.
    pub(super) fn index(&self) -> Result<Index> {
        let indexed = self.opened()?.to_indexed().map_err(explain)?;
        let packs = self.backend.list_with_size(FileType::Pack).map_err(explain)?;
        let packs = packs.into_iter().map(|(id, size)| (id.into(), size)).collect();
        Ok(Index { indexed, packs })
    }

    /// Makes a backup of files, which come in the order of their paths. It becomes visible only if it has all of them, a
    /// new index has all their data, and `check` accepts it.
    pub(super) fn store(
        &self,
        index: Index,
        label: &Label,
        parent: Option<Arc<Files>>,
        files: impl Iterator<Item = Result<NewFile>> + Send + 'static,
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
        for tag in tags.chain(label.scheduled.then_some(SCHEDULED)) {
            snapshot.tags.add(tag.to_owned());
        }
        let mut options = BackupOptions::default();
        options.parent_opts.force = parent.is_none();
        options
            .parent_opts
            .parents
            .extend(parent.iter().map(|parent| parent.id.clone()));
        let root = PathBuf::from(format!("/{}", label.name));
        let source = source::Source::new(&self.backend, &root, time, parent, files);
        let stored = index.indexed.archive(&options, &source, snapshot, &[root]);
        drop((source, index));
        let run = std::mem::take(&mut *self.backend.run());
        check_signals()?;
        if let Some(failure) = run.failure {
            bail!(failure);
        }
        let backup = Backup::of(&stored.map_err(explain)?).context("the backup has lost its tags")?;
        let index = self.index()?;
        let checked = index.files(&backup).and_then(|files| check(&index, &files));
        checked.context("the new backup is not complete, and was dropped: was the repository pruned meanwhile? If this happens again, run `restic rebuild-index`")?;
        let (id, content) = run.snapshot.context("the backup was not finished")?;
        self.backend.write(FileType::Snapshot, &id, &content)?;
        Ok(backup)
    }

    /// Removes backups. Data that no other has is set aside, and removed by a call at least 23 hours later: a run that is
    /// under way may have counted on it.
    pub(super) fn forget(&self, backups: &[&Backup]) -> Result<()> {
        let ids = backups.iter().map(|backup| backup.id.parse::<SnapshotId>());
        let ids = ids.collect::<Result<Vec<_>, _>>().map_err(explain)?;
        let (opened, options) = (self.opened()?, PruneOptions::default());
        opened.delete_snapshots(&ids).map_err(explain)?;
        let listed = || {
            anyhow::Ok(
                opened
                    .list::<SnapshotId>()
                    .map_err(explain)?
                    .collect::<BTreeSet<_>>(),
            )
        };
        loop {
            let before = listed()?;
            let pruned = opened
                .prune_plan(&options)
                .and_then(|plan| opened.prune(&options, plan));
            pruned
                .map_err(explain)
                .context("the space of forgotten backups was not freed")?;
            // A backup that has ended meanwhile may need data that was just set aside. The next round brings that back.
            if listed()?.is_subset(&before) {
                return Ok(());
            }
        }
    }
}

/// What a repository had at one time.
pub(super) struct Index {
    indexed: rustic_core::Repository<IndexedFullStatus>,
    /// The size of each pack.
    packs: BTreeMap<PackId, u32>,
}

impl Index {
    pub(super) fn files(&self, backup: &Backup) -> Result<Files> {
        let root = self.indexed.get_tree(&backup.tree).map_err(explain)?.nodes;
        let root = root.iter().find(|node| node.name == backup.label.name);
        let root = root
            .and_then(|node| node.subtree)
            .context("its directory is missing")?;
        let (mut nodes, mut dirs) = (BTreeMap::new(), vec![(String::new(), root)]);
        while let Some((dir, tree)) = dirs.pop() {
            for node in self.indexed.get_tree(&tree).map_err(explain)?.nodes {
                let path = format!("{dir}{}", node.name);
                match node.subtree {
                    Some(tree) => dirs.push((path + "/", tree)),
                    None => drop(nodes.insert(path, node)),
                }
            }
        }
        let id = backup.id.clone();
        Ok(Files { id, nodes })
    }

    /// The lengths of the parts of a file. Fails unless each is in the index, and its pack is there and long enough.
    fn lengths(&self, files: &Files, path: &str) -> Result<Vec<usize>> {
        let length = |id: &DataId| {
            let entry = self.indexed.get_index_entry(id).ok();
            let entry = entry.filter(|entry| {
                let end = entry.location.offset.saturating_add(entry.location.length);
                self.packs.get(&entry.pack).is_some_and(|&size| size >= end)
            });
            let entry = entry.with_context(|| format!("data of {path} is missing"))?;
            Ok(entry.data_length() as usize)
        };
        files.parts(path)?.iter().map(length).collect()
    }

    /// Checks that a file has this size and that its data is there, without reading that.
    pub(super) fn check(&self, files: &Files, path: &str, size: usize) -> Result<()> {
        let found: usize = self.lengths(files, path)?.iter().sum();
        ensure!(found == size, "{path} has {found} bytes, not {size}");
        Ok(())
    }

    /// Reads a file, and checks its hashes.
    pub(super) fn read(&self, files: &Files, path: &str) -> Result<Vec<u8>> {
        let read = |ids: &[DataId]| {
            let mut bytes = Vec::new();
            for id in ids {
                let part = self.indexed.get_blob_cached(&(*id).into(), BlobType::Data);
                let part = part.map_err(explain)?;
                ensure!(has_hash(id, &part), "a hash is wrong");
                bytes.extend_from_slice(&part);
            }
            Ok(bytes)
        };
        let parts = files.parts(path)?;
        let shares = std::thread::scope(|scope| {
            let shares = parts.chunks(parts.len().div_ceil(READERS).max(1));
            let threads: Vec<_> = shares.map(|ids| scope.spawn(move || read(ids))).collect();
            let joined = threads.into_iter().map(|thread| thread.join());
            let joined = joined.map(|share| share.unwrap_or_else(|_| bail!("a thread has ended")));
            joined.collect::<Result<Vec<_>>>()
        });
        check_signals()?;
        Ok(shares
            .with_context(|| format!("{path} is damaged or can not be read"))?
            .concat())
    }

    /// Whether a file has this content, by its hashes.
    pub(super) fn has_content(&self, files: &Files, path: &str, mut content: &[u8]) -> Result<bool> {
        let mut parts = files.parts(path)?.iter().zip(self.lengths(files, path)?);
        let is_equal = parts.all(|(id, len)| content.split_off(..len).is_some_and(|part| has_hash(id, part)));
        Ok(is_equal && content.is_empty())
    }
}

fn has_hash(id: &DataId, mut bytes: &[u8]) -> bool {
    id.blob_matches_reader(bytes.len() as u64, &mut bytes)
}
