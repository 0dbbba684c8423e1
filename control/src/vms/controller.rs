//! The controller of the VMs that the control state places on this node. It starts each VM once its volumes are served
//! here, and ends it when it is placed on another node or on none. VMs that an earlier process of the node
//! started are found and kept.
//!
//! Invariant: a VM keeps running only under the placement for which it was started. A VM that was moved away and back
//! while no process of this node ran has old data in memory, so it is ended like any other VM that was moved. The
//! number of the placement is recorded in `placed/NAME` in the node's directory. The file is written after each start
//! of the VM, and removed before the next start.
//!
//! Work on a VM is done in sequence. A user's request to a VM that is being started or stopped waits until that is
//! finished. A change of the control state does not wait for a guest: if the VM has to end, a request that waits for
//! its guest is cancelled.
//!
//! A move is work on its VM, on both nodes. Until it has ended there, nothing else starts, ends or resumes that VM.
//!
//! The taps of a VM are connected before each start, and disconnected once a listing shows that the VM has ended.
//!
//! A VM that does not start here gives up its placement after some attempts. The leader then looks for a node that has
//! everything that the VM needs.

mod ending;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use unibody_client::local_request::LocalAnswer;
use unibody_client::moves::MoveProgress;
use unibody_client::vm_control::VmAct;
use unibody_state::{Command, EventKind, NodeId, State, Vm};

use super::context::{Context, Input, Running};
use super::host_volumes::HostVolumes;
use super::migration::{Departure, Move};
use super::placed::{forget_placement, placement};
use super::start::start;
use super::start_order;
use super::turns::Turns;
use super::wishes::{cpu_limits, end_of, fits_elsewhere};
use crate::agent::volumes::Volumes;
use crate::shutdown::Clock;
use crate::stream::Duplex;
use crate::vm_host::VmHost;

/// Pause between two listings of the VMs that run.
const LISTING_INTERVAL: Duration = Duration::from_secs(2);
/// Longest pause between two attempts to start a VM.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Failed starts of a VM before it is moved to another node. If it is placed here again soon, a single failure is
/// enough.
const ATTEMPTS: u32 = 3;
/// How long a failure is remembered.
const REMEMBERED: Duration = Duration::from_secs(600);
/// Most user requests that wait for one VM.
const REQUESTS_MAX: usize = 16;

/// A user's request to a VM, and the channel for its answer.
pub(crate) struct UserRequest {
    pub(crate) act: VmAct,
    pub(crate) reply: tokio::sync::oneshot::Sender<LocalAnswer>,
}

impl UserRequest {
    fn answer(self, answer: LocalAnswer) {
        // The user may have disconnected.
        self.reply.send(answer).ok();
    }
}

/// Work on a VM that is in progress.
#[derive(Default)]
struct Work {
    /// When the work kills the VM if the guest has not shut down by then. `None` if the work does not end the VM.
    kills_at: Option<Instant>,
    /// Set to cancel waiting for the guest.
    cancelled: Arc<AtomicBool>,
    /// The work is a move, which a user's request cancels.
    is_move: bool,
}

#[derive(Default)]
struct ManagedVm {
    /// The work in progress.
    work: Option<Work>,
    /// The time at which the VM should have been killed, if that failed. So the next attempt gives its guest no
    /// additional time.
    kills_at: Option<Instant>,
    /// User requests that wait for the VM.
    requests: VecDeque<UserRequest>,
    /// Number of failures since the VM was last in its desired state.
    failures: u32,
    /// Time of the next attempt after a failure.
    not_before: Option<Instant>,
    /// Time and message of the last failure.
    last_failure: Option<(Instant, String)>,
    /// The VM has failed so often that it should move to another node.
    should_move: bool,
    /// The VM has waited for those with a lower `order` since it last ran.
    has_waited: bool,
    /// It is being ended only because the cluster shuts down.
    is_shut_down: bool,
    /// Its guest is being asked to shut down, without a deadline.
    asking: Option<ending::Asking>,
}

