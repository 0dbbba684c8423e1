//! Starts the runs that are due, and records their outcomes. The leader of a cluster does this, or a standalone node.
//!
//! A cluster's run is a task on the owner of its volumes, so a new leader finds it in the state.
//! A standalone node's run is its child process, and ends with the scheduler.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use unibody_client::backups::{BackupOrder, Tended};
use unibody_client::calendar::Period;
use unibody_state::{
    BACKUP_ERROR_BYTES_MAX, BackupCommand, BackupJob, BackupRun, BackupSchedule, Backups, Command, NodeId,
    State, TaskStep,
};

use super::process::Process;
use super::{FIRST_IS_LATE, LONG_SECONDS, Outcome, due, tasks};
use crate::volumes::{AnyNode, Failed};

const HOUR: u64 = 3600;
/// Most runs on a node.
const RUNS_MAX: usize = 2;
/// A server that has been silent for longer gets no run.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// How long a run waits for the failover of a silent owner, which could take no snapshot.
pub(super) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(210);
/// How long the submission of tasks may keep failing before runs count as failed. It is longer than an election.
pub(super) const SUBMIT_SECONDS: u64 = 60;

/// Where runs can start.
pub(crate) enum Servers {
    /// How long each server of the cluster has been silent.
    Cluster(BTreeMap<NodeId, Duration>),
    /// The environment variables with which a child process reaches this standalone node.
    Alone(Vec<(&'static str, OsString)>),
}

enum Stage {
    /// The id of the task.
    Task(String),
    Process(Process),
    /// The outcome is still to be committed.
    Ended(Outcome),
}

struct Run {
    order: BackupOrder,
    node: NodeId,
    stage: Stage,
    /// An event has said that the run takes long.
    is_reported: bool,
}

/// What a node remembers during one term as the leader.
#[derive(Default)]
pub(crate) struct Scheduler {
    runs: Vec<Run>,
    /// By repository: a run that could not prune it, and when that run ended.
    unpruned: BTreeMap<String, (BackupJob, u64)>,
    /// Since when schedules have waited for the end of their first run.
    first: BTreeMap<BackupJob, u64>,
    /// The schedules with an interval below an hour, and their owners.
    frequent: BTreeMap<BackupJob, NodeId>,
    /// Since when no submission of a task has been committed.
    blocked_since: Option<u64>,
}

fn active<'a>(state: &'a State, job: &BackupJob) -> Option<&'a BackupSchedule> {
    state
        .backups
        .schedules
        .iter()
        .find(|one| one.job == *job && !one.paused)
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

impl Scheduler {
    fn orders(&self) -> impl Iterator<Item = &BackupOrder> {
        self.runs.iter().map(|run| &run.order)
    }

