//! The repositories of backups with their secrets, and the schedules that write to them. Since format 12.
//!
//! * Every schedule names a known repository. A VM or volume has at most one schedule for each repository.
//! * A schedule names its VM or volume, and outlives it. Its runs then fail, so that the operator hears of it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{
    Applied, FORMAT_WITH_SNAPSHOTS, Refused, Schedule, State, check_limit, check_range, is_default, is_name,
};

/// The beginning of the names of the snapshots of runs. A backup is needed most when disks are full, so these are taken at
/// any fill, and get a minute to be opened. The run ends if a guest needs their space.
pub const BACKUP_PREFIX: &str = "backup-";

const REPOSITORIES_MAX: usize = 64;
const SCHEDULES_MAX: usize = 10_000;
const LOCATION_BYTES_MAX: usize = 1024;
/// Limit on all secrets of a repository together.
const SECRET_BYTES_MAX: usize = 32 << 10;
/// Limit on [`BackupRun::error`], bytes.
pub const BACKUP_ERROR_BYTES_MAX: usize = 400;

/// A repository, and what opens it. `Debug` shows only the location.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRepository {
    /// Where it is, as restic writes that.
    pub location: String,
    /// Its password.
    pub password: String,
    /// What its server asks for: `AWS_ACCESS_KEY_ID` and the like, `ssh-key`, `known-hosts`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: BTreeMap<String, String>,
}

impl fmt::Debug for BackupRepository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BackupRepository({})", self.location)
    }
}

/// What is backed up, and where to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupJob {
    /// The VM or volume.
    pub name: String,
    /// It is a VM.
    pub vm: bool,
    /// The location of the repository.
    pub location: String,
}

/// A run of a schedule that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRun {
    /// When it began, or if it has failed, when it did that. Seconds since 1970.
    pub time: u64,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: Option<String>,
}

/// A schedule of backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSchedule {
    /// What it backs up.
    pub job: BackupJob,
    /// How many backups it keeps. It runs once in the shortest period that has any.
    pub keep: Schedule,
    /// Its last run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last: Option<BackupRun>,
}

/// All that the control state knows about backups. The backups themselves are listed in their repositories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Backups {
    /// The repositories.
    pub repositories: Vec<BackupRepository>,
    /// The schedules.
    pub schedules: Vec<BackupSchedule>,
}

/// A change of [`Backups`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum BackupCommand {
    /// Adds a repository, or replaces its secrets.
    Connect(BackupRepository),
    /// Removes the repository at this location, with its secrets and schedules.
    Disconnect(String),
    /// Sets a schedule. One that keeps nothing is removed.
    Schedule {
        /// What it backs up.
        job: BackupJob,
        /// How many backups it keeps.
        keep: Schedule,
    },
    /// Records the end of a run. Ignored if its schedule is gone.
    Ran {
        /// What was backed up.
        job: BackupJob,
        /// The outcome.
        run: BackupRun,
    },
}

impl BackupRepository {
    fn check(&self) -> Result<(), Refused> {
        let access = self.access.iter().map(|(key, value)| key.len() + value.len() + 1);
        check_range(
            "the length of a repository's location",
            self.location.len(),
            1..=LOCATION_BYTES_MAX,
        )?;
        check_range(
            "the length of a repository's password and keys",
            self.password.len() + access.sum::<usize>(),
            1..=SECRET_BYTES_MAX,
        )?;
        match self.password.is_empty() || self.location.contains(char::is_control) {
            true => Err(Refused::Invalid(
                "a repository needs a password, and a location without control characters".into(),
            )),
            false => Ok(()),
        }
    }
}

impl Backups {
    /// The repository at a location.
    ///
    /// # Errors
    /// If it is not known.
    pub fn repository(&self, location: &str) -> Result<&BackupRepository, Refused> {
        let found = self.repositories.iter().find(|known| known.location == location);
        found.ok_or_else(|| {
            Refused::Conflict(format!(
                "the repository {location} is not known: see `unibody backup schedule`"
            ))
        })
    }
}

