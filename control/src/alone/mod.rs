//! A node by itself, `unibody serve`: the agent over a state in a file, with flags and a control socket in the place of a
//! cluster's leader and API.
//!
//! A command runs on the agent's thread, one at a time: it checks, changes the state, and lets the agent follow before
//! it answers. What takes long, such as opening a disk, runs on the client's thread between two such steps.
//!
//! * `start`: opens the disks that flags name; `unserved`: retries sockets and volumes that failed at the start
//! * `socket`: the line protocol; `requests`: its commands, with `disks`, `volumes`, `any_node` and `status`
//! * `upkeep`: moves replicas and rebuilds older disks, which in a cluster the leader does

mod any_node;
mod disks;
mod requests;
mod socket;
mod start;
mod status;
#[cfg(test)]
mod tests;
mod unserved;
mod upkeep;
mod volumes;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use unibody_client::socket::VolumeSpec;
use unibody_client::text::chain;
use unibody_dataplane::disk::spec::DiskSpec;
use unibody_dataplane::plane::{Plane, VolumeIndex};
use unibody_state::{Command, NodeId, RecoveryCommand, State};

use crate::agent::{Agent, Cause, IO_TIMEOUT, Mailbox, Setup, Turn};
use crate::error::NodeError;
use crate::spawn::spawn;
use crate::state_store::StateStore;
use crate::state_store::file::FileStore;

/// Pause between two ticks of the agent.
const TICK: Duration = Duration::from_millis(500);
/// Pause between two attempts at what the machine has prevented.
const RETRY: Duration = Duration::from_secs(2);
/// Pause between two looks at I/O that is to end.
const POLL: Duration = Duration::from_millis(2);

/// The options of a node by itself.
#[derive(Clone, Debug)]
pub struct Options {
    /// The CPU cores. Each gets a reactor.
    pub cores: Vec<usize>,
    /// Its disks.
    pub disks: Vec<DiskSpec>,
    /// Volumes to serve. Those that do not exist are created.
    pub volumes: Vec<VolumeSpec>,
    /// The directory of the control state. If `None`, the state is lost when the process ends.
    pub state: Option<PathBuf>,
    /// Path of the control socket.
    pub control: Option<PathBuf>,
    /// Memory for extent records on each disk, in bytes.
    pub cache_bytes: usize,
    /// Whether faults can be injected into the I/O of every disk.
    pub faults: bool,
}

/// What other threads send to the agent's.
enum Mail {
    Call(Box<dyn FnOnce(&mut Alone) + Send>),
    Stop,
}

/// The node, as other threads see it.
#[derive(Clone)]
struct Handle(Mailbox<Mail>);

impl Handle {
    /// Runs a step on the agent's thread, and waits for its result.
    fn call<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Alone) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let (sender, result) = mpsc::channel();
        self.0
            .send(Mail::Call(Box::new(move |node| drop(sender.send(step(node))))));
        result.recv().unwrap_or_else(|_| Err(shutting_down()))
    }
}

fn shutting_down() -> NodeError {
    NodeError::Wrong("the node is shutting down".into())
}

/// A node by itself. [`Alone::start`] starts it, [`Alone::run`] serves until it is stopped.
pub struct Alone {
    agent: Agent,
    store: Arc<FileStore>,
    options: Options,
    handle: Handle,
    mail: mpsc::Receiver<Mail>,
    /// The number of messages in `mail` whose turn has come.
    unread: usize,
    /// The volumes that are not served as their flags or saved sockets say, and why.
    unserved: BTreeMap<String, (VolumeSpec, String)>,
    /// The volumes whose last I/O did not end in time. Nothing waits for them again. Those that were deleted have their name.
    hanging: BTreeMap<VolumeIndex, Option<String>>,
    /// The number of replicas for which their disks had no space, and when they were last offered other disks.
    without_space: (u64, Instant),
    /// The view for which columns were last placed, and when moves to classes were last planned.
    layouts_followed: (std::sync::Weak<crate::state_store::View>, Instant),
    socket: Option<socket::ControlSocket>,
}

