//! The repositories of backups with their secrets, and the schedules that write to them. Since format 12.
//!
//! * Every schedule names a known repository. A VM or volume has at most one schedule for each repository.
//! * A schedule names its VM or volume, and outlives it unless it is inherited. Its runs then fail, so that the operator hears of it.
//! * `policy`: when a schedule runs, and what it keeps; `rules`: schedules for all VMs; `ancestry`: what a backup continues

mod ancestry;
mod policy;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use ancestry::{ANCESTRY_ID_DIGITS, Ancestry, BRANCHES_MAX, Findings, Place, Track, Tracking};
pub use policy::{Retention, Timing};
pub use rules::BackupRule;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    Applied, FORMAT_WITH_BACKUP_RULES, FORMAT_WITH_SAFE_DEFAULTS, FORMAT_WITH_SNAPSHOTS, Refused, State,
    check_limit, check_range, is_default, is_name,
};

/// The beginning of the names of the snapshots of runs. A backup is needed most when disks are full, so these are taken at
/// any fill, and get a minute to be opened. The run ends if a guest needs their space.
pub const BACKUP_PREFIX: &str = "backup-";

/// Whether a snapshot has the whole name that a run gives it. A user's may begin in the same way.
pub fn is_of_backup(snapshot: &str) -> bool {
    let is_hex = |text: &str, digits| text.len() == digits && text.bytes().all(|c| c.is_ascii_hexdigit());
    let parts = snapshot
        .strip_prefix(BACKUP_PREFIX)
        .map(|rest| Vec::from_iter(rest.split('-')));
    matches!(parts.as_deref(), Some(&[repository, "vm" | "volume", run]) if is_hex(repository, 8) && is_hex(run, 16))
}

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
    /// Which backups it keeps.
    pub keep: Retention,
    /// When it runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub when: Timing,
    /// Its last run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last: Option<BackupRun>,
    /// When it was created, if it was inherited or had a time of day before its first run. Seconds since 1970.
    #[serde(default, skip_serializing_if = "is_default")]
    pub since: Option<u64>,
    /// It comes from the repository's rule for all VMs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub inherited: bool,
    /// It does not run, because its VM is a standby.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paused: bool,
}

/// All that the control state knows about backups. The backups themselves are listed in their repositories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Backups {
    /// The repositories.
    pub repositories: Vec<BackupRepository>,
    /// The schedules.
    pub schedules: Vec<BackupSchedule>,
    /// The rules for all VMs.
    #[serde(skip_serializing_if = "is_default")]
    pub rules: Vec<BackupRule>,
}

/// A change of [`Backups`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum BackupCommand {
    /// Adds a repository, or replaces its secrets.
    Connect(BackupRepository),
    /// Removes the repository at this location, with its secrets and schedules.
    Disconnect(String),
    /// Sets a schedule. One that keeps nothing is removed. Its VM then inherits the repository's rule again, or becomes an exception
    /// to the rule if it has had no schedule of its own.
    Schedule {
        /// What it backs up.
        job: BackupJob,
        /// Which backups it keeps.
        keep: Retention,
        /// When it runs.
        #[serde(default, skip_serializing_if = "is_default")]
        when: Timing,
    },
    /// Sets the rule of a repository. One that keeps nothing is removed.
    Rule(BackupRule),
    /// Gives the present time to each schedule that [needs it](BackupSchedule::needs_since).
    Since(u64),
    /// Records the end of a run. Ignored if its schedule is gone or paused.
    Ran {
        /// What was backed up.
        job: BackupJob,
        /// The outcome.
        run: BackupRun,
    },
    /// Changes the ancestry of a VM or volume.
    Track(Box<Track>),
}

