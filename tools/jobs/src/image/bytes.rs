//! Reads an image at any offset, wherever it is kept.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

/// Bytes that can be read at any offset.
pub(super) trait Bytes {
    /// Reads at least one byte, unless `at` is at the end or beyond.
    fn read_some(&self, to: &mut [u8], at: u64) -> io::Result<usize>;

    fn size(&self) -> io::Result<u64>;

    /// Skips a hole at `at`, if that can be detected. `None` if only zeros remain.
    fn next_data(&self, at: u64) -> Option<u64> {
        Some(at)
    }
}

impl Bytes for File {
    fn read_some(&self, to: &mut [u8], at: u64) -> io::Result<usize> {
        self.read_at(to, at)
    }

    fn size(&self) -> io::Result<u64> {
        // The metadata of a device has no size.
        Seek::seek(&mut &*self, SeekFrom::End(0))
    }

    fn next_data(&self, at: u64) -> Option<u64> {
        match rustix::fs::seek(self, rustix::fs::SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => None,
            found => Some(found.unwrap_or(at)),
        }
    }
}

impl Bytes for Vec<u8> {
    fn read_some(&self, to: &mut [u8], at: u64) -> io::Result<usize> {
        self.get(at as usize..).unwrap_or_default().read(to)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }
}

/// Reads [`Bytes`] in order, from an offset on.
pub(super) struct Cursor<'a>(pub(super) &'a dyn Bytes, pub(super) u64);

impl Read for Cursor<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.0.read_some(to, self.1).inspect(|got| self.1 += *got as u64)
    }
}

impl Seek for Cursor<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.1.checked_add_signed(by),
            SeekFrom::End(by) => self.0.size()?.checked_add_signed(by),
        };
        self.1 = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.1)
    }
}
