//! A run of a schedule: makes a backup, forgets those that the schedule no longer keeps, and frees their space.

use anyhow::{Context, Result};
use unibody_client::Target;
use unibody_client::calendar::{Calendar, Period};
use unibody_state::{BackupJob, BackupSchedule};

use super::access::open_known;
use super::repository::{Backup, Repository};
use super::store::{Occasion, Stored, store};
use crate::caller::Caller;

const NOT_FREED: &str = "the backup was made, but old ones keep their space";
/// A schedule prunes at most once in this period. A prune reads the directories of all backups, and holds up all other runs.
const PRUNES: Period = Period::Seconds(3600);

/// Returns the backup, and whether [`prune_scheduled`] is needed because another program uses the repository.
pub fn run_scheduled(job: &BackupJob, target: &Target, caller: &Caller) -> Result<(Stored, bool)> {
    caller.needs_cleanup();
    let repository = open_known(target, &job.location, caller)?;
    let stored = store(target, &repository, job, (Occasion::Schedule, false), caller)?;
    // The operator may have asked for more backups meanwhile, or the VM may have become a standby.
    let schedules = target.backup_settings()?.schedules;
    let is_unpruned = match schedules.iter().find(|now| now.job == *job && !now.paused) {
        Some(schedule) => forget_old(&repository, schedule, &stored.backup).context(NOT_FREED)?,
        None => false,
    };
    Ok((stored, is_unpruned))
}

/// Frees the space that runs of schedules have left, unless another program still uses the repository.
pub fn prune_scheduled(location: &str, target: &Target, caller: &Caller) -> Result<()> {
    caller.needs_cleanup();
    let pruned = open_known(target, location, caller).and_then(|repository| repository.prune());
    pruned.map(drop).context(NOT_FREED)
}

/// Never forgets the new backup, whatever the clocks have said. Returns whether a prune had to be left out.
fn forget_old(repository: &Repository, schedule: &BackupSchedule, new: &Backup) -> Result<bool> {
    let (mut backups, job) = (repository.backups()?, &schedule.job);
    backups.retain(|Backup { label, .. }| label.scheduled && (&label.name, label.vm) == (&job.name, job.vm));
    backups.retain(|backup| backup.label.is_from(&new.label.site));
    let times: Vec<_> = backups.iter().map(|backup| backup.label.time).collect();
    let calendar = Calendar::new(&schedule.when)?;
    let judged = backups
        .iter()
        .zip(calendar.kept(&times, schedule.keep, schedule.since));
    let old: Vec<_> = judged
        .filter(|(backup, is_kept)| !is_kept && backup.id != new.id)
        .map(|(backup, _)| backup)
        .collect();
    if !old.is_empty() {
        repository.forget(&old)?;
    }
    let prunes = match schedule.when.every {
        Some(_) => is_first_of_period(&calendar, &times),
        None => !old.is_empty(),
    };
    Ok(prunes && repository.prune()?.is_some())
}

/// Whether the last backup follows one of another period of [`PRUNES`].
fn is_first_of_period(calendar: &Calendar, times: &[u64]) -> bool {
    matches!(*times, [.., before, new] if calendar.number(PRUNES, before) != calendar.number(PRUNES, new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_runs_prune_once_an_hour() {
        let (calendar, times) = (
            Calendar::in_utc(&Default::default()),
            Vec::from_iter((0..7500).step_by(300)),
        );
        let pruning = (0..times.len()).filter(|&run| is_first_of_period(&calendar, &times[..=run]));
        assert_eq!(Vec::from_iter(pruning), [12, 24]);
    }
}
