//! Markers record failovers. One repeats the backup that was started, as the first of the new branch, and so takes no space.

use anyhow::{Context, Result};
use rustic_core::FileType;
use rustic_core::repofile::SnapshotFile;
use unibody_client::ancestry::{Listed, Tree};
use unibody_state::Ancestry;

use super::cipher::hash;
use super::{ORDER, Repository, SITE, TAG, TAKEN_OVER, tags};

impl Repository {
    /// Writes a marker that follows all of `tree`.
    pub(in crate::backup) fn mark(
        &self,
        (started, tree): (&Listed, &Tree<'_>),
        site: &str,
        ancestry: &Ancestry,
    ) -> Result<()> {
        let _lock = self.lock()?;
        let sealed = self.backend.read(FileType::Snapshot, &started.id.parse()?)?;
        let snapshot = self.cipher.open_json::<SnapshotFile>(&sealed)?;
        let mut snapshot = snapshot.context("the backup is damaged")?;
        let order = tree
            .0
            .iter()
            .fold(started.order, |order, one| order.max(one.order));
        let (site, order) = (
            format!("{SITE}{site}"),
            format!("{ORDER}{}", order.saturating_add(1)),
        );
        snapshot.tags = Default::default();
        let common = [TAG, "vm", TAKEN_OVER, &site, &order].map(str::to_owned);
        for tag in common.into_iter().chain(tags::write(ancestry)) {
            snapshot.tags.add(tag);
        }
        if let Some(summary) = &mut snapshot.summary {
            summary.data_added_packed = 0;
        }
        let sealed = self.cipher.seal_json(&snapshot)?;
        self.backend.write(FileType::Snapshot, &hash(&sealed), &sealed)
    }

    /// Writes the marker of a forced failover. Returns whether the repository shows the branch now: it may have forgotten the backup.
    pub(in crate::backup) fn announce(&self, all: &[Listed], site: &str, branch: &Ancestry) -> Result<bool> {
        let tree = Tree::of(all, &branch.subject);
        match tree.line(branch).pop() {
            Some(last) if last.ancestry.at.branch == branch.at.branch => Ok(true),
            Some(last) if Some(&last.ancestry.at) == branch.past.last() => {
                let mut first = branch.clone();
                first.at.count = 0;
                self.mark((last, &tree), site, &first).map(|()| true)
            }
            _ => Ok(false),
        }
    }
}
