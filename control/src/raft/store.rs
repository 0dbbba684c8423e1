//! A node's Raft log, vote and snapshot on its disk: one file of the embedded database `redb`.
//!
//! There are four tables: `meta` (identity, processes, vote, committed and purged positions, the snapshot's
//! description), `log` (entry by index), `snapshot` (pieces of the last one) and `next-snapshot` (pieces of one that is
//! being written). Values are JSON in an envelope with a format number and a checksum. `adapter` implements Raft's
//! storage interfaces; `retry` handles errors.
//!
//! Invariants:
//! * Everything that Raft is told is stored has been flushed, except the committed position. That is a hint: without it
//!   a node starts with an older state, and callers that need the newest state wait for a leader anyway.
//! * The state machine is in memory. A start reads it from the snapshot, and Raft applies the log again. Entries are
//!   purged only when a snapshot that covers them is durable. A purge that is asked for earlier waits.
//! * A snapshot is stored only if it can be read back. Otherwise the previous one and the log stay.
//! * A snapshot is never replaced by an older one. Snapshots are built concurrently with the state machine, so one that
//!   was begun before the leader's was installed may be finished after it.
//! * The process that has the file open locks it. A new file makes a new node.
//! * Raft never sees an error of the file. A failed operation is repeated on a newly opened file until it succeeds
//!   ([`Store::retry`]). Meanwhile Raft waits on this node, as with a disk that hangs, and the other nodes continue. If
//!   no other node could take over, Raft continues although a snapshot cannot be written; then only the log grows.
//! * A snapshot is written in pieces, each in a transaction of its own, so the log waits for one piece at most. On a
//!   full file system a large snapshot waits for free space, and leaves the reserve to the log.
//!
//! Damaged files are not repaired. A damaged or foreign file is refused; the node joins again with an empty directory.

use std::fs::File;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use openraft::{EntryPayload, LogIdOptionExt};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use unibody_state::{FORMAT, FORMAT_OLDEST, NodeId, hex_u128};

use super::elections::Elections;
use super::file::{Medium, StoreFile};
use super::machine::Machine;
use super::processes::{Process, add_process};
use super::slow_writes::SlowWrites;
use super::{Entry, LogId, SnapshotMeta};
use crate::envelope::{self, Unreadable};

mod adapter;
#[cfg(test)]
mod faults;
pub(crate) mod rescue;
mod retry;

pub(super) use adapter::{LogStore, MachineStore};

pub(crate) const FILE: &str = "cluster.redb";
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const SNAPSHOT: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("snapshot");
/// The snapshot that is being written. It replaces the last one when it is complete.
const NEXT: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("next-snapshot");

const IDENTITY_MAGIC: &str = "unibody node";
/// The key of this node's processes in `meta`.
const PROCESSES: &str = "processes";
/// The key in `meta` that marks an older copy of the store.
const OLDER: &str = "older";
/// The private key of the node.
const KEY: &str = "key";
const META_MAGIC: &str = "unibody raft";
const ENTRY_MAGIC: &str = "unibody log entry";

/// Bytes of a snapshot in one value of its table.
const PIECE: usize = 1 << 20;
/// On a full file system, a snapshot takes at most 1/`SNAPSHOT_SHARE` of the reserve. The log needs the rest, since it
/// can be shortened only after a snapshot.
const SNAPSHOT_SHARE: u64 = 4;
/// Pause between two pieces of a snapshot, so that the log can be written.
const TURN: Duration = Duration::from_millis(1);
/// First and longest pause before a failed operation is repeated. Each pause is twice as long as the one before.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The identity of this node, for as long as its store exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The node's number, drawn at random.
    pub node: NodeId,
    /// The store's number, drawn at random.
    #[serde(with = "hex_u128")]
    pub store: u128,
    /// The addresses through which the node was told to join. Empty if it was told to found a cluster.
    pub seeds: Vec<String>,
}