impl ManagedVm {
    /// Whether no work is in progress, and the pause after a failure has ended.
    fn is_ready(&self) -> bool {
        self.work.is_none() && self.not_before.is_none_or(|at| Instant::now() >= at)
    }

    fn is_moving(&self) -> bool {
        self.work.as_ref().is_some_and(|work| work.is_move)
    }

    /// Forgets earlier failures, because the VM is in its desired state.
    fn clear_failures(&mut self) {
        (
            self.failures,
            self.not_before,
            self.last_failure,
            self.should_move,
        ) = (0, None, None, false);
        (self.kills_at, self.has_waited, self.asking) = (None, false, None);
    }
}

/// Starts and ends the VMs of this node, and carries out user requests to them.
pub(crate) struct VmController {
    pub(crate) host: Arc<dyn VmHost>,
    turns: Arc<Turns>,
    vms: BTreeMap<String, ManagedVm>,
    /// The result of the last listing, or `None` if it is out of date.
    running: Option<Running>,
    /// The names of the VMs at the last listing. They are kept until the next listing is complete.
    names: Vec<String>,
    /// A listing is in progress.
    is_listing: bool,
    /// A VM has changed since the listing in progress began, so its result will be discarded.
    is_listing_outdated: bool,
    /// Time of the next listing, or `None` for at once.
    next_listing: Option<Instant>,
    /// The VMs that may have taps.
    connected: BTreeSet<String>,
    /// The networks know the VMs that earlier processes have started.
    has_adopted: bool,
    /// The VMs that had the note of a move at the last listing.
    noted: Vec<String>,
    /// The stream of a move that waits for the end of other work on its VM.
    arrival: Option<(String, u32, Box<dyn Duplex>)>,
    /// The present or last move off this node.
    departure: Option<(String, Arc<Departure>)>,
}

impl VmController {
    /// `connected` are the VMs for which an earlier process has connected taps.
    pub(crate) fn new(host: Arc<dyn VmHost>, connected: BTreeSet<String>) -> Self {
        VmController {
            host,
            turns: Arc::new(Turns::for_this_machine()),
            vms: BTreeMap::new(),
            running: None,
            names: Vec::new(),
            is_listing: false,
            is_listing_outdated: false,
            next_listing: None,
            connected,
            has_adopted: false,
            noted: Vec::new(),
            arrival: None,
            departure: None,
        }
    }

    pub(crate) fn tick(&mut self, context: &Context) {
        for (name, text) in self.host.take_events() {
            context.cluster.record(EventKind::Vm, &name, text);
        }
        let due = self.next_listing.is_none_or(|at| Instant::now() >= at);
        if due && !self.is_listing {
            self.is_listing = true;
            let (host, dir) = (Arc::clone(&self.host), context.state_dir.clone());
            host.limit_cpu(cpu_limits(&context.cluster.view().state, context.me));
            context.spawn_or_abort("vms", move || {
                let running = host.running();
                Input::VmsListed(running.map(|names| {
                    let with_placement = |name: String| {
                        let placement = placement(&dir, &name);
                        (name, placement)
                    };
                    let has_note =
                        |name: &&String| host.mover().is_some_and(|mover| mover.note(name).is_some());
                    let noted = names.iter().filter(has_note).cloned().collect();
                    (names.into_iter().map(with_placement).collect(), noted)
                }))
            });
        }
    }

    /// Handles the result of a listing.
    pub(crate) fn listed(&mut self, running: Result<(Running, Vec<String>), String>) {
        self.is_listing = false;
        if std::mem::take(&mut self.is_listing_outdated) {
            // A VM that has just been started may be missing in this result, and would then be started twice.
            return;
        }
        self.next_listing = Some(Instant::now() + LISTING_INTERVAL);
        match running {
            Ok((running, noted)) => {
                self.noted = noted;
                self.names = running.keys().cloned().collect();
                self.running = Some(running);
            }
            Err(error) => tracing::warn!("the VMs that run can not be listed: {error}"),
        }
    }

    /// The names of the VMs at the last listing.
    pub(crate) fn running(&self) -> Vec<String> {
        self.names.clone()
    }

