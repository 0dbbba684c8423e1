//! The agent of a node in a cluster. It reconciles the node's disks, volumes and VMs with the committed control state.
//!
//! One thread handles one input at a time, so it needs no locks. Slow work runs on threads of its own, and its result
//! comes back as an input. After each input that may matter, the agent compares the desired state of this node with the
//! observed one, and starts what is missing. So a lost message, a crash and a change by an operator are all handled in
//! the same way.
//!
//! * `input`: the inputs, and the handle with which other threads send requests; `watch`: turns events, changes and
//!   leases into inputs
//! * `listener`: the node's port; `reach`: checks that the node can be reached at its address; `peers`: links to the
//!   disks of other nodes; `avoid`: does without those behind a bad link
//! * `disks`, `volumes`, `vm_controller`: the controllers of disks, volumes and VMs; `vm_host`: the interface for
//!   running VMs; `vm_nics`: their taps; `lacks`: what the node lacks for them
//! * `seek`, `older`, `standing`, `restored`: parts of `disks`, for disks that were moved, for older copies of disks,
//!   for telling disks which of their replicas are in sync, and for a node whose directory was restored from a backup
//! * `proposer`: sends proposals to Raft; `requests`: answers requests; `shut_down`: the clean shutdown of a node
//!
//! Invariants:
//! * A volume is served only under a generation that this process has requested, never under one of an earlier process.
//! * The data plane's lease is set only after the agent has reconciled with everything that was committed when the
//!   lease was granted.
//! * Until its first lease, a process may know only an old state. It opens no disk and leaves VMs alone until then:
//!   according to the newest state, a disk may have lost data, and a VM may have been placed on this node.
//! * An owner is told the outcome of each of its proposals exactly once, and only when the outcome is committed.

mod attachment;
mod avoid;
mod context;
mod disks;
mod input;
mod lacks;
mod listener;
mod older;
mod peers;
mod proposer;
mod reach;
mod requests;
mod restored;
mod seek;
mod shut_down;
mod snapshots;
mod standing;
mod vm_controller;
mod vm_nics;
mod volume_status;
pub(super) mod volumes;
mod watch;

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use context::Context;
use disks::Disks;
pub use input::AgentHandle;
use input::{Cause, Input};
use lacks::{Check, Checker};
use listener::Services;
use peers::Peers;
use proposer::Proposer;
use reach::Notices;
use unibody_client::local_request::LocalRequest;
use unibody_client::text::chain;
use unibody_client::vm_host::VmHost;
use unibody_dataplane::boot_time::BootTime;
use unibody_dataplane::disk::spec::SpecError;
use unibody_dataplane::plane::{Event, Plane};
use unibody_dataplane::wire::handshake::{self, Counts, Incarnation, Local};
use unibody_state::{NodeId, State};
use vm_controller::{UserRequest, VmController};
use volumes::Volumes;

use super::leader::{self, Reports};
use super::{AgentError, NodeConfig};
use crate::disks::answer_when_released;
use crate::error::NodeError;
use crate::exports::Sessions;
use crate::heal_eta::HealEta;
use crate::network::Networks;
use crate::raft::{Cluster, ClusterError, Follower, Lease, Options, Start, View};
use crate::random::random;

/// Pause between two ticks, in which the agent does what depends on time.
const TICK: Duration = Duration::from_millis(200);
/// How long a node may take to become a member of the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Most connections of users that wait to be served.
const USERS_MAX: usize = 256;

/// The agent of one node. It does its work while [`Agent::run`] runs.
pub struct Agent {
    context: Context,
    config: NodeConfig,
    view: Arc<View>,
    follower: Follower,
    /// The node has had a lease since this process started. So its state includes everything that was committed before.
    is_current: bool,
    disks: Disks,
    volumes: Volumes,
    vms: VmController,
    checker: Checker,
    heal_eta: HealEta,
    peers: Peers,
    inputs: mpsc::Receiver<Input>,
    leases: mpsc::Receiver<Lease>,
    runtime: Option<tokio::runtime::Runtime>,
    address: SocketAddr,
    users: Option<tokio::sync::mpsc::Receiver<TcpStream>>,
    reports: Arc<Reports>,
    notices: Notices,
}

