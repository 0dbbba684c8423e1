//! A node of a cluster: the agent, and around it the lease, the links to other nodes and the VMs. All of it runs on the
//! agent's thread.
//!
//! * `input`: its inputs, and the handle with which other threads send requests; `requests`, `snapshots`: answer them
//! * `raft_store`: Raft as the agent's state store; `lease`: renews the lease
//! * `listener`: the node's port; `reach`: checks that the node can be reached at its address; `peers`, `links`: links to the
//!   disks of other nodes
//! * `shut_down`: the clean shutdown; `restart`: the restart in place; `erase`: the end of a removed node
//!
//! Invariants:
//! * The data plane's lease is set only after the agent has reconciled with everything that was committed when the
//!   lease was granted.
//! * Until its first lease, a process may know only an old state. It opens no disk and leaves VMs alone until then:
//!   according to the newest state, a disk may have lost data, and a VM may have been placed on this node.

mod erase;
mod input;
mod lease;
mod links;
mod listener;
mod peers;
mod raft_store;
mod reach;
mod requests;
mod restart;
mod shut_down;
mod snapshots;

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use input::Input;
pub use input::MemberHandle;
use links::Links;
use listener::Services;
use peers::Peers;
use raft_store::RaftStore;
use restart::Restart;
use unibody_client::Client;
use unibody_dataplane::boot_time::BootTime;
use unibody_dataplane::disk::spec::DiskSpec;
use unibody_dataplane::plane::Plane;
use unibody_state::{FORMAT_SERVED, State};

use super::leader::{self, Reports};
use super::{AgentError, Handover, NodeConfig};
use crate::agent::{Agent, Cause, Mailbox, Setup, Turn};
use crate::error::NodeError;
use crate::network::Networks;
use crate::raft::{Cluster, ClusterError, Lease, Options, Start};
use crate::shutdown;
use crate::state_store::Follower;
use crate::vm_host::VmHost;
use crate::vms::{self, Check, Checker, Context, VmController};

/// Pause between two ticks, in which the agent does what depends on time.
const TICK: Duration = Duration::from_millis(200);
/// How long a node may take to become a member of the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Most connections of users that wait to be served.
const USERS_MAX: usize = 256;

/// Powers the machine off, or says why that has failed.
type PowerOff = Box<dyn FnOnce() -> Result<(), String> + Send>;

/// One node of a cluster. It does its work while [`Member::run`] runs.
pub struct Member {
    agent: Agent,
    context: Context,
    config: NodeConfig,
    follower: Follower,
    vms: VmController,
    checker: Checker,
    peers: Peers,
    links: Arc<Links>,
    mailbox: Mailbox<Input>,
    inputs: mpsc::Receiver<Input>,
    leases: mpsc::Receiver<Lease>,
    runtime: Option<tokio::runtime::Runtime>,
    address: SocketAddr,
    users: Option<tokio::sync::mpsc::Receiver<TcpStream>>,
    reports: Arc<Reports>,
    restart: Restart,
    shutdown: shutdown::Clock,
    power_off: Option<PowerOff>,
    erasure: Option<erase::Erasure>,
}