/// Why the store cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The operating system reported an error.
    #[error("{doing} {path} failed")]
    System {
        /// What was being done.
        doing: &'static str,
        /// The file or directory concerned.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Another process uses the store.
    #[error("{0} is in use by a running node: stop that one, or give this one a --state of its own")]
    InUse(PathBuf),
    /// The database refuses the file.
    #[error(
        "{path} cannot be used as a node's store: {why}. Nothing was changed; if it is lost, join the cluster again with an empty directory"
    )]
    Database {
        /// The file.
        path: PathBuf,
        /// The database's error message.
        why: String,
    },
    /// The file's contents are not those of a node.
    #[error(
        "{path}: {what}: {why}. Nothing was changed; if it is lost, join the cluster again with an empty directory"
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The unreadable part.
        what: String,
        /// What is wrong with it.
        why: Unreadable,
    },
    /// A new node was to be made, but the directory already holds one.
    #[error("{0} holds a node of a cluster already: start that, or use an empty directory")]
    Exists(PathBuf),
    /// The directory holds no store.
    #[error(
        "{0} holds no control state of a cluster. If it was lost and there are other nodes, let this one join them again, with an empty \
         directory (`unibody node join`). Only if there is no cluster yet, because `node init` was interrupted, remove node.json and repeat it"
    )]
    Missing(PathBuf),
}

/// An error of the database or of a document in it.
#[derive(Debug, thiserror::Error)]
pub(super) enum Trouble {
    #[error("the node's store: {0}")]
    Database(#[from] redb::Error),
    #[error("the node's store: {0}: {1}")]
    Unreadable(String, Unreadable),
    #[error(
        "the node's store: the log cannot be shortened, because the snapshot that covers it could not be installed"
    )]
    NotCovered,
    #[error("the node's store: {0}")]
    Closed(String),
    #[error(
        "the node's store: the file system is nearly full, and the remaining space is reserved for the log, not for a snapshot"
    )]
    Short,
}

impl From<Trouble> for io::Error {
    fn from(trouble: Trouble) -> Self {
        io::Error::other(trouble.to_string())
    }
}

macro_rules! from_redb {
    ($($t:ty),*) => {$(
        impl From<$t> for Trouble {
            fn from(error: $t) -> Self {
                Trouble::Database(error.into())
            }
        }
    )*};
}
from_redb!(
    redb::TransactionError,
    redb::TableError,
    redb::StorageError,
    redb::CommitError,
    redb::SetDurabilityError
);

type Answer<T> = Result<T, Trouble>;
type StoredSnapshot = (SnapshotMeta, Vec<u8>);

/// Called before each write of the file. It may delay the write or make it fail. Tests use it to simulate slow and full
/// disks; production has none.
pub type Pace = Arc<dyn Fn(Part) -> io::Result<()> + Send + Sync>;

/// What a write of the file contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Log entries, the vote or positions.
    Log,
    /// A snapshot.
    Snapshot,
}

/// A node's store. Clones share the open file.
#[derive(Clone)]
pub(super) struct Store {
    pub(super) identity: Identity,
    pub(super) pace: Option<Pace>,
    pub(super) elections: Elections,
    pub(super) slow_writes: SlowWrites,
    shared: Arc<Shared>,
}

struct Shared {
    medium: Box<dyn Medium>,
    /// How often the file was opened again, and the database, or the error of the last attempt.
    open: RwLock<(u64, Result<Database, String>)>,
    covered: watch::Sender<Covered>,
    /// The error because of which Raft is waiting on this node, if any.
    trouble: watch::Sender<Option<String>>,
    /// The error because of which there is no new snapshot, if Raft continues without one.
    unsaved: Mutex<Option<String>>,
    /// Set while the state fails its check.
    flaw: Mutex<Option<String>>,
    /// The result of the last check of the file system; see [`Store::is_short`].
    short: AtomicBool,
    /// Raft has read everything that it needs to start. Before that, an unreadable document makes the start fail;
    /// later, reading it is retried.
    started: AtomicBool,
    /// The store is closing: failed operations are no longer repeated.
    closing: watch::Sender<bool>,
    /// Held while a snapshot is written.
    snapshot: Mutex<()>,
}

/// Locks a value that is always changed as a whole, so that a panic leaves it usable.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Which log entries the snapshot in the file covers.
#[derive(Clone, Copy, Debug, Default)]
struct Covered {
    /// The index of the first entry that the snapshot does not cover.
    next: u64,
    /// A snapshot could not be installed. Raft gets the error, so nothing waits for that snapshot any longer.
    failed: bool,
}

