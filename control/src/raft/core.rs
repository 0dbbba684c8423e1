//! The state and the background tasks behind a [`super::Cluster`].
//!
//! The tasks run as long as the runtime:
//!
//! * `follow_addresses` and `find_peers` keep the addresses of the other nodes up to date.
//! * `watch_leadership` records whether this node leads; `lead_only_while_able` keeps it from leading while its store
//!   fails or its links are bad.
//! * `stand_again` repeats an election whose votes came too late.
//! * `watch_links` probes the links to the other nodes.
//! * `watch_free_space` checks the file system; `retry_snapshots` runs while the state fails its check.
//! * `announce` makes the node a member and keeps it one; `ask_whether_removed` finds out whether it was removed.
//! * `follow_keys`, `save_keys` and `tell_key` keep the keyring and the state in step.
//! * `manage_members` runs on the leader.
//! * `propose_events` records this node's events.
//!
//! The rules that they follow are pure functions in `membership`, `lease` and `links`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver;
use openraft::{Config, SnapshotPolicy};
use tokio::sync::{Semaphore, watch};
use unibody_state::NodeId;

use super::client::Network;
use super::error::ClusterError;
use super::event_queue::Recorder;
use super::join_progress::JoinProgress;
use super::lease::{Leases, Unleased};
use super::links::Links;
use super::net::Peers;
use super::options::{Options, Timing};
use super::overload::Overload;
use super::processes::Process;
use super::store::{FILE, Identity, LogStore, MachineStore, Store, Trouble};
use super::view::Status;
use super::{Contact, Raft, restored};
use crate::state_store::{Changes, View};
use crate::trust::Me;

/// Limit on proposals that this node handles at once as the leader.
const PROPOSALS_MAX: usize = 256;
/// Pause between two attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(50);
/// Limit on simultaneous introductions to other nodes.
const INTRODUCTIONS_MAX: usize = 16;

pub(super) struct Core {
    pub(super) raft: Raft,
    pub(super) store: Store,
    pub(super) peers: Arc<Peers>,
    pub(super) me: Me,
    pub(super) identity: Identity,
    pub(super) options: Options,
    pub(super) views: watch::Receiver<Arc<View>>,
    pub(super) leases: Mutex<Leases>,
    pub(super) unleased: watch::Sender<Option<Unleased>>,
    pub(super) links: Mutex<Links>,
    pub(super) overload: Overload,
    /// Whether this node leaves the lead to others because of its links, or because it resigns.
    pub(super) steps_back: watch::Sender<bool>,
    pub(super) resigns: watch::Sender<bool>,
    /// By node, as learnt from its requests for a lease: its process, and the newest format that its program supports.
    formats: Mutex<BTreeMap<NodeId, (u128, u32)>>,
    /// Why this node cannot become or stay a member, once that is final.
    pub(super) refused: watch::Sender<Option<Arc<ClusterError>>>,
    pub(super) join_progress: watch::Sender<JoinProgress>,
    /// The part of this node's configuration that the cluster has not adopted, and why.
    pub(super) edited: watch::Sender<Option<String>>,
    /// Why the keyring is not saved.
    pub(super) unsaved_keys: watch::Sender<Option<String>>,
    /// Whether the disks may have newer records than the state; see [`super::Cluster::set_catching_up`].
    pub(super) catching_up: watch::Sender<bool>,
    pub(super) proposals: Semaphore,
    /// Nodes that reported a lack of disk space, and when.
    pub(super) short: Mutex<BTreeMap<NodeId, Instant>>,
    pub(super) inbound: Arc<AtomicUsize>,
    pub(super) introductions: Semaphore,
    /// The number of appends and heartbeats that leaders have sent to this process.
    pub(super) appends: AtomicU64,
    pub(super) answered: AtomicU64,
    pub(super) unknown: AtomicU64,
    pub(super) recorder: Recorder,
}

