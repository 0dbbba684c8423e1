//! Opens a disk from its specification: first for sequential access (formatting, checking, recovery), then for the
//! reactor.

use std::io;
use std::path::PathBuf;

use super::driver::{self, Device};
use super::file::{DiskFile, FileBlocks, OpenError};
use super::memory_disk::MemoryDisk;
use super::null::NullDisk;
use super::spec::Backend;
use super::uring::UringDisk;
use super::{BlockIo, Disk, DiskInfo, DiskKind, IoError};

/// An open disk that no reactor drives yet. Its lock is held until the [`Disk`] made from it is dropped.
#[derive(Debug)]
pub enum OpenDisk {
    /// A file or block device.
    File(FileBlocks),
    /// A device of the driver.
    Driven(Box<dyn Device>),
    /// Memory, fresh and all zeros.
    Memory(MemoryDisk),
    /// A disk that discards all writes.
    Null(NullDisk),
}

impl OpenDisk {
    /// Opens the file or device of `backend`, or creates a memory or null disk.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(backend: &Backend) -> Result<Self, OpenError> {
        let system = |name: String, doing| {
            move |source| OpenError::System {
                path: PathBuf::from(name),
                doing,
                source,
            }
        };
        match backend {
            Backend::Path(path) if let Some(opened) = driver::open(path) => {
                opened.map(OpenDisk::Driven).map_err(|refusal| match refusal {
                    driver::Refusal::InUse => OpenError::InUse(path.clone()),
                    refusal => OpenError::Driver(path.clone(), refusal),
                })
            }
            Backend::Path(path) => FileBlocks::new(DiskFile::open(path)?)
                .map(OpenDisk::File)
                .map_err(system(
                    path.display().to_string(),
                    "taking memory for its buffers",
                )),
            &Backend::Memory(bytes) => MemoryDisk::new(bytes)
                .map(OpenDisk::Memory)
                .map_err(system(format!("mem:{bytes}"), "taking its memory")),
            &Backend::Null(bytes) => Ok(OpenDisk::Null(NullDisk::new(bytes))),
        }
    }

    /// The disk's properties.
    pub fn info(&self) -> &DiskInfo {
        match self {
            OpenDisk::File(file) => file.disk().info(),
            OpenDisk::Driven(device) => device.describe(),
            OpenDisk::Memory(memory) => Disk::info(memory),
            OpenDisk::Null(null) => null.info(),
        }
    }

    /// Sequential access, or `None` for a null disk.
    pub fn blocks(&mut self) -> Option<&mut dyn BlockIo> {
        match self {
            OpenDisk::File(file) => Some(file),
            OpenDisk::Driven(device) => Some(&mut **device),
            OpenDisk::Memory(memory) => Some(memory),
            OpenDisk::Null(_) => None,
        }
    }

    /// Zeroes a range, unless the disk is a device without a command for that. Returns whether it did.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn try_zero(&mut self, offset: u64, len: u64) -> Result<bool, IoError> {
        match self {
            OpenDisk::File(file) if file.disk().info().kind == DiskKind::BlockDevice => {
                Ok(file.zero_by_command(offset, len))
            }
            OpenDisk::Driven(device) if !device.can_zero() => Ok(false),
            _ => self
                .blocks()
                .map_or(Ok(()), |blocks| blocks.write_zeroes(offset, len))
                .map(|()| true),
        }
    }

    /// Converts the disk for use by a reactor. With `iopoll`, completions are polled if the device supports that.
    ///
    /// # Errors
    /// When there is no memory for its buffers.
    pub fn into_disk(self, iopoll: bool) -> io::Result<Box<dyn Disk>> {
        Ok(match self {
            OpenDisk::File(file) => Box::new(UringDisk::new(file.into_disk(), iopoll)?),
            OpenDisk::Driven(device) => device.into_disk(),
            OpenDisk::Memory(memory) => Box::new(memory),
            OpenDisk::Null(null) => Box::new(null),
        })
    }
}
