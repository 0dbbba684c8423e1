//! Errors: why a disk cannot be formatted, checked or opened.

use std::io;
use std::path::PathBuf;

use unibody_dataplane::disk::driver::Refusal;
use unibody_dataplane::disk::file::OpenError as FileError;
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::store::{FormatError, OpenError as StoreError, Position};

/// Why a disk cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The device or file cannot be opened.
    #[error(transparent)]
    Open(#[from] FileError),
    /// The store on the disk cannot be opened.
    #[error("{name} cannot be used")]
    Store {
        /// The disk.
        name: String,
        /// Its permanent identity, if that could be read.
        uuid: Option<DiskUuid>,
        /// Why not.
        source: StoreError,
    },
    /// An encrypted disk cannot be read.
    #[error("{name} is encrypted, and {why}")]
    Locked {
        /// The disk.
        name: String,
        /// Why not, and what to do.
        why: String,
    },
    /// A disk that is to stay plain, or that was removed, would join encrypted ones.
    #[error(
        "{0} is not encrypted, unlike other disks, and any volume could get a plain copy there: format it again, with --force and without --plain"
    )]
    PlainAmongEncrypted(String),
    /// Formatting failed.
    #[error("formatting {name} failed")]
    Format {
        /// The disk.
        name: String,
        /// Why.
        source: FormatError,
    },
    /// The file or device to be formatted has other contents.
    #[error(
        "{name} is not blank: it holds {what} (byte {at}). If its contents may be destroyed, format it with --force"
    )]
    Holds {
        /// The disk.
        name: String,
        /// What was found on it.
        what: &'static str,
        /// The offset at which it was recognised, in bytes.
        at: u64,
    },
    /// The operating system reported an error.
    #[error("{doing} {name} failed")]
    System {
        /// What was being done.
        doing: &'static str,
        /// To which disk.
        name: String,
        /// Why not.
        source: io::Error,
    },
    /// The file or device has a different size than requested, and cannot be given that size.
    #[error("{name} has {has} bytes, not {asked}: leave out --size to use all of it")]
    Size {
        /// The disk.
        name: String,
        /// Its size.
        has: u64,
        /// The requested size.
        asked: u64,
    },
    /// The directory for a new file does not exist.
    #[error("there is no directory {}: create it first, or correct the path", .0.display())]
    NoDirectory(PathBuf),
    /// A disk of this kind cannot be formatted or checked.
    #[error("{0} is not a file or block device")]
    NotAFile(String),
}

impl DiskError {
    /// Whether no Unibody disk was found at the path. It may appear later, or be at another path.
    pub(crate) fn is_absent(&self) -> bool {
        match self {
            DiskError::Open(FileError::NotFound(_) | FileError::Driver(_, Refusal::Absent(_))) => true,
            // The kernel knows the device's name, but the device has not appeared yet, or has gone.
            DiskError::Open(FileError::System { source, .. }) => {
                source.kind() == io::ErrorKind::NotFound || source.raw_os_error().is_some_and(is_no_device)
            }
            DiskError::Store { source, .. } => matches!(source, StoreError::Blank | StoreError::Foreign),
            _ => false,
        }
    }

    /// Whether another process has the disk. That may be one that has died: the kernel releases its files some time later.
    pub(crate) fn is_in_use(&self) -> bool {
        matches!(self, DiskError::Open(FileError::InUse(_)))
    }

    /// The disk, if it may have lost completed writes. It must not be used again before that is recorded.
    pub(crate) fn may_have_lost_writes(&self) -> Option<DiskUuid> {
        match self {
            DiskError::Store {
                uuid,
                source: StoreError::Flush(_) | StoreError::ReadBack,
                ..
            } => *uuid,
            _ => None,
        }
    }

    /// The disk, if it is an older copy of itself.
    pub(crate) fn older(&self) -> Option<(DiskUuid, OlderCopy)> {
        match *self {
            DiskError::Store {
                uuid: Some(uuid),
                source: StoreError::Older { found, recorded },
                ..
            } => Some((uuid, OlderCopy { found, recorded })),
            _ => None,
        }
    }
}

/// An older copy of a disk, found in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OlderCopy {
    /// The position of the copy.
    pub(crate) found: Position,
    /// The last known position of the disk.
    pub(crate) recorded: Position,
}

impl OlderCopy {
    /// How the status begins to explain why such a disk is not used.
    pub(crate) const REASON: &str =
        "it is an older copy of itself, or damage has set it back; nothing on it was changed";
}

/// Whether the error is ENXIO, ENODEV or ENOMEDIUM.
fn is_no_device(errno: i32) -> bool {
    matches!(errno, 6 | 19 | 123)
}

#[cfg(test)]
mod tests {
    use super::*;
    use unibody_dataplane::disk::IoError;

    #[test]
    fn only_some_errors_mean_that_writes_may_be_lost() {
        let uuid = Some(DiskUuid(7));
        let may_have_lost_writes = |source| {
            let name = "d".into();
            DiskError::Store { name, uuid, source }.may_have_lost_writes()
        };
        assert_eq!(may_have_lost_writes(StoreError::Flush(IoError::Media)), uuid);
        assert_eq!(may_have_lost_writes(StoreError::ReadBack), uuid);
        assert_eq!(may_have_lost_writes(StoreError::Io(IoError::Media)), None);
        assert_eq!(may_have_lost_writes(StoreError::Checkpoints), None);
    }
}
