//! The work of the leader for the whole cluster. Every node runs this thread, which is active only while the node
//! leads.
//!
//! * `failover`: moves volumes and VMs off dead nodes, and gives an owner to every volume and a node to every VM
//! * `vacate`: moves VMs off nodes that are drained or in maintenance
//! * [`evacuate`]: moves replicas off disks that are removed, drained, failed or lost
//! * `balancing`: moves replicas so that all disks are equally full; `slow`: finds disks that are much slower than the
//!   others
//! * `reports`: the nodes' reports about their disks; `drill`: watches a drill, and cleans up after it
//! * `fit`: whether a VM fits on a node; `events`: what the leader records for `unibody events`
//!
//! This is a thread of its own, so that a proposal that waits for a majority does not block the agent of the node.

pub(crate) mod balancing;
mod drill;
mod events;
pub(super) mod failover;
pub(crate) mod fit;
mod reports;
mod slow;
pub(crate) mod vacate;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use events::Recorded;
use failover::{Action, VmFacts};
pub(crate) use reports::{DiskReport, Reports, older_copies, out_for};
use unibody_state::planner::evacuate::{self, early};
use unibody_state::planner::{NodeHealth, ObservedState};
use unibody_state::{Command, Disk, NodeId, Refused, State};

use super::COMMANDS_PER_ENTRY;
use crate::raft::{Cluster, LEASE, LEASE_MARGIN, ProposeError};
use crate::shutdown;
use crate::spawn::spawn;
use crate::state_store::{Follower, View};

/// Longest pause between two comparisons of the cluster with the control state. A change of the state ends the pause.
const TICK: Duration = Duration::from_millis(200);
/// After so long without an answer, a node counts as suspect.
const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// A node that answers counts as silent once it has been without a lease for so long, while the leader grants leases.
const UNLEASED_MAX: Duration = Duration::from_secs(10);
/// Pause after a proposal. It keeps an action that the state refuses again and again from filling the log.
const PAUSE: Duration = Duration::from_millis(50);
/// Pause between two checks of the balance of disks.
const BALANCE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a witness leads with nothing to do before it lets a server lead, which also runs backups and schedules.
const WITNESS_LEADS: Duration = Duration::from_secs(20);

/// Starts the thread. It ends when the last other handle of `cluster` is dropped.
pub(crate) fn start(
    cluster: &Arc<Cluster>,
    out_after: Duration,
    reports: &Arc<Reports>,
) -> std::io::Result<()> {
    let (cluster, reports) = (Arc::downgrade(cluster), Arc::clone(reports));
    spawn("lead", move || run(&cluster, out_after, &reports))
}

fn run(cluster: &Weak<Cluster>, out_after: Duration, reports: &Reports) {
    let (mut memory, mut clock) = (Memory::default(), shutdown::Clock::default());
    while let Some(cluster) = cluster.upgrade() {
        let view = cluster.view();
        clock.follow(&view.state, Instant::now());
        if !cluster.is_leader() {
            memory = Memory::default();
            reports.ask(fit::Question::default());
            cluster.wait_beyond(view.applied, TICK);
            continue;
        }
        if view.state.nodes.len() == 1
            && view.state.shutdown.is_none()
            && !reports.caught_up.load(Ordering::Relaxed)
        {
            // After a restore from a backup, the state may not have the last owners of its volumes yet
            // (`agent::disks::recovery::restored_state`).
            cluster.wait_beyond(view.applied, TICK);
            continue;
        }
        match run_round(&cluster, &view, &mut memory, &clock, out_after, reports) {
            Ok(0) if reports.is_asking() => drop(cluster.wait_beyond(view.applied, PAUSE)),
            Ok(0) => drop(cluster.wait_beyond(view.applied, TICK)),
            Ok(_) => std::thread::sleep(PAUSE),
            Err(error) => {
                // Another proposal was committed first, or the outcome is unknown. The next round plans again.
                if !matches!(error, ProposeError::Refused(Refused::Overtaken { .. })) {
                    tracing::warn!("{error}");
                }
                std::thread::sleep(TICK);
            }
        }
    }
}