    /// The last error of each VM that failed on this node recently, or that runs and is in trouble.
    pub(crate) fn errors(&self) -> BTreeMap<String, String> {
        let vms = self.vms.iter();
        let error = |(name, vm): (&String, &ManagedVm)| {
            let failure = vm.last_failure.clone().map(|(_, error)| error);
            Some((
                name.clone(),
                failure.or_else(|| vm.asking.as_ref()?.trouble(name))?,
            ))
        };
        vms.filter_map(error).chain(self.host.troubles()).collect()
    }

    pub(crate) fn unconfined(&self) -> Vec<String> {
        self.host.unconfined()
    }

    pub(crate) fn notices(&self) -> Vec<String> {
        self.host.notices()
    }

    /// The names of the paused VMs.
    pub(crate) fn paused(&self) -> Vec<String> {
        self.host.paused()
    }

    /// The last error of a VM that has recently failed here so often that another node should be preferred.
    pub(crate) fn repeated_failure(&self, name: &str) -> Option<String> {
        let vm = self.vms.get(name).filter(|vm| vm.failures >= ATTEMPTS)?;
        vm.last_failure.clone().map(|(_, error)| error)
    }

    /// Kills all VMs and removes their networks, because this node was removed from the cluster.
    pub(crate) fn kill_all(&self, context: &Context) {
        for name in self.host.running().unwrap_or_default() {
            let cancelled = AtomicBool::new(false);
            if let Err(error) = self.host.stop(&name, Duration::ZERO, &cancelled) {
                tracing::warn!(vm = name, "VM {name}: {error}");
            }
        }
        // A VM that still runs has to stay fenced.
        if self.host.running().is_ok_and(|running| running.is_empty()) {
            context.networks.leave();
        }
    }

    /// Handles the result of work on a VM.
    pub(crate) fn work_done(&mut self, name: &str, outcome: Result<(), String>) {
        let vm = self.vms.entry(name.to_owned()).or_default();
        let kills_at = vm.work.take().and_then(|work| work.kills_at);
        vm.kills_at = kills_at.filter(|_| outcome.is_err());
        // The VMs are listed again before anything else is done.
        self.running = None;
        self.next_listing = None;
        self.is_listing_outdated = self.is_listing;
        if let Err(error) = outcome {
            tracing::warn!(vm = name, "VM {name}: {error}");
            vm.failures += 1;
            let pause = Duration::from_secs(1 << vm.failures.min(5)).min(PAUSE_MAX);
            vm.not_before = Some(Instant::now() + pause);
            vm.last_failure = Some((Instant::now(), error));
            vm.should_move = vm.failures >= ATTEMPTS;
        }
    }