impl Store {
    /// Opens the store in `dir`. With `new`, creates it for a new node that joins through these addresses.
    pub(super) fn open(dir: &Path, new: Option<&[String]>) -> Result<Self, StoreError> {
        let path = dir.join(FILE);
        let system = |doing, path: &Path| {
            let path = path.to_path_buf();
            move |source| StoreError::System { doing, path, source }
        };
        crate::durable::make_directory(dir).map_err(system("making the directory", dir))?;
        if new.is_none() && !path.exists() {
            return Err(StoreError::Missing(dir.to_path_buf()));
        }
        let store = Self::open_on(Box::new(StoreFile::new(&path)), dir, new)?;
        if new.is_some() {
            File::open(dir)
                .and_then(|dir| dir.sync_all())
                .map_err(system("flushing the directory", dir))?;
        }
        Ok(store)
    }

    /// [`Store::open`] on any medium.
    pub(super) fn open_on(
        medium: Box<dyn Medium>,
        dir: &Path,
        new: Option<&[String]>,
    ) -> Result<Self, StoreError> {
        let path = dir.join(FILE);
        let database = |why: &dyn std::fmt::Display| StoreError::Database {
            path: path.clone(),
            why: why.to_string(),
        };
        let db = medium.open().map_err(|error| match error {
            redb::DatabaseError::DatabaseAlreadyOpen => StoreError::InUse(path.clone()),
            error => database(&error),
        })?;
        let trouble = |error: Trouble| match error {
            Trouble::Database(error) => database(&error),
            Trouble::Unreadable(what, why) => StoreError::Unreadable {
                path: path.clone(),
                what,
                why,
            },
            Trouble::NotCovered | Trouble::Closed(_) | Trouble::Short => database(&error),
        };
        let known = identity(&db).map_err(trouble)?;
        let identity = match (known, new) {
            (Some(_), Some(_)) => return Err(StoreError::Exists(dir.to_path_buf())),
            (None, None) => return Err(StoreError::Missing(dir.to_path_buf())),
            (Some(identity), None) => identity,
            (None, Some(seeds)) => {
                let identity = Identity {
                    // 1 to 2^53 - 1
                    node: NodeId((super::random() as u64 >> 11).max(1)),
                    store: super::random(),
                    seeds: seeds.to_vec(),
                };
                create(&db, &identity).map_err(trouble)?;
                identity
            }
        };
        let store = Store {
            identity,
            pace: None,
            elections: Elections::default(),
            slow_writes: SlowWrites::default(),
            shared: Arc::new(Shared {
                medium,
                open: RwLock::new((0, Ok(db))),
                covered: watch::Sender::default(),
                trouble: watch::Sender::default(),
                unsaved: Mutex::default(),
                flaw: Mutex::default(),
                short: AtomicBool::new(false),
                started: AtomicBool::new(false),
                closing: watch::Sender::new(false),
                snapshot: Mutex::default(),
            }),
        };
        let stored: Option<SnapshotMeta> = store.get("snapshot").map_err(trouble)?;
        store.mark_covered(stored.as_ref());
        store.check_free_space();
        Ok(store)
    }

    /// The error because of which Raft is waiting on this node, if any: the file cannot be read or written.
    pub(super) fn trouble(&self) -> Option<String> {
        self.shared.trouble.borrow().clone()
    }

    /// The error because of which there is no new snapshot, if Raft continues without one.
    pub(super) fn unsaved(&self) -> Option<String> {
        let flaw = lock(&self.shared.flaw).clone();
        lock(&self.shared.unsaved).clone().or(flaw)
    }

    /// Whether the state failed its check at the last snapshot.
    pub(super) fn is_flawed(&self) -> bool {
        lock(&self.shared.flaw).is_some()
    }

    /// Reports each change of [`Store::trouble`].
    pub(super) fn troubles(&self) -> watch::Receiver<Option<String>> {
        self.shared.trouble.subscribe()
    }

    /// Whether the file system was so full at the last check that the remaining space is reserved for Raft. Never
    /// blocks.
    pub(super) fn is_short(&self) -> bool {
        self.shared.short.load(Ordering::Relaxed)
    }

