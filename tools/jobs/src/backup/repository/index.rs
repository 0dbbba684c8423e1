//! Reads the files of backups, and notes the packs from which that fails.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use rustic_core::repofile::{BlobType, Chunker, Node, PackId};
use rustic_core::{DataId, IndexedFullStatus, PackedId, TreeId};

use super::Backup;
use super::backend::{Backend, READERS, guard};
use super::cipher::hash;
use crate::space::Amount;

/// Encryption and compression add less than this to a part, bytes.
const OVERHEAD: u32 = 512;

/// The files of a backup.
pub(in crate::backup) struct Files {
    pub(in crate::backup) id: String,
    pub(super) nodes: BTreeMap<String, Node>,
    /// The directories that cannot be read, each with a slash at its end.
    pub(in crate::backup) lost: Vec<String>,
}

impl Files {
    /// The size of a file, if the backup has it.
    pub(in crate::backup) fn size(&self, path: &str) -> Option<u64> {
        self.nodes.get(path).map(|node| node.meta.size)
    }

    pub(in crate::backup) fn paths(&self) -> impl Iterator<Item = &str> {
        self.nodes.keys().map(String::as_str)
    }

    /// The hashes of the parts of a file.
    pub(super) fn parts(&self, path: &str) -> Result<&[DataId]> {
        let node = self.nodes.get(path);
        let node = node.with_context(|| format!("{path} is damaged or missing"))?;
        Ok(node.content.as_deref().unwrap_or_default())
    }

    /// A value that is equal only for files with equal content.
    pub(in crate::backup) fn fingerprint(&self, path: &str) -> Result<impl Ord + use<>> {
        Ok(self.parts(path)?.to_vec())
    }
}

/// What a repository had at one time.
pub(in crate::backup) struct Index {
    pub(super) indexed: rustic_core::Repository<IndexedFullStatus>,
    pub(super) backend: Arc<Backend>,
    /// The size of each pack.
    pub(super) packs: BTreeMap<PackId, u32>,
    /// The packs from which a read has failed.
    pub(super) suspects: Mutex<BTreeSet<PackId>>,
}

impl Index {
    fn suspect(&self, id: &impl PackedId) {
        if let Ok(entry) = self.indexed.get_index_entry(id) {
            guard(&self.suspects).insert(entry.pack);
        }
    }

    fn tree(&self, id: &TreeId) -> Result<Vec<Node>> {
        let tree = self.indexed.get_tree(id).inspect_err(|_| self.suspect(id));
        Ok(tree.map_err(|error| self.backend.explain(error))?.nodes)
    }

    /// The files of a backup, as far as its directories can be read.
    pub(in crate::backup) fn files(&self, backup: &Backup) -> Result<Files> {
        self.walk(backup, true)
    }

    /// The same without its disks.
    pub(in crate::backup) fn top_files(&self, backup: &Backup) -> Result<Files> {
        self.walk(backup, false)
    }

    fn walk(&self, backup: &Backup, descends: bool) -> Result<Files> {
        let root = self
            .tree(&backup.tree)
            .context("its directory is damaged or missing")?;
        let root = root.iter().find(|node| node.name == backup.label.name);
        let root = root.and_then(|node| node.subtree);
        let mut dirs = vec![(String::new(), root.context("its directory is missing")?)];
        let (mut nodes, mut lost) = (BTreeMap::new(), Vec::new());
        while let Some((dir, tree)) = dirs.pop() {
            let Ok(found) = self.tree(&tree) else {
                self.backend.check_reachable()?;
                lost.push(dir);
                continue;
            };
            for node in found {
                let path = format!("{dir}{}", node.name);
                match node.subtree {
                    Some(tree) => dirs.extend(descends.then(|| (path + "/", tree))),
                    None => drop(nodes.insert(path, node)),
                }
            }
        }
        let id = backup.id.clone();
        Ok(Files { id, nodes, lost })
    }

    /// The length of a part, if it is in the index, and its pack is there and long enough.
    pub(super) fn length(&self, id: &DataId) -> Option<usize> {
        let entry = self.indexed.get_index_entry(id).ok()?;
        let end = entry.location.offset.saturating_add(entry.location.length);
        (*self.packs.get(&entry.pack)? >= end).then(|| entry.data_length() as usize)
    }

    /// The data in these files, without reading them. A part has at least as much as it is compressed to.
    pub(in crate::backup) fn amount(&self, files: &Files, paths: impl Iterator<Item = String>) -> Amount {
        let (mut amount, mut zeros) = (Amount::default(), BTreeMap::new());
        for id in paths.flat_map(|path| files.parts(&path).unwrap_or_default()) {
            let Ok(entry) = self.indexed.get_index_entry(id) else {
                continue;
            };
            let (length, stored) = (entry.data_length(), entry.location.length);
            if length.is_power_of_two()
                && *zeros
                    .entry(length)
                    .or_insert_with(|| hash(&vec![0; length as usize]))
                    == **id
            {
                continue;
            }
            amount.most += u64::from(length);
            if entry.location.uncompressed_length.is_some() {
                amount.least += u64::from(stored.saturating_sub(OVERHEAD));
            }
        }
        amount
    }

    pub(super) fn lengths(&self, files: &Files, path: &str) -> Result<Vec<usize>> {
        let lengths: Option<_> = files.parts(path)?.iter().map(|id| self.length(id)).collect();
        lengths.with_context(|| format!("data of {path} is damaged or missing"))
    }

    /// Checks that a file has this size and that its data is there, without reading that.
    pub(in crate::backup) fn check(&self, files: &Files, path: &str, size: usize) -> Result<()> {
        let found: usize = self.lengths(files, path)?.iter().sum();
        ensure!(found == size, "{path} has {found} bytes, not {size}");
        Ok(())
    }