impl Agent {
    /// Starts a node. It joins the cluster, or resumes its membership, and begins to reconcile. Its disks are opened
    /// after its first lease.
    ///
    /// # Errors
    /// If the node can not listen at its address, can not use its state store or one of its disks, or is refused by the
    /// cluster.
    pub fn start(
        dir: &Path,
        config: NodeConfig,
        start: &Start,
        host: Arc<dyn VmHost>,
    ) -> Result<Self, AgentError> {
        config.check(dir)?;
        let listener = reach::listen(&config.listen, start)?;
        let specs = config
            .disks
            .iter()
            .map(|spec| spec.parse())
            .collect::<Result<Vec<_>, SpecError>>()
            .map_err(NodeError::from)?;
        let incarnation = random();
        let cluster = Arc::new(Cluster::start(
            Options {
                dir: dir.to_path_buf(),
                name: config.name.clone(),
                addresses: vec![config.address.clone()],
                domain: config.domain.clone(),
                memory: config.memory,
                token: config.wire_token(),
                incarnation,
                timing: crate::raft::Timing::default(),
                knows: unibody_state::FORMAT,
                gate: None,
                pace: None,
            },
            start,
        )?);
        // This is reset once the agent has compared the disks with the state.
        cluster.set_catching_up(true);
        let node = cluster.identity().node;
        let me = Local {
            node: handshake::NodeId(node.0),
            incarnation: Incarnation(incarnation),
            token: config.wire_token(),
            nonce: [0; 32],
        };
        let (plane, events) = Plane::start(&config.cores).map_err(NodeError::Plane)?;
        // The node begins without a lease.
        plane.set_lease(BootTime::now());
        let plane = Arc::new(plane);
        let (http, users) = tokio::sync::mpsc::channel(USERS_MAX);
        let services = Services {
            cluster: Arc::clone(&cluster),
            plane: Arc::clone(&plane),
            me: me.clone(),
            http,
            counts: Counts::default(),
        };
        let address = listener::open(listener, Arc::new(services))?;
        let notices = Notices::default();
        reach::watch_address(&me, &config.address, &config.listen, &notices)?;
        let member = cluster.wait_member(JOIN_TIMEOUT);
        member.map_err(|error| config.explain_refusal(dir, start, error))?;
        cluster.watch_links();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("agent-io")
            .enable_all()
            .build()?;
        let (sender, inputs) = mpsc::channel();
        let proposer = Proposer::start(Arc::clone(&cluster), &runtime);
        let confirm = proposer.clone().one_at_a_time();
        let (networks, connected) = Networks::start(dir, &cluster, &config.api_token(), confirm)?;
        let checker = Checker::start(&cluster, Arc::clone(&host), networks.clone())?;
        let context = Context {
            state_dir: dir.to_path_buf(),
            me: node,
            host: Arc::clone(&host),
            proposer,
            networks: networks.clone(),
            cluster: Arc::clone(&cluster),
            plane: Arc::clone(&plane),
            inputs: sender.clone(),
        };
        let leases = watch::start(&cluster, networks, events, &sender)?;
        let reports = Arc::new(Reports::default());
        leader::start(&cluster, Duration::from_secs(config.out_after_s), &reports)?;
        let sessions = Arc::new(Sessions(plane));
        std::fs::create_dir_all(dir.join("volumes"))?;
        let mut agent = Agent {
            volumes: Volumes::new(sessions),
            disks: Disks::new(config.cache_bytes, config.faults),
            vms: VmController::new(host, connected),
            checker,
            heal_eta: HealEta::default(),
            view: cluster.view(),
            follower: Follower::default(),
            is_current: false,
            context,
            config,
            peers: Peers::new(me),
            inputs,
            leases,
            runtime: Some(runtime),
            address,
            users: Some(users),
            reports,
            notices,
        };
        agent.disks.open_positions(dir);
        for spec in specs {
            agent.disks.add(spec)?;
        }
        agent.reconcile(Cause::Tick);
        Ok(agent)
    }

    /// The address at which the node listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The handle with which other threads send requests to the agent.
    pub fn handle(&self) -> AgentHandle {
        AgentHandle(self.context.inputs.clone())
    }

