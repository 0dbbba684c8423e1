//! What holds an image while it is read: a file, the files of a VMDK, or in a task a part of a scratch volume.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use tempfile::{NamedTempFile, TempPath};

use super::bytes::Bytes;
use super::content::read_at;
use super::copy::SECTOR;
use super::quarantine::{Growing, Part, Quarantine};
use super::vmdk::Extents;
use crate::caller::Caller;
use crate::nbd;
use crate::volume_io::zeros;

const NO_ROOM: &str = "there is no room for the image: set TMPDIR to a directory with more space";

/// A temporary one is deleted when its last clone is dropped.
#[derive(Clone)]
pub(super) enum Container {
    File {
        path: PathBuf,
        file: Arc<File>,
        _temporary: Option<Arc<TempPath>>,
    },
    Volume(Part),
    /// The raw disk that the files of a VMDK make up.
    Extents(Arc<Extents>),
}

impl Container {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Container::File {
            path: path.to_owned(),
            file: File::open(path)?.into(),
            _temporary: None,
        })
    }

    pub(super) fn bytes(&self) -> &dyn Bytes {
        match self {
            Container::File { file, .. } => &**file,
            Container::Volume(part) => part,
            Container::Extents(extents) => &**extents,
        }
    }

    /// Serves it read-only to one client of NBD, until that hangs up.
    pub(super) fn serve(&self, client: &UnixStream, caller: &Caller) -> Result<()> {
        if let Container::Volume(part) = self {
            return part.serve(client, caller);
        }
        let (bytes, size) = (self.bytes(), self.bytes().size()?.next_multiple_of(SECTOR as u64));
        let read = |at, to: &mut [u8]| read_at(bytes, to, at).map(|got| to[got..].fill(0)).is_ok();
        Ok(nbd::serve_reads(client, size, caller, read)?)
    }
}

/// A temporary container that is being written. Zeros take no room in it.
pub(super) enum Spool {
    /// The file, and how many bytes it has got.
    File(NamedTempFile, u64),
    Volume(Box<Growing>),
}

impl Spool {
    pub(super) fn new(quarantine: Option<&Quarantine>) -> Result<Self> {
        Ok(match quarantine {
            Some(quarantine) => Spool::Volume(Box::new(quarantine.spool()?)),
            None => Spool::File(NamedTempFile::new().context(NO_ROOM)?, 0),
        })
    }

    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        match self {
            Spool::Volume(volume) => volume.push(bytes),
            Spool::File(file, len) => {
                if !zeros(bytes) {
                    file.as_file().write_all_at(bytes, *len).context(NO_ROOM)?;
                }
                *len += bytes.len() as u64;
                Ok(())
            }
        }
    }

    pub(super) fn end(self) -> Result<Container> {
        match self {
            Spool::Volume(volume) => volume.end().map(Container::Volume),
            Spool::File(file, len) => {
                let (file, path) = file.into_parts();
                file.set_len(len).context(NO_ROOM)?;
                Ok(Container::File {
                    path: path.to_path_buf(),
                    file: file.into(),
                    _temporary: Some(path.into()),
                })
            }
        }
    }
}
