//! Files that exist only in memory, as a source of `rustic_core`.
//!
//! The library takes a file over from the parent backup if size and time are equal, and it has the data. So a file that is
//! known to be unchanged gets the parent's time, and any other file gets a different one.

use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{ReadSource, ReadSourceEntry, ReadSourceOpen, RusticResult};

use super::Files;
use super::backend::Backend;

/// The bit of a directory in a mode, as Go has it.
const DIRECTORY: u32 = 1 << 31;

/// A file of a new backup.
pub(in crate::backup) struct NewFile {
    pub(in crate::backup) path: String,
    pub(in crate::backup) content: Content,
}

pub(in crate::backup) enum Content {
    New(Vec<u8>),
    /// That of the parent's file, which has so many bytes. The function is called if the repository has lost its data.
    Unchanged(u64, Box<dyn FnOnce() -> Result<Vec<u8>> + Send>),
}

pub(super) struct Open(Content, Arc<Backend>);

impl ReadSourceOpen for Open {
    type Reader = Cursor<Vec<u8>>;

    fn open(self) -> RusticResult<Self::Reader> {
        match self.0 {
            Content::New(bytes) => Ok(Cursor::new(bytes)),
            Content::Unchanged(_, read) => self.1.note(read()).map(Cursor::new),
        }
    }
}

type Entries = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<Open>>> + Send>;

/// It can be listed once.
pub(super) struct Source(Mutex<Option<Entries>>);

fn entry(path: PathBuf, size: u64, time: Timestamp, open: Option<Open>) -> ReadSourceEntry<Open> {
    let (kind, mode) = match open {
        Some(_) => (NodeType::File, 0o600),
        None => (NodeType::Dir, DIRECTORY | 0o700),
    };
    let meta = Metadata {
        mode: Some(mode),
        mtime: Some(time),
        atime: Some(time),
        ctime: Some(time),
        size,
        ..Metadata::default()
    };
    let node = Node::new_node(path.file_name().unwrap_or_default(), kind, meta);
    ReadSourceEntry { path, node, open }
}

impl Source {
    pub(super) fn new(
        backend: &Arc<Backend>,
        root: &Path,
        now: Timestamp,
        parent: Option<Arc<Files>>,
        files: impl Iterator<Item = Result<NewFile>> + Send + 'static,
    ) -> Self {
        let (noted, backend, root) = (Arc::clone(backend), Arc::clone(backend), root.to_owned());
        let files =
            files.map_while(move |file| noted.note(file).ok().filter(|_| noted.run().failure.is_none()));
        let mut last = PathBuf::from("/");
        let entries = files.flat_map(move |NewFile { path, content }| {
            let before = parent
                .as_ref()
                .and_then(|parent| parent.nodes.get(&path)?.meta.mtime);
            let (size, time) = match &content {
                Content::Unchanged(size, _) => (*size, before.unwrap_or(now)),
                Content::New(bytes) if before == Some(now) => {
                    (bytes.len() as u64, now + SignedDuration::from_secs(1))
                }
                Content::New(bytes) => (bytes.len() as u64, now),
            };
            let path = root.join(path);
            let dirs = path.ancestors().skip(1).take_while(|dir| !last.starts_with(dir));
            let mut entries: Vec<_> = dirs.map(|dir| entry(dir.to_owned(), 0, now, None)).collect();
            entries.reverse();
            last.clone_from(&path);
            entries.push(entry(path, size, time, Some(Open(content, Arc::clone(&backend)))));
            entries.into_iter().map(Ok)
        });
        Source(Mutex::new(Some(Box::new(entries))))
    }
}

impl ReadSource for Source {
    type Open = Open;
    type Iter = Entries;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Entries {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        entries.unwrap_or_else(|| Box::new(std::iter::empty()))
    }
}