    fn read_part(&self, id: &DataId) -> Result<Bytes> {
        self.length(id).context("a part is missing")?;
        let part = self.indexed.get_blob_cached(&(*id).into(), BlobType::Data);
        let part = part
            .map_err(|error| self.backend.explain(error))
            .and_then(|part| {
                ensure!(hash(&part) == **id, "a hash is wrong");
                Ok(part)
            });
        part.inspect_err(|_| self.suspect(id))
    }

    /// Reads all parts, also after one has failed. Fails if the repository is out of reach, since that is no damage.
    pub(super) fn read_parts(&self, ids: &[DataId]) -> Result<Vec<Result<Bytes>>> {
        let read = |ids: &[DataId]| ids.iter().map(|id| self.read_part(id)).collect::<Vec<_>>();
        let shares = std::thread::scope(|scope| {
            let shares = ids.chunks(ids.len().div_ceil(READERS).max(1));
            let threads: Vec<_> = shares.map(|ids| scope.spawn(move || read(ids))).collect();
            let joined = threads.into_iter().map(|thread| thread.join());
            let joined = joined.map(|share| share.or_else(|_| bail!("a thread has ended")));
            joined.collect::<Result<Vec<_>>>()
        });
        let parts: Vec<_> = shares?.into_iter().flatten().collect();
        if parts.iter().any(Result::is_err) {
            self.backend.check_reachable()?;
        }
        Ok(parts)
    }

    /// Fails if the repository is out of reach, or a signal has arrived.
    pub(in crate::backup) fn check_reachable(&self) -> Result<()> {
        self.backend.check_reachable()
    }

    /// Reads a file, and checks its hashes.
    pub(in crate::backup) fn read(&self, files: &Files, path: &str) -> Result<Vec<u8>> {
        let parts: Result<Vec<_>> = self.read_parts(files.parts(path)?)?.into_iter().collect();
        Ok(parts
            .with_context(|| format!("{path} is damaged or can not be read"))?
            .concat())
    }

    /// Reads a file from an offset to the end of the part with that offset. The library keeps the last parts.
    pub(in crate::backup) fn read_from(&self, files: &Files, path: &str, mut at: usize) -> Result<Bytes> {
        for (id, length) in files.parts(path)?.iter().zip(self.lengths(files, path)?) {
            if at < length {
                let part = self
                    .read_part(id)
                    .with_context(|| format!("{path} is damaged or can not be read"))?;
                ensure!(
                    part.len() == length,
                    "the index of the repository has a wrong size"
                );
                return Ok(part.slice(at..));
            }
            at -= length;
        }
        bail!("{path} has a wrong size")
    }

    /// Reads what is intact of a file of `size` bytes. Returns its bytes, and the ranges that are lost and left as zeros.
    pub(in crate::backup) fn salvage(
        &self,
        files: &Files,
        path: &str,
        size: usize,
    ) -> Result<(Vec<u8>, Vec<Range<usize>>)> {
        let (ids, config) = (files.parts(path).unwrap_or_default(), self.indexed.config());
        let fixed = (config.chunker() == Chunker::FixedSize).then(|| config.chunk_size());
        let mut parts = Vec::new();
        for (id, part) in ids.iter().zip(self.read_parts(ids)?) {
            parts.push((self.length(id).or(fixed), part.ok()));
        }
        Ok(assemble(&parts, size))
    }

    /// Whether a file has this content, by its hashes.
    pub(in crate::backup) fn has_content(
        &self,
        files: &Files,
        path: &str,
        mut content: &[u8],
    ) -> Result<bool> {
        let mut parts = files.parts(path)?.iter().zip(self.lengths(files, path)?);
        let is_equal = parts.all(|(id, len)| content.split_off(..len).is_some_and(|part| hash(part) == **id));
        Ok(is_equal && content.is_empty())
    }
}

/// Puts parts, each with its length and its bytes if these are known, into a file. Between two parts of unknown length
/// nothing has a known place.
fn assemble(parts: &[(Option<usize>, Option<Bytes>)], size: usize) -> (Vec<u8>, Vec<Range<usize>>) {
    let (mut placed, mut at) = (Vec::new(), 0);
    for (len, part) in parts.iter().map_while(|(len, part)| Some(((*len)?, part))) {
        placed.push((at, part));
        at += len;
    }
    let (mut last, mut end) = (Vec::new(), size);
    for (len, part) in parts[placed.len()..].iter().rev() {
        let Some(begin) = len.and_then(|len| end.checked_sub(len)) else {
            break;
        };
        last.push((begin, part));
        end = begin;
    }
    let (mut bytes, mut lost, mut done) = (vec![0; size], Vec::new(), 0);
    for (at, part) in placed.into_iter().chain(last.into_iter().rev()) {
        if let Some(part) = part.as_ref().filter(|part| at >= done && at + part.len() <= size) {
            bytes[at..][..part.len()].copy_from_slice(part);
            lost.push(done..at);
            done = at + part.len();
        }
    }
    lost.push(done..size);
    lost.retain(|range| !range.is_empty());
    (bytes, lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intact_parts_are_put_only_where_their_place_is_known() {
        let good = |text: &'static str| (Some(text.len()), Some(Bytes::from(text)));
        let parts = [
            good("ab"),
            (Some(1), None),
            good("d"),
            (None, None),
            good("x"),
            (None, None),
            good("yz"),
        ];
        assert_eq!(
            assemble(&parts, 10),
            (b"ab\0d\0\0\0\0yz".to_vec(), vec![2..3, 4..8])
        );
        assert_eq!(assemble(&parts[..1], 2), (b"ab".to_vec(), vec![]));
        assert_eq!(assemble(&[], 1).1.pop(), Some(0..1));
    }
}