/// What the leader remembers from one round to the next.
#[derive(Default)]
struct Memory {
    /// Since when a node has not answered.
    silent_since: BTreeMap<NodeId, Instant>,
    /// Since when a node has answered without having a lease.
    unleased_since: BTreeMap<NodeId, Instant>,
    /// When each node joined. `None` for those that were there at the first round.
    joined: BTreeMap<NodeId, Option<Instant>>,
    /// Since when a disk has been out of service although its node answers.
    missing_since: BTreeMap<Disk, Instant>,
    /// The disks that were failed or lost, until what had not left them has been taken back.
    away: BTreeSet<Disk>,
    /// When the balance of disks was last checked.
    balance_checked: Option<Instant>,
    moves: balancing::Window,
    /// The log index and the observation at which there was last nothing to do for the disks.
    idle: Option<(u64, ObservedState)>,
    /// The events of this term so far.
    recorded: Option<Recorded>,
    follower: Follower,
    drill: drill::Watch,
    /// Since when a witness could have given up leading.
    spare_since: Option<Instant>,
}

impl Memory {
    fn note_members(&mut self, nodes: impl Iterator<Item = NodeId>, now: Instant) {
        let since = (!self.joined.is_empty()).then_some(now);
        let joined = |node| (node, self.joined.get(&node).copied().unwrap_or(since));
        self.joined = nodes.map(joined).collect();
    }

    /// Whether a node has joined so recently that it may be a machine whose former node still seems to answer. Its disks would then
    /// be in two failure domains, and the balancer could give both the same chunk.
    fn has_new_member(&self, now: Instant) -> bool {
        let mut times = self.joined.values().flatten();
        times.any(|at| now.duration_since(*at) < 2 * SUSPECT_AFTER)
    }

    /// For how long a silent node has certainly had no lease. The `lease_age` of one that has just joined is that of the term.
    fn without_lease(&self, node: NodeId, lease_age: Duration, now: Instant) -> Duration {
        let as_member = self.joined[&node].map_or(Duration::MAX, |at| now.duration_since(at));
        lease_age.min(as_member).saturating_sub(LEASE_MARGIN)
    }

    /// Whether a node has had no lease for too long, although it `could_get_one` all the time. It can serve nothing, so others have
    /// to take over. From then on only a lease brings it back.
    fn is_unleased(&mut self, node: NodeId, lacks_lease: bool, could_get_one: bool, now: Instant) -> bool {
        let since = *self.unleased_since.entry(node).or_insert(now);
        let is_unleased = lacks_lease && now.duration_since(since) >= UNLEASED_MAX;
        if !(is_unleased || lacks_lease && could_get_one) {
            self.unleased_since.remove(&node);
        }
        is_unleased
    }

    /// Combines the health of the nodes and their reports with what the leader remembers.
    fn observe(
        &mut self,
        state: &State,
        nodes: BTreeMap<NodeId, NodeHealth>,
        report: DiskReport,
        now: Instant,
        out_after: Duration,
    ) -> ObservedState {
        self.missing_since.retain(|disk, _| report.missing.contains(disk));
        for &disk in &report.missing {
            self.missing_since.entry(disk).or_insert(now);
        }
        let health = |disk: &Disk| nodes.get(&state.disks.get(disk)?.node);
        let lost = |disk: &&Disk| {
            let since = self.missing_since.get(disk);
            health(disk) == Some(&NodeHealth::Out)
                || since.is_some_and(|since| now.duration_since(*since) >= out_after)
        };
        // A node that has joined anew finds the copy while the disk still belongs to its former self.
        let is_away = |disk: Disk| report.missing.contains(&disk) || health(&disk) != Some(&NodeHealth::Up);
        let mut older = report.older;
        older.retain(|older| is_away(Disk(older.disk)));
        let is_up = |disk: &Disk| health(disk) == Some(&NodeHealth::Up);
        let has_failed = |disk: &Disk| {
            let seen = self
                .missing_since
                .get(disk)
                .map(|since| now.duration_since(*since));
            seen.max(report.out_for.get(disk).copied()) >= Some(early::FAILED_AFTER)
                && is_up(disk)
                && older.iter().all(|older| older.disk != disk.0)
        };
        let failed: BTreeSet<_> = report.failed.into_keys().filter(has_failed).collect();
        let lost: BTreeSet<_> = state.disks.keys().filter(lost).copied().collect();
        let online: BTreeSet<_> = report.online.into_iter().filter(is_up).collect();
        self.away.extend(failed.union(&lost));
        self.away.retain(|disk| state.disks.contains_key(disk));
        ObservedState {
            returned: self.away.intersection(&online).copied().collect(),
            online,
            failed,
            lost,
            missing: report.missing,
            usage: report.usage,
            slow: report.slow,
            older,
            followers: report.followers,
            nodes,
        }
    }

