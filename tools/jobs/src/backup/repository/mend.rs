//! Makes the index say what the repository really has, so that no backup counts on data that is damaged or gone.
//!
//! * An index file that is damaged is dropped.
//! * A pack that is intact and in no index is added: a run was killed, or its index file was damaged.
//! * A pack that is missing or damaged leaves the index. Its intact parts go to a new pack.
//!
//! No pack is removed here, so a shared lock is enough, and a pack that was only out of reach is added again later.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use rustic_core::repofile::{IndexBlob, IndexFile, IndexPack, PackId};
use rustic_core::{FileType, Id};

use super::Repository;
use super::cipher::hash;
use super::lock;
use super::pack::{build, entry, is_intact};

/// Packs in one new index file.
const PACKS_IN_FILE: usize = 100;
/// How often the index is listed again if a file has gone before it was read.
const LISTINGS_MAX: usize = 3;

type IndexFiles = Vec<(Id, IndexFile)>;

/// What [`Repository::adopt`] has found.
pub(super) struct Adopted {
    /// The index files that were there before.
    files: IndexFiles,
    /// The size of each pack.
    sizes: BTreeMap<PackId, u32>,
    /// What is intact of damaged packs that no index file has. An index with these is only for reading: never write it.
    pub(super) remains: Vec<IndexPack>,
}

impl Repository {
    /// The intact index files. From now on the library does not see the others.
    pub(super) fn index_files(&self) -> Result<IndexFiles> {
        let read = || {
            let open = |id: Id| -> Result<(Id, Option<IndexFile>)> {
                Ok((
                    id,
                    self.cipher.open_json(&self.backend.read(FileType::Index, &id)?)?,
                ))
            };
            let mut files = Vec::new();
            for (id, file) in self.backend.read_all(FileType::Index, open)? {
                match file {
                    Some(file) => files.push((id, file)),
                    None => {
                        let name = id.to_hex();
                        self.backend.caller.warn(format!(
                            "the file index/{} is damaged: its packs are read instead",
                            name.as_str()
                        ));
                        self.backend.pending().removed.insert(id);
                    }
                }
            }
            Ok(files)
        };
        (1..LISTINGS_MAX).fold(read(), |files: Result<_>, _| files.or_else(|_| read()))
    }

    fn add_index_file(&self, file: &IndexFile) -> Result<()> {
        if file.packs.len() + file.packs_to_delete.len() > 0 {
            let sealed = self.cipher.seal_json(file)?;
            self.backend.pending().added.insert(hash(&sealed), sealed.into());
        }
        Ok(())
    }

    pub(super) fn add_to_index(&self, packs: &[IndexPack]) -> Result<()> {
        packs.chunks(PACKS_IN_FILE).try_for_each(|packs| {
            self.add_index_file(&IndexFile {
                packs: packs.to_vec(),
                ..IndexFile::default()
            })
        })
    }

    /// Adds the intact packs that no index file has, without writing anything. With `salvages` it also finds the remains of the
    /// damaged ones.
    pub(super) fn adopt(&self, salvages: bool) -> Result<Adopted> {
        // Read the index before listing the packs: a pack is written before its index file, so no pack then seems to be missing.
        let (files, sizes) = (self.index_files()?, self.backend.packs()?);
        let (known, mut found, mut remains) = (packs_in(&files), Vec::new(), Vec::new());
        for id in sizes.keys().filter(|id| !known.contains(id)) {
            // Retry once: a transient error must not make an intact pack count as lost.
            let read = || self.backend.read(FileType::Pack, id);
            let pack = read().or_else(|_| read()).unwrap_or_default();
            self.backend.caller.check()?;
            match entry(&self.cipher, **id, &pack) {
                Some(entry) if hash(&pack) == **id => found.push(entry),
                Some(mut entry) if salvages => {
                    entry.blobs.retain(|blob| {
                        let (offset, len) = (blob.location.offset as usize, blob.location.length as usize);
                        pack.get(offset..offset + len)
                            .is_some_and(|sealed| is_intact(&self.cipher, blob, sealed))
                    });
                    remains.push(entry);
                }
                _ => {}
            }
        }
        self.add_to_index(&found)?;
        Ok(Adopted {
            files,
            sizes,
            remains,
        })
    }

