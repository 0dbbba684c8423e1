//! Retries of reads while a disk is opened.
//!
//! An opening records a block that cannot be read as damaged, and may overwrite it. So a short fault, such as a link
//! reset or a disk that was just switched on, must not look like damage.

use crate::disk::{BlockIo, IoError};
use crate::ids::BLOCK;

/// Retry budget for one pass over the metadata, shared by all blocks. Once it is spent, a failing block counts as
/// unreadable.
const PAUSES_MAX: u32 = 20;

/// A disk wrapper that retries failed reads and records failed flushes.
pub(super) struct RetryingDisk<'a> {
    io: &'a mut dyn BlockIo,
    pauses: u32,
    /// Some block could not be read after all retries.
    pub(super) gave_up: bool,
    /// A flush failed: writes that the disk had completed may be lost.
    pub(super) lost: bool,
}

impl<'a> RetryingDisk<'a> {
    pub(super) fn new(io: &'a mut dyn BlockIo) -> Self {
        RetryingDisk {
            io,
            pauses: PAUSES_MAX,
            gave_up: false,
            lost: false,
        }
    }

    /// Resets the retry budget before another pass over the metadata.
    pub(super) fn restart(&mut self) {
        self.pauses = PAUSES_MAX;
    }
}

#[deny(clippy::missing_trait_methods)]
impl BlockIo for RetryingDisk<'_> {
    fn size(&self) -> u64 {
        self.io.size()
    }

    /// Only reads of single blocks are retried: callers that fail to read more at once continue block by block.
    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        loop {
            let read = self.io.read(offset, buf);
            if read != Err(IoError::Media) || buf.len() != BLOCK {
                return read;
            }
            if self.pauses == 0 {
                self.gave_up = true;
                return read;
            }
            self.pauses -= 1;
            self.io.pause();
        }
    }

    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
        self.io.write(offset, buf)
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.io.write_zeroes(offset, len)
    }

    fn allocate(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.io.allocate(offset, len)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        let flushed = self.io.flush();
        self.lost |= flushed.is_err();
        flushed
    }

    fn read_ahead(&mut self, offset: u64, len: usize) {
        self.io.read_ahead(offset, len);
    }

    fn skip_zeros(&mut self, offset: u64, len: usize) -> bool {
        self.io.skip_zeros(offset, len)
    }

    fn can_spare(&self, bytes: u64) -> bool {
        self.io.can_spare(bytes)
    }

    fn pause(&mut self) {
        self.io.pause();
    }

    fn known_zero(&mut self, offset: u64, len: u64) -> bool {
        self.io.known_zero(offset, len)
    }
}
