//! The agent of a node by itself. It opens disks, attaches volumes, decides the proposals of their owners, and
//! answers commands.
//!
//! One thread handles one input at a time, so no locks are needed. Work that takes long, such as opening a disk, runs
//! on a thread of its own, and its result comes back as an input.
//!
//! Invariant: an owner gets the outcome of a proposal only after the changed control state is durable.

mod older;
mod operator;
mod requests;
mod restored;
mod settings;
mod shut_down;
mod snapshots;
mod status;
mod storage;
#[cfg(test)]
mod tests;
mod volumes;
mod waiting;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use shut_down::SHUTDOWN_TIMEOUT;
use unibody_client::local_request::Fault;
use unibody_client::socket::{Request, Response, VolumeSpec};
use unibody_client::text::chain;
use unibody_dataplane::config::{Change, Outcome, Proposal, VolumeConfig};
use unibody_dataplane::disk::DiskKind;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::frontend::{DeviceConfig, Export};
use unibody_dataplane::ids::{DiskUuid, Generation, VolumeId};
use unibody_dataplane::plane::{DISKS_MAX, DiskIndex, DiskUp, Event, Plane, VOLUMES_MAX, VolumeIndex};
use unibody_dataplane::replica::ChunkRef;
use unibody_state::{Applied, Command, Disk, NodeId, Refused, Replica, ReplicaState, parts, planner};

use crate::disks::{
    self, NodeDisk, Opened, Phase, answer_when_released, file_path, positions, seek, standing,
};
pub use crate::disks::{DiskError, check_disk, format_disk, format_with_progress, space_warning};
pub use crate::error::NodeError;
use crate::exports::{self, Sessions};
use crate::heal_eta::HealEta;
use crate::local::{ExecuteError, LocalState};
use crate::random::random;
use crate::slots::Slots;
use crate::spawn::forward;

/// Interval of the agent's periodic work.
const TICK: Duration = Duration::from_millis(500);

/// The options of a node by itself.
#[derive(Clone, Debug)]
pub struct NodeOptions {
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

/// A disk that is being replaced: its replicas move to another disk.
#[derive(Clone, Copy)]
pub(crate) struct Replaced {
    uuid: DiskUuid,
    /// The disk is gone for good: its replicas are given up even if no others can be read.
    lost: bool,
    /// The disk's number, if the node was still retrying it when the replacement was requested.
    retried: Option<DiskIndex>,
}

/// The operator's request that waits for a disk to be opened.
pub(crate) struct OpenRequest {
    reply: mpsc::Sender<Response>,
    /// The disk that the new one replaces.
    replaced: Option<Replaced>,
}

/// The inputs of the agent's thread.
pub(crate) enum Input {
    Plane(Event),
    Request(Request, mpsc::Sender<Response>),
    Opened(DiskIndex, Box<Result<Opened, DiskError>>, Option<OpenRequest>),
    /// The result of a search for missing disks.
    Found(Vec<seek::Sighting>),
    /// A step of a request that runs on a thread of its own.
    Call(Box<dyn FnOnce(&mut Node) + Send>),
    Stop,
}

/// A volume that is attached to this node.
struct NodeVolume {
    name: String,
    id: VolumeId,
    index: VolumeIndex,
    socket: Option<PathBuf>,
    export: Option<Export>,
    /// Identifies the volume's contents to front ends: see `Node::instance`.
    instance: u128,
    /// The numbers and configurations of the bases that its owner was told of.
    bases: Vec<(u32, u32)>,
}

/// A node by itself. [`Node::start`] starts it, [`Node::run`] serves until it is stopped.
pub struct Node {
    options: NodeOptions,
    control: LocalState,
    settings: settings::Settings,
    seeker: seek::Seeker,
    /// The control state has adopted everything that the disks have recorded.
    is_current: bool,
    /// The state directory was restored from a backup: at the start, disks had recorded later owners than the control
    /// state.
    is_restored: bool,
    /// The notice about volumes that are newer than the restored state, if the disks had any at the start.
    later_volumes: Option<String>,
    positions: positions::Positions,
    plane: Arc<Plane>,
    sessions: Arc<Sessions>,
    disks: Vec<NodeDisk>,
    volumes: Slots<NodeVolume>,
    inputs: mpsc::Receiver<Input>,
    /// Inputs that arrived while the agent was waiting for something else. They are handled later.
    backlog: VecDeque<Input>,
    /// Volumes whose owners are waiting, because their proposals could not be written to the state store.
    undecided: Vec<(VolumeIndex, VolumeId)>,
    sender: mpsc::Sender<Input>,
    notices: Vec<String>,
    waiting: waiting::Waiting,
    heal_eta: HealEta,
    _control_socket: Option<operator::ControlSocket>,
}

/// Handles SIGTERM and SIGINT. The receiver gets a message for each signal.
///
/// # Errors
/// When the system refuses to install the handler or to start its thread.
pub fn stop_on_signals() -> std::io::Result<mpsc::Receiver<()>> {
    let mut signals =
        signal_hook::iterator::Signals::new([signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT])?;
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            for _ in signals.forever() {
                crate::durable::stop();
                if sender.send(()).is_err() {
                    return;
                }
            }
        })?;
    Ok(receiver)
}

