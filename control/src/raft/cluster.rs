//! A node's part in the cluster: start or join, propose, read, watch, hold a lease.
//!
//! It runs on two threads of its own. The methods of [`Cluster`] block, except those that return a future, so call them
//! only from threads that may block. Any node can propose: the proposal goes to the leader, and when the call returns,
//! this node's own state shows the effect.
//!
//! Invariants: a proposal is refused, or takes effect exactly once, or its outcome is reported as unknown. In the last
//! case it may be proposed again with the same [`RequestId`], until the answer is [`ProposeError::Forgotten`]. Callers
//! cannot block Raft's own messages. Not here: the listening socket (see `Cluster::accept`) and every decision about
//! volumes and VMs.

use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use unibody_dataplane::wire::handshake::Purpose;
use unibody_state::{Applied, Command, EventKind, NodeId};

use super::core::{Core, PAUSE};
use super::error::{ClusterError, ProposeError};
use super::lease::Lease;
use super::machine::RequestId;
use super::options::{Options, Start};
use super::store::{Identity, Store, StoreError};
use super::view::Status;
use crate::state_store::View;
use crate::trust::{Connection, Keyring, Me};

/// Limit on simultaneous connections that are not authenticated yet.
const UNAUTHENTICATED_MAX: usize = 64;
/// How long a leader that resigns waits for another one. A node that has lost its last election for its shorter log begins
/// the next one only after up to 5.5 s.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(8);

/// A node's part in the cluster, from its start until [`Cluster::stop`] or drop.
pub struct Cluster {
    pub(super) core: Arc<Core>,
    runtime: Option<Runtime>,
    /// When this node last got a lease.
    leased: tokio::sync::watch::Sender<Option<Instant>>,
}