impl State {
    pub(super) fn apply_backups(&mut self, command: &BackupCommand) -> Result<Applied, Refused> {
        let position = |job: &BackupJob| self.backups.schedules.iter().position(|known| known.job == *job);
        match command {
            BackupCommand::Connect(repository) => {
                repository.check()?;
                let is_other = |known: &BackupRepository| known.location != repository.location;
                let others = self.backups.repositories.iter().filter(|known| is_other(known));
                check_limit(others.count(), REPOSITORIES_MAX, "repositories of backups")?;
                let repositories = &mut Arc::make_mut(&mut self.backups).repositories;
                repositories.retain(is_other);
                repositories.push(repository.clone());
            }
            BackupCommand::Disconnect(location) => {
                self.backups.repository(location)?;
                let backups = Arc::make_mut(&mut self.backups);
                backups.repositories.retain(|known| known.location != *location);
                backups.schedules.retain(|known| known.job.location != *location);
            }
            BackupCommand::Schedule { job, keep } if is_default(keep) => {
                let schedules = &mut Arc::make_mut(&mut self.backups).schedules;
                schedules.retain(|known| known.job != *job);
            }
            BackupCommand::Schedule { job, keep } => {
                self.backups.repository(&job.location)?;
                match job.vm {
                    true if !self.vms.contains_key(&job.name) => return Err(Refused::NoVm(job.name.clone())),
                    false if !is_name(&job.name) || !self.volumes.contains_key(&job.name) => {
                        return Err(Refused::NoVolume(job.name.clone()));
                    }
                    _ => {}
                }
                if let Some(at) = position(job) {
                    Arc::make_mut(&mut self.backups).schedules[at].keep = *keep;
                    return Ok(Applied::Done);
                }
                check_limit(
                    self.backups.schedules.len(),
                    SCHEDULES_MAX,
                    "schedules of backups",
                )?;
                Arc::make_mut(&mut self.backups).schedules.push(BackupSchedule {
                    job: job.clone(),
                    keep: *keep,
                    last: None,
                });
            }
            BackupCommand::Ran { job, run } => {
                let len = run.error.as_ref().map_or(0, String::len);
                check_range("the length of an error", len, 0..=BACKUP_ERROR_BYTES_MAX)?;
                if let Some(at) = position(job) {
                    Arc::make_mut(&mut self.backups).schedules[at].last = Some(run.clone());
                }
            }
        }
        Ok(Applied::Done)
    }

    /// Checks the invariants of backups.
    pub(super) fn check_backups(&self) -> Result<(), String> {
        let backups = &*self.backups;
        let is_valid = |schedule: &BackupSchedule| {
            is_name(&schedule.job.name)
                && !is_default(&schedule.keep)
                && backups.repository(&schedule.job.location).is_ok()
        };
        let is_valid = (self.format >= FORMAT_WITH_SNAPSHOTS || is_default(backups))
            && backups.repositories.iter().all(|known| known.check().is_ok())
            && backups.schedules.iter().all(is_valid);
        is_valid
            .then_some(())
            .ok_or_else(|| "a repository or a schedule of backups is impossible".into())
    }
}

impl BackupSchedule {
    /// Whether its last run has failed.
    pub fn has_failed(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.error.is_some())
    }

    /// Whether a whole period has passed in which no run has begun or failed.
    pub fn is_overdue(&self, now: u64) -> bool {
        let periods = self.keep.periods();
        let shortest = periods.iter().find(|(_, count)| *count > 0);
        let both = self.last.as_ref().zip(shortest);
        both.is_some_and(|(last, (period, _))| period.number(now) > period.number(last.time) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::fixtures::Fixture;

    #[test]
    fn a_schedule_needs_its_repository_and_goes_with_it() {
        let mut state = Fixture::new().state;
        let connect = Command::Backups(BackupCommand::Connect(BackupRepository {
            location: "/nas".into(),
            password: "sesame".into(),
            access: BTreeMap::from([("ssh-key".into(), "sesame".into())]),
        }));
        assert!(!format!("{connect:?}").contains("sesame"));
        let schedule = |name: &str, vm| {
            let (name, location) = (name.to_owned(), "/nas".to_owned());
            Command::Backups(BackupCommand::Schedule {
                job: BackupJob { name, vm, location },
                keep: Schedule {
                    daily: 7,
                    ..Schedule::default()
                },
            })
        };
        state.apply(&schedule("v", false)).unwrap_err();
        for command in [&connect, &schedule("v", false), &connect, &schedule("v", false)] {
            state.apply(command).unwrap();
        }
        state.apply(&schedule("v", true)).unwrap_err();
        state.apply(&schedule("nothing", false)).unwrap_err();
        let backups = &state.backups;
        assert_eq!((backups.repositories.len(), backups.schedules.len()), (1, 1));
        state.check().unwrap();
        let disconnect = Command::Backups(BackupCommand::Disconnect("/nas".into()));
        state.apply(&disconnect).unwrap();
        assert!(!serde_json::to_string(&state).unwrap().contains("backups"));
    }
}
