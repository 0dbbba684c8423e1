//! Checks that backups are complete, and reads a percentage of their pieces.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use anyhow::{Result, bail};
use unibody_client::text::size;

use super::Verified;
use super::manifest::{DEFINITION, Manifest};
use super::repository::{Backup, Repository};
use crate::caller::Caller;

/// Damage that it finds leaves the index, so that the next run stores that data again. `unlisted` are the damaged files
/// of backups that would have been among these.
pub(super) fn verify(
    repository: &Repository,
    (backups, unlisted): (&[Backup], Vec<String>),
    percent: u8,
    caller: &Caller,
) -> Result<Verified> {
    verify_since(repository, (backups, unlisted), None, percent, caller)
}

/// Where a server may lose what it has acknowledged, old backups must not expire in favour of the `new` one. So this keeps the
/// backup before that, and reads back what it has added. `kept` has an entry for each of the `backups`, the oldest first.
pub(super) fn read_back(
    repository: &Repository,
    backups: &[&Backup],
    new: &Backup,
    kept: &mut [bool],
    caller: &Caller,
) -> Result<()> {
    let mut earlier = backups
        .iter()
        .zip(kept)
        .rev()
        .filter(|(backup, _)| backup.id != new.id);
    let Some((&last, is_kept)) = earlier.next().filter(|_| !repository.flushes()) else {
        return Ok(());
    };
    *is_kept = true;
    let (_lock, before) = (
        repository.lock_to_read()?,
        earlier.next().map(|(backup, _)| *backup),
    );
    verify_since(
        repository,
        (std::slice::from_ref(last), Vec::new()),
        before,
        100,
        caller,
    )
    .map(drop)
}

/// [`verify`] without the pieces that the backup `since` has too.
fn verify_since(
    repository: &Repository,
    (backups, unlisted): (&[Backup], Vec<String>),
    since: Option<&Backup>,
    percent: u8,
    caller: &Caller,
) -> Result<Verified> {
    let (index, random) = (repository.checked_index(false)?, RandomState::new());
    // For each content that was read: what is wrong with it.
    let (mut known, mut read) = (BTreeMap::new(), 0);
    if let Some(files) = since.and_then(|backup| index.files(backup).ok()) {
        known.extend(
            files
                .paths()
                .filter_map(|path| Some((files.fingerprint(path).ok()?, None))),
        );
    }
    let mut damaged: Vec<_> = unlisted
        .iter()
        .map(|file| format!("{file} is damaged: remove it"))
        .collect();
    for (backup, number) in backups.iter().zip(0..) {
        caller.warn_if((backup.label.lost_bytes > 0).then(|| {
            let (name, lost) = (&backup.label.name, size(backup.label.lost_bytes));
            format!(
                "{name}@{} is incomplete: it lacks {lost} that could not be read when it was made",
                backup.short_id()
            )
        }));
        let mut check = || {
            let files = index.files(backup)?;
            // All is read even after an error, since only damage that is found can be healed.
            let mut outcome =
                Manifest::read(&index, &files).and_then(|manifest| manifest.check(&index, &files));
            let mut paths: Vec<_> = files.paths().filter(|path| path.contains('/')).collect();
            // The same order for all backups, so that their samples overlap.
            paths.sort_by_cached_key(|path| random.hash_one(path));
            paths.truncate((paths.len() * usize::from(percent)).div_ceil(100));
            if files.size(DEFINITION).is_some() {
                outcome = outcome.and(index.read(&files, DEFINITION).map(drop));
            }
            for (path, done) in paths.iter().zip(0..) {
                caller.check()?;
                let error = known.entry(files.fingerprint(path)?).or_insert_with(|| {
                    let bytes = index
                        .read(&files, path)
                        .inspect(|bytes| read += bytes.len() as u64);
                    bytes.err().map(|error| format!("{error:#}"))
                });
                if let Some(error) = error {
                    index.check_reachable()?;
                    outcome = outcome.and(Err(anyhow::Error::msg(error.clone())));
                }
                caller.progress(
                    "verify",
                    number * 1000 + done * 1000 / paths.len() as u64,
                    backups.len() as u64 * 1000,
                );
            }
            outcome
        };
        if let Err(error) = check() {
            index.check_reachable()?;
            damaged.push(format!("{}@{}: {error:#}", backup.label.name, backup.short_id()));
        }
    }
    caller.end_stage();
    if !damaged.is_empty() {
        let next = match repository.disown_damage(&index) {
            Ok(()) => {
                "The next `unibody backup create` stores again what is lost and still in a volume".into()
            }
            Err(why) => format!(
                "The damage cannot be recorded, so new backups may share it ({why:#}): verify where the repository can be written"
            ),
        };
        bail!(
            "{} of {} backups can not be restored whole. {next}. `unibody backup restore --salvage` saves what is intact.\n{}",
            damaged.len(),
            backups.len() + unlisted.len(),
            damaged.join("\n")
        );
    }
    Ok(Verified {
        backups: backups.len(),
        read,
    })
}