impl Member {
    /// Starts a node. It joins the cluster, or resumes its membership, and begins to reconcile. Its disks are opened
    /// after its first lease. An upgrade from a release before 0.5.0 does not wait for the nodes named in `upgrade_without`.
    ///
    /// # Errors
    /// If the node cannot listen at its address, cannot use its state store or one of its disks, or is refused by the
    /// cluster.
    pub fn start(
        dir: &Path,
        config: NodeConfig,
        start: &Start,
        upgrade_without: &[String],
        host: Arc<dyn VmHost>,
    ) -> Result<Self, AgentError> {
        config.check(dir)?;
        let listener = reach::listen(&config.listen, start)?;
        let specs = Self::disk_specs(&config)?;
        let incarnation = shutdown::incarnation();
        let restart = Restart::new(incarnation);
        let cluster = Arc::new(Self::start_raft(dir, &config, incarnation, start)?);
        // This is reset once the agent has compared the disks with the state.
        cluster.set_catching_up(true);
        let node = cluster.identity().node;
        let (plane, events) = Plane::start(&config.cores).map_err(NodeError::Plane)?;
        // The node begins without a lease.
        plane.set_lease(BootTime::now());
        let plane = Arc::new(plane);
        let links = Arc::new(Links::new(Arc::clone(&plane), cluster.keyring().clone()));
        let (http, mut users) = tokio::sync::mpsc::channel(USERS_MAX);
        let services = Services {
            cluster: Arc::clone(&cluster),
            links: Arc::clone(&links),
            http,
            has_reactors: !config.witness,
        };
        let address = listener::open(listener, Arc::new(services))?;
        let notices = crate::agent::Notices::default();
        reach::watch_address(cluster.me(), &config.address, &config.listen, &notices)?;
        Self::await_membership(&cluster, &config, dir, start)?;
        // The connections of users are closed meanwhile, so that their commands do not hang.
        cluster.pass_barrier(upgrade_without, || while users.try_recv().is_ok() {})?;
        cluster.watch_links();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("agent-io")
            .enable_all()
            .build()?;
        let store = Arc::new(RaftStore::start(Arc::clone(&cluster), &runtime));
        // The names of devices follow from the first secret, so a rotation changes none.
        let (networks, connected) = Networks::start(
            dir,
            &cluster,
            &config.first_secret().api_token(),
            store.one_at_a_time(),
        )?;
        let checker = Checker::start(&cluster, Arc::clone(&host), networks.clone())?;
        std::fs::create_dir_all(dir.join("volumes"))?;
        let mut agent = Agent::new(Setup {
            me: node,
            store,
            plane: (plane, events),
            dir: Some(dir),
            host: Some(Arc::clone(&host)),
            cache_bytes: config.cache_bytes,
            faults: config.faults,
            tick: TICK,
        })?;
        agent.notices = notices;
        let out_after = Duration::from_secs(config.out_after_s);
        agent.context.plane.set_out_after(out_after);
        for spec in specs {
            agent.disks.add(spec)?;
        }
        let (mailbox, inputs) = agent.mailbox();
        let (changed, leased) = (mailbox.clone(), mailbox.clone());
        cluster.on_change(move |_| changed.wake());
        let leases = lease::start(&cluster, networks.clone(), move || leased.wake())?;
        let reports = Arc::new(Reports::default());
        leader::start(&cluster, out_after, &reports)?;
        let own_api = format!("https://{}", config.address);
        let client = cluster
            .keyring()
            .derive(move |secret| Client::with(&own_api, secret.credentials()));
        let mut member = Member {
            context: Context {
                state_dir: dir.to_path_buf(),
                me: node,
                cluster,
                store: Arc::clone(&agent.context.store),
                networks,
                inputs: mailbox.map(Input::Vms),
                client,
                runtime: runtime.handle().clone(),
                faults: config.faults,
            },
            agent,
            config,
            follower: Follower::default(),
            vms: VmController::new(host, connected),
            checker,
            peers: Peers::new(),
            links,
            mailbox,
            inputs,
            leases,
            runtime: Some(runtime),
            address,
            users: Some(users),
            reports,
            restart,
            shutdown: shutdown::Clock::default(),
            power_off: None,
            erasure: None,
        };
        member.reconcile(Cause::Tick);
        Ok(member)
    }

    fn disk_specs(config: &NodeConfig) -> Result<Vec<DiskSpec>, NodeError> {
        config.disks.iter().map(|spec| Ok(spec.parse()?)).collect()
    }

    /// Waits until the node is a member, in the role that its configuration has.
    fn await_membership(
        cluster: &Cluster,
        config: &NodeConfig,
        dir: &Path,
        start: &Start,
    ) -> Result<(), AgentError> {
        let member = cluster.wait_member(JOIN_TIMEOUT);
        member.map_err(|error| config.explain_refusal(dir, start, error))?;
        config.check_role(dir, cluster.view().state.is_witness(cluster.identity().node))?;
        if matches!(start, Start::Join(_)) && cluster.view().state.format < FORMAT_SERVED {
            return Err(ClusterError::NotUpgraded.into());
        }
        Ok(())
    }

    fn start_raft(
        dir: &Path,
        config: &NodeConfig,
        incarnation: u128,
        start: &Start,
    ) -> Result<Cluster, ClusterError> {
        let options = Options {
            dir: dir.to_path_buf(),
            name: config.name.clone(),
            addresses: vec![config.address.clone()],
            web: config.web.clone(),
            domain: config.domain.clone(),
            memory: config.memory,
            witness: config.witness,
            keyring: config.keyring(dir),
            incarnation,
            timing: crate::raft::Timing::default(),
            knows: unibody_state::FORMAT,
            gate: None,
            pace: None,
        };
        Cluster::start(options, start)
    }

    /// Sets what powers the machine off at the end of the cluster's shutdown. It is called on a thread of its own.
    pub fn on_power_off(&mut self, power_off: impl FnOnce() -> Result<(), String> + Send + 'static) {
        self.power_off = Some(Box::new(power_off));
    }

    fn follow_shutdown(&mut self, state: &State) {
        let (cluster, now) = (&self.context.cluster, Instant::now());
        self.shutdown.follow(state, now);
        let me = (self.context.me, cluster.me().incarnation);
        let is_due =
            state.shutdown.is_some() && self.shutdown.powers_off(state, me, cluster.is_leader(), now);
        if let Some(power_off) = self.power_off.take_if(|_| is_due) {
            let notices = self.agent.notices.clone();
            self.context.spawn_or_abort("power", move || {
                notices.set("power", power_off().err());
                vms::Input::Done
            });
        }
    }

    /// The address at which the node listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The handle with which other threads send requests to the node.
    pub fn handle(&self) -> MemberHandle {
        MemberHandle(self.mailbox.clone())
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
        Arc::clone(self.agent.context.plane.pressure())
    }

