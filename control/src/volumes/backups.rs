//! The part that nodes have in backups: they keep repositories and schedules, and start the runs that are due.
//!
//! A run is a process, `unibody backup scheduled`. It reads its schedule as one line from its standard input, and stops
//! when that input ends. So it ends with the node's process, and with its leadership.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::{ChildStdin, Output, Stdio};
use std::thread::JoinHandle;

use serde_json::{Value, json};
use unibody_client::backups::{BackupRequest, BackupSettings, NewBackupSchedule};
use unibody_client::child;
use unibody_state::{
    BACKUP_ERROR_BYTES_MAX, BackupCommand, BackupJob, BackupRun, BackupSchedule, Backups, Command,
};

use crate::program::PROGRAM;
use crate::volumes::{Failed, Site};

/// How long a schedule waits after a failure, seconds.
const RETRY_SECONDS: u64 = 1800;
/// A run that takes so long is reported, since all others wait for it. Seconds.
const LONG_SECONDS: u64 = 24 * 3600;
/// Most schedules that `status` names.
const WARNINGS_MAX: usize = 10;

/// Carries out a request, and returns its answer.
pub(crate) fn perform(site: &dyn Site, request: BackupRequest) -> Result<Value, Failed> {
    let backups = &site.state()?.backups;
    let command = match request {
        BackupRequest::Settings => {
            let repositories = backups.repositories.iter();
            return Ok(json!(BackupSettings {
                repositories: repositories.map(|known| known.location.clone()).collect(),
                schedules: backups.schedules.clone(),
            }));
        }
        BackupRequest::Secrets(location) => return Ok(json!(backups.repository(&location)?)),
        BackupRequest::Connect(repository) => BackupCommand::Connect(repository),
        BackupRequest::Disconnect(location) => BackupCommand::Disconnect(location),
        BackupRequest::Schedule(NewBackupSchedule { job, keep }) => BackupCommand::Schedule { job, keep },
    };
    site.commit(Command::Backups(command)).map(|()| Value::Null)
}

/// The schedule that has waited longest among those that are due.
fn due(backups: &Backups, now: u64) -> Option<&BackupSchedule> {
    let is_due = |schedule: &&BackupSchedule| {
        let periods = schedule.keep.periods();
        let shortest = periods.iter().find(|(_, count)| *count > 0);
        match (&schedule.last, shortest) {
            (Some(last), _) if last.error.is_some() => now.abs_diff(last.time) >= RETRY_SECONDS,
            (Some(last), Some((period, _))) => period.number(last.time) != period.number(now),
            _ => true,
        }
    };
    let due = backups.schedules.iter().filter(is_due);
    due.min_by_key(|schedule| schedule.last.as_ref().map(|last| last.time))
}

/// What `status` says about schedules that have no backup of their last period.
pub(crate) fn warnings(backups: &Backups, now: u64) -> Vec<String> {
    let warning = |schedule: &BackupSchedule| {
        let what = match &schedule.last {
            None => "has not finished its first run yet".into(),
            Some(BackupRun { error: Some(why), .. }) => format!("has failed: {why}"),
            Some(last) if schedule.is_overdue(now) => format!(
                "is overdue: its last run began {} hours ago. Another run may hang, or a clock is wrong",
                now.saturating_sub(last.time) / 3600
            ),
            Some(_) => return None,
        };
        let BackupJob { name, location, .. } = &schedule.job;
        Some(format!("the scheduled backup of {name} to {location} {what}"))
    };
    let mut schedules: Vec<_> = backups.schedules.iter().collect();
    schedules.sort_by_key(|schedule| schedule.last.is_none());
    let mut all: Vec<_> = schedules.into_iter().filter_map(warning).collect();
    if all.len() > WARNINGS_MAX {
        let more = all.drain(WARNINGS_MAX..).count();
        all.push(format!(
            "{more} more scheduled backups are behind: see `unibody backup schedule`"
        ));
    }
    all
}

struct Running {
    job: BackupJob,
    began: u64,
    is_reported: bool,
    /// Closing it stops the process.
    input: Option<ChildStdin>,
    output: JoinHandle<io::Result<Output>>,
}

