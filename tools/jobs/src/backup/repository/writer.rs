//! Makes the files and directories of a new backup.
//!
//! A file is a list of parts. It keeps each part of the earlier file that no change touches, and the rest is cut at multiples
//! of a fixed size. The place of a part follows from the lengths in the index, never from its number: in a repository from
//! `restic init`, older releases have cut by content.

use std::ffi::OsStr;
use std::ops::Range;

use anyhow::Result;
use rustic_cdc::{Rabin64, RollingHash64};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, Chunker, ConfigFile, Metadata, Node, NodeType, SnapshotSummary, Tree};
use rustic_core::{DataId, Id, TreeId};
use unibody_client::snapshots::CHANGE_PART_BYTES;

use super::cipher::{Cipher, hash};
use super::index::{Files, Index};
use super::packer::Packer;
use crate::volume_io::zeros;

/// The bit of a directory in a mode, as Go has it.
const DIRECTORY: u32 = 1 << 31;
/// What a bit of a mask stands for, bytes.
const BIT_BYTES: usize = CHANGE_PART_BYTES as usize;
/// The window of restic's rolling hash, bytes.
const WINDOW: usize = 64;

/// A file or directory of the new backup.
pub(in crate::backup) struct Entry(Node);

/// A part, and its place in a file.
type Placed = (Range<usize>, DataId);

/// The bits for a range of a piece.
fn mask(range: &Range<usize>) -> u16 {
    (range.start / BIT_BYTES..range.end.div_ceil(BIT_BYTES)).fold(0, |all, bit| all | 1 << bit)
}

/// The length of the first part of these bytes, if they are cut by content.
fn cut_by_content(config: &ConfigFile, bytes: &[u8]) -> Option<usize> {
    let (mut len, most) = (config.chunk_min_size(), config.chunk_max_size().min(bytes.len()));
    if len >= most {
        return Some(most);
    }
    let mut rabin = Rabin64::new_with_polynom(WINDOW.ilog2(), &config.poly().ok()?);
    rabin.reset_and_prefill_window(&mut bytes[len.checked_sub(WINDOW)?..len].iter().copied());
    while len < most && !rabin.hash.is_multiple_of(config.chunk_size() as u64) {
        rabin.slide(bytes[len]);
        len += 1;
    }
    Some(len)
}

pub(in crate::backup) struct Writer<'a> {
    index: &'a Index,
    packer: Packer<'a>,
    time: Timestamp,
    /// The size of a whole new part, and the hash of so many zeros.
    part_bytes: usize,
    zero: Id,
}

impl<'a> Writer<'a> {
    pub(super) fn new(index: &'a Index, cipher: &'a Cipher, time: Timestamp) -> Result<Self> {
        let config = index.indexed.config();
        // A salvage relies on the configured size for the parts that are lost.
        let part_bytes = match config.chunker() {
            Chunker::FixedSize => config.chunk_size().max(1),
            Chunker::Rabin => BIT_BYTES,
        };
        Ok(Writer {
            index,
            packer: Packer::new(index, cipher)?,
            time,
            part_bytes,
            zero: hash(&vec![0; part_bytes]),
        })
    }

    /// Stores a piece of a volume, unless it is all zeros.
    ///
    /// `changed` has a bit for each MiB that may differ from the file at `path` in `earlier`, or from zeros if there is no such
    /// file. `read` returns `len` bytes: the MiBs of a mask, and zeros elsewhere.
    pub(in crate::backup) fn piece(
        &self,
        (path, len): (&str, usize),
        earlier: Option<&Files>,
        changed: u16,
        read: impl FnOnce(u16) -> Result<Vec<u8>>,
    ) -> Result<Option<Entry>> {
        let old = earlier.and_then(|files| files.nodes.get(path));
        let ids = old.and_then(|old| old.content.as_deref()).unwrap_or_default();
        let (kept, bytes) = match self.places(ids, len).filter(|_| changed != u16::MAX) {
            _ if old.is_none() => (Vec::new(), read(changed)?),
            Some(_) if changed == 0 => return Ok(old.cloned().map(Entry)),
            Some(mut kept) => {
                let touched = kept.extract_if(.., |(range, _)| mask(range) & changed != 0);
                let wanted = touched.fold(0, |all, (range, _)| all | mask(&range));
                (kept, read(wanted)?)
            }
            None => {
                let bytes = read(u16::MAX)?;
                (self.find_again(ids, &bytes)?, bytes)
            }
        };
        if kept
            .iter()
            .all(|(range, id)| **id == self.hash_of_zeros(range.len()))
            && zeros(&bytes)
        {
            return Ok(None);
        }
        let new = self.file_around(path.rsplit('/').next().unwrap_or(path), &bytes, kept)?;
        // With the old times, a directory without changes is not stored again.
        let same = old.filter(|old| old.content == new.0.content);
        Ok(Some(same.cloned().map_or(new, Entry)))
    }