impl Alone {
    /// Opens the disks, attaches the volumes and serves them. Returns when all sockets that can be bound now accept
    /// connections. If the machine prevents something, for example because a socket's directory is not writable, the
    /// node logs that and retries it later.
    ///
    /// # Errors
    /// When an option is wrong, or the control state cannot be used.
    pub fn start(options: Options) -> Result<Self, NodeError> {
        let store = Arc::new(FileStore::open(options.state.as_deref())?);
        if store.view().state.recovery.key.is_some() {
            // The node must start even if its directory is full.
            store.propose(
                Command::Recovery(RecoveryCommand::Started(crate::random::random())),
                Box::new(drop),
            );
            store.flush();
        }
        let (plane, events) = Plane::start(&options.cores).map_err(NodeError::Plane)?;
        let agent = Agent::new(Setup {
            me: NodeId::LOCAL,
            store: Arc::clone(&store) as _,
            plane: (Arc::new(plane), events),
            dir: options.state.as_deref(),
            host: None,
            cache_bytes: options.cache_bytes,
            faults: options.faults,
            tick: TICK,
        })?;
        let (mailbox, mail) = agent.mailbox();
        let mut node = Alone {
            agent,
            store,
            options,
            handle: Handle(mailbox),
            mail,
            unread: 0,
            unserved: BTreeMap::new(),
            hanging: BTreeMap::new(),
            without_space: (0, Instant::now()),
            layouts_followed: (Default::default(), Instant::now()),
            socket: None,
        };
        node.open_disks()?;
        node.agent.is_current = true;
        node.settle();
        node.serve_at_start()?;
        Ok(node)
    }

    /// Serves until `stop` gets a message or is disconnected. Then shuts down in order: flushes everything and marks
    /// the disks clean.
    ///
    /// # Errors
    /// When a disk could not be closed cleanly.
    pub fn run(mut self, stop: mpsc::Receiver<()>) -> Result<(), NodeError> {
        let mailbox = self.handle.0.clone();
        spawn("stop", move || {
            stop.recv().ok();
            mailbox.send(Mail::Stop);
        })
        .and_then(|()| self.start_chores())
        .and_then(|()| self.start_keeper())
        .map_err(NodeError::Thread)?;
        let mut next_retry = Instant::now() + RETRY;
        loop {
            self.turn(if self.unread > 0 { Duration::ZERO } else { TICK });
            if self.unread > 0 {
                self.unread -= 1;
                match self.mail.try_recv() {
                    Ok(Mail::Call(call)) => call(&mut self),
                    Ok(Mail::Stop) | Err(_) => break,
                }
            }
            if Instant::now() >= next_retry {
                self.retry_unserved();
                next_retry = Instant::now() + RETRY;
            }
        }
        let closed = self.agent.shut_down(crate::agent::IO_TIMEOUT, || false);
        if let Err(error) = self.store.write_all() {
            tracing::warn!("{}; no change is lost", chain(&error));
        }
        closed
    }

    /// Lets the agent handle one input. Mail waits for [`Alone::run`], so that commands do not overlap.
    fn turn(&mut self, wait: Duration) {
        match self.agent.turn(wait) {
            Turn::Reconcile(cause) => self.reconcile(cause),
            Turn::Mail => self.unread += 1,
            // There are no other nodes.
            Turn::Nothing | Turn::Dial(..) => {}
        }
    }

    fn reconcile(&mut self, cause: Cause) {
        let view = self.store.view();
        let has_changed = !Arc::ptr_eq(&view, &self.agent.view);
        self.agent.reconcile(view, cause);
        if self.agent.is_current && (has_changed || cause != Cause::Volumes) {
            self.keep_up(cause);
        }
    }

    /// Lets the agent follow the state, as far as the state can be written: disks are recorded, and volumes are detached
    /// and attached. Returns false if the last I/O of a volume does not end in time.
    fn settle(&mut self) -> bool {
        let end = Instant::now() + IO_TIMEOUT;
        self.reconcile(Cause::Input);
        self.store.flush();
        let mut wait = Duration::ZERO;
        loop {
            self.turn(wait);
            let Agent { disks, volumes, .. } = &self.agent;
            let is_undecided =
                (disks.is_undecided() || volumes.is_undecided()) && self.store.trouble().is_none();
            let is_late = Instant::now() >= end;
            if is_undecided && !is_late || !self.agent.is_between_batches() {
                continue;
            }
            let ending = volumes.ending();
            let has_ended = ending.iter().all(|index| self.hanging.contains_key(index));
            if has_ended || is_late {
                let named = |index| (index, self.hanging.remove(&index).flatten());
                self.hanging = ending.into_iter().map(named).collect();
                return has_ended;
            }
            wait = POLL;
        }
    }

    /// The present state.
    fn state(&self) -> Arc<State> {
        Arc::clone(&self.store.view().state)
    }

    /// Changes the state, and lets the agent follow.
    fn execute(&mut self, command: &Command) -> Result<(), NodeError> {
        self.store.execute(command)?;
        self.settle();
        Ok(())
    }

    /// The error for a proposal that the agent is still waiting for.
    fn unwritten(&self) -> NodeError {
        let why = self.store.trouble();
        NodeError::Unwritten(why.unwrap_or_else(|| "the node is busy with its disks: try again".into()))
    }
}