    fn runs_on(&self, node: NodeId) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |run| run.node == node)
    }

    fn add(&mut self, order: BackupOrder, node: NodeId, stage: Stage) {
        self.runs.push(Run {
            order,
            node,
            stage,
            is_reported: false,
        });
    }

    /// Whether a round has anything to do.
    pub(crate) fn has_work(&self, state: &State, now: u64) -> bool {
        !self.runs.is_empty()
            || !self.unpruned.is_empty()
            || !self.first.is_empty()
            || state.backups.schedules.iter().any(BackupSchedule::needs_since)
            || due(&state.backups, now).next().is_some()
            || tasks::open(state).next().is_some()
    }

    /// Records the runs that have ended, and starts those that are due. After an error the next round tries again.
    pub(crate) fn round(&mut self, leader: &dyn AnyNode, servers: &Servers, now: u64) -> Result<(), Failed> {
        let (state, mut runs) = (leader.state()?, std::mem::take(&mut self.runs));
        runs.retain_mut(|run| self.follow(leader, &state, run, now));
        self.runs = runs;
        // This state has the outcomes, so their schedules are no longer due.
        let state = leader.state()?;
        for (id, order) in tasks::open(&state) {
            if !self
                .runs
                .iter()
                .any(|run| matches!(&run.stage, Stage::Task(known) if known == id))
            {
                self.add(order, state.tasks[id].node, Stage::Task(id.clone()));
            }
        }
        if state.shutdown.is_some() {
            return Ok(());
        }
        self.start_due(leader, servers, &state, now)?;
        self.blocked_since = None;
        if state.backups.schedules.iter().any(BackupSchedule::needs_since) {
            return leader.commit(Command::Backups(BackupCommand::Since(now)));
        }
        self.find_late(&state.backups, now)
            .map_or(Ok(()), |late| leader.commit(late))
    }

    /// Returns false once nothing is left to do for a run.
    fn follow(&mut self, leader: &dyn AnyNode, state: &State, run: &mut Run, now: u64) -> bool {
        let is_wanted = active(state, &run.order.job).is_some();
        let outcome = match &mut run.stage {
            Stage::Process(process) if !is_wanted || process.input.is_none() => {
                process.input = None;
                return process.take_outcome().is_none();
            }
            // Only the scheduler cancels such a task. Otherwise a schedule that is set again at once would inherit the cancellation.
            Stage::Task(id) if !is_wanted => {
                // If this fails, the task stays open, and the next round finds it again.
                leader.commit(tasks::step(id, now, TaskStep::Cancel)).ok();
                return false;
            }
            Stage::Ended(_) if !is_wanted => return false,
            Stage::Process(process) => process.take_outcome(),
            Stage::Task(id) => {
                let Some(task) = state.tasks.get(id) else {
                    return false;
                };
                (run.node, run.order.time) = (task.node, task.order.time);
                tasks::outcome(task)
            }
            Stage::Ended(outcome) => Some(outcome.clone()),
        };
        if let Some(outcome) = outcome {
            run.stage = Stage::Ended(outcome.clone());
            return matches!(
                self.record(leader, &run.order, outcome, now),
                Err(Failed::Other(_))
            );
        }
        if now.saturating_sub(run.order.time) > LONG_SECONDS && !std::mem::replace(&mut run.is_reported, true)
        {
            let BackupJob { name, location, .. } = &run.order.job;
            leader.report(
                name,
                format!("the backup of {name} to {location} has run for a day, and others may wait"),
            );
        }
        true
    }

    fn record(
        &mut self,
        leader: &dyn AnyNode,
        order: &BackupOrder,
        outcome: Outcome,
        now: u64,
    ) -> Result<(), Failed> {
        let BackupJob { name, location, .. } = &order.job;
        let commit = |time, error| {
            let (job, run) = (order.job.clone(), BackupRun { time, error });
            leader.commit(Command::Backups(BackupCommand::Ran { job, run }))
        };
        match outcome {
            // A prune is no backup.
            Ok(_) if order.prune => {}
            Ok(Tended { forgotten, unpruned }) => {
                commit(order.time, None)?;
                if forgotten > 0 {
                    let text = format!(
                        "the schedule of {name} has deleted {forgotten} of its old backups in {location}"
                    );
                    leader.report(name, text);
                }
                if unpruned {
                    self.unpruned
                        .entry(location.clone())
                        .or_insert((order.job.clone(), now));
                }
            }
            Err(why) => {
                commit(
                    now,
                    Some(why[..why.floor_char_boundary(BACKUP_ERROR_BYTES_MAX)].into()),
                )?;
                leader.report(
                    name,
                    format!("the scheduled backup of {name} to {location} has failed: {why}"),
                );
            }
        }
        Ok(())
    }

    fn start_due(
        &mut self,
        leader: &dyn AnyNode,
        servers: &Servers,
        state: &State,
        now: u64,
    ) -> Result<(), Failed> {
        let frequent = state
            .backups
            .schedules
            .iter()
            .filter(|one| period_seconds(one) < HOUR);
        self.frequent = frequent
            .filter_map(|one| Some((one.job.clone(), owner(state, &one.job)?)))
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
                && active(state, &job).map_or(Ok(true), |schedule| {
                    self.start(leader, servers, state, (schedule, true), now)
                })?
            {
                self.unpruned.remove(&location);
            }
        }
        for schedule @ BackupSchedule { job, .. } in waiting {
            if !self
                .orders()
                .any(|order| order.prune && order.job.location == job.location)
            {
                self.start(leader, servers, state, (schedule, false), now)?;
            }
        }
        Ok(())
    }

    /// The owner of a frequent schedule keeps one place free of other runs, which may take hours.
    fn has_place(&self, node: NodeId, job: &BackupJob) -> bool {
        let is_rare = |job: &BackupJob| !self.frequent.contains_key(job);
        let rare = self.runs_on(node).filter(|run| is_rare(&run.order.job)).count();
        self.runs_on(node).count() < RUNS_MAX
            && !(is_rare(job) && rare + 1 == RUNS_MAX && self.frequent.values().any(|owner| *owner == node))
    }

    /// The owner if that answers, and otherwise the least busy server. `None` while the run has to wait.
    fn choose(&self, servers: &Servers, state: &State, owner: Option<NodeId>) -> Option<NodeId> {
        let Servers::Cluster(silences) = servers else {
            return Some(NodeId::LOCAL);
        };
        let silence = owner.and_then(|owner| silences.get(&owner));
        if silence.is_some_and(|silence| (SILENCE_MAX..FAILOVER_TIMEOUT).contains(silence)) {
            return None;
        }
        let answering = silences.iter().filter(|(_, silence)| **silence < SILENCE_MAX);
        answering.map(|(node, _)| *node).min_by_key(|&node| {
            let is_vacating = state.nodes.get(&node).is_some_and(|node| node.is_vacating());
            (Some(node) != owner, is_vacating, self.runs_on(node).count())
        })
    }

    /// Starts a backup or a prune. Returns false if it has to wait.
    fn start(
        &mut self,
        leader: &dyn AnyNode,
        servers: &Servers,
        state: &State,
        (schedule, prune): (&BackupSchedule, bool),
        now: u64,
    ) -> Result<bool, Failed> {
        let node = self.choose(servers, state, owner(state, &schedule.job).filter(|_| !prune));
        let Some(node) = node.filter(|node| self.has_place(*node, &schedule.job)) else {
            return Ok(false);
        };
        let order = BackupOrder {
            job: schedule.job.clone(),
            time: now,
            prune,
        };
        let stage = if let Servers::Alone(environment) = servers {
            match Process::start(schedule, prune, environment) {
                Ok(process) => Stage::Process(process),
                Err(why) => Stage::Ended(Err(format!("its process cannot be started: {why}"))),
            }
        } else {
            let (id, submit) = tasks::submit(state, schedule, &order, node);
            match leader.commit(submit) {
                Ok(()) => Stage::Task(id),
                Err(why @ Failed::Other(_))
                    if now.abs_diff(*self.blocked_since.get_or_insert(now)) < SUBMIT_SECONDS =>
                {
                    return Err(why);
                }
                Err(why) => Stage::Ended(Err(format!("its task cannot be submitted: {why}"))),
            }
        };
        self.add(order, node, stage);
        Ok(true)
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
