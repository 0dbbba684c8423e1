//! Tests the store on a fake device that fails each operation in turn. As on Linux, data that a failed flush should
//! have written stays visible while it is in the page cache, is never written, and the next flush succeeds.

use openraft::storage::RaftLogStorage;

use super::*;
use crate::raft::{Vote, file, log_id};

#[derive(Debug, Default)]
struct Device {
    durable: Vec<u8>,
    /// What reads return: the durable bytes, overlaid with the page cache.
    visible: Vec<u8>,
    /// The writes since the last flush.
    dirty: Vec<(usize, Vec<u8>)>,
    /// The number of writes, flushes and length changes so far.
    operations: u64,
    /// The number of the operation that fails.
    failing: Option<u64>,
    /// What remains of the reserve, if the file system is full.
    remaining: Option<u64>,
}

impl Device {
    fn count_operation(&mut self) -> std::io::Result<()> {
        self.operations += 1;
        match self.failing == Some(self.operations) {
            true => Err(std::io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Faulty(Arc<Mutex<Device>>);

impl Medium for Faulty {
    fn open(&self) -> Result<Database, redb::DatabaseError> {
        {
            let device = &mut *lock(&self.0);
            device.dirty.clear();
            device.visible.clone_from(&device.durable);
        }
        file::database(self.clone())
    }

    fn remaining(&self) -> Option<u64> {
        lock(&self.0).remaining
    }
}

impl redb::StorageBackend for Faulty {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(lock(&self.0).visible.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        let device = lock(&self.0);
        let bytes = device
            .visible
            .get(offset as usize..)
            .and_then(|rest| rest.get(..out.len()));
        out.copy_from_slice(bytes.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        let mut device = lock(&self.0);
        device.count_operation()?;
        device.visible.resize(len as usize, 0);
        device.durable.resize(len as usize, 0);
        device
            .dirty
            .retain(|(at, bytes)| at + bytes.len() <= len as usize);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        let device = &mut *lock(&self.0);
        let dirty = std::mem::take(&mut device.dirty);
        device.count_operation()?;
        for (at, bytes) in dirty {
            device.durable[at..at + bytes.len()].copy_from_slice(&bytes);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        let mut device = lock(&self.0);
        device.count_operation()?;
        let at = offset as usize;
        device.visible[at..at + data.len()].copy_from_slice(data);
        device.dirty.push((at, data.to_vec()));
        Ok(())
    }
}

fn at(term: u64, index: u64) -> LogId {
    log_id(term, NodeId(1), index)
}

async fn append(store: &Store, term: u64, range: std::ops::Range<u64>) {
    let entries: Vec<_> = range
        .map(|index| Entry {
            log_id: at(term, index),
            payload: EntryPayload::Blank,
        })
        .collect();
    let write = move |store: &Store| store.append(&entries);
    store.retry(write).await.unwrap();
}

/// Uses a store as Raft does, while one operation of the device fails. Returns the number of operations.
async fn work(failing: Option<u64>) -> u64 {
    let device = Faulty::default();
    let dir = Path::new("nowhere");
    let store = Store::open_on(Box::new(device.clone()), dir, Some(&[])).unwrap();
    store.start();
    let at_start = lock(&device.0).operations;
    lock(&device.0).failing = failing.map(|failing| at_start + failing);
    let mut log = LogStore::new(store.clone());
    let vote = Vote::new(3, NodeId(2));
    append(&store, 1, 0..6).await;
    log.save_vote(&vote).await.unwrap();
    // Opens the store as after a power loss. It must have everything that Raft was told is stored.
    let after_power_loss = |device: &Faulty| {
        let durable = lock(&device.0).durable.clone();
        let reopened = Faulty::default();
        lock(&reopened.0).durable = durable;
        Store::open_on(Box::new(reopened), dir, None).unwrap()
    };
    assert_eq!(
        after_power_loss(&device).get("vote").unwrap(),
        Some(vote),
        "operation {failing:?}"
    );
    log.truncate_after(Some(at(1, 3))).await.unwrap();
    append(&store, 3, 4..8).await;
    let meta = SnapshotMeta {
        last_log_id: Some(at(1, 2)),
        ..SnapshotMeta::default()
    };
    let bytes = vec![7; PIECE + 1];
    let (described, written) = (meta.clone(), bytes.clone());
    let write = move |store: &Store| store.write_snapshot(&described, &written);
    store.retry(write).await.unwrap();
    log.purge(at(1, 2)).await.unwrap();
    let reopened = after_power_loss(&device);
    let terms: Vec<_> = reopened
        .entries((Bound::Unbounded, Bound::Unbounded), usize::MAX)
        .unwrap();
    let terms: Vec<_> = terms
        .iter()
        .map(|entry| (entry.log_id.index, entry.log_id.leader_id.term))
        .collect();
    assert_eq!(
        terms,
        [(3, 1), (4, 3), (5, 3), (6, 3), (7, 3)],
        "operation {failing:?}"
    );
    assert_eq!(reopened.get("purged").unwrap(), Some(at(1, 2)));
    assert!(
        reopened.read_snapshot().unwrap() == Some((meta, bytes)),
        "operation {failing:?}"
    );
    assert_eq!(store.trouble(), None, "the error is cleared");
    lock(&device.0).operations - at_start
}

#[tokio::test]
async fn failed_operations_are_repeated_until_they_are_durable() {
    let all = work(None).await;
    assert!(all > 20, "the test covers many operations");
    let tries: Vec<_> = (1..=all)
        .map(|failing| tokio::spawn(work(Some(failing))))
        .collect();
    for one in tries {
        one.await.unwrap();
    }
}

/// Writes a log entry before each piece of a snapshot.
#[tokio::test]
async fn the_log_waits_for_at_most_one_piece_of_a_snapshot() {
    let mut store = Store::open_on(Box::new(Faulty::default()), Path::new("nowhere"), Some(&[])).unwrap();
    let log = store.clone();
    let writes = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&writes);
    store.pace = Some(Arc::new(move |_| {
        // Another thread writes to the log. It would hang if a transaction stayed open between two pieces.
        let (log, index) = (log.clone(), *lock(&counted));
        let entry = Entry {
            log_id: at(1, index),
            payload: EntryPayload::Blank,
        };
        std::thread::spawn(move || log.append(&[entry]).unwrap())
            .join()
            .unwrap();
        *lock(&counted) += 1;
        Ok(())
    }));
    let bytes = vec![7; 3 * PIECE];
    store.write_snapshot(&SnapshotMeta::default(), &bytes).unwrap();
    assert_eq!(*lock(&writes), 4, "three pieces and the description");
    assert_eq!(store.last().unwrap(), Some(at(1, 3)));
    // The next snapshot replaces this one completely.
    store
        .write_snapshot(&SnapshotMeta::default(), &bytes[..5])
        .unwrap();
    assert_eq!(store.read_snapshot().unwrap().unwrap().1, bytes[..5]);
}

/// On a full file system a large snapshot waits, and leaves the reserve to the log.
#[tokio::test]
async fn a_snapshot_that_waits_for_space_does_not_block_the_log() {
    let device = Faulty::default();
    let store = Store::open_on(Box::new(device.clone()), Path::new("nowhere"), Some(&[])).unwrap();
    let pieces = |store: &Store| {
        let count = |table| {
            let count = |db: &Database| match db.begin_read()?.open_table(table) {
                Err(redb::TableError::TableDoesNotExist(_)) => Ok(0),
                table => Ok(table?.iter()?.count()),
            };
            store.with(count).unwrap()
        };
        count(SNAPSHOT) + count(NEXT)
    };
    // The file system becomes full after the first piece.
    let mut filling = store.clone();
    let full = device.clone();
    filling.pace = Some(Arc::new(move |_| {
        lock(&full.0).remaining = Some(PIECE as u64);
        Ok(())
    }));
    let bytes = vec![7; 3 * PIECE];
    for _ in 0..3 {
        lock(&device.0).remaining = None;
        let written = filling.write_snapshot(&SnapshotMeta::default(), &bytes);
        assert!(matches!(written, Err(Trouble::Short)));
        assert!(pieces(&store) <= 1, "the pieces of a failed attempt are deleted");
    }
    let write = move |store: &Store| store.write_snapshot(&SnapshotMeta::default(), &bytes);
    let waiting = store.clone();
    let waiting = tokio::spawn(async move {
        let written = waiting.retry(write);
        written.await.unwrap();
    });
    append(&store, 1, 0..3).await;
    assert_eq!(store.trouble(), None, "waiting for space is not an error");
    assert!(!waiting.is_finished());
    // A small snapshot is still written, so that the log can be shortened.
    let small = SnapshotMeta {
        last_log_id: Some(at(1, 2)),
        ..SnapshotMeta::default()
    };
    store.write_snapshot(&small, b"small").unwrap();
    assert_eq!(pieces(&store), 1);
    lock(&device.0).remaining = None;
    waiting.await.unwrap();
    assert_eq!(
        store.read_snapshot().unwrap().unwrap().1,
        b"small",
        "the small snapshot is newer"
    );
}

#[tokio::test]
async fn the_error_of_a_snapshot_is_cleared_once_it_only_waits_for_space() {
    let store = Store::open_on(Box::new(Faulty::default()), Path::new("nowhere"), Some(&[])).unwrap();
    // For each attempt, whether the store had an error before it.
    let had_error = Arc::new(Mutex::new(Vec::new()));
    let attempts = Arc::clone(&had_error);
    let write = move |store: &Store| {
        let mut attempts = lock(&attempts);
        attempts.push(store.trouble().is_some());
        match attempts.len() {
            1 => Err(redb::Error::Io(std::io::ErrorKind::StorageFull.into()).into()),
            2 => Err(Trouble::Short),
            _ => Ok(()),
        }
    };
    let written = store.retry(write);
    written.await.unwrap();
    assert_eq!(*lock(&had_error), [false, true, false]);
}

/// The threads that call `is_short` serve the whole node, so they must not block.
#[test]
fn a_hung_disk_does_not_block_is_short() {
    let device = Faulty::default();
    let store = Store::open_on(Box::new(device.clone()), Path::new("nowhere"), Some(&[])).unwrap();
    assert!(!store.is_short());
    lock(&device.0).remaining = Some(0);
    store.check_free_space();
    let hung = lock(&device.0);
    let (sender, answer) = std::sync::mpsc::channel();
    let asking = store.clone();
    std::thread::spawn(move || sender.send(asking.is_short()));
    let answer = answer.recv_timeout(Duration::from_secs(60));
    drop(hung);
    assert_eq!(answer, Ok(true));
    lock(&device.0).remaining = None;
    store.check_free_space();
    assert!(!store.is_short());
}

#[test]
fn an_incomplete_snapshot_does_not_replace_the_last_one() {
    let store = Store::open_on(Box::new(Faulty::default()), Path::new("nowhere"), Some(&[])).unwrap();
    let described = |index| SnapshotMeta {
        last_log_id: Some(at(1, index)),
        ..SnapshotMeta::default()
    };
    let bytes = |byte: u8| vec![byte; PIECE + 1];
    store.write_snapshot(&described(1), &bytes(1)).unwrap();
    let mut torn = store.clone();
    let successes = Mutex::new(1);
    torn.pace = Some(Arc::new(move |_| match std::mem::take(&mut *lock(&successes)) {
        0 => Err(std::io::ErrorKind::StorageFull.into()),
        _ => Ok(()),
    }));
    torn.write_snapshot(&described(2), &bytes(2)).unwrap_err();
    assert!(store.read_snapshot().unwrap().unwrap() == (described(1), bytes(1)));
}
