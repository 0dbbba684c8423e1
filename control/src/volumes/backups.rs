//! The part that nodes have in backups: they keep repositories and schedules, and start the runs that are due.
//!
//! * `dispatch`: the leader gives runs to nodes; `runs`: a node accepts them; `processes`: it carries them out

mod dispatch;
mod processes;
mod runs;
#[cfg(test)]
mod tests;

pub(crate) use dispatch::{Dispatcher, NoAnswer, Nodes};
pub(crate) use processes::Processes;
pub(crate) use runs::{Answer, Runs};
use serde_json::{Value, json};
use unibody_client::backups::{BackupRequest, BackupSettings, NewBackupSchedule};
use unibody_state::{BackupCommand, BackupJob, BackupRun, BackupSchedule, Backups, Command};

use crate::volumes::{Failed, Site};

/// How long a schedule waits after a failure, seconds.
const RETRY_SECONDS: u64 = 1800;
/// A run that takes so long is reported, and a prune waits no longer for a pause. Seconds.
const LONG_SECONDS: u64 = 24 * 3600;
/// Recorded as the error of a schedule whose first run still waits or runs.
const FIRST_IS_LATE: &str = "its first run has not finished in time";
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

/// The schedules that are due. They stay so while they run.
fn due(backups: &Backups, now: u64) -> impl Iterator<Item = &BackupSchedule> {
    let is_due = move |schedule: &&BackupSchedule| {
        let periods = schedule.keep.periods();
        let shortest = periods.iter().find(|(_, count)| *count > 0);
        match (&schedule.last, shortest) {
            (Some(last), _) if last.error.as_deref() == Some(FIRST_IS_LATE) => true,
            (Some(last), _) if last.error.is_some() => now.abs_diff(last.time) >= RETRY_SECONDS,
            (Some(last), Some((period, _))) => period.number(last.time) != period.number(now),
            _ => true,
        }
    };
    backups.schedules.iter().filter(is_due)
}

/// What `status` says about schedules that have no backup of their last period.
pub(crate) fn warnings(backups: &Backups, now: u64) -> Vec<String> {
    let warning = |schedule: &BackupSchedule| {
        let what = match &schedule.last {
            None => "has not finished its first run yet".into(),
            Some(BackupRun { error: Some(why), .. }) if why == FIRST_IS_LATE => format!("is overdue: {why}"),
            Some(BackupRun { error: Some(why), .. }) => format!("has failed: {why}"),
            Some(last) if schedule.is_overdue(now) => format!(
                "is overdue: its last run began {} hours ago. Runs on its node are too slow or hang, or a clock is wrong",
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