    /// The parts of a pack of `size` bytes that are intact.
    fn intact_parts(&self, pack: &IndexPack, size: u32) -> Result<Vec<(IndexBlob, Vec<u8>)>> {
        let mut parts = Vec::new();
        for blob in &pack.blobs {
            let (offset, len) = (blob.location.offset, blob.location.length);
            if offset.saturating_add(len) <= size {
                match self.backend.read_range(&pack.id, offset, len) {
                    Ok(sealed) if is_intact(&self.cipher, blob, &sealed) => parts.push((*blob, sealed)),
                    Ok(_) => {}
                    Err(_) => self.backend.check_reachable()?,
                }
            }
        }
        Ok(parts)
    }

    /// Reads each copy of the parts that are stored twice, as after two runs at the same time. Mends the packs of those that
    /// are damaged, so that no reader and no prune takes a bad copy for a good one. Returns whether there were any.
    pub(super) fn disown_damaged_duplicates(&self, Adopted { files, sizes, .. }: &Adopted) -> Result<bool> {
        let packs = || files.iter().flat_map(|(_, file)| &file.packs);
        let mut homes = BTreeMap::new();
        for pack in packs() {
            for blob in &pack.blobs {
                let (first, is_twice) = homes.entry(blob.id).or_insert((pack.id, false));
                *is_twice |= *first != pack.id;
            }
        }
        let mut suspects = BTreeSet::new();
        for pack in packs() {
            let mut twice = pack.clone();
            twice.blobs.retain(|blob| homes[&blob.id].1);
            let size = sizes.get(&pack.id).copied().unwrap_or_default();
            if self.intact_parts(&twice, size)?.len() < twice.blobs.len() {
                suspects.insert(pack.id);
            }
        }
        if suspects.is_empty() {
            return Ok(false);
        }
        self.backend.confirm_lock()?;
        self.mend(&suspects).map(|()| true)
    }

    /// Mends the index, and writes it. `suspects` are packs from which a read has failed.
    pub(super) fn mend(&self, suspects: &BTreeSet<PackId>) -> Result<()> {
        let Adopted { files, sizes, .. } = self.adopt(false)?;
        self.drop_broken(files, &sizes, suspects)
    }

    /// Mends the index before a new backup. While other runs are active, unindexed packs are probably theirs, and are not read.
    pub(super) fn mend_for_run(&self) -> Result<()> {
        if lock::has_company(&self.backend, &self.cipher) {
            let files = self.index_files()?;
            let is_intact = self.backend.pending().removed.is_empty();
            if is_intact {
                return self.drop_broken(files, &self.backend.packs()?, &BTreeSet::new());
            }
        }
        self.mend(&BTreeSet::new())
    }

    fn drop_broken(
        &self,
        files: IndexFiles,
        sizes: &BTreeMap<PackId, u32>,
        suspects: &BTreeSet<PackId>,
    ) -> Result<()> {
        let (mut broken, mut rescued) = (BTreeSet::new(), Vec::new());
        for pack in files.iter().flat_map(|(_, file)| &file.packs) {
            let size = sizes.get(&pack.id).copied().unwrap_or_default();
            let has_size = size == pack.pack_size();
            if has_size && !suspects.contains(&pack.id) || broken.contains(&pack.id) {
                continue;
            }
            let parts = self.intact_parts(pack, size)?;
            if has_size && parts.len() == pack.blobs.len() {
                continue;
            }
            broken.insert(pack.id);
            if !parts.is_empty() {
                let (id, new) = build(&self.cipher, &parts)?;
                self.backend.write(FileType::Pack, &id, &new)?;
                rescued.push(entry(&self.cipher, id, &new).context("a new pack has no header")?);
            }
        }
        self.add_to_index(&rescued)?;
        for (id, mut file) in files {
            if file.packs.iter().any(|pack| broken.contains(&pack.id)) {
                file.packs.retain(|pack| !broken.contains(&pack.id));
                self.add_index_file(&file)?;
                let mut pending = self.backend.pending();
                if pending.added.remove(&id).is_none() {
                    pending.removed.insert(id);
                }
            }
        }
        if !broken.is_empty() {
            self.backend.caller.warn(format!(
                "packs that are damaged or missing: {}. No new backup will count on what they have lost",
                broken.len()
            ));
        }
        self.backend.commit()
    }
}

/// All packs that index files name.
pub(super) fn packs_in(files: &[(Id, IndexFile)]) -> BTreeSet<PackId> {
    let packs = files
        .iter()
        .flat_map(|(_, file)| file.packs.iter().chain(&file.packs_to_delete));
    packs.map(|pack| pack.id).collect()
}