    /// The places of a file's parts, if the repository has all of them, and they add up to `len`.
    fn places(&self, ids: &[DataId], len: usize) -> Option<Vec<Placed>> {
        let (mut places, mut at) = (Vec::new(), 0);
        for id in ids {
            let end = at + self.index.length(id)?;
            places.push((at..end, *id));
            at = end;
        }
        (at == len).then_some(places)
    }

    /// The parts of an earlier file that were cut by content and are still in `bytes`. Without them a full run would store all
    /// that data twice. Those that the repository has lost are stored again, which repairs older backups.
    fn find_again(&self, ids: &[DataId], bytes: &[u8]) -> Result<Vec<Placed>> {
        let (config, mut found, mut at) = (self.index.indexed.config(), Vec::new(), 0);
        if config.chunker() == Chunker::FixedSize {
            return Ok(found);
        }
        for id in ids {
            let fixed = self.next_cut(at).min(bytes.len());
            let fits = |end: &usize| hash(&bytes[at..*end]) == **id;
            let end = match self.index.length(id) {
                Some(len) => Some(at + len),
                None if fits(&fixed) => Some(fixed),
                None => cut_by_content(config, &bytes[at..]).map(|len| at + len),
            };
            let Some(end) = end.filter(|end| *end <= bytes.len()) else {
                break;
            };
            if end - at != self.part_bytes && fits(&end) {
                self.packer.add(BlobType::Data, **id, &bytes[at..end])?;
                found.push((at..end, *id));
            }
            at = end;
        }
        Ok(found)
    }

    fn next_cut(&self, at: usize) -> usize {
        (at + 1).next_multiple_of(self.part_bytes)
    }

    fn hash_of_zeros(&self, len: usize) -> Id {
        match len == self.part_bytes {
            true => self.zero,
            false => hash(&vec![0; len]),
        }
    }

    /// Stores a file.
    pub(in crate::backup) fn file(&self, name: &str, bytes: &[u8]) -> Result<Entry> {
        self.file_around(name, bytes, Vec::new())
    }

    /// Stores a file that has the parts `kept` in their places, and `bytes` elsewhere.
    fn file_around(&self, name: &str, bytes: &[u8], kept: Vec<Placed>) -> Result<Entry> {
        let (mut kept, mut content, mut at) = (kept.into_iter().peekable(), Vec::new(), 0);
        while at < bytes.len() {
            if let Some((range, id)) = kept.next_if(|(range, _)| range.start == at) {
                content.push(id);
                at = range.end;
                continue;
            }
            let end = kept.peek().map_or(bytes.len(), |(range, _)| range.start);
            let part = &bytes[at..end.min(self.next_cut(at))];
            let id = match zeros(part) {
                true => self.hash_of_zeros(part.len()),
                false => hash(part),
            };
            self.packer.add(BlobType::Data, id, part)?;
            content.push(id.into());
            at += part.len();
        }
        let mut node = self.node(name, NodeType::File, 0o600);
        (node.meta.size, node.content) = (bytes.len() as u64, Some(content));
        Ok(Entry(node))
    }

    /// Stores a directory.
    pub(in crate::backup) fn directory(&self, name: &str, entries: Vec<Entry>) -> Result<Entry> {
        let mut node = self.node(name, NodeType::Dir, DIRECTORY | 0o700);
        node.subtree = Some(self.tree(entries)?);
        Ok(Entry(node))
    }

    fn tree(&self, entries: Vec<Entry>) -> Result<TreeId> {
        let mut nodes: Vec<_> = entries.into_iter().map(|entry| entry.0).collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        let (bytes, id) = Tree { nodes }.serialize()?;
        self.packer.add(BlobType::Tree, *id, &bytes)?;
        Ok(id)
    }

    fn node(&self, name: &str, kind: NodeType, mode: u32) -> Node {
        let meta = Metadata {
            mode: Some(mode),
            mtime: Some(self.time),
            atime: Some(self.time),
            ctime: Some(self.time),
            ..Metadata::default()
        };
        Node::new_node(OsStr::new(name), kind, meta)
    }

    /// Stores the root with its only entry, and writes the rest.
    pub(super) fn finish(self, entry: Entry) -> Result<(TreeId, SnapshotSummary)> {
        Ok((self.tree(vec![entry])?, self.packer.finish()?))
    }
}
