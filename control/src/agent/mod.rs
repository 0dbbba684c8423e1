//! The agent of a node. It reconciles the node's disks and volumes with the control state in a [`StateStore`].
//!
//! One thread handles one input at a time, so it needs no locks. Slow work runs on threads of its own, and its result
//! comes back as an input. After each input that may matter, the agent compares the desired state of this node with the
//! observed one, and starts what is missing. So a lost message, a crash and a change by an operator are all handled in
//! the same way.
//!
//! Every node has this agent. A node of a cluster adds leases, links and VMs around it (`crate::cluster`), and a node by
//! itself its flags and the control socket (`crate::alone`). `docs/decisions/0210-one-agent.md` lists where the agent
//! treats them differently.
//!
//! * `disks`, `volumes`: the two controllers; `context`: what they share; `input`: what they react to
//! * `status`, `heal_eta`, `rebuild`, `limits`, `notices`: what the node reports
//!
//! Invariants:
//! * A volume is served only under a generation that this process has requested, never under one of an earlier process.
//! * An owner is told the outcome of each of its proposals exactly once, only when the outcome is durable, and after the
//!   disks of this node were told which replicas it leaves in sync.

mod context;
pub(crate) mod disks;
mod heal_eta;
mod input;
mod limits;
mod notices;
mod rebuild;
mod status;
pub(crate) mod volumes;
mod waits;

#[cfg(test)]
pub(crate) use waits::link_counters;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

pub(crate) use context::Context;
use disks::Disks;
use heal_eta::HealEta;
use input::Input;
pub(crate) use input::{Cause, Mailbox};
use limits::Limits;
pub(crate) use notices::Notices;
use unibody_client::status::{NodeStatus, VolumeStatus};
use unibody_dataplane::plane::{Event, Lane, Plane, ShardStatus};
use unibody_state::NodeId;
use volumes::Volumes;

use crate::error::NodeError;
use crate::ledger::Ledgers;
use crate::spawn::forward;
use crate::state_store::{Follower, StateStore, View};
use crate::vm_host::VmHost;

/// How long a shutdown, or the end of a volume, waits for outstanding I/O.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// What an agent is started with.
pub(crate) struct Setup<'a> {
    /// This node. [`NodeId::LOCAL`] for a node by itself.
    pub(crate) me: NodeId,
    pub(crate) store: Arc<dyn StateStore>,
    /// The data plane, and its events.
    pub(crate) plane: (Arc<Plane>, mpsc::Receiver<Event>),
    /// The node's directory, if it has one.
    pub(crate) dir: Option<&'a Path>,
    /// Runs the VMs of the control state.
    pub(crate) host: Option<Arc<dyn VmHost>>,
    /// Memory for extent records on each disk, in bytes.
    pub(crate) cache_bytes: usize,
    /// Whether faults can be injected into the I/O of every disk.
    pub(crate) faults: bool,
    /// Pause between two ticks, in which the agent does what depends on time.
    pub(crate) tick: Duration,
}

/// What is left to do after [`Agent::turn`].
pub(crate) enum Turn {
    Nothing,
    /// Call [`Agent::reconcile`].
    Reconcile(Cause),
    /// Take one message from the mailbox.
    Mail,
    /// Connect a reactor to another node.
    Dial(NodeId, Lane),
}

/// The agent of one node.
pub(crate) struct Agent {
    pub(crate) context: Context,
    pub(crate) disks: Disks,
    pub(crate) volumes: Volumes,
    pub(crate) notices: Notices,
    pub(crate) ledgers: Ledgers,
    /// The state with which the agent was last reconciled.
    pub(crate) view: Arc<View>,
    /// The state includes everything that was committed before this process started, and the disks are being opened.
    pub(crate) is_current: bool,
    follower: Follower,
    heal_eta: HealEta,
    rebuild: rebuild::Rebuild,
    limits: Limits,
    inputs: mpsc::Receiver<Input>,
    /// Inputs that have arrived together. The proposals that they cause are flushed together.
    batch: VecDeque<Input>,
    tick: Duration,
    next_tick: Instant,
}

impl Agent {
    /// Makes an agent without disks.
    pub(crate) fn new(setup: Setup) -> Result<Self, NodeError> {
        let (plane, events) = setup.plane;
        let (sender, inputs) = mpsc::channel();
        forward("events", events, sender.clone(), Input::Plane).map_err(NodeError::Thread)?;
        let view = setup.store.view();
        let mut disks = Disks::new(setup.me, setup.cache_bytes, setup.faults);
        if let Some(dir) = setup.dir {
            disks.open_files(dir, &view.state)?;
        }
        let sockets = setup.dir.filter(|_| setup.me != NodeId::LOCAL);
        Ok(Agent {
            disks,
            volumes: Volumes::new(Arc::clone(&plane), sockets.map(|dir| dir.join("volumes"))),
            context: Context {
                me: setup.me,
                store: setup.store,
                plane,
                host: setup.host,
                inputs: sender,
            },
            notices: Notices::default(),
            ledgers: Ledgers::default(),
            view,
            is_current: false,
            follower: Follower::default(),
            heal_eta: HealEta::default(),
            rebuild: Default::default(),
            limits: Limits::new(setup.cache_bytes, setup.me == NodeId::LOCAL),
            inputs,
            batch: VecDeque::new(),
            tick: setup.tick,
            next_tick: Instant::now() + setup.tick,
        })
    }

