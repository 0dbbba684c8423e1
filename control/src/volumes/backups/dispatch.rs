//! The leader's part: gives the runs that are due to the nodes that own their volumes.
//!
//! Each round asks all servers what they run, and then reads the state. A run that has ended
//! in between is seen in both. So a new leader finds the runs of the old one, and no schedule gets a second run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use unibody_client::backups::{BackupOrder, STOP_TIMEOUT};
use unibody_client::calendar::Period;
use unibody_state::{BackupCommand, BackupJob, BackupRun, BackupSchedule, Backups, Command, NodeId, State};

use super::runs::{Answer, LEASE, RUNS_MAX};
use super::{FIRST_IS_LATE, LONG_SECONDS, due};

const HOUR: u64 = 3600;
/// After such a silence, a node's runs have ended. The addition is for the node to notice the end of its lease.
pub(super) const SILENCE: Duration = Duration::from_secs(LEASE.as_secs() + STOP_TIMEOUT.as_secs() + 30);

/// Why a node has not said what it runs.
pub(crate) enum NoAnswer {
    /// Its version runs backups only while it leads.
    Older,
    Silent,
}

/// The nodes as the leader reaches them. The calls block.
pub(crate) trait Nodes {
    /// The leader itself.
    fn me(&self) -> NodeId;
    /// See [`super::Runs::answer`].
    fn ask(&self, node: NodeId, ticket: u64, start: Option<BackupOrder>) -> Result<Answer, NoAnswer>;
    /// Asks nodes with these tickets, and starts nothing. Silent nodes must not delay the others, whose leases would end.
    fn poll(&self, tickets: &[(NodeId, u64)]) -> Vec<Result<Answer, NoAnswer>> {
        tickets
            .iter()
            .map(|&(node, ticket)| self.ask(node, ticket, None))
            .collect()
    }
    /// The newest state, if this node certainly still leads.
    fn state_if_leading(&self) -> Option<Arc<State>>;
}

/// A node that does not answer.
struct Silent {
    since: Instant,
    /// What it may run: its last answer, and the order that it got afterwards. `None` if this leader has had no answer.
    orders: Option<Vec<BackupOrder>>,
}

impl Silent {
    /// Whether it may run something that this order has to wait for.
    fn may_conflict(&self, new: &BackupOrder) -> bool {
        let conflicts = |old: &BackupOrder| {
            old.job == new.job || (old.prune || new.prune) && old.job.location == new.job.location
        };
        self.orders
            .as_ref()
            .is_none_or(|orders| orders.iter().any(conflicts))
    }
}

/// What a node remembers during one term as the leader. No other node starts runs meanwhile.
#[derive(Default)]
pub(crate) struct Dispatcher {
    /// The last answers.
    answers: BTreeMap<NodeId, Answer>,
    silent: BTreeMap<NodeId, Silent>,
    /// A server has an older version. As the leader it would know nothing of runs elsewhere, so all runs stay on the leader.
    pub(crate) is_mixed: bool,
    /// By repository: a run that could not prune it, and when that was heard.
    unpruned: BTreeMap<String, (BackupJob, u64)>,
    /// Since when schedules have waited for the end of their first run.
    first: BTreeMap<BackupJob, u64>,
    /// The schedules with an interval below an hour, and their owners.
    frequent: BTreeMap<BackupJob, NodeId>,
}

fn owner(state: &State, job: &BackupJob) -> Option<NodeId> {
    let of_volume = |name: &String| state.volumes.get(name)?.owner;
    if !job.vm {
        return of_volume(&job.name);
    }
    let vm = state.vms.get(&job.name)?;
    vm.node.or_else(|| vm.spec.volumes.iter().find_map(of_volume))
}

fn period_seconds(schedule: &BackupSchedule) -> u64 {
    Period::of_runs(schedule.keep, &schedule.when).seconds()
}

