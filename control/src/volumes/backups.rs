//! The part that nodes have in backups: they keep repositories and schedules, and start the runs that are due.
//!
//! * `scheduler`: starts the runs and records their outcomes; `tasks`, `process`: the two forms of a run
//! * `copies`: reports VMs and volumes that are, or may be, in use at two sites

pub(crate) mod copies;
mod process;
mod scheduler;
mod tasks;
#[cfg(test)]
mod tests;

pub(crate) use scheduler::{SILENCE_MAX, Scheduler, Servers};
use serde_json::{Value, json};
use unibody_client::ancestry::Site;
use unibody_client::backups::{BackupRequest, BackupSettings, MADE, NewBackupSchedule, SureTime, Tended};
use unibody_client::calendar::{Calendar, Period};
use unibody_state::{
    BackupCommand, BackupJob, BackupRule, BackupRun, BackupSchedule, Backups, Command, Refused,
};

use crate::volumes::{AnyNode, Failed};

/// How long a schedule waits after a failure, seconds, unless its interval is shorter.
const RETRY_SECONDS: u64 = 1800;
/// A run that takes so long is reported, and a prune waits no longer for a pause. Seconds.
const LONG_SECONDS: u64 = 24 * 3600;
/// Recorded as the error of a schedule whose first run still waits or runs. The text is part of the control state's format.
const FIRST_IS_LATE: &str = "its first run has not finished in time";
/// Most schedules that `status` names.
const WARNINGS_MAX: usize = 10;

/// How a run has ended.
type Outcome = Result<Tended, String>;

/// Carries out a request, and returns its answer.
pub(crate) fn perform(any_node: &dyn AnyNode, request: BackupRequest) -> Result<Value, Failed> {
    let state = any_node.state()?;
    let backups = &state.backups;
    let command = match request {
        BackupRequest::Settings => {
            let repositories = backups.repositories.iter();
            return Ok(json!(BackupSettings {
                repositories: repositories.map(|known| known.location.clone()).collect(),
                schedules: backups.schedules.clone(),
                rules: backups.rules.clone(),
            }));
        }
        BackupRequest::Time => {
            let time = any_node.time(&state).sure();
            return Ok(json!(SureTime { time }));
        }
        BackupRequest::Site(name) => {
            let is_wanted = |one: &str| name.as_ref().is_none_or(|name| name == one);
            return Ok(json!(Site::of(&state, is_wanted)));
        }
        BackupRequest::Track(track) => BackupCommand::Track(track),
        BackupRequest::Secrets(location) => return Ok(json!(backups.repository(&location)?)),
        BackupRequest::Connect(repository) => BackupCommand::Connect(repository),
        BackupRequest::Disconnect(location) => BackupCommand::Disconnect(location),
        BackupRequest::Schedule(NewBackupSchedule { job, keep, when }) => {
            BackupCommand::Schedule { job, keep, when }
        }
        BackupRequest::Rule(rule) => BackupCommand::Rule(rule),
    };
    if let BackupCommand::Schedule { keep, when, .. } | BackupCommand::Rule(BackupRule { keep, when, .. }) =
        &command
    {
        when.check(*keep)?;
        Calendar::new(when).map_err(|why| Refused::Invalid(why.to_string()))?;
    }
    any_node.commit(Command::Backups(command)).map(|()| Value::Null)
}

/// How many of a schedule's periods have begun since a time. Backups go on if this node lacks their time zone.
fn periods_since(BackupSchedule { keep, when, .. }: &BackupSchedule, time: u64, now: u64) -> i64 {
    let calendar = Calendar::new(when).unwrap_or_else(|_| Calendar::in_utc(when));
    let period = Period::of_runs(*keep, when);
    calendar.number(period, now) - calendar.number(period, time)
}

/// A schedule stays due while it runs.
fn is_due(schedule: &BackupSchedule, now: u64) -> bool {
    let retry = RETRY_SECONDS.min(schedule.when.every.map_or(u64::MAX, u64::from));
    let is_other_period = |time| periods_since(schedule, time, now) != 0;
    match &schedule.last {
        _ if schedule.paused => false,
        Some(last) if last.error.as_deref() == Some(FIRST_IS_LATE) => true,
        Some(last) if last.error.as_ref().is_some_and(|why| !why.contains(MADE)) => {
            now.abs_diff(last.time) >= retry
        }
        Some(last) => is_other_period(last.time),
        None if schedule.needs_since() => false,
        None => schedule.when.at.is_none() || schedule.since.is_some_and(is_other_period),
    }
}

fn due(backups: &Backups, now: u64) -> impl Iterator<Item = &BackupSchedule> {
    backups
        .schedules
        .iter()
        .filter(move |schedule| is_due(schedule, now))
}

/// Whether a whole period has passed in which no run has begun or failed.
pub(crate) fn is_overdue(schedule: &BackupSchedule, now: u64) -> bool {
    let last = schedule.last.as_ref();
    last.is_some_and(|last| periods_since(schedule, last.time, now) > 1)
}

fn ago(seconds: u64) -> String {
    match seconds / 60 {
        minutes @ ..120 => format!("{minutes} min ago"),
        minutes => format!("{} hours ago", minutes / 60),
    }
}

/// What `status` says about schedules that have no backup of their last period.
pub(crate) fn warnings(backups: &Backups, now: u64) -> Vec<String> {
    let warning = |schedule: &BackupSchedule| {
        let what = match &schedule.last {
            None if is_due(schedule, now) => "has not finished its first run yet".into(),
            Some(BackupRun { error: Some(why), .. }) if why == FIRST_IS_LATE => format!("is overdue: {why}"),
            Some(BackupRun { error: Some(why), .. }) => format!("has failed: {why}"),
            Some(last) if is_overdue(schedule, now) => format!(
                "is overdue: its last run began {}. Runs on its node are too slow or hang, or a clock is wrong",
                ago(now.saturating_sub(last.time))
            ),
            _ => format!(
                "may run at the wrong time: {}",
                Calendar::new(&schedule.when).err()?
            ),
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
