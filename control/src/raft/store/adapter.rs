//! Implements Raft's storage interfaces on the store: the log, and the state machine with its snapshots. Each operation
//! on the file is repeated until it succeeds.

use std::fmt::Debug;
use std::time::Instant;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage, RaftStateMachine, Snapshot};
use openraft::{OptionalSend, RaftLogReader, RaftSnapshotBuilder, StoredMembership, Vote};

use super::retry::OnFailure;
use super::*;
use crate::raft::machine::Receipt;
use crate::state_store::{Changes, View, check};

/// Limit on the bytes of entries returned at once. The first entry is always returned.
const READ_MAX: usize = 4 << 20;
/// After a snapshot has failed its check, the next one waits so many times as long as that took.
const CHECK_PAUSE_FACTOR: u32 = 100;

/// The log, as Raft uses it.
#[derive(Clone)]
pub(in crate::raft) struct LogStore {
    store: Store,
    /// Where the last read for a follower began. Each follower has its own reader.
    last_start: Option<u64>,
}

impl LogStore {
    pub(in crate::raft) fn new(store: Store) -> Self {
        LogStore {
            store,
            last_start: None,
        }
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> RaftResult<Vec<Entry<Types>>> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        let read = move |store: &Store| store.entries(range, usize::MAX);
        self.store.retry(read, |e| StorageIOError::read_logs(e)).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> RaftResult<Vec<Entry<Types>>> {
        let range = (Bound::Included(start), Bound::Excluded(end));
        // Raft rereads the entries for each attempt to reach a dead follower. One entry is enough to find out whether it is back.
        let is_repeated = self.last_start.replace(start) == Some(start);
        let read = move |store: &Store| store.entries(range, if is_repeated { 0 } else { READ_MAX });
        self.store.retry(read, |e| StorageIOError::read_logs(e)).await
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> RaftResult<LogState<Types>> {
        let read = |store: &Store| {
            let purged = store.get("purged")?;
            Ok(LogState {
                last_log_id: store.last()?.or(purged),
                last_purged_log_id: purged,
            })
        };
        self.store.retry(read, |e| StorageIOError::read_logs(e)).await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<NodeId>) -> RaftResult<()> {
        let vote = *vote;
        let write = move |store: &Store| {
            let began = Instant::now();
            store
                .put("vote", &vote, Durability::Immediate)
                .map(|()| began.elapsed())
        };
        self.store.elections.saving();
        let took = self.store.retry(write, |e| StorageIOError::write_vote(e)).await?;
        self.store.elections.saved(&vote, took);
        self.store.slow_writes.note(took, Instant::now());
        Ok(())
    }

    async fn read_vote(&mut self) -> RaftResult<Option<Vote<NodeId>>> {
        let me = self.store.identity.node;
        let read = |store: &Store| store.get::<Vote<NodeId>>("vote");
        let vote = self.store.retry(read, |e| StorageIOError::read_vote(e)).await?;
        // Raft would let a restarted leader continue in its old term, although the new process does not know the leases
        // and last commits of that term.
        Ok(vote.map(|vote| Vote {
            committed: vote.committed && vote.leader_id.node_id != me,
            ..vote
        }))
    }

    async fn save_committed(&mut self, committed: Option<LogId<NodeId>>) -> RaftResult<()> {
        let write = move |store: &Store| store.put("committed", &committed, Durability::None);
        self.store.retry(write, |e| StorageIOError::write_logs(e)).await
    }

    async fn read_committed(&mut self) -> RaftResult<Option<LogId<NodeId>>> {
        let read = |store: &Store| Ok(store.get::<Option<LogId<NodeId>>>("committed")?.flatten());
        self.store.retry(read, |e| StorageIOError::read_logs(e)).await
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> RaftResult<()>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Arc<[Entry<Types>]> = entries.into_iter().collect();
        let write = move |store: &Store| store.append(&entries);
        self.store.retry(write, |e| StorageIOError::write_logs(e)).await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<NodeId>) -> RaftResult<()> {
        let write = move |store: &Store| store.remove(log_id.index.., None);
        self.store.retry(write, |e| StorageIOError::write_logs(e)).await
    }

    async fn purge(&mut self, log_id: LogId<NodeId>) -> RaftResult<()> {
        let covered = self.store.wait_covered(log_id).await;
        covered.map_err(|trouble| StorageIOError::write_logs(&trouble))?;
        let write = move |store: &Store| store.remove(..=log_id.index, Some(log_id));
        self.store.retry(write, |e| StorageIOError::write_logs(e)).await
    }
}

/// The state machine, as Raft uses it.
pub(in crate::raft) struct MachineStore {
    store: Store,
    machine: Machine,
    views: watch::Sender<Arc<View>>,
    changes: Changes,
}

impl MachineStore {
    pub(in crate::raft) fn new(store: Store, machine: Machine, views: watch::Sender<Arc<View>>) -> Self {
        MachineStore {
            store,
            machine,
            views,
            changes: Changes::default(),
        }
    }

    /// Publishes a view after entries were applied.
    fn publish(&mut self) {
        let state = &mut self.machine.state;
        // A changed state is not shared yet, so `make_mut` copies nothing.
        let changed = state.has_changed().then(|| Arc::make_mut(state).take_changed());
        self.changes.add(changed.unwrap_or_default());
        self.publish_view();
    }

    fn publish_view(&self) {
        let view = View::new(&self.machine, self.changes.clone());
        self.views.send_replace(Arc::new(view));
    }
}

impl RaftStateMachine<Types> for MachineStore {
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> RaftResult<(Option<LogId<NodeId>>, StoredMembership<NodeId, Contact>)> {
        Ok((self.machine.applied, self.machine.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> RaftResult<Vec<Receipt>>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut receipts = Vec::new();
        for entry in entries {
            self.machine.applied = Some(entry.log_id);
            receipts.push(match entry.payload {
                EntryPayload::Blank => Receipt::Nothing,
                EntryPayload::Normal(request) => self.machine.apply(&request, entry.log_id.leader_id.term),
                EntryPayload::Membership(membership) => {
                    self.machine.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Receipt::Nothing
                }
            });
        }
        self.publish();
        Ok(receipts)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            store: self.store.clone(),
            machine: self.machine.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> RaftResult<Box<Vec<u8>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<NodeId, Contact>,
        snapshot: Box<Vec<u8>>,
    ) -> RaftResult<()> {
        let failed = |trouble: &Trouble| {
            self.store
                .shared
                .covered
                .send_modify(|covered| covered.failed = true);
            StorageIOError::write_snapshot(Some(meta.signature()), trouble)
        };
        let snapshot: Arc<Vec<u8>> = Arc::new(*snapshot);
        let read = Arc::clone(&snapshot);
        let decoded = tokio::task::spawn_blocking(move || Machine::decode(&read)).await;
        let decoded = decoded.map_err(|gone| StorageIOError::write(&gone))?;
        let mut machine =
            decoded.map_err(|why| failed(&Trouble::Unreadable("the leader's snapshot".into(), why)))?;
        let description = meta.clone();
        let write = move |store: &Store| store.write_snapshot(&description, &snapshot);
        self.store.retry(write, failed).await?;
        (machine.applied, machine.membership) = (meta.last_log_id, meta.last_membership.clone());
        self.machine = machine;
        self.changes.add_unknown();
        self.publish_view();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> RaftResult<Option<Snapshot<Types>>> {
        let error = |e: &Trouble| StorageIOError::read_snapshot(None, e);
        let found = self.store.retry(Store::read_snapshot, error).await?;
        Ok(found.map(|(meta, bytes)| Snapshot {
            meta,
            snapshot: Box::new(bytes),
        }))
    }
}

/// Builds a snapshot of the state as it was when Raft asked for the builder.
pub(in crate::raft) struct Builder {
    store: Store,
    machine: Machine,
}

impl Builder {
    /// Answers with a snapshot that covers nothing, since an error would stop Raft. Raft ignores it, purges nothing, and asks
    /// again at the next commit after `pause`.
    async fn decline(&self, why: &Unreadable, pause: Duration) -> Snapshot<Types> {
        check::report(&mut lock(&self.store.shared.flaw), why);
        let mut closing = self.store.shared.closing.subscribe();
        drop(tokio::time::timeout(pause, closing.wait_for(|closing| *closing)).await);
        Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::default(),
        }
    }
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> RaftResult<Snapshot<Types>> {
        let last = self.machine.applied;
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: self.machine.membership.clone(),
            snapshot_id: last.map_or_else(
                || "none".into(),
                |last| format!("{}-{}", last.leader_id, last.index),
            ),
        };
        let (machine, begun) = (self.machine.clone(), std::time::Instant::now());
        let encoded = tokio::task::spawn_blocking(move || {
            let bytes = machine.encode();
            Machine::decode(&bytes).map(|_| Arc::new(bytes))
        });
        let bytes = match encoded.await.map_err(|gone| StorageIOError::write(&gone))? {
            Ok(bytes) => bytes,
            Err(why) => return Ok(self.decline(&why, begun.elapsed() * CHECK_PAUSE_FACTOR).await),
        };
        let (description, written) = (meta.clone(), Arc::clone(&bytes));
        let write = move |store: &Store| store.write_snapshot(&description, &written);
        let error = |e: &Trouble| StorageIOError::write_snapshot(None, e);
        let on_failure = match meta.last_membership.voter_ids().count() {
            0 | 1 => OnFailure::Continue,
            _ => OnFailure::Wait,
        };
        self.store.retry_with(on_failure, write, error).await?;
        Ok(Snapshot {
            meta,
            snapshot: Box::new(Arc::unwrap_or_clone(bytes)),
        })
    }
}