impl Dispatcher {
    fn orders(&self) -> impl Iterator<Item = &BackupOrder> {
        self.answers.values().flat_map(|answer| &answer.orders)
    }

    /// Whether a round has anything to do. This costs no request to a node.
    pub(crate) fn has_work(&self, backups: &Backups, now: u64) -> bool {
        // A new leader asks at once, so that it need not wait for a silent node when backups become due.
        // It goes on asking, so that an old silence is not taken for the present one.
        (self.answers.is_empty() || !self.silent.is_empty()) && !backups.schedules.is_empty()
            || self.orders().next().is_some()
            || !self.unpruned.is_empty()
            || !self.first.is_empty()
            || backups.schedules.iter().any(BackupSchedule::needs_since)
            || due(backups, now).next().is_some()
    }

    /// Asks all servers, and starts runs. Returns a command for the caller to commit.
    pub(crate) fn round(
        &mut self,
        nodes: &dyn Nodes,
        servers: &[NodeId],
        at: Instant,
        now: u64,
    ) -> Option<Command> {
        self.answers.retain(|node, _| servers.contains(node));
        self.silent.retain(|node, _| servers.contains(node));
        let was_mixed = std::mem::take(&mut self.is_mixed);
        let tickets: Vec<_> = servers.iter().map(|&node| (node, self.ticket(node))).collect();
        for (&node, answer) in servers.iter().zip(nodes.poll(&tickets)) {
            self.note(node, answer, (at, now));
        }
        // The older server may be among the silent ones.
        self.is_mixed |= was_mixed && !self.silent.is_empty();
        let is_known = |state: &Arc<State>| state.servers().all(|(node, _)| servers.contains(node));
        let Some(state) = nodes.state_if_leading().filter(is_known) else {
            // Another node may lead, so this one must renew no lease.
            self.answers.values_mut().for_each(|answer| answer.ticket = 0);
            return None;
        };
        let frequent = state
            .backups
            .schedules
            .iter()
            .filter(|one| period_seconds(one) < HOUR);
        self.frequent = frequent
            .filter_map(|one| Some((one.job.clone(), owner(&state, &one.job)?)))
            .collect();
        let mut waiting: Vec<_> = due(&state.backups, now).collect();
        waiting.retain(|schedule| self.orders().all(|order| order.job != schedule.job));
        waiting.sort_by_key(|schedule| {
            let last = schedule
                .last
                .as_ref()
                .filter(|last| last.error.as_deref() != Some(FIRST_IS_LATE));
            // A run may wait for one period, but after an hour it comes before frequent ones.
            let period = period_seconds(schedule);
            let time = last.map(|last| last.time).or(schedule.since);
            time.map(|time| time.saturating_add(period + period.min(HOUR)))
        });
        for (location, (job, since)) in self.unpruned.clone() {
            let waits = |schedule: &&BackupSchedule| schedule.job.location == location;
            let is_urgent = now.abs_diff(since) > LONG_SECONDS;
            let others = self.orders().filter(|order| order.job.location == location);
            let longest = others.map(|order| now.abs_diff(order.time)).max();
            // A prune needs the repository alone. After a day without a pause it gets one, unless a run seems to hang.
            if is_urgent && longest.is_none_or(|age| age <= LONG_SECONDS) {
                waiting.retain(|schedule| !waits(schedule));
            }
            if longest.is_none()
                && !waiting.iter().any(waits)
                && self.start(nodes, &state, (&job, true), (at, now))
            {
                self.unpruned.remove(&location);
            }
        }
        for BackupSchedule { job, .. } in waiting {
            if !self
                .orders()
                .any(|order| order.prune && order.job.location == job.location)
            {
                self.start(nodes, &state, (job, false), (at, now));
            }
        }
        if state.backups.schedules.iter().any(BackupSchedule::needs_since) {
            return Some(Command::Backups(BackupCommand::Since(now)));
        }
        self.find_late(&state.backups, now)
    }