    /// Makes the mailbox for [`Turn::Mail`].
    pub(crate) fn mailbox<T: Send + 'static>(&self) -> (Mailbox<T>, mpsc::Receiver<T>) {
        Mailbox::new(self.context.inputs.clone())
    }

    /// Handles a tick or one input. Waits for it at most for `wait`.
    pub(crate) fn turn(&mut self, wait: Duration) -> Turn {
        if self.is_tick_due() {
            self.tick();
            return Turn::Reconcile(Cause::Tick);
        }
        let Some(input) = self.next_input(wait) else {
            return Turn::Nothing;
        };
        let only_volumes = input.concerns_only_volumes();
        match input {
            Input::Mail => return Turn::Mail,
            Input::Plane(Event::Dial { node, lane, .. }) => return Turn::Dial(NodeId(node.0), lane),
            input => self.handle_input(input),
        }
        match only_volumes {
            true if self.batch.front().is_some_and(Input::concerns_only_volumes) => Turn::Nothing,
            true => Turn::Reconcile(Cause::Volumes),
            false => Turn::Reconcile(Cause::Input),
        }
    }

    /// Whether all inputs that have arrived together are handled.
    pub(crate) fn is_between_batches(&self) -> bool {
        self.batch.is_empty()
    }

    /// Starts the next tick, if it is due. Proposals that could not be written are tried again then.
    fn is_tick_due(&mut self) -> bool {
        let is_due = Instant::now() >= self.next_tick;
        if is_due {
            self.next_tick = Instant::now() + self.tick;
            self.context.store.flush();
        }
        is_due
    }

    fn next_input(&mut self, wait: Duration) -> Option<Input> {
        if self.batch.is_empty() {
            if self.context.store.trouble().is_none() {
                self.context.store.flush();
            }
            let wait = wait.min(self.next_tick.saturating_duration_since(Instant::now()));
            self.batch.extend(self.inputs.recv_timeout(wait));
            self.batch.extend(self.inputs.try_iter());
        }
        self.batch.pop_front()
    }

    fn handle_input(&mut self, input: Input) {
        let Agent {
            context,
            disks,
            volumes,
            ..
        } = self;
        match input {
            Input::Plane(event) => self.handle_event(event),
            Input::Changed | Input::Mail => {}
            Input::DiskOpened(index, opened) => drop(disks.opened(context, index, *opened)),
            Input::DisksFound(found) => disks.open_found(context, found),
            Input::DiskRecorded(index, record, outcome) => {
                disks.record_decided(context, index, record, &outcome)
            }
            Input::AttachDecided(name, outcome) => {
                volumes.attach_decided(context, &name, outcome, disks.in_service());
            }
            Input::ProposalDecided(index, made_for, outcome) => {
                disks.follow(context, &context.store.view());
                volumes.proposal_decided(context, index, made_for, outcome);
            }
            Input::GenerationRenewed(index, former, outcome) => {
                volumes.generation_renewed(context, index, former, outcome);
            }
            Input::OwnerEnded(index, gone) => volumes.owner_ended(context, index, gone),
            Input::InstanceReplaced(index, instance, outcome) => {
                volumes.instance_replaced(index, instance, &outcome);
            }
        }
    }

    fn handle_event(&mut self, event: Event) {
        let Agent {
            context,
            disks,
            volumes,
            ..
        } = self;
        match event {
            Event::Proposal(index, id, proposal) => volumes.propose(context, index, id, proposal),
            Event::Distrusted(index) => disks.distrusted(context, index),
            Event::DiskFailed { disk, reason } => disks.get_mut(disk).device_failed(&context.plane, reason),
            Event::Silent(index) => disks.get_mut(index).device_hangs(&context.plane),
            Event::Attached { volume, power_lost } => volumes.attached(context, volume, power_lost),
            Event::NewGeneration(index) => volumes.renew_generation(context, index),
            Event::Damaged(index, damage) => volumes.record_damage(context, index, damage),
            Event::Fenced(index) => volumes.owner_fenced(context, index),
            Event::Failed(index) => volumes.owner_failed(context, index),
            Event::Dial { .. } => unreachable!("`turn` hands it on"),
        }
    }

    /// Compares the control state with the node where either has changed, and starts what is missing. `view` is the
    /// store's present one. Returns whether the node now serves another volume.
    pub(crate) fn reconcile(&mut self, view: Arc<View>, cause: Cause) -> bool {
        let (context, state) = (&self.context, &*view.state);
        self.disks.follow(context, &view);
        self.disks.reconcile(context, state);
        self.disks.update_ledgers(context, &view.state, &self.ledgers);
        if self
            .disks
            .catch_up(context, &view.state, self.is_current, &self.notices)
        {
            self.volumes.compare_polled();
        }
        if !context.is_alone() {
            let held = &state.volumes.counts().held;
            self.disks
                .drop_orphans(context, state, |volume| !held.contains_key(&volume.0));
        } else if cause != Cause::Volumes {
            // Orphans stay until their volume is fully served: a state that was restored from a backup may have outdated placements.
            let served = std::cell::LazyCell::new(|| self.volumes.fully_served(&context.plane.status()));
            self.disks
                .drop_orphans(context, state, |volume| served.contains(&volume));
        }
        let changes = self.follower.changes(&view);
        let tick = cause == Cause::Tick;
        let serves_another = self
            .volumes
            .reconcile(context, state, &self.disks, changes.as_ref(), tick);
        self.view = view;
        serves_another
    }

    fn tick(&mut self) {
        if self.is_current {
            self.disks.tick(&self.context, &self.view.state);
        }
        let now = Instant::now();
        if self.heal_eta.due(now) {
            let shards = self.context.plane.status();
            self.heal_eta.add_sample(now, &self.volumes.healing(&shards));
            let left = self.volumes.rebuilding(&self.view.state, &shards);
            self.rebuild
                .add_sample(now, left, &shards, |index| &self.disks.get(index).name);
            self.volumes.spare_unavailable(&shards);
            // The reactors are awake now.
            if self.limits.due(now) {
                let shards = self.context.plane.status_without_volumes();
                self.limits
                    .add_sample(now, shards, |index| &self.disks.get(index).name);
            }
        }
    }

    /// The status of the node's disks, volumes and reactors.
    pub(crate) fn status(&self) -> NodeStatus {
        let shards = self.context.plane.status();
        let mut volumes = self.volumes.status(&self.view.state, &shards);
        self.heal_eta.set_estimates(&mut volumes);
        self.status_with(volumes, &shards)
    }

    /// The status of the node without its volumes.
    pub(crate) fn status_of_disks(&self) -> NodeStatus {
        self.status_with(Vec::new(), &self.context.plane.status_without_volumes())
    }

    /// The volumes that wait for an operator because the state was restored, each with the reason.
    pub(crate) fn held_back(&self) -> std::collections::BTreeMap<String, String> {
        let Some(why) = self.disks.why_held_back() else {
            return Default::default();
        };
        let names = self
            .view
            .state
            .volumes
            .keys()
            .filter(|name| self.disks.holds_back(name) && !self.view.state.is_held(name));
        names.map(|name| (name.clone(), why.to_owned())).collect()
    }

    fn status_with(&self, volumes: Vec<VolumeStatus>, shards: &[ShardStatus]) -> NodeStatus {
        let state = &self.view.state;
        let mut notices = self.notices.list();
        notices.extend_from_slice(&self.limits.notices);
        notices.extend(self.disks.without_log(state));
        notices.extend(self.ledgers.notices());
        notices.extend(crate::volumes::verify::notices(state, self.context.me));
        notices.extend(crate::clock::jump_notice());
        NodeStatus {
            time: crate::clock::Time::now().sure(),
            disks: self.disks.status(state, shards),
            volumes,
            reactors: shards.iter().map(status::reactor_status).collect(),
            rebuild: self.rebuild.report(),
            notices,
            held_back: self.held_back(),
            ..NodeStatus::default()
        }
    }

    /// Waits until so many owners have made proposals, and queues them with other inputs between them.
    #[cfg(test)]
    pub(crate) fn interleave(&self, owners: usize) {
        let (mut inputs, mut asked) = (Vec::new(), 0);
        while asked < owners {
            let input = self.inputs.recv_timeout(IO_TIMEOUT).unwrap();
            asked += usize::from(matches!(input, Input::Plane(Event::Proposal(..))));
            inputs.extend([input, Input::DisksFound(Vec::new())]);
        }
        for input in inputs {
            self.context.inputs.send(input).unwrap();
        }
    }

    /// Detaches all volumes, flushes the disks and marks them clean. Stops waiting for the volumes once `is_hopeless`.
    ///
    /// # Errors
    /// If that is not possible in time. The disks are then left as after a crash.
    pub(crate) fn shut_down(
        &mut self,
        timeout: Duration,
        is_hopeless: impl Fn() -> bool,
    ) -> Result<(), NodeError> {
        let end = Instant::now() + timeout;
        self.ledgers.close();
        self.volumes.detach_all(&self.context);
        while self.volumes.has_attachments() && Instant::now() < end && !is_hopeless() {
            self.is_tick_due();
            if let Some(input) = self.next_input(Duration::MAX).filter(Input::is_needed_to_end) {
                self.handle_input(input);
            }
        }
        self.context.store.flush();
        if self.volumes.has_attachments() {
            // A clean close would mark replicas as clean although their owner has not made them equal.
            let why = "I/O did not end in time, so the node exits as if it had crashed";
            return Err(NodeError::Wrong(why.into()));
        }
        match &self.disks.close(&self.context, end)[..] {
            [] => Ok(()),
            open => Err(NodeError::Wrong(format!(
                "{} was not closed cleanly",
                open.join(", ")
            ))),
        }
    }
}