    /// Finds the events since the last round.
    fn events(
        &mut self,
        view: &View,
        health: &BTreeMap<NodeId, NodeHealth>,
        report: Option<&DiskReport>,
    ) -> Vec<events::Found> {
        let state = &*view.state;
        let recorded = self.recorded.get_or_insert_with(|| Recorded::new(state));
        let mut found = recorded.vms(state, self.follower.changes(view));
        found.extend(recorded.nodes(state, health));
        found.extend(
            report
                .into_iter()
                .flat_map(|report| recorded.disks(state, report)),
        );
        found
    }

    /// Plans the next commands for the disks.
    fn plan_disks(&mut self, view: &View, observed: ObservedState, now: Instant) -> Vec<Command> {
        if self
            .idle
            .as_ref()
            .is_some_and(|(applied, idle)| (*applied, idle) == (view.applied, &observed))
        {
            return Vec::new();
        }
        let commands = evacuate::plan(&view.state, &observed);
        if commands.is_empty() {
            self.away.retain(|disk| !observed.returned.contains(disk));
        }
        // Balancing would disturb what a drill measures.
        if !commands.is_empty()
            || view.state.running_drill().is_some()
            || self.has_new_member(now)
            || self
                .balance_checked
                .is_some_and(|at| now.duration_since(at) < BALANCE_INTERVAL)
        {
            return commands;
        }
        self.balance_checked = Some(now);
        let commands = self.moves.plan(&view.state, &observed, now);
        if let Some(Command::DiskSlow { disk }) = commands.last() {
            tracing::warn!(
                "disk {disk} is failing, or many times slower than the other disks, so its copies move to them"
            );
        }
        self.idle = commands.is_empty().then_some((view.applied, observed));
        commands
    }
}