    fn ticket(&self, node: NodeId) -> u64 {
        self.answers.get(&node).map_or(0, |answer| answer.ticket)
    }

    fn note(&mut self, node: NodeId, answer: Result<Answer, NoAnswer>, (at, now): (Instant, u64)) {
        let orders = self.answers.remove(&node).map(|last| last.orders);
        let silent = self.silent.remove(&node);
        match answer {
            Ok(mut answer) => {
                for job in answer.unpruned.drain(..) {
                    self.unpruned.entry(job.location.clone()).or_insert((job, now));
                }
                self.answers.insert(node, answer);
            }
            Err(NoAnswer::Older) => self.is_mixed = true,
            Err(NoAnswer::Silent) => {
                _ = self
                    .silent
                    .insert(node, silent.unwrap_or(Silent { since: at, orders }))
            }
        }
    }

    /// The owner of a frequent schedule keeps one place free of other runs, which may take hours.
    fn has_place(&self, node: NodeId, answer: &Answer, job: &BackupJob) -> bool {
        let is_rare = |job: &BackupJob| !self.frequent.contains_key(job);
        let rare = answer.orders.iter().filter(|order| is_rare(&order.job)).count();
        answer.orders.len() < RUNS_MAX
            && !(is_rare(job) && rare + 1 == RUNS_MAX && self.frequent.values().any(|owner| *owner == node))
    }

    /// Starts a run on the owner if that answers, and otherwise on the least busy node. Returns whether it has begun.
    fn start(
        &mut self,
        nodes: &dyn Nodes,
        state: &State,
        (job, prune): (&BackupJob, bool),
        (at, now): (Instant, u64),
    ) -> bool {
        let order = BackupOrder {
            job: job.clone(),
            time: now,
            prune,
        };
        let owner = owner(state, job).filter(|_| !prune);
        // A silent owner takes no snapshot, so the run would fail before the failover.
        let mut recent = self
            .silent
            .iter()
            .filter(|(_, silent)| at < silent.since + SILENCE);
        if recent.any(|(node, silent)| Some(*node) == owner || silent.may_conflict(&order)) {
            return false;
        }
        let able = self
            .answers
            .iter()
            .filter(|(node, _)| !self.is_mixed || **node == nodes.me());
        let best = able.min_by_key(|&(node, answer)| {
            let is_vacating = state.nodes.get(node).is_some_and(|node| node.is_vacating());
            (Some(*node) != owner, is_vacating, answer.orders.len())
        });
        let Some((&node, _)) = best.filter(|(node, answer)| self.has_place(**node, answer, job)) else {
            return false;
        };
        let answer = nodes.ask(node, self.ticket(node), Some(order.clone()));
        self.note(node, answer, (at, now));
        if let Some(orders) = self
            .silent
            .get_mut(&node)
            .and_then(|silent| silent.orders.as_mut())
        {
            orders.push(order);
        }
        self.orders().any(|order| order.job == *job)
    }

    /// A first run that is late is recorded as a failure, until it ends.
    fn find_late(&mut self, backups: &Backups, now: u64) -> Option<Command> {
        let (before, mut late) = (std::mem::take(&mut self.first), None);
        for schedule @ BackupSchedule { job, .. } in due(backups, now).filter(|one| one.last.is_none()) {
            let began = self
                .orders()
                .filter(|order| order.job == *job)
                .map(|order| order.time);
            let since = began.chain(before.get(job).copied()).fold(now, u64::min);
            self.first.insert(job.clone(), since);
            let limit = period_seconds(schedule).clamp(HOUR, LONG_SECONDS);
            late = late.or((now - since > limit).then_some(job));
        }
        let job = late?.clone();
        let run = BackupRun {
            time: now,
            error: Some(FIRST_IS_LATE.into()),
        };
        Some(Command::Backups(BackupCommand::Ran { job, run }))
    }
}