impl Core {
    /// `seeds`: addresses at which other nodes may be, in addition to those in the store.
    pub(super) async fn start(
        options: Options,
        store: Store,
        seeds: Vec<String>,
    ) -> Result<Arc<Self>, ClusterError> {
        let unreadable = |trouble: Trouble| ClusterError::Unreadable(trouble.to_string());
        let machine = store.machine().map_err(unreadable)?;
        let was_older = store.is_marked_older().map_err(unreadable)?;
        let identity = store.identity.clone();
        // This must be durable before another node hears of this process.
        let processes = store.record_process(Process(options.incarnation)).await;
        let processes = processes.map_err(unreadable)?;
        let key = store.private_key().await.map_err(unreadable)?;
        let mut me = Me::new(identity.node, options.incarnation, &key, options.keyring.clone());
        me.knows = options.knows;
        let peers = Arc::new(Peers::new(me.clone(), options.gate.clone()));
        let (sender, views) = watch::channel(Arc::new(View::new(&machine, Changes::default())));
        let raft = Raft::new(
            identity.node,
            Arc::new(config(&options.timing)?),
            Network(Arc::clone(&peers), store.elections.clone()),
            LogStore::new(store.clone()),
            MachineStore::new(store.clone(), machine, sender),
        )
        .await
        .map_err(|error| ClusterError::Raft(error.to_string()))?;
        store.start();
        let view = views.borrow().clone();
        me.keyring.follow(&view.state);
        let own = (identity.node, &options.addresses[..], &seeds[..]);
        // A node that is silent for the longest election timeout counts as absent, as a leader does.
        let limit = options.timing.election.1;
        if was_older || restored::is_older(&raft, &store, &peers, &view, own, processes, limit).await {
            // At the next start there may be no node that answers.
            store.mark_older().await.map_err(unreadable)?;
            store.close();
            // An error means that Raft had already stopped.
            let _ = raft.shutdown().await;
            let voters = raft
                .metrics()
                .borrow_watched()
                .membership_config
                .voter_ids()
                .count();
            return Err(match voters {
                0 | 1 => ClusterError::OlderVoter(options.dir),
                _ => ClusterError::Older(options.dir.join(FILE)),
            });
        }
        let core = Arc::new(Core {
            raft,
            store,
            peers,
            me,
            links: Mutex::new(Links::new(identity.node)),
            overload: Overload::default(),
            steps_back: watch::Sender::default(),
            resigns: watch::Sender::default(),
            identity,
            options,
            views,
            leases: Mutex::default(),
            unleased: watch::Sender::default(),
            formats: Mutex::default(),
            refused: watch::Sender::new(None),
            join_progress: watch::Sender::default(),
            edited: watch::Sender::default(),
            unsaved_keys: watch::Sender::default(),
            catching_up: watch::Sender::default(),
            proposals: Semaphore::new(PROPOSALS_MAX),
            short: Mutex::default(),
            inbound: Arc::default(),
            introductions: Semaphore::new(INTRODUCTIONS_MAX),
            appends: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
            recorder: Recorder::default(),
        });
        if core.identity.seeds.is_empty() {
            let initialized = core.raft.is_initialized().await;
            if !initialized.map_err(|error| ClusterError::Raft(error.to_string()))? {
                let contact = Contact {
                    addresses: core.options.addresses.clone(),
                };
                let members = BTreeMap::from([(core.identity.node, contact)]);
                let begun = core.raft.initialize(members).await;
                begun.map_err(|error| ClusterError::Raft(error.to_string()))?;
            }
        }
        tokio::spawn(Arc::clone(&core).follow_addresses());
        tokio::spawn(Arc::clone(&core).follow_keys());
        tokio::spawn(Arc::clone(&core).save_keys());
        tokio::spawn(Arc::clone(&core).tell_key());
        tokio::spawn(Arc::clone(&core).find_peers(seeds));
        tokio::spawn(Arc::clone(&core).watch_leadership());
        tokio::spawn(Arc::clone(&core).lead_only_while_able());
        tokio::spawn(Arc::clone(&core).stand_again());
        tokio::spawn(Arc::clone(&core).watch_free_space());
        tokio::spawn(Arc::clone(&core).retry_snapshots());
        tokio::spawn(Arc::clone(&core).manage_members());
        tokio::spawn(Arc::clone(&core).announce());
        tokio::spawn(Arc::clone(&core).ask_whether_removed());
        tokio::spawn(Arc::clone(&core).propose_events());
        Ok(core)
    }

    // Tasks.

    async fn watch_leadership(self: Arc<Self>) {
        let mut metrics = self.raft.metrics();
        let mut last = (0, None);
        while metrics.changed().await.is_ok() {
            self.update_term();
            let leadership = {
                let metrics = metrics.borrow_watched();
                (metrics.current_term, metrics.current_leader)
            };
            if std::mem::replace(&mut last, leadership) != leadership {
                match leadership {
                    (term, Some(node)) => tracing::debug!(term, node = node.0, "node {node} leads"),
                    (term, None) => tracing::debug!(term, "no node leads"),
                }
            }
            let ended = metrics.borrow_watched().running_state.clone().err();
            if let Some(error) = ended.filter(|_| !self.store.is_closing()) {
                // Raft has stopped because one of its rules was broken; errors of the file are retried instead. Without
                // Raft the node would not learn what was taken from it, and the others would not notice that it is
                // gone. So the process ends: as after a crash, others take over, and the node returns when it is
                // started again.
                tracing::error!(
                    "Raft cannot continue with the control state in {}: {error}. Correct the problem and start the node again",
                    self.options.dir.display()
                );
                std::process::abort();
            }
        }
    }