/// Compares the cluster with the control state once, and proposes what is missing. Returns the number of proposals.
fn run_round(
    cluster: &Cluster,
    view: &View,
    memory: &mut Memory,
    clock: &shutdown::Clock,
    out_after: Duration,
    reports: &Reports,
) -> Result<usize, ProposeError> {
    let state = &*view.state;
    let now = Instant::now();
    let me = cluster.identity().node;
    let (health, waited) = judge_nodes(cluster, state, memory, out_after, now);
    let down = health
        .iter()
        .filter(|(_, health)| matches!(health, NodeHealth::Down | NodeHealth::Out));
    let down: Vec<_> = down.map(|(node, _)| *node).collect();
    if !down.is_empty() {
        // A leader that is cut off must not conclude that all other nodes are dead. Its proposals would take effect
        // once the nodes are connected again.
        cluster.confirmed()?;
    }
    reports.set_nodes_down(down);
    let report = reports.last();
    if state.shutdown.is_some() {
        // The time until a rebuild begins when the cluster resumes.
        memory.silent_since.clear();
        memory.missing_since.clear();
        let DiskReport {
            online,
            missing: failed,
            ..
        } = report.unwrap_or_default();
        let Some(step) = clock.next(
            state,
            shutdown::Observed {
                health: &health,
                online,
                failed,
            },
            now,
        ) else {
            return Ok(0);
        };
        return cluster
            .propose(cluster.request(), &Command::Shutdown(step))
            .map(|_| 1);
    }
    for (kind, subject, text) in memory.events(view, &health, report.as_ref()) {
        cluster.record(kind, &subject, text);
    }
    let mut commands = Vec::new();
    reports.ask(fit::question(state, |node| health[&node] == NodeHealth::Up));
    let survey = Arc::clone(&reports.survey.borrow());
    let actions = failover::plan(
        state,
        &health,
        &VmFacts {
            waited,
            survey,
            now: crate::clock::now(),
        },
    );
    let mut count = actions.len();
    let is_spare = state.is_witness(me) && count == 0 && failover::is_over(state, &health);
    memory.spare_since = is_spare.then(|| memory.spare_since.unwrap_or(now));
    if memory
        .spare_since
        .take_if(|since| since.elapsed() >= WITNESS_LEADS)
        .is_some()
    {
        // If no other node wins, the witness goes on.
        cluster.resign();
        return Ok(0);
    }
    for action in actions {
        match action {
            Action::Take(node, command) => drop(cluster.propose_after_lease(node, &state.bind(command))?),
            Action::Do(command) => commands.push(command),
        }
    }
    // Disks are planned only in rounds without failover, so that failover does not wait for that. Without a recent
    // report, nothing is concluded about the disks.
    if report.is_none() {
        memory.missing_since.clear();
    }
    let asked_in = report.as_ref().and_then(|report| report.drill.clone());
    let observed = report.map(|report| memory.observe(state, health, report, now, out_after));
    let for_drill = memory
        .drill
        .plan(state, observed.as_ref(), asked_in.as_ref(), now);
    count += for_drill.len();
    commands.extend(for_drill);
    if let Some(observed) = observed.filter(|_| count == 0) {
        commands = memory.plan_disks(view, observed, now);
        count = commands.len();
    }
    propose_in_batches(cluster, state, &commands)?;
    Ok(count)
}

/// The health of each node, and the seconds for which each that is not up has had no lease.
fn judge_nodes(
    cluster: &Cluster,
    state: &unibody_state::State,
    memory: &mut Memory,
    out_after: Duration,
    now: Instant,
) -> (BTreeMap<NodeId, NodeHealth>, BTreeMap<NodeId, u64>) {
    let me = cluster.identity().node;
    let (mut health, mut waited) = (BTreeMap::new(), BTreeMap::new());
    memory.note_members(state.nodes.keys().copied(), now);
    // A leader that gets no lease itself has no majority, which is no fault of the others.
    let grants_leases = cluster.lease_age(me).is_ok_and(|age| age < SUSPECT_AFTER);
    for &node in state.nodes.keys() {
        let heard = cluster.last_answer(node).filter(|_| !cluster.shuns(node));
        let answers = heard.is_some_and(|heard| now.duration_since(heard) < SUSPECT_AFTER);
        let age = memory.without_lease(node, cluster.lease_age(node).unwrap_or_default(), now);
        let is_unleased = memory.is_unleased(node, age >= LEASE, grants_leases && answers, now);
        if node == me || answers && !is_unleased {
            memory.silent_since.remove(&node);
            health.insert(node, NodeHealth::Up);
            continue;
        }
        let since = *memory.silent_since.entry(node).or_insert(now);
        waited.insert(node, age.as_secs());
        let judged = match age >= LEASE {
            false => NodeHealth::Suspect,
            true if now.duration_since(since) >= out_after => NodeHealth::Out,
            true => NodeHealth::Down,
        };
        health.insert(node, judged);
    }
    (health, waited)
}

