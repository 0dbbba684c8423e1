//! Carries out the runs that a node has accepted, and commits their outcomes.
//!
//! A run is a process, `unibody backup scheduled`. It reads its schedule as one line from its standard input, and stops
//! when that input ends. So it ends with the node's process.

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
};

use super::LONG_SECONDS;
use super::runs::Runs;
use crate::program::PROGRAM;
use crate::volumes::{Failed, Site};

struct Running {
    began: Instant,
    is_reported: bool,
    /// Closing it stops the process.
    input: Option<ChildStdin>,
    output: JoinHandle<io::Result<Output>>,
}

enum Stage {
    Running(Running),
    /// What is still to be committed, and whether a prune was left out.
    Ended(Option<BackupRun>, bool),
}

fn failed(site: &dyn Site, order: &BackupOrder, after: Duration, mut error: String) -> Stage {
    let BackupJob { name, location, .. } = &order.job;
    site.report(
        name,
        format!("the scheduled backup of {name} to {location} has failed: {error}"),
    );
    error.truncate(error.floor_char_boundary(BACKUP_ERROR_BYTES_MAX));
    let (time, error) = (order.time.saturating_add(after.as_secs()), Some(error));
    Stage::Ended(Some(BackupRun { time, error }), false)
}

impl Running {
    fn follow(mut self, site: &dyn Site, order: &BackupOrder, is_wanted: bool) -> Stage {
        let age = self.began.elapsed();
        if !self.output.is_finished() {
            if !is_wanted {
                self.input = None;
            }
            if age.as_secs() > LONG_SECONDS && !std::mem::replace(&mut self.is_reported, true) {
                let BackupJob { name, location, .. } = &order.job;
                site.report(
                    name,
                    format!("the backup of {name} to {location} has run for a day, and others may wait"),
                );
            }
            return Stage::Running(self);
        }
        let (error, is_unpruned) = match self.output.join() {
            Ok(Ok(output)) => (
                child::error_of(&output),
                output.stdout.trim_ascii() == UNPRUNED.as_bytes(),
            ),
            _ => (Some("its process was lost".into()), false),
        };
        match error {
            Some(error) if self.input.is_some() => failed(site, order, age, error),
            None if !order.prune => Stage::Ended(
                Some(BackupRun {
                    time: order.time,
                    error: None,
                }),
                is_unpruned,
            ),
            // A prune is no backup, and a run that was stopped is still due.
            _ => Stage::Ended(None, false),
        }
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

    /// Starts, stops and follows processes. It does not wait for one. A node by itself needs no lease.
    pub(crate) fn step(&mut self, site: &dyn Site, needs_lease: bool) {
        // In this order, the state is not older than an order.
        let orders = self.runs.orders();
        let Ok(state) = site.state() else { return };
        for order in orders {
            let wanted = self.wanted(&state.backups, &order, needs_lease);
            let stage = match (self.stages.remove(&order.job), wanted) {
                (Some(Stage::Running(running)), _) => running.follow(site, &order, wanted.is_some()),
                (Some(ended @ Stage::Ended(..)), Some(_)) => ended,
                (None, Some(schedule)) => match self.start(schedule, order.prune) {
                    Ok(running) => Stage::Running(running),
                    Err(why) => failed(
                        site,
                        &order,
                        Duration::ZERO,
                        format!("its process cannot be started: {why}"),
                    ),
                },
                // Without a lease, an old outcome could replace that of another node's run.
                (_, None) => Stage::Ended(None, false),
            };
            let commit = |run: &BackupRun| {
                let (job, run) = (order.job.clone(), run.clone());
                matches!(
                    site.commit(Command::Backups(BackupCommand::Ran { job, run })),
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

    fn start(&self, schedule: &BackupSchedule, only_prunes: bool) -> io::Result<Running> {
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
        Ok(Running {
            began: Instant::now(),
            is_reported: false,
            input: Some(input),
            output: thread.spawn(move || child.wait_with_output())?,
        })
    }
}