    /// A keeper for the verification of the volumes that this node owns.
    pub(crate) fn keeper(&self) -> crate::volumes::verify::Keeper {
        let context = &self.context;
        crate::volumes::verify::Keeper::new(
            self.agent.context.plane.verifier(),
            context.me,
            &context.state_dir,
        )
    }

    /// The node's directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.context.state_dir
    }

    /// What an operator has to know about this node.
    pub(crate) fn notices(&self) -> &crate::agent::Notices {
        &self.agent.notices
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

    /// Runs the node until it is told to stop. It then detaches its volumes, flushes its disks and marks them clean.
    /// VMs keep running. For a restart in place it returns what the next process needs.
    ///
    /// # Errors
    /// If a disk could not be closed cleanly, or if the node was removed from the cluster.
    pub fn run(mut self) -> Result<Option<Handover>, AgentError> {
        while !self.context.cluster.is_removed() {
            if let Some(lease) = self.leases.try_iter().last() {
                self.renew_lease(lease);
            }
            let cause = match self.agent.turn(Duration::MAX) {
                Turn::Nothing => continue,
                Turn::Reconcile(cause) => cause,
                Turn::Dial(node, lane) => {
                    self.peers.dial(
                        self.context.cluster.me().clone(),
                        Arc::clone(&self.links),
                        node,
                        lane,
                    );
                    Cause::Input
                }
                Turn::Mail => {
                    match self.inputs.try_recv() {
                        Ok(Input::Stop) => return self.shut_down().map(|()| None),
                        Ok(Input::RestartPrepared(prepared)) => {
                            if let Some(handover) = self.hand_over(prepared) {
                                self.shut_down_for_restart();
                                return Ok(Some(handover));
                            }
                        }
                        Ok(Input::Vms(vms::Input::Volumes(ask))) => {
                            ask(&mut self.agent.volumes);
                            continue;
                        }
                        Ok(Input::Arrival(name, number, stream)) => self.vms.arrive(name, number, stream),
                        Ok(Input::Vms(vms::Input::VmWorkDone(name, outcome))) => {
                            self.vms.work_done(&name, outcome)
                        }
                        Ok(Input::Vms(vms::Input::VmsListed(running))) => self.vms.listed(running),
                        Ok(Input::Request(request, reply)) => self.request(request, reply),
                        // The caller may have stopped waiting.
                        Ok(Input::Waits(volumes, reply)) => drop(reply.send(self.agent.waits(&volumes))),
                        Ok(Input::Status(reply)) => drop(reply.send(self.status())),
                        Ok(Input::Vms(vms::Input::Done)) | Err(_) => {}
                    }
                    Cause::Input
                }
            };
            if cause == Cause::Tick {
                self.links.review();
                self.vms.tick(&self.context);
                self.agent.volumes.avoid(self.context.cluster.avoided());
            }
            self.reconcile(cause);
        }
        // A removed node does not return to the cluster, so its VMs are ended.
        let (erasure, dir) = (
            self.erasure.take().filter(erase::Erasure::is_valid),
            self.dir().to_owned(),
        );
        self.vms.kill_all(&self.context);
        let closed = self.shut_down();
        if let Some(erasure) = erasure {
            erasure.run(&dir);
        }
        closed?;
        Err(ClusterError::Removed.into())
    }

    /// Passes a new lease on to the data plane. The agent first reconciles, so that it knows of everything that was
    /// taken from this node before the lease was granted.
    fn renew_lease(&mut self, lease: Lease) {
        let is_first = !std::mem::replace(&mut self.agent.is_current, true);
        self.reconcile(if is_first { Cause::Input } else { Cause::Volumes });
        self.agent.context.plane.set_lease(lease.until);
        if is_first {
            self.agent.disks.open_all(&self.agent.context);
        }
    }

    /// Has the agent reconcile, and does the same for the links and the VMs.
    fn reconcile(&mut self, cause: Cause) {
        let view = self.context.cluster.view();
        let changes = self.follower.changes(&view);
        let changes = changes.as_ref();
        if changes.is_none_or(|changes| !changes.networks.is_empty()) {
            self.checker.check(Check::Networks);
        }
        self.peers.reconcile(&self.agent.context, &view.state);
        let served = self.agent.reconcile(Arc::clone(&view), cause);
        self.measure_pause();
        self.follow_shutdown(&view.state);
        let Agent {
            disks,
            volumes,
            is_current,
            ..
        } = &self.agent;
        self.context.cluster.set_catching_up(disks.is_catching_up());
        self.reports
            .caught_up
            .store(disks.has_caught_up(), Ordering::Relaxed);
        let concerns_vms =
            cause != Cause::Volumes || served || changes.is_none_or(|changes| !changes.vms.is_empty());
        if *is_current && concerns_vms {
            self.vms
                .reconcile(&self.context, &view.state, volumes, &self.shutdown);
        }
        // Until its first lease, the node may know only old addresses of the other nodes, and an operator may have
        // written new ones into the configuration. An empty state leaves those unchanged.
        let state = if *is_current {
            &*view.state
        } else {
            &State::default()
        };
        self.config
            .record(&self.context.state_dir, self.context.me, state, disks.specs());
    }
}
