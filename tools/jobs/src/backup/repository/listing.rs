//! The listing that standbys poll. The file of a backup never changes, so only new ones are read.

use std::collections::BTreeMap;
use std::sync::Mutex;

use anyhow::Result;
use unibody_client::standby::Listed;

use super::{Backup, Repository, guard};

impl Backup {
    pub(in crate::backup) fn listed(&self) -> Listed {
        Listed {
            id: self.id.clone(),
            name: self.label.name.clone(),
            vm: self.label.vm,
            time: self.label.time,
            site: self.label.site.clone(),
            taken_over: self.label.taken_over,
            order: self.order.try_into().unwrap_or(i64::MAX),
        }
    }
}

impl Repository {
    /// Adds new backups to a listing, and removes forgotten ones. Returns it oldest first.
    pub(in crate::backup) fn update_listing(&self, known: &[Listed]) -> Result<Vec<Listed>> {
        let (known, kept) = (
            BTreeMap::from_iter(known.iter().map(|one| (&*one.id, one))),
            Mutex::new(Vec::new()),
        );
        let new = self.backups_where(|id| {
            let old = known.get(id.to_hex().as_str()).copied();
            guard(&kept).extend(old.cloned());
            old.is_none()
        })?;
        let mut all = Vec::from_iter(new.iter().map(Backup::listed));
        all.append(&mut guard(&kept));
        all.sort_by(|a, b| (a.order, &a.id).cmp(&(b.order, &b.id)));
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
