//! Makes the index say what the repository really has, so that no backup counts on data that is damaged or gone.
//!
//! * An index file that is damaged is dropped.
//! * A pack that is intact and in no index is added: a run was killed, or its index file was damaged.
//! * A pack that is missing or damaged leaves the index. Its intact parts go to a new pack.
//!
//! No pack is removed here, so a shared lock is enough, and a pack that was only out of reach is added again later.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile, IndexPack, PackId};
use rustic_core::{FileType, Id};
use serde_json::json;

use super::Repository;
use super::cipher::{Cipher, bytes_of, hash};

/// Packs in one new index file.
const PACKS_IN_FILE: usize = 100;
/// How often the index is listed again if a file has gone before it was read.
const LISTINGS_MAX: usize = 3;
/// The bits of the first byte of an entry in the header of a pack.
const TREE: u8 = 1;
const COMPRESSED: u8 = 2;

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

/// The parts that the header at the end of a pack lists. `None` if that is damaged.
fn parse_header(cipher: &Cipher, pack: &[u8]) -> Option<Vec<IndexBlob>> {
    let (rest, len) = pack.split_last_chunk()?;
    let at = rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?;
    let header = cipher.open(&rest[at..])?;
    let number = |bytes: &mut &[u8]| Some(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?));
    let (mut left, mut blobs, mut offset) = (&header[..], Vec::new(), 0u32);
    while let Some(&kind) = left.split_off_first() {
        let length = number(&mut left)?;
        let plain = match kind & COMPRESSED {
            0 => None,
            _ => Some(number(&mut left)?),
        };
        let id = Id::new(left.split_off(..32)?.try_into().ok()?);
        let kind = if kind & TREE == 0 { "data" } else { "tree" };
        let blob = json!({ "id": id, "type": kind, "offset": offset, "length": length, "uncompressed_length": plain });
        blobs.push(serde_json::from_value(blob).ok()?);
        offset = offset.checked_add(length)?;
    }
    (offset as usize == at).then_some(blobs)
}

/// A pack of parts that are encrypted already.
fn build(cipher: &Cipher, parts: &[(IndexBlob, Vec<u8>)]) -> Result<Vec<u8>> {
    let (mut pack, mut header) = (Vec::new(), Vec::new());
    for (blob, sealed) in parts {
        let plain = blob.location.uncompressed_length;
        let tree = if blob.tpe == BlobType::Tree { TREE } else { 0 };
        header.push(tree | plain.map_or(0, |_| COMPRESSED));
        header.extend(blob.location.length.to_le_bytes());
        header.extend(plain.into_iter().flat_map(|len| len.get().to_le_bytes()));
        header.extend(bytes_of(&blob.id));
        pack.extend(sealed);
    }
    let header = cipher.seal(&header)?;
    pack.extend(&header);
    pack.extend(u32::try_from(header.len())?.to_le_bytes());
    Ok(pack)
}

fn is_intact(cipher: &Cipher, blob: &IndexBlob, sealed: &[u8]) -> bool {
    let plain = cipher
        .open(sealed)
        .and_then(|bytes| match blob.location.uncompressed_length {
            Some(_) => zstd::decode_all(&bytes[..]).ok(),
            None => Some(bytes),
        });
    plain.is_some_and(|plain| hash(&plain) == *blob.id)
}

fn entry(cipher: &Cipher, id: Id, pack: &[u8]) -> Option<IndexPack> {
    Some(IndexPack {
        id: id.into(),
        blobs: parse_header(cipher, pack)?,
        ..IndexPack::default()
    })
}

impl Repository {
    /// The intact index files. From now on the library does not see the others.
    pub(super) fn index_files(&self) -> Result<IndexFiles> {
        let read = || {
            let mut files = Vec::new();
            for (id, _) in self.backend.list(FileType::Index)? {
                match self.cipher.open_json(&self.backend.read(FileType::Index, &id)?)? {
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
        // A pack is written before its index file, so in this order none seems to be missing.
        let (files, sizes) = (self.index_files()?, self.backend.packs()?);
        let (known, mut found, mut remains) = (packs_in(&files), Vec::new(), Vec::new());
        for id in sizes.keys().filter(|id| !known.contains(id)) {
            // A passing error must not make an intact pack count as lost.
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
                let new = build(&self.cipher, &parts)?;
                self.backend.write(FileType::Pack, &hash(&new), &new)?;
                rescued.push(entry(&self.cipher, hash(&new), &new).context("a new pack has no header")?);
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

#[cfg(test)]
mod tests {
    use rustic_core::repofile::MasterKey;

    use super::*;

    #[test]
    fn a_header_is_read_as_it_was_built_or_not_at_all() {
        let cipher = Cipher::new(&MasterKey::new());
        let part = |kind: &str, offset: u32, plain: Option<u32>| {
            let blob = json!({ "id": Id::random(), "type": kind, "offset": offset, "length": 40, "uncompressed_length": plain });
            (serde_json::from_value::<IndexBlob>(blob).unwrap(), vec![7; 40])
        };
        let parts = [
            part("data", 0, None),
            part("tree", 40, Some(9)),
            part("data", 80, Some(1)),
        ];
        let mut pack = build(&cipher, &parts).unwrap();
        assert_eq!(parse_header(&cipher, &pack).unwrap(), parts.map(|(blob, _)| blob));
        for at in 0..pack.len() {
            assert_eq!(parse_header(&cipher, &pack[..at]), None);
            pack[at] ^= 0x81;
            assert_eq!(parse_header(&cipher, &pack).is_some(), at < 120);
            pack[at] ^= 0x81;
        }
    }
}