    /// The node's member of the Raft cluster.
    pub fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.context.cluster)
    }

    /// The place for the nodes' reports about their disks, which the leader uses.
    pub(crate) fn reports(&self) -> Arc<Reports> {
        Arc::clone(&self.reports)
    }

    /// How much copying slows the guests down.
    pub(crate) fn pressure(&self) -> Arc<unibody_dataplane::pace::Pressure> {
        Arc::clone(self.context.plane.pressure())
    }

    /// A keeper for the verification of the volumes that this node owns.
    pub(crate) fn keeper(&self) -> crate::verify::Keeper {
        let context = &self.context;
        crate::verify::Keeper::new(context.plane.verifier(), context.me, &context.state_dir)
    }

    /// The node's configuration.
    pub fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// The connections of users to the node's port. Returns `None` if they were taken already.
    pub fn users(&mut self) -> Option<tokio::sync::mpsc::Receiver<TcpStream>> {
        self.users.take()
    }

    /// The runtime on which users are served.
    pub fn runtime(&self) -> tokio::runtime::Handle {
        let runtime = self
            .runtime
            .as_ref()
            .expect("the runtime exists until the shutdown");
        runtime.handle().clone()
    }

    /// Runs the agent until it is told to stop. It then detaches its volumes, flushes its disks and marks them clean.
    /// VMs keep running.
    ///
    /// # Errors
    /// If a disk could not be closed cleanly, or if the node was removed from the cluster.
    pub fn run(mut self) -> Result<(), AgentError> {
        let mut next_tick = Instant::now() + TICK;
        let mut next = None;
        while !self.context.cluster.is_removed() {
            if let Some(lease) = self.leases.try_iter().last() {
                self.renew_lease(lease);
            }
            if Instant::now() >= next_tick {
                next_tick = Instant::now() + TICK;
                self.tick();
            }
            let timeout = next_tick.saturating_duration_since(Instant::now());
            let input = match next.take().map_or_else(|| self.inputs.recv_timeout(timeout), Ok) {
                Ok(Input::Stop) => return self.shut_down(),
                Ok(input) => input,
                Err(mpsc::RecvTimeoutError::Timeout) => continue,
                Err(mpsc::RecvTimeoutError::Disconnected) => unreachable!("the agent keeps a sender"),
            };
            let only_volumes = input.concerns_only_volumes();
            self.handle_input(input);
            next = self.inputs.try_recv().ok();
            if !only_volumes || !next.as_ref().is_some_and(Input::concerns_only_volumes) {
                self.reconcile(if only_volumes {
                    Cause::Volumes
                } else {
                    Cause::Input
                });
            }
        }
        // A removed node does not return to the cluster, so its VMs are ended.
        self.vms.kill_all(&self.context);
        self.shut_down()?;
        Err(ClusterError::Removed.into())
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Plane(event) => self.handle_event(event),
            Input::Changed | Input::Leased => {}
            Input::DiskOpened(index, opened) => {
                self.disks.opened(&self.context, &self.view.state, index, *opened);
            }
            Input::DisksFound(found) => self.disks.open_found(&self.context, found),
            Input::DiskRecorded(index, record, outcome) => {
                self.disks.record_decided(&self.context, index, record, &outcome);
            }
            Input::AttachDecided(name, outcome) => {
                let disks = self.disks.in_service();
                self.volumes.attach_decided(&self.context, &name, outcome, disks);
            }
            Input::ProposalDecided(index, made_for, outcome) => {
                self.volumes
                    .proposal_decided(&self.context, index, made_for, outcome);
            }
            Input::GenerationRenewed(index, former, outcome) => {
                self.volumes
                    .generation_renewed(&self.context, index, former, outcome);
            }
            Input::OwnerEnded(index, gone) => self.volumes.owner_ended(&self.context, index, gone),
            Input::InstanceReplaced(index, instance, outcome) => {
                self.volumes.instance_replaced(index, instance, &outcome);
            }
            Input::VmWorkDone(name, outcome) => self.vms.work_done(&name, outcome),
            Input::VmsListed(running) => self.vms.listed(running),
            Input::Request(LocalRequest::Vm { name, act }, reply) => {
                if matches!(act, unibody_client::vm_host::VmAct::AddVolume(_)) {
                    // The request may arrive before the notice that the definition makes the volume read-only.
                    self.reconcile(Cause::Volumes);
                }
                self.vms
                    .act(&self.context, &self.volumes, &name, UserRequest { act, reply });
            }
            Input::Request(LocalRequest::Cut { volumes, purpose }, reply) => {
                self.cut(volumes, purpose, reply)
            }
            Input::Request(LocalRequest::Survey { survey }, reply) => self.survey(survey, reply),
            Input::Request(LocalRequest::Vmms, reply) => self.vms.vmms(&self.context, reply),
            Input::Request(LocalRequest::Lacks { vms }, reply) => {
                let vms = vms
                    .iter()
                    .map(|name| (name.clone(), self.vms.repeated_failure(name)));
                self.checker.check(Check::Vms(vms.collect(), reply));
            }
            Input::Request(LocalRequest::CheckInterface { interface, vlan }, reply) => {
                self.checker.check(Check::Interface(interface, vlan, reply));
            }
            Input::Request(LocalRequest::DiskFail { disk, .. }, reply) => {
                answer_when_released(self.disks.fail(&self.context, &disk), move |result| {
                    reply.send(result.map_err(|error| chain(&error))).ok();
                });
            }
            // The caller may have stopped waiting.
            Input::Status(reply) => drop(reply.send(self.status())),
            Input::Request(request, reply) => {
                // The user may have disconnected.
                reply.send(self.request(request)).ok();
            }
            Input::Stop => unreachable!("`run` handles it"),
        }
    }

    /// Passes a new lease on to the data plane. The agent first reconciles, so that it knows of everything that was
    /// taken from this node before the lease was granted.
    fn renew_lease(&mut self, lease: Lease) {
        let is_first = !std::mem::replace(&mut self.is_current, true);
        self.reconcile(if is_first { Cause::Input } else { Cause::Volumes });
        self.context.plane.set_lease(lease.until);
        if is_first {
            self.disks.open_all(&self.context);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Proposal(index, id, proposal) => self.volumes.propose(&self.context, index, id, proposal),
            Event::Distrusted(index) => self.disks.distrusted(&self.context, index),
            Event::DiskFailed { disk, reason } => self.disks.failed(&self.context, disk, reason),
            Event::Silent(index) => self.disks.silent(&self.context, index),
            Event::Attached { volume, power_lost } => {
                self.volumes.attached(&self.context, volume, power_lost);
            }
            Event::Dial {
                node,
                reactor,
                reason: _,
            } => self.peers.dial(&self.context, NodeId(node.0), reactor),
            Event::NewGeneration(index) => self.volumes.renew_generation(&self.context, index),
            Event::Fenced(index) => {
                self.volumes
                    .owner_failed(&self.context, index, "another node is the owner now, or a snapshot was restored");
            }
            Event::Failed(index) => self.volumes.owner_failed(
                &self.context,
                index,
                "its last replicas lost acknowledged writes: the volume is attached again, and the guest sees a failed disk",
            ),
        }
    }

    /// Compares the control state with the node where either has changed, and starts what is missing.
    fn reconcile(&mut self, cause: Cause) {
        self.view = self.context.cluster.view();
        let view = Arc::clone(&self.view);
        let changes = self.follower.changes(&view);
        let changes = changes.as_ref();
        if changes.is_none_or(|changes| !changes.networks.is_empty()) {
            self.checker.check(Check::Networks);
        }
        self.peers.reconcile(&self.context, &view.state);
        self.disks.reconcile(&self.context, &view.state, changes);
        let (disks, notices) = (&mut self.disks, &self.notices);
        self.volumes.is_catching_up =
            disks.is_catching_up(&self.context, &view.state, self.is_current, notices);
        self.context.cluster.set_catching_up(self.volumes.is_catching_up);
        let caught_up = self.disks.catching_up.is_over();
        self.reports.caught_up.store(caught_up, Ordering::Relaxed);
        let tick = cause == Cause::Tick;
        let served = self.volumes.reconcile(&self.context, &view.state, changes, tick);
        let concerns_vms =
            cause != Cause::Volumes || served || changes.is_none_or(|changes| !changes.vms.is_empty());
        if self.is_current && concerns_vms {
            self.vms.reconcile(&self.context, &view.state, &self.volumes);
        }
        let (dir, me) = (&self.context.state_dir, self.context.me);
        // Until its first lease, the node may know only old addresses of the other nodes, and an operator may have
        // written new ones into the configuration. An empty state leaves those unchanged.
        let state = if self.is_current {
            &*view.state
        } else {
            &State::default()
        };
        self.config.record(dir, me, state, self.disks.specs());
    }

    fn tick(&mut self) {
        self.disks.tick(&self.context, &self.view.state);
        self.vms.tick(&self.context);
        self.volumes.avoid(self.context.cluster.avoided());
        let now = Instant::now();
        if self.heal_eta.due(now) {
            let shards = self.context.plane.status();
            self.heal_eta.add_sample(now, &self.volumes.healing(&shards));
            self.volumes.spare_unavailable(&shards);
        }
        self.reconcile(Cause::Tick);
    }
}