impl Node {
    /// Opens the disks, attaches the volumes and serves them. Returns when all sockets that can be bound now accept
    /// connections. If the machine prevents something, for example because a socket's directory is not writable, the
    /// node retries it later and adds a notice.
    ///
    /// # Errors
    /// When an option is wrong, or the control state cannot be used.
    pub fn start(options: NodeOptions) -> Result<Self, NodeError> {
        let control = match &options.state {
            Some(dir) => LocalState::open(dir)?,
            None => LocalState::in_memory(),
        };
        let settings = match &options.state {
            Some(dir) => settings::Settings::open(dir, control.state())?,
            None => settings::Settings::default(),
        };
        let dir = options.state.as_deref();
        let positions = dir.map(positions::Positions::open).unwrap_or_default();
        let (plane, events) = Plane::start(&options.cores).map_err(NodeError::Plane)?;
        let plane = Arc::new(plane);
        let (sender, inputs) = mpsc::channel();
        forward("events", events, sender.clone(), Input::Plane).map_err(NodeError::Thread)?;
        let notices = control.notice().map(str::to_owned).into_iter().collect();
        let mut node = Node {
            control,
            settings,
            seeker: seek::Seeker::default(),
            is_current: false,
            is_restored: false,
            later_volumes: None,
            positions,
            sessions: Arc::new(Sessions(Arc::clone(&plane))),
            plane,
            disks: Vec::new(),
            volumes: Slots::default(),
            inputs,
            backlog: VecDeque::new(),
            undecided: Vec::new(),
            sender,
            notices,
            waiting: waiting::Waiting::default(),
            heal_eta: HealEta::default(),
            _control_socket: None,
            options,
        };
        node.open_disks()?;
        node.record_positions();
        node.report_missing_disks();
        node.record_absent_disks();
        node.adopt_disk_records();
        node.attach_all();
        node.drop_garbage();
        node.move_replicas();
        for spec in node.options.volumes.clone() {
            if node.later_volumes.is_some() && !node.control.state().volumes.contains_key(&spec.name) {
                // Its guest would find an empty disk.
                node.notices.push(format!(
                    "volume {} is not created, since it may be one of the newer ones. If it should begin empty, use `unibody \
                     volume create`",
                    spec.name
                ));
                continue;
            }
            node.serve_or_retry(&spec)?;
        }
        node.serve_saved();
        node.open_control_socket()?;
        Ok(node)
    }

    /// Messages for the operator about problems at the start.
    pub fn notices(&self) -> &[String] {
        &self.notices
    }

    /// Serves until `stop` gets a message or is disconnected. Then shuts down in order: flushes everything and marks
    /// the disks clean.
    ///
    /// # Errors
    /// When a disk could not be closed cleanly.
    pub fn run(mut self, stop: mpsc::Receiver<()>) -> Result<(), NodeError> {
        let sender = self.sender.clone();
        std::thread::Builder::new()
            .name("stop".into())
            .spawn(move || {
                stop.recv().ok();
                sender.send(Input::Stop).ok();
            })
            .map_err(NodeError::Thread)?;
        self.start_chores()?;
        self.start_keeper()?;
        let mut next_tick = Instant::now() + TICK;
        loop {
            let timeout = next_tick.saturating_duration_since(Instant::now());
            match self
                .backlog
                .pop_front()
                .map_or_else(|| self.inputs.recv_timeout(timeout), Ok)
            {
                Ok(Input::Plane(Event::Proposal(index, id, proposal))) => {
                    // Collect all proposals that have arrived, so that they are written at once: many volumes may be
                    // attached at the same time. Other inputs that arrived between them are handled later.
                    let mut proposals = vec![(index, id, proposal)];
                    while let Ok(input) = self.inputs.try_recv() {
                        match input {
                            Input::Plane(Event::Proposal(index, id, proposal)) => {
                                proposals.push((index, id, proposal));
                            }
                            other => self.backlog.push_back(other),
                        }
                    }
                    self.proposals(proposals);
                }
                Ok(Input::Plane(event)) => self.event(event),
                Ok(Input::Request(request, reply)) => self.request(request, reply),
                Ok(Input::Opened(index, opened, request)) => self.opened(index, *opened, request),
                Ok(Input::Found(found)) => self.found_disks(found),
                Ok(Input::Call(call)) => call(&mut self),
                Ok(Input::Stop) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    next_tick = Instant::now() + TICK;
                    self.tick();
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => unreachable!("the node keeps a sender"),
            }
        }
        self.shut_down()
    }

