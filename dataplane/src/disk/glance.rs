//! Read-only access to a disk that may be in use, through the page cache; and whether a thin file can grow to its full
//! size.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use super::{BlockIo, IoError};
use crate::ids::BLOCK;

/// The space that a thin file may still need, and the free space of its file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Growth {
    /// The file's unallocated bytes.
    pub may_take: u64,
    /// The file system's free bytes, shared with all other files.
    pub has: u64,
}

/// How far a disk can grow; `None` for a block device, which has all of its space.
///
/// # Errors
/// The metadata of the file or its file system cannot be read.
pub fn growth(path: &Path) -> io::Result<Option<Growth>> {
    let meta = std::fs::metadata(path)?;
    if !meta.is_file() {
        return Ok(None);
    }
    let system = rustix::fs::statvfs(path)?;
    Ok(Some(Growth {
        may_take: meta.len().saturating_sub(meta.blocks() * 512),
        has: system.f_bavail.saturating_mul(system.f_frsize),
    }))
}

/// A read-only view of a disk that may be in use. Writes are refused.
#[derive(Debug)]
pub struct Glance {
    file: File,
    bytes: u64,
}

impl Glance {
    /// Opens a file or block device.
    ///
    /// # Errors
    /// The path is neither a file nor a block device, or cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        let kind = std::fs::metadata(path)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // Without O_NONBLOCK a drive without a medium would wait for one.
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)?;
        let bytes = io::Seek::seek(&mut &file, io::SeekFrom::End(0))?;
        let bytes = bytes / BLOCK as u64 * BLOCK as u64;
        Ok(Glance { file, bytes })
    }
}

impl BlockIo for Glance {
    fn size(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        // Report every error as `Gone`, so that the read is not retried.
        self.file.read_exact_at(buf, offset).map_err(|_| IoError::Gone)
    }

    fn write(&mut self, _: u64, _: &[u8]) -> Result<(), IoError> {
        Err(IoError::Gone)
    }

    fn write_zeroes(&mut self, _: u64, _: u64) -> Result<(), IoError> {
        Err(IoError::Gone)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Err(IoError::Gone)
    }
}