    /// Checks the free space on the file system. Blocks while its disk hangs.
    pub(super) fn check_free_space(&self) {
        let short = self.shared.medium.remaining().is_some();
        self.shared.short.store(short, Ordering::Relaxed);
    }

    /// From now on, an unreadable document is read again instead of being an error.
    pub(super) fn start(&self) {
        self.shared.started.store(true, Ordering::Relaxed);
    }

    /// From now on, failed operations are errors and are not repeated, because the node is shutting down.
    pub(super) fn close(&self) {
        self.shared.closing.send_replace(true);
    }

    pub(super) fn is_closing(&self) -> bool {
        *self.shared.closing.borrow()
    }

    /// Calls `act` with the open database.
    fn with<T>(&self, act: impl FnOnce(&Database) -> Answer<T>) -> Answer<T> {
        let open = self.shared.open.read().unwrap_or_else(PoisonError::into_inner);
        match &open.1 {
            Ok(db) => act(db),
            Err(why) => Err(Trouble::Closed(why.clone())),
        }
    }

    fn mark_covered(&self, stored: Option<&SnapshotMeta>) {
        let next = stored.and_then(|stored| stored.last_log_id).next_index();
        self.shared
            .covered
            .send_modify(|covered| covered.next = covered.next.max(next));
    }

    /// Pretends that a snapshot covers everything, for tests of the log alone.
    #[cfg(test)]
    pub(super) fn mark_all_covered(&self) {
        self.shared.covered.send_modify(|covered| covered.next = u64::MAX);
    }

    /// Waits until the entries up to `last` are in a durable snapshot.
    async fn wait_covered(&self, last: LogId) -> Answer<()> {
        let mut covered = self.shared.covered.subscribe();
        let is_covered = covered.wait_for(|covered| covered.failed || covered.next > last.index);
        match is_covered.await {
            Ok(covered) if !covered.failed => Ok(()),
            // The wait itself cannot fail, since `self` holds the sender.
            _ => Err(Trouble::NotCovered),
        }
    }

    /// The state machine as of the last snapshot.
    pub(super) fn machine(&self) -> Answer<Machine> {
        match self.read_snapshot()? {
            Some((_, bytes)) => {
                Machine::decode(&bytes).map_err(|why| Trouble::Unreadable("the snapshot".into(), why))
            }
            None => Ok(Machine::default()),
        }
    }

    fn write<T>(&self, act: impl FnOnce(&mut redb::WriteTransaction) -> Answer<T>) -> Answer<T> {
        self.write_part(Part::Log, act)
    }

    fn write_part<T>(
        &self,
        part: Part,
        act: impl FnOnce(&mut redb::WriteTransaction) -> Answer<T>,
    ) -> Answer<T> {
        if let Some(pace) = &self.pace {
            pace(part).map_err(redb::Error::Io)?;
        }
        self.with(|db| {
            let mut write = db.begin_write()?;
            let done = act(&mut write)?;
            self.slow_writes.watch(|| write.commit())?;
            Ok(done)
        })
    }

    fn get<T: DeserializeOwned>(&self, key: &str) -> Answer<Option<T>> {
        self.with(|db| get_from(&db.begin_read()?.open_table(META)?, key))
    }

    fn put(&self, key: &str, value: &impl Serialize, durability: Durability) -> Answer<()> {
        self.write(|write| {
            write.set_durability(durability)?;
            put_into(write, key, value)
        })
    }

    fn append(&self, entries: &[Entry]) -> Answer<()> {
        let began = Instant::now();
        self.write(|write| {
            let mut table = write.open_table(LOG)?;
            for entry in entries {
                table.insert(entry.log_id.index, encode_entry(entry).as_slice())?;
            }
            Ok(())
        })?;
        self.slow_writes.note(began.elapsed(), Instant::now());
        Ok(())
    }

    /// Removes log entries. `purged` is recorded as the last purged position, if given.
    fn remove(&self, range: impl redb::KeyRange<u64>, purged: Option<LogId>) -> Answer<()> {
        self.write(|write| {
            write.open_table(LOG)?.retain_in(range, |_, _| false)?;
            purged.map_or(Ok(()), |purged| put_into(write, "purged", &purged))
        })
    }