impl Cluster {
    /// Starts this node's part in the cluster. The node is not a member yet when this returns, and other nodes must be
    /// able to reach it before it can become one: pass their connections to `Cluster::accept`, then call
    /// [`Cluster::wait_member`].
    ///
    /// # Errors
    /// When the store cannot be used or Raft does not start.
    pub fn start(options: Options, start: &Start) -> Result<Self, ClusterError> {
        let open = |new| Store::open(&options.dir, new);
        let mut store = match start {
            Start::Init => open(Some(&[])),
            Start::Join(seeds) if seeds.is_empty() => return Err(ClusterError::NoSeeds),
            Start::Join(seeds) => open(Some(seeds)),
            Start::Resume(seeds) => match open(None) {
                Err(StoreError::Missing(_)) if !seeds.is_empty() => open(Some(seeds)),
                opened => opened,
            },
        }?;
        store.pace.clone_from(&options.pace);
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("cluster")
            .enable_all()
            .build()?;
        let seeds = match start {
            Start::Init => Vec::new(),
            Start::Join(seeds) | Start::Resume(seeds) => seeds.clone(),
        };
        let core = runtime.block_on(Core::start(options, store, seeds))?;
        Ok(Cluster {
            core,
            runtime: Some(runtime),
            leased: Default::default(),
        })
    }

    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let runtime = self
            .runtime
            .as_ref()
            .expect("the runtime exists until `stop` or drop");
        runtime.block_on(work)
    }

    pub(super) fn runtime(&self) -> &Runtime {
        self.runtime
            .as_ref()
            .expect("the runtime exists until `stop` or drop")
    }

    /// This node's identity, as its store has it.
    pub fn identity(&self) -> &Identity {
        &self.core.identity
    }

    /// Waits until this node is a member of the cluster and its own state shows that.
    ///
    /// # Errors
    /// When the node was refused or removed, or no leader has reached it for `limit`. The state itself may take any time to arrive.
    pub fn wait_member(&self, limit: Duration) -> Result<(), ClusterError> {
        self.block_on(async {
            let mut views = self.core.views.clone();
            let mut refused = self.core.refused.subscribe();
            let member = views.wait_for(|view| view.state.nodes.contains_key(&self.core.identity.node));
            let appends = || self.core.appends.load(std::sync::atomic::Ordering::Relaxed);
            let is_unreached = async {
                let mut before = None;
                while before.replace(appends()) != before {
                    tokio::time::sleep(limit).await;
                }
            };
            let outcome = tokio::select! {
                _ = member => return Ok(()),
                refused = refused.wait_for(Option::is_some) => refused.ok().and_then(|error| error.clone()),
                () = is_unreached => None,
            };
            Err(match outcome.as_deref() {
                Some(ClusterError::Refused(refused)) => ClusterError::Refused(refused.clone()),
                Some(ClusterError::Removed) => ClusterError::Removed,
                Some(ClusterError::WrongCluster(address)) => ClusterError::WrongCluster(address.clone()),
                Some(other) => ClusterError::NotYet(other.to_string()),
                None => self.core.join_progress.borrow().last_error(),
            })
        })
    }

    /// Whether this node was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        matches!(self.core.refused.borrow().as_deref(), Some(ClusterError::Removed))
    }

    /// This node in handshakes.
    pub(crate) fn me(&self) -> &Me {
        &self.core.me
    }

    /// Whether the state has the rotation with which the cluster may have begun.
    pub fn has_recorded_secret(&self) -> bool {
        self.keyring().first_rotation(&self.view().state).is_none()
    }

    /// The cluster's secrets and keys.
    pub(crate) fn keyring(&self) -> &Keyring {
        &self.core.me.keyring
    }

    /// Brings the keyring and its file up to date with this node's state now.
    pub(crate) fn save_keyring(&self) -> std::io::Result<()> {
        self.keyring().follow(&self.view().state);
        self.keyring().save(&self.core.options.dir)
    }

    /// Does the handshake with a node that has dialed for one of these purposes. A peer that is refused is told why.
    pub(crate) fn greet(&self, stream: TcpStream, purposes: &[Purpose]) -> Option<Connection> {
        stream.set_nonblocking(true).ok()?;
        self.block_on(async {
            self.core
                .greet(tokio::net::TcpStream::from_std(stream).ok()?, purposes)
                .await
        })
    }

    /// Takes over a connection of [`Cluster::greet`] for [`Purpose::Control`].
    pub(crate) fn accept(&self, connection: Connection) {
        self.runtime().spawn(Arc::clone(&self.core).serve(connection));
    }

    /// Listens for calls of other nodes. For nodes that have no common listener for all purposes.
    ///
    /// # Errors
    /// When the listener cannot be used.
    pub fn listen(&self, listener: TcpListener) -> std::io::Result<()> {
        listener.set_nonblocking(true)?;
        let _runtime_context = self.runtime().enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let core = Arc::clone(&self.core);
        self.runtime().spawn(async move {
            let unauthenticated = Arc::new(Semaphore::new(UNAUTHENTICATED_MAX));
            loop {
                let Ok(permit) = Arc::clone(&unauthenticated).acquire_owned().await else {
                    return;
                };
                let Ok((stream, _)) = listener.accept().await else {
                    // Most likely the process has run out of file descriptors. Wait until some connections end.
                    tokio::time::sleep(PAUSE).await;
                    continue;
                };
                let core = Arc::clone(&core);
                tokio::spawn(async move {
                    let greeted = core.greet(stream, &[Purpose::Control]).await;
                    drop(permit);
                    if let Some(connection) = greeted {
                        core.serve(connection).await;
                    }
                });
            }
        });
        Ok(())
    }

    /// A new request id. Use it for every attempt to propose the same change.
    pub fn request(&self) -> RequestId {
        self.core.request()
    }

    /// Proposes a change, through the leader, and waits for the outcome.
    ///
    /// # Errors
    /// See [`ProposeError`]: nothing was changed, or the outcome is not known.
    pub fn propose(&self, request: RequestId, command: &Command) -> Result<Applied, ProposeError> {
        self.block_on(self.core.propose(request, command))
    }

    /// [`Cluster::propose`] for asynchronous callers.
    pub fn propose_async(
        &self,
        request: RequestId,
        command: Command,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send + 'static {
        let core = Arc::clone(&self.core);
        async move { core.propose(request, &command).await }
    }

    /// Proposes, as the leader, a change that is allowed only because the lease of `node` is over: revoking its
    /// volumes, placing its VMs elsewhere. For [`Command::TakeVm`], the time that it names must have passed too.
    ///
    /// # Errors
    /// When this node does not lead, the node may still hold a lease, or a rule forbids the change.
    pub fn propose_after_lease(&self, node: NodeId, command: &Command) -> Result<Applied, ProposeError> {
        self.block_on(self.core.propose_after_lease(node, command))
    }

    /// Records an event in the background. This never blocks or fails. The texts must not contain secrets.
    pub fn record(&self, kind: EventKind, subject: &str, text: String) {
        self.core.record(kind, subject, text);
    }

    /// Records an event for a user's request from an address, in the background like `record`.
    pub(crate) fn record_request(&self, user: &str, from: &str, text: String) {
        self.core.record_request(user, from, text);
    }

    /// The number of events that wait to be recorded.
    pub(crate) fn queued_events(&self) -> usize {
        self.core.recorder.queue().events.len()
    }

    /// The applied state as this node has it. It may lag behind the leader's.
    pub fn view(&self) -> Arc<View> {
        self.core.views.borrow().clone()
    }

    /// Waits until this node has applied an entry beyond the log index `applied`. `None` when `limit` has passed first.
    pub fn wait_beyond(&self, applied: u64, limit: Duration) -> Option<Arc<View>> {
        self.block_on(async {
            let mut views = self.core.views.clone();
            let beyond = views.wait_for(|view| view.applied > applied);
            let found = tokio::time::timeout(limit, beyond).await.ok()?.ok()?;
            Some(found.clone())
        })
    }

    /// Calls `on_view` with the state after each change that this node applies, until it returns `false`. Several
    /// changes may cause one call. `on_view` must not block; it may send to a channel.
    pub fn on_change(&self, mut on_view: impl FnMut(&Arc<View>) -> bool + Send + 'static) {
        let mut views = self.core.views.clone();
        self.runtime().spawn(async move {
            while views.changed().await.is_ok() {
                let view = views.borrow_and_update().clone();
                if !on_view(&view) {
                    return;
                }
            }
        });
    }

    /// The applied state, once it shows everything that was committed when this was called.
    ///
    /// # Errors
    /// When no leader confirms it.
    pub fn confirmed(&self) -> Result<Arc<View>, ProposeError> {
        self.block_on(self.confirmed_async())
    }

    /// [`Cluster::confirmed`] for asynchronous callers.
    pub fn confirmed_async(&self) -> impl Future<Output = Result<Arc<View>, ProposeError>> + Send + 'static {
        let core = Arc::clone(&self.core);
        async move { core.confirmed().await }
    }

    /// The applied state and its changes.
    pub fn views(&self) -> tokio::sync::watch::Receiver<Arc<View>> {
        self.core.views.clone()
    }

    /// Renews this node's lease.
    ///
    /// # Errors
    /// When no leader grants it. The lease that the node already has stays valid until its end.
    pub fn renew_lease(&self) -> Result<Lease, ProposeError> {
        self.block_on(self.core.renew_lease())
            .inspect(|_| _ = self.leased.send_replace(Some(Instant::now())))
    }

    /// The time since this process last got a lease, and with it the newest state.
    pub(crate) fn since_lease(&self) -> Option<Duration> {
        self.leased.borrow().map(|at| at.elapsed())
    }

    /// On the leader: the time for which no leader has granted a node a lease.
    ///
    /// # Errors
    /// When this node does not lead.
    pub fn lease_age(&self, node: NodeId) -> Result<Duration, ProposeError> {
        self.core.update_term();
        let leases = self.core.leases();
        leases
            .age(node, Instant::now())
            .map_err(|()| ProposeError::NotLeader)
    }

    /// Whether this node leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.core.term_led().is_some()
    }

    /// The term in which this node leads, as far as it knows.
    pub(crate) fn term_led(&self) -> Option<u64> {
        self.core.term_led()
    }

    /// Stops leading, and waits until another node leads. Returns false if none does in time: this node then leads again.
    pub fn resign(&self) -> bool {
        let (me, mut metrics) = (self.core.identity.node, self.core.raft.metrics());
        self.core.resigns.send_replace(true);
        let has_resigned = self.block_on(async {
            let other = metrics.wait_until(|now| now.current_leader.is_some_and(|leader| leader != me));
            tokio::time::timeout(RESIGN_TIMEOUT, other).await.is_ok()
        });
        self.core.resigns.send_replace(false);
        has_resigned
    }

    /// When a node last answered a call of this one.
    pub fn last_answer(&self, node: NodeId) -> Option<Instant> {
        self.core.peers.last_answer(node)
    }

    /// Begins to probe the links to the other nodes. Until then all links count as good.
    pub fn watch_links(&self) {
        self.runtime().spawn(Arc::clone(&self.core).watch_links());
    }

    /// Whether a node counts as absent because of its links, even if it answers.
    pub fn shuns(&self, node: NodeId) -> bool {
        self.core.shuns(node)
    }

    /// The nodes whose disks this node should do without, because the link to them is bad.
    pub fn avoided(&self) -> BTreeSet<NodeId> {
        self.core.avoided()
    }

    /// Whether this node may conclude that a node which does not answer is at fault. It may not while the others have
    /// a majority, and it cannot exchange full-sized messages with the leader and a majority.
    pub fn is_in_touch(&self) -> impl Future<Output = bool> + Send + 'static {
        Arc::clone(&self.core).is_in_touch()
    }

    /// Messages for the operator about problems of this node's part in the cluster.
    pub fn notices(&self) -> Vec<String> {
        self.core.notices()
    }

    /// Checks whether a node is short of disk space for its control state. If so, returns the reason for which a user's
    /// change that adds to the state should be refused: the remaining space is for the cluster's own changes.
    pub fn growth_refusal(&self) -> impl Future<Output = Option<String>> + Send + 'static {
        let core = Arc::clone(&self.core);
        async move { core.growth_refusal().await }
    }

    /// Whether this node is short of disk space for its control state.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.core.local_space_refusal().is_some()
    }

    /// Set this while the disks of a one-node cluster may have newer records than its control state. Meanwhile no other
    /// node can join, since it would take this state for the newest, and no user can create anything, since the new
    /// object could get a number that is already in use on a disk.
    pub fn set_catching_up(&self, is_catching_up: bool) {
        let changed = |known: &mut bool| std::mem::replace(known, is_catching_up) != is_catching_up;
        self.core.catching_up.send_if_modified(changed);
    }

    /// Waits a while until the disks have no newer records than the state.
    pub(crate) async fn caught_up(&self) -> Result<(), String> {
        self.core.caught_up().await
    }

    /// The status of Raft on this node.
    pub fn status(&self) -> Status {
        self.core.status()
    }

    /// Shuts down this node's part in the cluster.
    pub fn stop(mut self) {
        self.core.store.close();
        // An error means that Raft had already stopped.
        let _ = self.block_on(self.core.raft.shutdown());
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.core.store.close();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