    /// Keeps this node from leading while its store fails. Raft is not told of the failure: if the log could still be
    /// written, the node would stay or become the leader, and nothing would be committed. A sick node does not lead
    /// either: its heartbeats may arrive although the others cannot reach it.
    async fn lead_only_while_able(self: Arc<Self>) {
        let mut troubles = self.store.troubles();
        let mut steps_back = self.steps_back.subscribe();
        let mut pause = self.store.elections.pause.subscribe();
        loop {
            let left = pause.borrow_and_update().left(Instant::now());
            troubles.mark_unchanged();
            steps_back.mark_unchanged();
            let is_able = self.is_able();
            let raft = self.raft.runtime_config();
            raft.heartbeat(is_able);
            raft.elect(is_able && left.is_zero());
            if is_able && self.is_only_voter_and_follows().await {
                // The only voter skips the election timeout, which would stall its guests. An error means that Raft has stopped.
                self.raft.trigger().elect(false).await.ok();
            }
            let changed = tokio::select! {
                changed = troubles.changed() => changed,
                changed = steps_back.changed() => changed,
                changed = pause.changed() => changed,
                () = tokio::time::sleep(left), if !left.is_zero() => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    async fn is_only_voter_and_follows(&self) -> bool {
        let me = self.identity.node;
        let answer = self.raft.with_raft_state(move |state| {
            state.server_state.is_follower() && state.membership_state.effective().voter_ids().eq([me])
        });
        answer.await.unwrap_or(false)
    }

    /// Checks regularly whether the file system has free space. A disk that hangs blocks only this task, not the
    /// callers of [`Store::is_short`].
    async fn watch_free_space(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.options.timing.heartbeat).await;
            let store = self.store.clone();
            let checked = tokio::task::spawn_blocking(move || store.check_free_space()).await;
            if checked.is_err() {
                return;
            }
        }
    }

    /// Raft itself repeats a declined snapshot only after `snapshot_every` further entries, although the next one may repair
    /// the state.
    async fn retry_snapshots(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.options.timing.election.1).await;
            if self.store.is_flawed() && self.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }

    pub(super) fn formats(&self) -> MutexGuard<'_, BTreeMap<NodeId, (u128, u32)>> {
        // Each entry is changed as a whole, so a panic leaves the map usable.
        self.formats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn notices(&self) -> Vec<String> {
        let edited = self.edited.borrow().clone();
        let short = self.store.is_short().then(|| {
            let dir = self.options.dir.display();
            format!("the file system of {dir} is full: until there is free space on it, no volumes or VMs can be created or enlarged")
        });
        [
            self.store.trouble(),
            self.store.unsaved(),
            short,
            self.store.slow_writes.notice(&self.options.dir, Instant::now()),
            self.unleased_notice(),
            edited,
            self.unsaved_keys.borrow().clone(),
            self.peers.distrust(),
        ]
        .into_iter()
        .flatten()
        .chain(self.outdated_notices())
        .chain(self.link_notices())
        .collect()
    }

    pub(super) fn status(&self) -> Status {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        Status {
            node: self.identity.node,
            term: metrics.current_term,
            leader: metrics.current_leader,
            applied: self.view().applied,
            last: metrics.last_log_index.unwrap_or(0),
            snapshot: metrics.snapshot.map_or(0, |log_id| log_id.index),
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            changing: membership.get_joint_config().len() > 1,
            stopped: metrics
                .running_state
                .err()
                .map(|error| error.to_string())
                .or_else(|| self.store.trouble()),
            proposals: (
                self.answered.load(Ordering::Relaxed),
                self.unknown.load(Ordering::Relaxed),
            ),
        }
    }
}

fn config(timing: &Timing) -> Result<Config, ClusterError> {
    let ms = |time: Duration| time.as_millis() as u64;
    let config = Config {
        cluster_name: "unibody".into(),
        heartbeat_interval: ms(timing.heartbeat),
        election_timeout_min: ms(timing.election.0),
        election_timeout_max: ms(timing.election.1),
        max_payload_entries: 256,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_every),
        max_in_snapshot_log_to_keep: timing.keep_entries,
        // `lead_only_while_able` enables elections, after the check that this node may take part.
        enable_elect: false,
        // A restarted leader would begin an election before that check.
        enable_leader_restore: Some(false),
        // Raft then answers between two writes. Otherwise a node whose disk is slower than the requests arrive would never answer.
        broadcast_submitted_on_append: Some(true),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| ClusterError::Raft(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `docs/using/failures.md` promises this time.
    #[test]
    fn a_leader_that_dies_is_replaced_within_three_seconds() {
        let config = config(&Timing::default()).unwrap();
        // No node votes before the longest timeout has passed. Then each waits for a timeout of its own, and asks for votes.
        let first = config.election_timeout_max + config.election_timeout_min;
        let last = 2 * config.election_timeout_max;
        assert!(first >= 2_000 && last < 3_000, "{first} to {last} ms");
    }
}