    fn entries(&self, range: (Bound<u64>, Bound<u64>), max_bytes: usize) -> Answer<Vec<Entry>> {
        self.with(|db| {
            let table = db.begin_read()?.open_table(LOG)?;
            let (mut found, mut bytes) = (Vec::new(), 0);
            for row in table.range(range)? {
                let (index, value) = row?;
                bytes += value.value().len();
                if bytes > max_bytes && !found.is_empty() {
                    break;
                }
                found.push(decode_entry(index.value(), value.value())?);
            }
            Ok(found)
        })
    }

    fn last(&self) -> Answer<Option<LogId>> {
        self.with(|db| {
            let table = db.begin_read()?.open_table(LOG)?;
            match table.last()? {
                Some((index, value)) => Ok(Some(decode_entry(index.value(), value.value())?.log_id)),
                None => Ok(None),
            }
        })
    }

    /// Stores a snapshot, unless there is a newer one. The previous snapshot stays valid until the last piece of this
    /// one is written.
    fn write_snapshot(&self, meta: &SnapshotMeta, bytes: &[u8]) -> Answer<()> {
        let _lock = lock(&self.shared.snapshot);
        let stored: Option<SnapshotMeta> = self.get("snapshot")?;
        if stored.is_some_and(|stored| stored.last_log_id.next_index() > meta.last_log_id.next_index()) {
            return Ok(());
        }
        let has_old_pieces = self.with(|db| match db.begin_read()?.open_table(NEXT) {
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(false),
            next => Ok(next.map(|_| true)?),
        })?;
        if has_old_pieces {
            // These are pieces of a failed attempt. Delete them first: the log may need their space before there is
            // enough for this attempt.
            self.write_part(Part::Snapshot, |write| Ok(write.delete_table(NEXT)?))?;
        }
        for (number, piece) in bytes.chunks(PIECE).enumerate() {
            let rest = (bytes.len() - number * PIECE) as u64;
            let remaining = self.shared.medium.remaining();
            if remaining.is_some_and(|remaining| rest > remaining / SNAPSHOT_SHARE) {
                return Err(Trouble::Short);
            }
            self.write_part(Part::Snapshot, |write| {
                write.open_table(NEXT)?.insert(number as u64, piece)?;
                Ok(())
            })?;
            std::thread::sleep(TURN);
        }
        self.write_part(Part::Snapshot, |write| {
            write.delete_table(SNAPSHOT)?;
            write.rename_table(NEXT, SNAPSHOT)?;
            put_into(write, "snapshot", meta)
        })?;
        self.mark_covered(Some(meta));
        *lock(&self.shared.flaw) = None;
        Ok(())
    }

    /// Adds this process to the node's processes. Returns those known before, or `None` if a released version wrote the
    /// store.
    pub(super) async fn record_process(&self, now: Process) -> Answer<Option<Vec<Process>>> {
        let known: Option<Vec<Process>> = self.get(PROCESSES)?;
        let all = add_process(known.clone(), now);
        let write = move |store: &Store| store.put(PROCESSES, &all, Durability::Immediate);
        self.retry(write).await?;
        Ok(known)
    }

    /// The private key of the node. It is drawn once, and lasts as long as the node's number.
    pub(super) async fn private_key(&self) -> Answer<String> {
        if let Some(key) = self.get(KEY)? {
            return Ok(key);
        }
        let key = crate::random::draw();
        let write = move |store: &Store| store.put(KEY, &key, Durability::Immediate).map(|()| key.clone());
        self.retry(write).await
    }

    /// Records that this store is an older copy.
    pub(super) async fn mark_older(&self) -> Answer<()> {
        let write = |store: &Store| store.put(OLDER, &true, Durability::Immediate);
        self.retry(write).await
    }

    /// Whether an earlier start found that this store is an older copy.
    pub(super) fn is_marked_older(&self) -> Answer<bool> {
        Ok(self.get(OLDER)?.unwrap_or(false))
    }