    /// Compares the VMs that run with the control state, and starts or ends some.
    pub(crate) fn reconcile(
        &mut self,
        context: &Context,
        state: &Arc<State>,
        volumes: &Volumes,
        shutdown: &Clock,
    ) {
        // A QEMU that waits for a SATA disk may not answer the first listing.
        if !self.has_adopted {
            self.host.connect(HostVolumes::new(context));
        }
        let Some(running) = self.running.take() else {
            return;
        };
        if !std::mem::replace(&mut self.has_adopted, true) {
            self.adopt(context, state, &running);
        }
        self.disconnect_ended(context, &running);
        self.follow_moves(context, state, &running);
        for (name, &placement) in &running {
            if self.noted.contains(name) || self.vms.get(name).is_some_and(ManagedVm::is_moving) {
                continue;
            }
            let wish = end_of(state, context.me, name, placement);
            self.follow_wish(
                context,
                name,
                wish,
                shutdown.kills_at(state, name, Instant::now()),
            );
        }
        let counts = state.vms.counts();
        let placed = counts.nodes.get(&context.me).map(|placed| &placed.vms);
        let placed = placed.into_iter().flatten();
        for (name, vm) in placed.filter_map(|name| state.vms.get_key_value(name)) {
            if running.contains_key(name) || vm.moving().is_some() {
                continue;
            }
            if vm.stranded && vm.spec.run && !vm.leaves {
                // The stranded VM's old process has ended. With a new placement here, its volumes return to this node.
                if self.vms.get(name).is_none_or(|vm| vm.work.is_none()) {
                    self.place(context, name, Some(context.me), vm.epoch);
                }
                continue;
            }
            if state.shutdown.is_some() || end_of(state, context.me, name, Some(vm.epoch)).is_some() {
                self.give_up_placement(context, name, vm.epoch);
                continue;
            }
            if self.take_should_move(name) && fits_elsewhere(state, context.me, vm.spec.memory) {
                // The leader chooses, since it asks what each node lacks.
                self.place(context, name, None, vm.epoch);
                continue;
            }
            let sockets: Option<Vec<(String, PathBuf)>> = vm
                .spec
                .volumes
                .iter()
                .map(|volume| Some((volume.clone(), volumes.socket(volume)?)))
                .collect();
            if let Some(sockets) = sockets.filter(|_| self.vms.get(name).is_none_or(ManagedVm::is_ready)) {
                if vm.rules.order.is_some()
                    && !std::mem::replace(&mut self.vms.entry(name.clone()).or_default().has_waited, true)
                {
                    let waiting = context.clone();
                    self.work(context, name, None, move |_, name, _| {
                        start_order::wait(&waiting, name);
                        Ok(())
                    });
                    continue;
                }
                let (node, turns) = (context.clone(), Arc::clone(&self.turns));
                let state = Arc::clone(state);
                self.vms.entry(name.clone()).or_default().asking = None;
                if node.networks.has_taps(name, vm) {
                    self.connected.insert(name.clone());
                }
                self.work(context, name, None, move |host, name, _| {
                    start(&node, host, &turns, &state, name, &sockets)
                });
            }
        }
        let mut deleted = self.host.kept();
        deleted.retain(|name| !state.vms.contains_key(name) && !running.contains_key(name));
        for name in &deleted {
            let dir = context.state_dir.clone();
            self.work(context, name, None, move |host, name, _| {
                forget_placement(&dir, name)?;
                host.forget(name)
            });
        }
        let is_old = |vm: &ManagedVm| matches!(vm.last_failure, Some((at, _)) if at.elapsed() > REMEMBERED);
        let forgotten = self.vms.values_mut().filter(|vm| is_old(vm));
        forgotten.for_each(ManagedVm::clear_failures);
        let known = |name: &String| {
            state.vms.contains_key(name) || running.contains_key(name) || deleted.contains(name)
        };
        self.vms
            .retain(|name, vm| vm.work.is_some() || !vm.requests.is_empty() || known(name));
        // User requests are started after the work that the control state requires.
        let is_ready = |vm: &ManagedVm| vm.work.is_none() && !vm.requests.is_empty();
        let ready = self.vms.iter().filter(|(_, vm)| is_ready(vm));
        let ready: Vec<String> = ready.map(|(name, _)| name.clone()).collect();
        for name in ready {
            self.start_next_request(context, volumes, &name);
        }
        self.running = Some(running);
    }

    /// Ends the moves that an earlier process has left, and begins this node's part in an open one.
    fn follow_moves(&mut self, context: &Context, state: &State, running: &Running) {
        for name in self.noted.clone() {
            self.work_on_move(context, &name, |part| part.recover());
        }
        for (name, open) in state.open_moves() {
            let open = open.clone();
            if self.noted.contains(name) || !self.vms.get(name).is_none_or(ManagedVm::is_ready) {
                continue;
            }
            if open.from == context.me {
                let departure = Arc::new(Departure::new(open.number));
                self.departure = Some((name.clone(), Arc::clone(&departure)));
                self.work_on_move(context, name, move |part| part.depart(&open, &departure));
            } else if !running.contains_key(name)
                && let Some((.., stream)) = self
                    .arrival
                    .take_if(|(vm, number, _)| vm == name && *number == open.number)
            {
                if state.vms[name].all_nics().next().is_some() {
                    self.connected.insert(name.clone());
                }
                self.work_on_move(context, name, move |part| part.arrive(&open, stream));
            }
        }
        self.arrival
            .take_if(|(name, ..)| state.moving_on(context.me) != Some(name));
    }

