//! Frees the space of data that no backup needs. All of this happens under the exclusive lock.

use std::collections::BTreeSet;
use std::sync::Once;

use anyhow::{Context, Result, bail, ensure};
use rustic_core::repofile::PackId;
use rustic_core::{FileType, LimitOption, PruneOptions};

use super::Repository;
use super::lock::{Attempt, Lock};
use super::mend::packs_in;
use crate::backup::storage::{PARTIAL, UPLOADS};

/// If `rustic_core` cannot read a tree, it returns the error, and its other threads that load trees panic. That would abort
/// the program. Nobody waits for these threads, so they are put to sleep instead.
fn survive_tree_loaders() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let is_loader = (panic.location()).is_some_and(|at| at.file().ends_with("src/blob/tree.rs"))
                && (panic.payload_as_str()).is_some_and(|text| text.contains("SendError"));
            if is_loader {
                loop {
                    std::thread::park();
                }
            }
            usual(panic);
        }));
    });
}

impl Repository {
    /// Frees space. If another program uses the repository, it does nothing, and returns who that is.
    pub(in crate::backup) fn prune(&self) -> Result<Option<String>> {
        let _lock = match Lock::attempt(&self.backend, &self.cipher, true)? {
            Attempt::Locked(lock) => lock,
            Attempt::Busy(other) => return Ok(Some(other)),
            Attempt::Unwritable(why) => {
                return Err(why.context("the repository can not be locked: if it is full, forget a backup"));
            }
        };
        let kinds = [FileType::Pack, FileType::Index, FileType::Snapshot].map(FileType::dirname);
        for kind in kinds.into_iter().chain([UPLOADS]) {
            for (name, _) in self.backend.storage.list(kind)? {
                if name.contains(PARTIAL) {
                    self.backend.storage.remove((kind, &name))?;
                }
            }
        }
        // These two calls hide damaged snapshot and index files from `rustic_core`.
        self.backups()?;
        self.index_files()?;
        for (name, size) in self.backend.storage.list(FileType::Snapshot.dirname())? {
            let file = format!("snapshots/{name}");
            ensure!(
                size == 0 || !self.damaged_files().contains(&file),
                "no space is freed while {file} is damaged, since its backup would lose its data: put a good copy in its place, or remove it"
            );
        }
        // Of data that is stored twice, the library keeps any copy.
        self.disown_damaged_duplicates(&self.adopt(false)?)?;
        survive_tree_loaders();
        if self.prune_once(false).is_ok() {
            return Ok(None);
        }
        // The repository is full or damaged.
        self.prune_once(true).or_else(|_| {
            self.mend(&BTreeSet::new())?;
            self.prune_once(true)
        }).context("no space is freed while a backup lacks data: `unibody backup verify` names such backups. Salvage what you need of them, and forget them")?;
        if let Err(why) = self.prune_once(false) {
            // This removes the packs that the attempt has written.
            self.prune_once(true)?;
            self.backend
                .caller
                .warn(format!("packs that are partly in use keep their space: {why:#}"));
        }
        Ok(None)
    }

    /// With `is_full` nothing is written before packs are removed, and these are only packs without any data that is
    /// needed. After a crash the index may still name them, which the next run mends.
    fn prune_once(&self, is_full: bool) -> Result<()> {
        let mut options = PruneOptions::default().instant_delete(true);
        // A server that cannot flush could lose the new packs in a power loss, and keep the removal of the old ones.
        if is_full || !self.flushes() {
            options.max_repack = LimitOption::Percentage(0);
        }
        if !is_full {
            self.backend.commit()?;
        }
        *self.backend.run() = super::backend::Run {
            defers_index: is_full,
            ..Default::default()
        };
        let pruned = self.opened().and_then(|opened| {
            let plan = opened
                .prune_plan(&options)
                .map_err(|error| self.backend.explain(error))?;
            opened
                .prune(&options, plan)
                .map_err(|error| self.backend.explain(error))
        });
        if let Some(failure) = std::mem::take(&mut *self.backend.run()).failure {
            bail!(failure);
        }
        pruned?;
        self.backend.commit()
    }

    /// Removes those packs of a failed run that no index has, unless another program may be counting on them.
    pub(super) fn discard(&self, written: &BTreeSet<PackId>) -> Result<()> {
        if !written.is_empty()
            && let Attempt::Locked(_lock) = Lock::attempt(&self.backend, &self.cipher, true)?
        {
            for pack in written.difference(&packs_in(&self.index_files()?)) {
                self.backend.remove_locked(FileType::Pack, pack)?;
            }
        }
        Ok(())
    }
}