    /// Whether the log contains the incarnation of a process.
    pub(super) fn has_in_log(&self, process: Process) -> bool {
        let text = format!("{:032x}", process.0);
        let entries = self.entries((Bound::Unbounded, Bound::Unbounded), usize::MAX);
        let mut entries = entries.unwrap_or_default().into_iter();
        entries.any(|entry| serde_json::to_string(&entry).is_ok_and(|entry| entry.contains(&text)))
    }

    fn read_snapshot(&self) -> Answer<Option<StoredSnapshot>> {
        self.with(|db| {
            // Read both in one transaction, so that the pieces match the description.
            let read = db.begin_read()?;
            let Some(meta) = get_from(&read.open_table(META)?, "snapshot")? else {
                return Ok(None);
            };
            let mut bytes = Vec::new();
            for row in read.open_table(SNAPSHOT)?.iter()? {
                bytes.extend_from_slice(row?.1.value());
            }
            Ok(Some((meta, bytes)))
        })
    }
}

fn put_into(write: &redb::WriteTransaction, key: &str, value: &impl Serialize) -> Answer<()> {
    let mut table = write.open_table(META)?;
    table.insert(key, envelope::seal(META_MAGIC, FORMAT_OLDEST, value).as_slice())?;
    Ok(())
}

fn get_from<T: DeserializeOwned>(
    table: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
) -> Answer<Option<T>> {
    let Some(value) = table.get(key)? else {
        return Ok(None);
    };
    let value = envelope::open(META_MAGIC, value.value());
    value
        .map(Some)
        .map_err(|why| Trouble::Unreadable(key.to_owned(), why))
}

fn identity(db: &Database) -> Answer<Option<Identity>> {
    let read = db.begin_read()?;
    let table = match read.open_table(META) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        table => table?,
    };
    let unreadable = |why| Trouble::Unreadable("the node's identity".into(), why);
    match table.get("identity")? {
        Some(value) => envelope::open(IDENTITY_MAGIC, value.value())
            .map(Some)
            .map_err(unreadable),
        None => Err(unreadable(Unreadable::Damaged("it is missing".into()))),
    }
}

fn create(db: &Database, identity: &Identity) -> Answer<()> {
    let write = db.begin_write()?;
    write.open_table(META)?.insert(
        "identity",
        envelope::seal(IDENTITY_MAGIC, FORMAT_OLDEST, identity).as_slice(),
    )?;
    write.open_table(LOG)?;
    write.open_table(SNAPSHOT)?;
    Ok(write.commit()?)
}

/// Encodes an entry for the log.
pub(super) fn encode_entry(entry: &Entry) -> Vec<u8> {
    envelope::seal(ENTRY_MAGIC, format_of(entry), entry)
}

/// The oldest format that can hold an entry.
pub(super) fn format_of(entry: &Entry) -> u32 {
    match &entry.payload {
        EntryPayload::Normal(request) => request.command.format(),
        _ => FORMAT_OLDEST,
    }
}

/// Decodes the log entry at `index`.
pub(super) fn decode_entry(index: u64, bytes: &[u8]) -> Answer<Entry> {
    let unreadable = |why| Trouble::Unreadable(format!("log entry {index}"), why);
    let entry: Entry = envelope::open(ENTRY_MAGIC, bytes).map_err(unreadable)?;
    if entry.log_id.index != index {
        return Err(unreadable(Unreadable::Damaged(
            "it has another entry's index".into(),
        )));
    }
    Ok(entry)
}

/// Entry point for fuzzing: decodes the bytes of a log entry as they are, and wrapped in a valid envelope. Panics only
/// if an entry that can be decoded changes when it is encoded again.
pub fn fuzz_log(bytes: &[u8]) {
    let sealed = std::str::from_utf8(bytes)
        .ok()
        .and_then(|text| serde_json::value::RawValue::from_string(text.to_owned()).ok())
        .map(|raw| envelope::seal_raw(ENTRY_MAGIC, FORMAT, &raw));
    for bytes in std::iter::once(bytes).chain(sealed.as_deref()) {
        if let Ok(read) = envelope::open::<Entry>(ENTRY_MAGIC, bytes) {
            let encoded = encode_entry(&read);
            assert!(
                decode_entry(read.log_id.index, &encoded).is_ok_and(|decoded| decoded == read),
                "the entry changed when it was encoded again"
            );
        }
    }
}