/// The oldest format that has such a schedule.
pub(crate) fn format_of(keep: Retention, when: &Timing) -> u32 {
    match keep.last == 0 && keep.monthly == 0 && when.is_empty() {
        true => FORMAT_WITH_SNAPSHOTS,
        false => FORMAT_WITH_BACKUP_RULES,
    }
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
    pub(crate) fn apply_backups(&mut self, command: &BackupCommand) -> Result<Applied, Refused> {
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
                backups.rules.retain(|known| known.location != *location);
            }
            BackupCommand::Rule(rule) => self.set_backup_rule(rule)?,
            BackupCommand::Track(track) => self.track(track)?,
            BackupCommand::Since(time) => {
                let schedules = Arc::make_mut(&mut self.backups).schedules.iter_mut();
                for schedule in schedules.filter(|schedule| schedule.needs_since()) {
                    schedule.since = Some(*time);
                }
            }
            BackupCommand::Schedule { job, keep, when } if keep.is_empty() && when.is_empty() => {
                let own = position(job).map(|at| &self.backups.schedules[at]);
                let own = own.filter(|own| self.format >= FORMAT_WITH_SAFE_DEFAULTS && !own.inherited);
                own.map_or(Ok(()), |own| self.check_may_inherit(own))?;
                let inherits_again = own.is_some();
                let backups = Arc::make_mut(&mut self.backups);
                backups.schedules.retain(|known| known.job != *job);
                let rule = backups
                    .rules
                    .iter_mut()
                    .find(|rule| rule.location == job.location);
                if inherits_again {
                    self.apply_backup_rules();
                } else if let Some(rule) = rule.filter(|_| job.vm && self.vms.contains_key(&job.name)) {
                    rule.except.insert(job.name.clone());
                }
            }
            BackupCommand::Schedule { job, keep, when } => {
                when.check(*keep)?;
                self.backups.repository(&job.location)?;
                match job.vm {
                    true if !self.vms.contains_key(&job.name) => return Err(Refused::NoVm(job.name.clone())),
                    false if !is_name(&job.name) || !self.volumes.contains_key(&job.name) => {
                        return Err(Refused::NoVolume(job.name.clone()));
                    }
                    _ => {}
                }
                if let Some(at) = position(job) {
                    let known = &mut Arc::make_mut(&mut self.backups).schedules[at];
                    (known.keep, known.when, known.inherited) = (*keep, when.clone(), false);
                    return Ok(Applied::Done);
                }
                check_limit(
                    self.backups
                        .schedules
                        .iter()
                        .filter(|known| !known.inherited)
                        .count(),
                    SCHEDULES_MAX,
                    "schedules of backups",
                )?;
                Arc::make_mut(&mut self.backups).schedules.push(BackupSchedule {
                    job: job.clone(),
                    keep: *keep,
                    when: when.clone(),
                    last: None,
                    since: None,
                    inherited: false,
                    paused: job.vm && self.standbys.contains_key(&job.name),
                });
            }
            BackupCommand::Ran { job, run } => {
                let len = run.error.as_ref().map_or(0, String::len);
                check_range("the length of an error", len, 0..=BACKUP_ERROR_BYTES_MAX)?;
                if let Some(at) = position(job).filter(|&at| !self.backups.schedules[at].paused) {
                    Arc::make_mut(&mut self.backups).schedules[at].last = Some(run.clone());
                }
            }
        }
        Ok(Applied::Done)
    }

    /// A VM or volume has another name. It inherits the schedules of a deleted one with that name, unless it has its own for a
    /// repository.
    pub(crate) fn rename_schedules(&mut self, vm: bool, name: &str, to: &str) {
        let is_of =
            |schedule: &BackupSchedule, name: &str| schedule.job.vm == vm && schedule.job.name == name;
        let schedules = &mut Arc::make_mut(&mut self.backups).schedules;
        let own = schedules.iter().filter(|schedule| is_of(schedule, name));
        let own = Vec::from_iter(own.map(|schedule| schedule.job.location.clone()));
        schedules.retain(|schedule| !is_of(schedule, to) || !own.contains(&schedule.job.location));
        for schedule in schedules.iter_mut().filter(|schedule| is_of(schedule, name)) {
            schedule.job.name = to.into();
        }
    }

    /// Checks the invariants of backups.
    pub(crate) fn check_backups(&self) -> Result<(), String> {
        let backups = &*self.backups;
        let can_run = |location: &str, keep: Retention, when: &Timing| {
            backups.repository(location).is_ok()
                && !keep.is_empty()
                && when.check(keep).is_ok()
                && self.format >= format_of(keep, when)
        };
        let has_rule = |job: &BackupJob| {
            job.vm
                && self.vms.contains_key(&job.name)
                && backups.rules.iter().any(|rule| rule.location == job.location)
        };
        let is_valid = |one: &BackupSchedule| {
            is_name(&one.job.name)
                && can_run(&one.job.location, one.keep, &one.when)
                && (!one.inherited || has_rule(&one.job))
        };
        let is_valid = (self.format >= FORMAT_WITH_SNAPSHOTS || is_default(backups))
            && (self.format >= FORMAT_WITH_BACKUP_RULES || backups.rules.is_empty())
            && backups.repositories.iter().all(|known| known.check().is_ok())
            && backups
                .rules
                .iter()
                .all(|rule| can_run(&rule.location, rule.keep, &rule.when))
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

    /// Whether it still lacks [`BackupSchedule::since`]. The commands that make schedules carry no time.
    pub fn needs_since(&self) -> bool {
        (self.inherited || self.when.at.is_some()) && self.last.is_none() && self.since.is_none()
    }
}