    fn event(&mut self, event: Event) {
        match event {
            Event::Proposal(index, id, proposal) => self.proposals(vec![(index, id, proposal)]),
            Event::Distrusted(index) => {
                self.disk_mut(index).distrust = true;
                if let Err(error) = self.record_distrust(index) {
                    tracing::warn!("{}", chain(&error));
                }
            }
            Event::DiskFailed { disk, reason } => self.disks[usize::from(disk.0)].device_failed(&self.plane, reason),
            Event::Silent(disk) => self.disks[usize::from(disk.0)].device_hangs(&self.plane),
            Event::Attached {
                volume,
                power_lost: true,
            } => {
                self.warn(
                    volume,
                    "the machine lost power while it was in use: writes that were not flushed may be lost",
                );
            }
            Event::Attached { .. } => {}
            // A node by itself has no links to other nodes.
            Event::Dial { .. } => {}
            Event::NewGeneration(volume) => self.renew_generation(volume),
            Event::Fenced(volume) => self.warn(volume, "it has another owner now: all its I/O fails here"),
            Event::Failed(volume) => self.warn(
                volume,
                "its last in-sync replicas have lost acknowledged writes: all I/O fails until the node is restarted",
            ),
        }
    }

    fn warn(&self, volume: VolumeIndex, what: &str) {
        let found = self.volumes.get(volume);
        // Events of deleted volumes are not logged.
        if let Some(volume) = found.filter(|volume| self.control.state().volumes.contains_key(&volume.name)) {
            tracing::warn!(volume = volume.name, "volume {}: {what}", volume.name);
        }
    }

    /// The volume that a proposal is about, unless it has been deleted.
    fn owned(&self, index: VolumeIndex, id: VolumeId) -> Option<&NodeVolume> {
        self.volumes.get(index).filter(|volume| volume.id == id)
    }

    /// Decides proposals, and writes the changes to the state store together.
    fn proposals(&mut self, proposals: Vec<(VolumeIndex, VolumeId, Proposal)>) {
        let (mut owners, mut before_changes, mut commands, mut full) =
            (Vec::new(), Vec::new(), Vec::new(), false);
        for (index, id, proposal) in proposals {
            let Some(name) = self.owned(index, id).map(|volume| volume.name.clone()) else {
                continue;
            };
            full |= matches!(proposal.change, Change::MarkStale { no_space: true, .. });
            before_changes.push((name.clone(), self.standing_before(&name, &proposal.change)));
            owners.push((index, id));
            commands.push(Command::Propose { name, proposal });
        }
        if commands.is_empty() {
            return;
        }
        match self.control.execute_all(&commands) {
            Ok(answers) => {
                for (((index, _), (name, before)), answer) in
                    owners.into_iter().zip(before_changes).zip(answers)
                {
                    match answer {
                        Ok(Applied::Outcome(outcome)) => {
                            self.tell_standing(&name, before);
                            self.plane.decided(index, outcome);
                        }
                        Ok(other) => unreachable!("a proposal is answered with an outcome, not {other:?}"),
                        Err(_) => self.plane.decided(index, Outcome::Fenced),
                    }
                }
            }
            Err(error) => {
                // The owners keep waiting, and acknowledge no write meanwhile. They are answered at the next tick: if
                // they were answered at once, they would repeat their proposals without a pause.
                tracing::error!("{}", chain(&error));
                return self.undecided.extend(owners);
            }
        }
        if full {
            self.move_from_full_disks();
        }
        self.move_replicas();
    }

    /// Lets owners repeat the proposals that could not be written, which have not been decided.
    fn retry_undecided(&mut self) {
        for (index, id) in std::mem::take(&mut self.undecided) {
            let Some(volume) = self.owned(index, id) else {
                continue;
            };
            let record = self.control.state().volumes.get(&volume.name);
            // The volume was deleted.
            let outcome = record.map_or(Outcome::Fenced, |record| Outcome::Moved(record.to_config()));
            self.plane.decided(index, outcome);
        }
    }

    fn tick(&mut self) {
        self.retry_undecided();
        let now = Instant::now();
        self.volumes
            .iter()
            .filter_map(|volume| volume.export.as_ref())
            .for_each(Export::look);
        let due: Vec<DiskIndex> = self
            .disks
            .iter()
            .filter(|disk| disk.due(now))
            .map(|disk| disk.index)
            .collect();
        for index in due {
            match self.record_distrust(index) {
                Ok(()) => self.open_async(index, None),
                Err(error) => self.disk_mut(index).failed(chain(&error), now),
            }
        }
        self.seek(now);
        self.drop_garbage();
        self.record_positions();
        self.check_older(now);
        let plane = &self.plane;
        self.positions
            .save_if_due(now, self.disks.iter(), || plane.status_without_volumes());
        self.move_replicas();
        self.retry_waiting(now);
        self.follow_bases();
        if self.waiting.unattached().is_empty() {
            self.finish_adopting();
        }
        if self.heal_eta.due(now) {
            let shards = self.plane.status();
            let name = |index| Some(&*self.volumes.get(index)?.name);
            self.heal_eta
                .add_sample(now, &crate::status::healing(&shards, name));
        }
    }
}

fn respond(reply: &mpsc::Sender<Response>, result: Result<serde_json::Value, NodeError>) {
    let response = match result {
        Ok(value) => Response::Ok(value.into()),
        Err(error) => Response::Error(chain(&error)),
    };
    // An error means that the client has closed its connection.
    reply.send(response).ok();
}