    fn work_on_move(
        &mut self,
        context: &Context,
        name: &str,
        work: impl FnOnce(&Move<'_>) -> Result<(), String> + Send + 'static,
    ) {
        if !self.vms.get(name).is_none_or(ManagedVm::is_ready) {
            return;
        }
        let theirs = context.clone();
        self.work(context, name, None, move |host, name, cancelled| {
            work(&Move {
                context: &theirs,
                host,
                name,
                cancelled,
            })
        });
        if let Some(work) = self.vms.get_mut(name).and_then(|vm| vm.work.as_mut()) {
            work.is_move = true;
        }
    }

    /// Takes the stream of a move to this node.
    pub(crate) fn arrive(&mut self, name: String, number: u32, stream: Box<dyn Duplex>) {
        self.arrival = Some((name, number, stream));
    }

    /// The progress of the present or last move off this node.
    pub(crate) fn departures(&self) -> BTreeMap<String, MoveProgress> {
        self.departure
            .iter()
            .map(|(name, departure)| (name.clone(), departure.report()))
            .collect()
    }

    /// A VM that is being started, stopped or moved.
    pub(crate) fn busy(&self) -> Option<&String> {
        Some(self.vms.iter().find(|(_, vm)| vm.work.is_some())?.0)
    }

    /// Tells the networks about the VMs that an older version has started, so that their taps are fenced too.
    fn adopt(&mut self, context: &Context, state: &State, running: &Running) {
        let unknown = running.keys().filter(|name| !self.connected.contains(*name));
        let vms = unknown.filter_map(|name| Some((name, &**state.vms.get(name)?)));
        let vms: Vec<_> = vms
            .filter(|(name, vm)| context.networks.has_taps(name, vm))
            .collect();
        self.connected.extend(vms.iter().map(|(name, _)| (*name).clone()));
        context.networks.adopt(vms.into_iter());
    }

    /// Deletes the taps of the VMs that have ended.
    fn disconnect_ended(&mut self, context: &Context, running: &Running) {
        let is_idle = |name: &String| self.vms.get(name).is_none_or(|vm| vm.work.is_none());
        let ended = self
            .connected
            .extract_if(.., |name| !running.contains_key(name) && is_idle(name));
        for name in ended.collect::<Vec<_>>() {
            self.vms.entry(name.clone()).or_default().work = Some(Work::default());
            let networks = context.networks.clone();
            context.spawn_or_abort("vm", move || {
                networks.disconnect(&name);
                Input::VmWorkDone(name, Ok(()))
            });
        }
    }

    /// Carries out a user's request to a VM, on a thread of its own. Requests to the same VM wait for each other,
    /// except for those that are immediate.
    pub(crate) fn act(&mut self, context: &Context, volumes: &Volumes, name: &str, request: UserRequest) {
        if request.act.is_immediate() {
            let (host, name) = (Arc::clone(&self.host), name.to_owned());
            context.spawn_or_abort("vm", move || {
                let answer = host.act(&name, &request.act, None, &AtomicBool::new(false));
                request.answer(answer);
                Input::Done
            });
            return;
        }
        let vm = self.vms.entry(name.to_owned()).or_default();
        if vm.requests.len() >= REQUESTS_MAX {
            let why = format!("too many requests to VM {name} are waiting: try again later");
            return request.answer(Err(why.into()));
        }
        vm.requests.push_back(request);
        match &vm.work {
            Some(work) => _ = work.cancelled.fetch_or(work.is_move, Ordering::Relaxed),
            None if self.noted.iter().any(|noted| noted == name) => {}
            None => self.start_next_request(context, volumes, name),
        }
    }

    /// Starts the next user request to a VM, if one is waiting.
    fn start_next_request(&mut self, context: &Context, volumes: &Volumes, name: &str) {
        let vm = self.vms.entry(name.to_owned()).or_default();
        // A user who has disconnected assumes that the request was not carried out.
        vm.requests.retain(|request| !request.reply.is_closed());
        let Some(request) = vm.requests.pop_front() else {
            return;
        };
        let view = context.cluster.view();
        let has_left = |vm: &Arc<Vm>| {
            vm.last_move
                .as_ref()
                .is_some_and(|last| last.from == context.me && last.number == vm.epoch)
        };
        if view.state.vms.get(name).is_some_and(has_left) {
            return request.answer(Err(format!(
                "VM {name} has just migrated to another node: try again"
            )
            .into()));
        }
        let socket = request.act.new_volume().and_then(|volume| volumes.socket(volume));
        let cancelled = Arc::new(AtomicBool::new(false));
        let stops = matches!(request.act, VmAct::Stop { .. });
        vm.work = Some(Work {
            kills_at: stops.then(|| Instant::now() + request.act.guest_timeout()),
            cancelled: Arc::clone(&cancelled),
            is_move: false,
        });
        let (host, inputs, name) = (Arc::clone(&self.host), context.inputs.clone(), name.to_owned());
        context.spawn_or_abort("vm", move || {
            let answer = host.act(&name, &request.act, socket.as_deref(), &cancelled);
            // The agent is told before the user is, so that the user's next request does not find this one still in
            // progress.
            inputs.send(Input::VmWorkDone(name, Ok(())));
            request.answer(answer);
            Input::Done
        });
    }

    /// Answers a request for the list of VMMs on this machine.
    pub(crate) fn vmms(&self, context: &Context, reply: tokio::sync::oneshot::Sender<LocalAnswer>) {
        let host = Arc::clone(&self.host);
        context.spawn_or_abort("vmms", move || {
            reply.send(Ok(host.vmms())).ok();
            Input::Done
        });
    }

    /// Gives up the placement of a VM that was to leave this node and has ended.
    fn give_up_placement(&mut self, context: &Context, name: &str, epoch: u32) {
        let vm = self.vms.entry(name.to_owned()).or_default();
        if vm.work.is_none() {
            vm.clear_failures();
            self.place(context, name, None, epoch);
        }
    }

    /// Whether a VM should move to another node. Returns true only once for each series of failures.
    fn take_should_move(&mut self, name: &str) -> bool {
        let vm = self.vms.get_mut(name);
        vm.is_some_and(|vm| vm.work.is_none() && std::mem::take(&mut vm.should_move))
    }

    /// Proposes a new placement for a VM that does not run here: on any node, or on none.
    fn place(&mut self, context: &Context, name: &str, node: Option<NodeId>, epoch: u32) {
        let name = name.to_owned();
        self.vms.entry(name.clone()).or_default().work = Some(Work::default());
        let place = Command::PlaceVm {
            name: name.clone(),
            node,
            epoch,
        };
        // If this is refused, the VM has got another placement in the meantime, which is in the state.
        context.propose(place, move |_| Input::VmWorkDone(name, Ok(())));
    }

    /// Starts work on a VM, on a thread of its own, unless other work is in progress or the pause after a failure has
    /// not ended.
    fn work(
        &mut self,
        context: &Context,
        name: &str,
        kills_at: Option<Instant>,
        work: impl FnOnce(&dyn VmHost, &str, &AtomicBool) -> Result<(), String> + Send + 'static,
    ) {
        let vm = self.vms.entry(name.to_owned()).or_default();
        if !vm.is_ready() {
            return;
        }
        let cancelled = Arc::new(AtomicBool::new(false));
        vm.work = Some(Work {
            kills_at,
            cancelled: Arc::clone(&cancelled),
            is_move: false,
        });
        let (host, name) = (Arc::clone(&self.host), name.to_owned());
        context.spawn_or_abort("vm", move || {
            let outcome = work(&*host, &name, &cancelled);
            // Cancelled work does not count as failed, so the next step need not wait.
            let was_cancelled = cancelled.load(Ordering::Relaxed);
            Input::VmWorkDone(name, if was_cancelled { Ok(()) } else { outcome })
        });
    }
}

#[cfg(test)]
mod tests;