fn propose_in_batches(
    cluster: &Cluster,
    state: &unibody_state::State,
    commands: &[Command],
) -> Result<(), ProposeError> {
    // A batch cannot contain another one.
    let is_single = |command: &Command| !matches!(command, Command::Batch(_));
    let runs = commands.chunk_by(|one, next| is_single(one) && is_single(next));
    for batch in runs.flat_map(|run| run.chunks(COMMANDS_PER_ENTRY)) {
        let command = match batch {
            [one] => one.clone(),
            several => Command::Batch(several.to_vec()),
        };
        cluster.propose(cluster.request(), &state.bind(command))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    mod evacuate;
    mod ha;

    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn a_disk_is_lost_after_its_node_has_reported_it_out_of_service_for_long() {
        const OUT: Duration = Duration::from_secs(1800);
        let (disk, start) = (Disk(DiskUuid(1)), Instant::now());
        let state = state_with([disk.0]);
        let mut memory = Memory::default();
        let mut is_lost = |seconds, missing: &[Disk]| {
            let report = DiskReport {
                missing: missing.iter().copied().collect(),
                ..DiskReport::default()
            };
            let now = start + Duration::from_secs(seconds);
            let nodes = [(NodeId::LOCAL, NodeHealth::Up)].into();
            let observed = memory.observe(&state, nodes, report, now, OUT);
            observed.lost.contains(&disk)
        };
        assert!(!is_lost(0, &[disk]) && !is_lost(1799, &[disk]));
        assert!(is_lost(1800, &[disk]));
        assert!(
            !is_lost(1801, &[]),
            "the disk is back, or its node does not answer"
        );
        assert!(!is_lost(1802, &[disk]));
    }

    #[test]
    fn a_new_leader_takes_the_time_out_of_service_from_the_node() {
        let (disk, start) = (Disk(DiskUuid(1)), Instant::now());
        let state = state_with([disk.0]);
        let has_failed = |memory: &mut Memory, seconds, status: &str, out_seconds| {
            let disks = vec![unibody_client::status::DiskStatus {
                uuid: disk.to_string(),
                state: status.into(),
                out_seconds,
                ..Default::default()
            }];
            let (mut report, node) = (
                DiskReport::default(),
                unibody_client::status::NodeStatus {
                    disks,
                    ..Default::default()
                },
            );
            report.update(&state, &[(NodeId::LOCAL, node)].into());
            let (nodes, now) = (
                [(NodeId::LOCAL, NodeHealth::Up)].into(),
                start + Duration::from_secs(seconds),
            );
            let observed = memory.observe(&state, nodes, report, now, Duration::MAX);
            (observed.failed.contains(&disk), observed.returned.contains(&disk))
        };
        let at_once =
            |status, out_seconds| has_failed(&mut Memory::default(), 0, status, Some(out_seconds)).0;
        assert_eq!(
            [
                at_once("failed", 49),
                at_once("failed", 50),
                at_once("opening", 900)
            ],
            [false, true, false]
        );
        let mut memory = Memory::default();
        let seen = [(0, "failed"), (50, "failed"), (51, "online")]
            .map(|(at, status)| has_failed(&mut memory, at, status, None));
        assert_eq!(
            seen,
            [(false, false), (true, false), (false, true)],
            "without a time from the node, the leader counts by itself"
        );
    }

    #[test]
    fn a_node_that_answers_is_given_up_only_if_it_could_have_had_a_lease_all_the_time() {
        let (mut memory, start) = (Memory::default(), Instant::now());
        let mut is_unleased = |seconds, lacks_lease, could_get_one| {
            let now = start + Duration::from_secs(seconds);
            memory.is_unleased(NodeId(2), lacks_lease, could_get_one, now)
        };
        assert!(!is_unleased(0, true, true) && !is_unleased(9, true, false));
        assert!(!is_unleased(60, true, true) && !is_unleased(69, true, true));
        assert!(is_unleased(70, true, true) && is_unleased(71, true, false));
        assert!(!is_unleased(72, false, true) && !is_unleased(80, true, true));
    }

    #[test]
    fn a_node_that_joins_has_a_whole_lease_to_answer() {
        let (mut memory, start, term) = (Memory::default(), Instant::now(), Duration::from_secs(3600));
        let [old, new] = [1, 2].map(NodeId);
        memory.note_members([old].into_iter(), start);
        for (after, is_lost) in [
            (Duration::ZERO, false),
            (LEASE, false),
            (LEASE + LEASE_MARGIN, true),
        ] {
            memory.note_members([old, new].into_iter(), start + after);
            let lost = [old, new].map(|node| memory.without_lease(node, term, start + after) >= LEASE);
            assert_eq!(lost, [true, is_lost]);
            assert_eq!(memory.has_new_member(start + after), after < 2 * SUSPECT_AFTER);
        }
    }
}
