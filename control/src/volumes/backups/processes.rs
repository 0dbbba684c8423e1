//! Carries out the runs that a node has accepted, and commits their outcomes.
//!
//! In a cluster with format 21, a run is a task. Otherwise it is a process, `unibody backup scheduled`. That reads its schedule
//! as one line from its standard input, and stops when the input ends. So it ends with the node's process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write};
use std::process::{ChildStdin, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::json;
use unibody_client::backups::{BackupOrder, UNPRUNED};
use unibody_client::child;
use unibody_state::{
    BACKUP_ERROR_BYTES_MAX, BackupCommand, BackupJob, BackupRun, BackupSchedule, Backups, Command,
    FORMAT_WITH_BACKUP_RULES, NodeId, State,
};

use super::runs::Runs;
use super::{LONG_SECONDS, tasks};
use crate::program::PROGRAM;
use crate::volumes::{AnyNode, Failed};

/// How long the submission of a task is repeated. It is longer than an election.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(60);

struct Running {
    began: Instant,
    is_reported: bool,
    worker: Worker,
}

enum Worker {
    /// Its id.
    Task(String),
    Process {
        /// Closing it stops the process.
        input: Option<ChildStdin>,
        output: JoinHandle<io::Result<Output>>,
    },
}

enum Stage {
    /// Its task could not be submitted since then.
    Submitting(Instant),
    Running(Running),
    /// What is still to be committed, and whether a prune was left out.
    Ended(Option<BackupRun>, bool),
}

fn failed(any_node: &dyn AnyNode, order: &BackupOrder, after: Duration, mut error: String) -> Stage {
    let BackupJob { name, location, .. } = &order.job;
    any_node.report(
        name,
        format!("the scheduled backup of {name} to {location} has failed: {error}"),
    );
    error.truncate(error.floor_char_boundary(BACKUP_ERROR_BYTES_MAX));
    let (time, error) = (order.time.saturating_add(after.as_secs()), Some(error));
    Stage::Ended(Some(BackupRun { time, error }), false)
}

/// `time` is when the run began. A prune is no backup, so it is not recorded.
fn succeeded(order: &BackupOrder, time: u64, is_unpruned: bool) -> Stage {
    Stage::Ended(
        (!order.prune).then_some(BackupRun { time, error: None }),
        is_unpruned,
    )
}

/// Such a run is still due.
const STOPPED: Stage = Stage::Ended(None, false);

impl Running {
    fn follow(
        mut self,
        any_node: &dyn AnyNode,
        state: &State,
        order: &BackupOrder,
        is_wanted: bool,
    ) -> Stage {
        let age = self.began.elapsed();
        match self.worker {
            Worker::Task(ref id) => {
                let Some(task) = state.tasks.get(id) else {
                    return STOPPED;
                };
                match tasks::outcome(task) {
                    _ if !is_wanted => return STOPPED,
                    Some(Ok(is_unpruned)) => return succeeded(order, task.order.time, is_unpruned),
                    Some(Err(error)) => return failed(any_node, order, age, error),
                    None => {}
                }
            }
            Worker::Process { input, output } if output.is_finished() => {
                let outcome = match output.join() {
                    Ok(Ok(output)) => child::error_of(&output).map_or(Ok(output.stdout), Err),
                    _ => Err("its process was lost".into()),
                };
                return match outcome {
                    Ok(said) => succeeded(order, order.time, said.trim_ascii() == UNPRUNED.as_bytes()),
                    Err(error) if input.is_some() => failed(any_node, order, age, error),
                    Err(_) => STOPPED,
                };
            }
            Worker::Process { ref mut input, .. } => drop(input.take_if(|_| !is_wanted)),
        }
        if age.as_secs() > LONG_SECONDS && !std::mem::replace(&mut self.is_reported, true) {
            let BackupJob { name, location, .. } = &order.job;
            any_node.report(
                name,
                format!("the backup of {name} to {location} has run for a day, and others may wait"),
            );
        }
        Stage::Running(self)
    }
}

/// The processes of a node's runs.
pub(crate) struct Processes {
    /// The variables of the environment by which a run finds this node.
    pub(crate) node: Vec<(&'static str, OsString)>,
    runs: Runs,
    stages: BTreeMap<BackupJob, Stage>,
}

impl Processes {
    pub(crate) fn new(runs: Runs) -> Self {
        Processes {
            node: Vec::new(),
            runs,
            stages: BTreeMap::new(),
        }
    }

    /// Whether [`Processes::step`] has anything to do.
    pub(crate) fn have_work(&self) -> bool {
        !self.runs.orders().is_empty()
    }

    /// Starts, stops and follows runs. It does not wait for one. `member` is this node, if it is in a cluster.
    pub(crate) fn step(&mut self, any_node: &dyn AnyNode, member: Option<NodeId>) {
        // In this order, the state is not older than an order.
        let orders = self.runs.orders();
        let Ok(state) = any_node.state() else { return };
        for order in orders {
            let wanted = self.wanted(&state.backups, &order, member.is_some());
            let stage = match (self.stages.remove(&order.job), wanted) {
                (Some(Stage::Running(running)), _) => {
                    running.follow(any_node, &state, &order, wanted.is_some())
                }
                (Some(ended @ Stage::Ended(..)), Some(_)) => ended,
                (Some(Stage::Submitting(since)), Some(schedule)) => {
                    self.begin(any_node, &state, (&order, schedule), member, since)
                }
                (None, Some(schedule)) => {
                    self.begin(any_node, &state, (&order, schedule), member, Instant::now())
                }
                // Without a lease, an old outcome could replace that of another node's run.
                (_, None) => STOPPED,
            };
            let commit = |run: &BackupRun| {
                let (job, run) = (order.job.clone(), run.clone());
                matches!(
                    any_node.commit(Command::Backups(BackupCommand::Ran { job, run })),
                    Ok(()) | Err(Failed::Refused(_))
                )
            };
            if let Stage::Ended(run, is_unpruned) = &stage
                && run.as_ref().is_none_or(commit)
            {
                self.runs.end(&order.job, *is_unpruned);
            } else {
                self.stages.insert(order.job, stage);
            }
        }
    }

    /// The schedule of a run that may go on.
    pub(super) fn wanted<'a>(
        &self,
        backups: &'a Backups,
        order: &BackupOrder,
        needs_lease: bool,
    ) -> Option<&'a BackupSchedule> {
        let schedule = backups.schedules.iter().find(|one| one.job == order.job);
        schedule.filter(|_| !needs_lease || self.runs.has_lease(Instant::now()))
    }

    fn begin(
        &self,
        any_node: &dyn AnyNode,
        state: &State,
        (order, schedule): (&BackupOrder, &BackupSchedule),
        member: Option<NodeId>,
        began: Instant,
    ) -> Stage {
        let started = match member.filter(|_| state.format >= FORMAT_WITH_BACKUP_RULES) {
            Some(node) => {
                let (id, submit) = tasks::for_order(state, order, node);
                match submit.map_or(Ok(()), |command| any_node.commit(command)) {
                    Ok(()) => Ok(Worker::Task(id)),
                    // A repetition has no effect if it was committed.
                    Err(Failed::Other(_)) if began.elapsed() < SUBMIT_TIMEOUT => {
                        return Stage::Submitting(began);
                    }
                    Err(why) => Err(format!("its task cannot be submitted: {why}")),
                }
            }
            None => self
                .start(schedule, order.prune)
                .map_err(|why| format!("its process cannot be started: {why}")),
        };
        match started {
            Ok(worker) => Stage::Running(Running {
                began,
                is_reported: false,
                worker,
            }),
            Err(why) => failed(any_node, order, began.elapsed(), why),
        }
    }

    fn start(&self, schedule: &BackupSchedule, only_prunes: bool) -> io::Result<Worker> {
        if self.node.is_empty() {
            return Err(io::Error::other("start the node with --control"));
        }
        let mut command = child::command(PROGRAM.get().ok_or(io::ErrorKind::NotFound)?);
        command
            .args(["backup", "scheduled"])
            .args(only_prunes.then_some("--prune"));
        let mut child = command.envs(self.node.clone()).stdout(Stdio::piped()).spawn()?;
        let mut input = child.stdin.take().expect("the input is piped");
        // If the process has ended already, its output says why.
        writeln!(input, "{}", json!(schedule)).ok();
        let thread = std::thread::Builder::new().name("backup".into());
        Ok(Worker::Process {
            input: Some(input),
            output: thread.spawn(move || child.wait_with_output())?,
        })
    }
}
