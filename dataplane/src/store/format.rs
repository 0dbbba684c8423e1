//! Formatting a disk.
//!
//! The structures that identify the old contents are overwritten first. The new superblock is written last, after a
//! flush. The slots are not zeroed here: unless they are zero already, the store does that while it is served.

use super::codec::{ALL_ZEROED, CheckpointHeader, NO_WINDOW, Seed, SuperError, Superblock, WINDOWS};
use super::layout::{DISK_MIN, Layout};
use crate::disk::{BlockIo, IoError};
use crate::ids::{BLOCK, DiskUuid};

/// Bytes at either end of a disk that are searched for a foreign content.
pub const FOREIGN_BYTES: u64 = 64 * 1024;
/// Maximum number of bytes zeroed by one call of the device.
const ZERO_MAX: u64 = 64 << 20;

/// How to format.
#[derive(Clone, Copy, Debug)]
pub struct FormatOptions {
    /// Identifies the disk: new for every format, it seeds all checksums.
    pub uuid: DiskUuid,
    /// Size of the journal; `None`: a 64th of the disk, 1 to 64 MiB.
    pub journal_bytes: Option<u64>,
    /// Overwrite whatever is there.
    pub force: bool,
    /// All of the disk is known to read as zeros. Otherwise the format is lazy.
    pub already_zero: bool,
}

/// Why a disk was not formatted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The disk has Unibody's format, intact or damaged.
    #[error(
        "the disk holds a Unibody superblock: open it, or format it with --force to destroy its contents"
    )]
    Formatted,
    /// The disk holds something else.
    #[error("the disk is not blank (byte {0}): if its contents may be destroyed, format it with --force")]
    Foreign(u64),
    /// The disk is too small.
    #[error("the disk has {0} bytes and at least {min} are needed, more with a large journal", min = DISK_MIN)]
    TooSmall(u64),
    /// The journal size is out of range.
    #[error("a journal of {0} bytes is out of range: it may have 64 KiB to 4 GiB, and must fit the disk")]
    Journal(u64),
    /// The disk is a file, and its file system is full.
    #[error(
        "its file system has no room for the {0} bytes that a disk of this size needs before there is any data"
    )]
    NoRoom(u64),
    /// The disk failed.
    #[error("the disk failed while it was formatted: {0}; the kernel's log may say more")]
    Io(IoError),
}

impl From<IoError> for FormatError {
    fn from(error: IoError) -> Self {
        FormatError::Io(error)
    }
}

impl super::Store {
    /// Checks that a disk may be formatted, and durably removes its superblocks. Returns the layout that it would get.
    ///
    /// # Errors
    /// See [`FormatError`]. Only after [`FormatError::Io`] may the disk have changed.
    pub fn unformat(io: &mut dyn BlockIo, options: &FormatOptions) -> Result<Layout, FormatError> {
        let block = BLOCK as u64;
        let size = io.size() / block * block;
        if size < DISK_MIN {
            return Err(FormatError::TooSmall(size));
        }
        let layout =
            Layout::plan(options.uuid.0, size, options.journal_bytes).ok_or(match options.journal_bytes {
                Some(bytes) => FormatError::Journal(bytes),
                None => FormatError::TooSmall(size),
            })?;
        if !options.force {
            refuse_foreign(io, size)?;
        }
        io.write_zeroes(0, block)?;
        io.write_zeroes(size - block, block)?;
        io.flush()?;
        Ok(layout)
    }

    /// Formats a disk.
    ///
    /// # Errors
    /// See [`FormatError`]. After [`FormatError::Io`] the disk holds nothing that can be opened.
    pub fn format(io: &mut dyn BlockIo, options: &FormatOptions) -> Result<(), FormatError> {
        Self::format_with_progress(io, options, &mut |_, _| {})
    }

    /// [`Self::format`], with progress reports: `progress(done, all)`, in bytes.
    ///
    /// # Errors
    /// See [`Self::format`].
    pub fn format_with_progress(
        io: &mut dyn BlockIo,
        options: &FormatOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), FormatError> {
        let layout = Self::unformat(io, options)?;
        // The store zeroes only free slots. So the last ones, which its log will take, are zeroed here with all other areas.
        let log_bytes = 4 * u64::from(layout.log_lap()) * BLOCK as u64;
        let log = layout
            .block_at(layout.superblock.slots as u32, 0)
            .saturating_sub(log_bytes);
        let tail = if options.already_zero {
            layout.copy
        } else {
            log.max(layout.data)
        };
        let ranges = [BLOCK as u64..layout.data, tail..layout.copy];
        let (mut done, all) = (0, ranges.iter().map(|range| range.end - range.start).sum());
        for range in ranges {
            for offset in range.clone().step_by(ZERO_MAX as usize) {
                let len = (range.end - offset).min(ZERO_MAX);
                io.write_zeroes(offset, len)?;
                done += len;
                progress(done, all);
            }
        }
        match layout.reserve(io) {
            Err(IoError::NoSpace) => return Err(FormatError::NoRoom(layout.records)),
            reserved => reserved?,
        }
        let seed = Seed::new(options.uuid.0);
        let header = CheckpointHeader {
            sequence: 1,
            tail: 1,
            tail_hash: seed.chain_start(0, 1),
            boot: 0,
            power: 0,
            volumes: 0,
            chunks: 0,
            clean: true,
            tables: *seed.table_hasher().finalize().as_bytes(),
            windows: [NO_WINDOW; WINDOWS],
            zeroed: if options.already_zero { ALL_ZEROED } else { 0 },
            reach: Some(0),
            log: None,
        };
        let mut bytes = [0; BLOCK];
        header.encode(&seed, 0, &mut bytes);
        io.write(layout.checkpoints[0], &bytes)?;
        io.flush()?;
        let superblock = layout.superblock.encode();
        io.write(layout.copy, &superblock)?;
        io.write(0, &superblock)?;
        io.flush()?;
        Ok(())
    }
}

fn refuse_foreign(io: &mut dyn BlockIo, size: u64) -> Result<(), FormatError> {
    let mut bytes = vec![0; FOREIGN_BYTES as usize];
    for offset in [0, size - FOREIGN_BYTES] {
        io.read(offset, &mut bytes)?;
        let end = if offset == 0 {
            &bytes[..BLOCK]
        } else {
            &bytes[bytes.len() - BLOCK..]
        };
        match Superblock::decode(end) {
            Err(SuperError::Blank | SuperError::Foreign) => {}
            Ok(_) | Err(SuperError::Newer(_) | SuperError::Damaged) => return Err(FormatError::Formatted),
        }
        if let Some(at) = bytes.iter().position(|&b| b != 0) {
            return Err(FormatError::Foreign(offset + at as u64));
        }
    }
    Ok(())
}
