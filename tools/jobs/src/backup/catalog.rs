//! Lists the backups of a repository with their ancestry. For those of older versions that takes a look at their files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;

use anyhow::Result;
use rayon::prelude::*;
use unibody_client::ancestry::{Listed, complete, subject_of};
use unibody_vmm_adapter::VmSpec;

use super::manifest::{DEFINITION, Manifest};
use super::repository::{Backup, Index, READERS, Repository};

/// The backups of a repository, oldest first, in the form of this crate and in that of the rules.
#[derive(Debug)]
pub struct Catalog {
    /// Each has an ancestry.
    pub backups: Vec<Backup>,
    /// The same backups.
    pub listed: Vec<Listed>,
    /// Their positions, by identity.
    positions: BTreeMap<String, usize>,
}

impl Catalog {
    /// Takes the list that a node has sent.
    pub fn of(backups: Vec<Backup>) -> Self {
        let listed = backups.iter().zip(0..).map(|(one, order)| Listed {
            order,
            ..one.listed()
        });
        let mut listed = Vec::from_iter(listed);
        if backups.iter().any(|one| one.label.ancestry.is_none()) {
            complete(&mut listed);
        }
        Catalog::joined(backups, listed)
    }

    fn joined(mut backups: Vec<Backup>, listed: Vec<Listed>) -> Self {
        for (backup, listed) in backups.iter_mut().zip(&listed) {
            backup.label.ancestry = Some(listed.ancestry.clone());
        }
        let positions = listed.iter().map(|one| one.id.clone()).zip(0..).collect();
        Catalog {
            backups,
            listed,
            positions,
        }
    }

    /// One of its backups in the other form.
    pub(super) fn backup(&self, listed: &Listed) -> &Backup {
        &self.backups[self.positions[&listed.id]]
    }
}

impl Backup {
    fn listed(&self) -> Listed {
        Listed {
            id: self.id.clone(),
            name: self.label.name.clone(),
            vm: self.label.vm,
            time: self.label.time,
            site: self.label.site.clone(),
            scheduled: self.label.scheduled,
            handed_over: self.label.handed_over,
            taken_over: self.label.taken_over,
            order: self.order.try_into().unwrap_or(i64::MAX),
            ancestry: self.label.ancestry.clone().unwrap_or_default(),
            key: None,
        }
    }
}

/// See [`Listed::key`].
fn key(index: &Index, backup: &Backup) -> Result<(String, u64)> {
    let (files, label) = (index.top_files(backup)?, &backup.label);
    let definition = label.vm.then(|| index.read(&files, DEFINITION)).transpose()?;
    let spec = definition.map(|text| anyhow::Ok(VmSpec::parse_unplaced(&String::from_utf8(text)?)?));
    let uuid = spec.transpose()?.and_then(|spec| spec.machine.uuid);
    let number = Manifest::read(index, &files)?.disks[0].source.volume;
    Ok((subject_of(&label.name, label.vm, uuid.as_deref(), number), number))
}

impl Repository {
    /// Converts backups, and reads the keys of the wanted ones that have no ancestry. Damage leaves a key unknown.
    fn with_keys(
        &self,
        backups: &[Backup],
        is_wanted: impl Fn(&Backup) -> bool + Sync,
    ) -> Result<Vec<Listed>> {
        let lacks = |backup: &Backup| backup.label.ancestry.is_none() && is_wanted(backup);
        if !backups.iter().any(lacks) {
            return Ok(backups.iter().map(Backup::listed).collect());
        }
        let index = self.index().ok();
        let listed = |backup: &Backup| Listed {
            key: (index.as_ref().filter(|_| lacks(backup))).and_then(|index| key(index, backup).ok()),
            ..backup.listed()
        };
        let pool = rayon::ThreadPoolBuilder::new().num_threads(READERS).build()?;
        let all = pool.install(|| backups.par_iter().map(listed).collect());
        self.check_reachable().map(|()| all)
    }

    /// Lists all backups. With a name and the subject that it has here, the ancestry of older versions' backups is exact only for
    /// those that have to do with these.
    pub(super) fn catalog(&self, about: Option<(&str, Option<&str>)>) -> Result<Catalog> {
        let backups = self.backups()?;
        let names = about.map(|(name, subject)| {
            let known = (backups.iter())
                .filter_map(|one| Some((&*one.label.name, &*one.label.ancestry.as_ref()?.subject)));
            let subjects = known
                .clone()
                .filter(|(other, _)| *other == name)
                .map(|(_, subject)| subject);
            let subjects = BTreeSet::from_iter(subjects.chain(subject));
            let others = known.filter(|(_, subject)| subjects.contains(subject));
            BTreeSet::from_iter(others.map(|(other, _)| other).chain([name]))
        });
        let is_wanted = |one: &Backup| {
            names
                .as_ref()
                .is_none_or(|names| names.contains(&*one.label.name))
        };
        let mut listed = self.with_keys(&backups, is_wanted)?;
        complete(&mut listed);
        Ok(Catalog::joined(backups, listed))
    }

    /// Adds new backups to a listing, and removes forgotten ones. The file of a backup never changes, so only new ones are read.
    pub(super) fn update_listing(&self, known: &[Listed]) -> Result<Vec<Listed>> {
        let (known, (keep, kept)) = (
            BTreeMap::from_iter(known.iter().map(|one| (&*one.id, one))),
            mpsc::channel(),
        );
        let new = self.backups_where(|id| {
            let old = known.get(id.to_hex().as_str()).copied();
            old.inspect(|old| _ = keep.send(*old));
            old.is_none()
        })?;
        let mut all = self.with_keys(&new, |one| one.label.vm)?;
        all.extend(kept.try_iter().cloned());
        all.sort_by(|a, b| (a.order, &a.id).cmp(&(b.order, &b.id)));
        complete(&mut all);
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use unibody_state::BackupRepository;

    use super::*;
    use crate::{Caller, Event};

    #[test]
    fn known_backups_are_not_read_and_forgotten_ones_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let secrets = BackupRepository {
            location: dir.path().to_str().unwrap().into(),
            password: "secret".into(),
            access: BTreeMap::new(),
        };
        let caller = Caller::new(Arc::default(), |event| {
            assert!(!matches!(event, Event::Warning(_)))
        });
        let repository = Repository::open(&secrets, true, &caller).unwrap().unwrap();
        let known = [("a", 3), ("b", 2), ("c", 1)].map(|(digit, order)| Listed {
            id: digit.repeat(64),
            order,
            ..Listed::default()
        });
        let files = dir.path().join("snapshots");
        std::fs::create_dir_all(&files).unwrap();
        for one in &known[..2] {
            std::fs::write(files.join(&one.id), "reading this gives a warning").unwrap();
        }
        let listing = repository.update_listing(&known).unwrap();
        assert_eq!(Vec::from_iter(listing.iter().map(|one| one.order)), [2, 3]);
    }
}