/// The scheduled runs of a node: at most one at a time.
#[derive(Default)]
pub(crate) struct Runs {
    /// The variables of the environment by which a run finds this node.
    pub(crate) node: Vec<(&'static str, OsString)>,
    running: Option<Running>,
    /// An outcome that is not committed yet.
    ended: Option<BackupCommand>,
}

impl Runs {
    pub(crate) fn new(node: Vec<(&'static str, OsString)>) -> Self {
        Runs {
            node,
            ..Runs::default()
        }
    }

    /// Whether [`Runs::step`] has anything to do. This costs no request to a node.
    pub(crate) fn have_work(&self, backups: &Backups, leads: bool, now: u64) -> bool {
        self.running.is_some() || self.ended.is_some() || leads && due(backups, now).is_some()
    }

    /// Follows the present run, or starts the next one. It does not wait for a run.
    pub(crate) fn step(&mut self, site: &dyn Site, leads: bool, now: u64) {
        if let Some(running) = self.running.take_if(|running| running.output.is_finished()) {
            let error = match running.output.join() {
                Ok(Ok(output)) => child::error_of(&output),
                _ => Some("its process was lost".into()),
            };
            // The next leader repeats a run that was stopped.
            if running.input.is_some() || error.is_none() {
                self.end(site, running.job, error, (running.began, now));
            }
        }
        if let Some(running) = &mut self.running {
            let is_wanted = |schedule: &BackupSchedule| schedule.job == running.job;
            if !leads || (site.state()).is_ok_and(|state| !state.backups.schedules.iter().any(is_wanted)) {
                running.input = None;
            }
            if now > running.began + LONG_SECONDS && !std::mem::replace(&mut running.is_reported, true) {
                let BackupJob { name, location, .. } = &running.job;
                let text = format!("the backup of {name} to {location} has run for a day, and others wait");
                site.report(name, text);
            }
        } else if let Some(command) = &self.ended {
            if let Ok(()) | Err(Failed::Refused(_)) = site.commit(Command::Backups(command.clone())) {
                self.ended = None;
            }
        } else if leads
            && let Some(program) = PROGRAM.get()
            && let Ok(state) = site.state()
            && let Some(schedule) = due(&state.backups, now)
            && let Err(error) = self.start(program, schedule, now)
        {
            let error = format!("its process cannot be started: {error}");
            self.end(site, schedule.job.clone(), Some(error), (now, now));
        }
    }

    fn start(&mut self, program: &Path, schedule: &BackupSchedule, now: u64) -> io::Result<()> {
        if self.node.is_empty() {
            return Err(io::Error::other("start the node with --control"));
        }
        let mut command = child::command(program);
        command.args(["backup", "scheduled"]).envs(self.node.clone());
        let mut child = command.stdout(Stdio::null()).spawn()?;
        let mut input = child.stdin.take().expect("the input is piped");
        // If the process has ended already, its output says why.
        writeln!(input, "{}", json!(schedule)).ok();
        let thread = std::thread::Builder::new().name("backup".into());
        self.running = Some(Running {
            job: schedule.job.clone(),
            began: now,
            is_reported: false,
            input: Some(input),
            output: thread.spawn(move || child.wait_with_output())?,
        });
        Ok(())
    }

    fn end(&mut self, site: &dyn Site, job: BackupJob, mut error: Option<String>, (began, now): (u64, u64)) {
        if let Some(error) = &mut error {
            let BackupJob { name, location, .. } = &job;
            site.report(
                name,
                format!("the scheduled backup of {name} to {location} has failed: {error}"),
            );
            error.truncate(error.floor_char_boundary(BACKUP_ERROR_BYTES_MAX));
        }
        let time = if error.is_some() { now } else { began };
        let run = BackupRun { time, error };
        self.ended = Some(BackupCommand::Ran { job, run });
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// 2026-12-28, a Monday, at midnight.
    const MONDAY: u64 = 1_798_416_000;

    /// So many schedules that keep one weekly backup, and have this last run.
    fn backups(count: usize, daily: u16, last: Value) -> Backups {
        let schedule = json!({
            "job": { "name": "v", "vm": false, "location": "/nas" },
            "keep": { "daily": daily, "weekly": 1 },
            "last": last,
        });
        serde_json::from_value(json!({ "schedules": vec![schedule; count] })).unwrap()
    }

    #[test]
    fn a_schedule_that_fails_or_misses_a_period_is_named() {
        let warned = |count: usize, error: Option<&str>, now| {
            warnings(&backups(count, 1, json!({ "time": MONDAY, "error": error })), now)
        };
        assert!(warned(1, None, MONDAY + 2 * 86_400 - 1).is_empty());
        assert!(warned(1, None, MONDAY + 2 * 86_400)[0].contains("overdue: its last run began 48 hours ago"));
        let failed = warned(WARNINGS_MAX + 2, Some("no room"), MONDAY);
        assert_eq!(failed[0], "the scheduled backup of v to /nas has failed: no room");
        assert!(failed[WARNINGS_MAX].starts_with("2 more"));
    }

    #[test]
    fn a_schedule_runs_once_in_its_shortest_period_and_again_after_a_failure() {
        let is_due = |daily: u16, last: Option<(u64, bool)>, now| {
            let last =
                last.map(|(time, has_failed)| json!({ "time": time, "error": has_failed.then_some("") }));
            due(&backups(1, daily, last.unwrap_or_default()), now).is_some()
        };
        assert!(is_due(0, None, MONDAY));
        assert!(is_due(0, Some((MONDAY - 1, false)), MONDAY));
        assert!(!is_due(0, Some((MONDAY, false)), MONDAY + 7 * 86_400 - 1));
        assert!(!is_due(1, Some((MONDAY, false)), MONDAY + 86_399));
        assert!(is_due(1, Some((MONDAY, false)), MONDAY + 86_400));
        assert!(!is_due(1, Some((MONDAY, true)), MONDAY + RETRY_SECONDS - 1));
        assert!(is_due(1, Some((MONDAY, true)), MONDAY + RETRY_SECONDS));
    }
}
