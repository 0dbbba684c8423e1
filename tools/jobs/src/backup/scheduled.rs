//! A run of a schedule: makes a backup, forgets those that the schedule no longer keeps, and frees their space.

use anyhow::{Context, Result};
use unibody_client::Target;
use unibody_client::ancestry::Tree;
use unibody_client::calendar::{Calendar, Period};
use unibody_state::{BackupJob, BackupSchedule};

use super::access::open_known;
use super::repository::{Backup, Repository};
use super::store::{Occasion, Stored, store};
use super::tracking;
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
        Some(schedule) => forget_old(target, &repository, schedule, &stored.backup).context(NOT_FREED)?,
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
fn forget_old(
    target: &Target,
    repository: &Repository,
    schedule: &BackupSchedule,
    new: &Backup,
) -> Result<bool> {
    let BackupJob { name, vm, .. } = &schedule.job;
    let site = tracking::site(target, Some(name))?;
    let catalog = tracking::catalog(repository, &site, name)?;
    let listed = catalog.listed.iter().find(|one| one.id == new.id);
    // The name may have gone to another VM since the run began.
    let Some(subject) = site
        .named(name, *vm)
        .filter(|own| listed.is_some_and(|new| new.ancestry.subject == own.id))
    else {
        return Ok(false);
    };
    let tree = Tree::of(&catalog.listed, &subject.id);
    let own = tree.own(&site, subject, listed, &tracking::fresh(&site));
    let backups = Vec::from_iter(
        tree.expiring(&own, &site)
            .into_iter()
            .map(|one| catalog.backup(one)),
    );
    let times: Vec<_> = backups.iter().map(|backup| backup.label.time).collect();
    let calendar = Calendar::new(&schedule.when)?;
    let judged = backups
        .iter()
        .zip(calendar.kept(&times, schedule.keep, schedule.since));
    let old: Vec<_> = judged
        .filter(|(backup, is_kept)| !is_kept && backup.id != new.id)
        .map(|(backup, _)| *backup)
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
