//! A run of a schedule: makes a backup, verifies a sample, forgets those that the schedule no longer keeps, and frees their space.

use std::hash::{BuildHasher, RandomState};

use anyhow::{Context, Result};
use unibody_client::Target;
use unibody_client::ancestry::Tree;
use unibody_client::backups::{MADE, Tended};
use unibody_client::calendar::{Calendar, Period};
use unibody_state::{BackupJob, BackupSchedule};

use super::access::open_known;
use super::lost::keep_last_copies;
use super::manifest::Manifest;
use super::repository::{Backup, Repository};
use super::store::{Occasion, Stored, store};
use super::tracking;
use super::verify::{read_back, verify};
use crate::caller::Caller;

/// A schedule prunes at most once in this period. A prune reads the directories of all backups, and holds up all other runs.
const PRUNES: Period = Period::Seconds(3600);
/// The first run of a day reads this percentage of the new backup, and of an older one.
const SAMPLE_PERCENT: u8 = 1;

/// Returns the backup, and what was done to the older ones.
pub fn run_scheduled(job: &BackupJob, target: &Target, caller: &Caller) -> Result<(Stored, Tended)> {
    caller.needs_cleanup();
    let repository = open_known(target, &job.location, caller)?;
    let stored = store(target, &repository, job, (Occasion::Schedule, false), caller)?;
    // The operator may have asked for more backups meanwhile, or the VM may have become a standby.
    let schedules = target.backup_settings()?.schedules;
    let tended = match schedules.iter().find(|now| now.job == *job && !now.paused) {
        Some(schedule) => tend(target, &repository, schedule, &stored.backup, caller)?,
        None => Tended::default(),
    };
    Ok((stored, tended))
}

/// Frees the space that runs of schedules have left, unless another program still uses the repository.
pub fn prune_scheduled(location: &str, target: &Target, caller: &Caller) -> Result<()> {
    caller.needs_cleanup();
    sure_time(target)?;
    let pruned = open_known(target, location, caller).and_then(|repository| repository.prune());
    pruned.map(drop).with_context(not_freed)
}

/// A wrong clock would take young backups for old ones, and the locks of running programs for abandoned ones.
fn sure_time(target: &Target) -> Result<u64> {
    let time = target.sure_time().with_context(not_freed)?;
    time.context("the clock of the node is in doubt: see `unibody status`")
        .with_context(not_freed)
}

fn not_freed() -> String {
    format!("{MADE} old ones keep their space")
}

/// Verifies and forgets the schedule's backups.
fn tend(
    target: &Target,
    repository: &Repository,
    schedule: &BackupSchedule,
    new: &Backup,
    caller: &Caller,
) -> Result<Tended> {
    let BackupJob { name, vm, .. } = &schedule.job;
    let site = tracking::site(target, Some(name)).with_context(not_freed)?;
    let catalog = tracking::catalog(repository, &site, name).with_context(not_freed)?;
    let listed = catalog.listed.iter().find(|one| one.id == new.id);
    // The name may have gone to another VM since the run began.
    let Some(subject) = site
        .named(name, *vm)
        .filter(|own| listed.is_some_and(|new| new.ancestry.subject == own.id))
    else {
        return Ok(Tended::default());
    };
    let tree = Tree::of(&catalog.listed, &subject.id);
    let own = tree.own(&site, subject, listed, &tracking::fresh(&site));
    let backups = Vec::from_iter(
        tree.expiring(&own, &site)
            .into_iter()
            .map(|one| catalog.backup(one)),
    );
    let times: Vec<_> = backups.iter().map(|backup| backup.label.time).collect();
    let calendar = Calendar::new(&schedule.when).with_context(not_freed)?;
    let judged = backups
        .iter()
        .zip(calendar.kept(&times, schedule.keep, schedule.since));
    // The new backup stays, whatever the clocks have said.
    let mut kept = Vec::from_iter(judged.map(|(backup, is_kept)| is_kept || backup.id == new.id));
    // With a clock in doubt all backups stay, and are still checked.
    let now = sure_time(target);
    for (kept, &[time, next]) in kept.iter_mut().zip(times.array_windows()) {
        *kept |= now
            .as_ref()
            .ok()
            .is_none_or(|&now| calendar.is_promised((time, next), schedule.keep, now));
    }
    let others = (backups.iter().zip(&kept)).filter(|(backup, is_kept)| **is_kept && backup.id != new.id);
    let others = Vec::from_iter(others.map(|(backup, _)| (*backup).clone()));
    let check = |backups: &[Backup], percent| {
        let _lock = repository.lock_to_read()?;
        verify(repository, (backups, Vec::new()), percent, caller)
    };
    // Damage that a sample has found has left the index. So no data need be read to see which backups still lack it.
    if schedule.has_failed() && !others.is_empty() {
        check(&others, 0).with_context(|| {
            format!(
                "{MADE} older ones are damaged: save what you need of them, and run `unibody backup delete`"
            )
        })?;
    }
    read_back(repository, &backups, new, &mut kept, caller)
        .context("the server has not kept the backup before, so no older one is forgotten")?;
    if times.len() == 1 || is_first_of(Period::Day, &calendar, &times) {
        let random = RandomState::new();
        let other = others.iter().min_by_key(|backup| random.hash_one(&backup.id));
        let sample = Vec::from_iter([new].into_iter().chain(other).cloned());
        // The new backup may share the damage, so this run is repeated.
        check(&sample, SAMPLE_PERCENT).context("a sample of the repository has failed its check")?;
    }
    now?;
    let forgotten = forget(repository, &backups, kept).with_context(not_freed)?;
    let prunes = match schedule.when.every {
        Some(_) => is_first_of(PRUNES, &calendar, &times),
        None => forgotten > 0,
    };
    let unpruned = prunes && repository.prune().with_context(not_freed)?.is_some();
    Ok(Tended { forgotten, unpruned })
}

/// Forgets the backups that are not kept, unless one is the last with data that a later one lacks. Returns their number.
fn forget(repository: &Repository, backups: &[&Backup], mut kept: Vec<bool>) -> Result<usize> {
    if kept.contains(&false) && backups.iter().any(|backup| backup.label.lost_bytes > 0) {
        let index = repository.index()?;
        let lacks = backups.iter().map(|backup| match backup.label.lost_bytes {
            0 => Ok(Vec::new()),
            _ => Ok(Manifest::read(&index, &index.top_files(backup)?)?.lost()),
        });
        keep_last_copies(&lacks.collect::<Result<Vec<_>>>()?, &mut kept);
    }
    let old = Vec::from_iter(
        backups
            .iter()
            .zip(kept)
            .filter_map(|(backup, is_kept)| (!is_kept).then_some(*backup)),
    );
    repository.forget(&old).map(|()| old.len())
}

/// Whether the last backup follows one of another period.
fn is_first_of(period: Period, calendar: &Calendar, times: &[u64]) -> bool {
    matches!(*times, [.., before, new] if calendar.number(period, before) != calendar.number(period, new))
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
        let pruning = (0..times.len()).filter(|&run| is_first_of(PRUNES, &calendar, &times[..=run]));
        assert_eq!(Vec::from_iter(pruning), [12, 24]);
    }
}
