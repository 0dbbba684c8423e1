//! A disk that stores nothing. Every I/O completes at once, and reads leave their buffer unchanged.
//!
//! It serves to benchmark the layers above the disk. A store cannot use it, because the superblock would be lost.

use super::{Busy, Completion, Disk, DiskInfo, DiskKind, Io, Token};
use crate::reactor::Ring;

/// A disk that discards all writes.
#[derive(Debug)]
pub struct NullDisk {
    info: DiskInfo,
}

impl NullDisk {
    /// A disk that reports a size of `bytes`.
    pub fn new(bytes: u64) -> Self {
        NullDisk {
            info: DiskInfo {
                kind: DiskKind::Null,
                path: None,
                bytes: bytes / crate::ids::BLOCK as u64 * crate::ids::BLOCK as u64,
                memory_align: 1,
                volatile_cache: false,
                direct: false,
                iopoll: false,
            },
        }
    }
}

impl Disk for NullDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    unsafe fn submit(
        &mut self,
        _: &mut Ring,
        token: Token,
        io: Io,
        done: &mut Vec<Completion>,
    ) -> Result<(), Busy> {
        io.check(self.info.bytes);
        done.push(Completion::new(token, Ok(())));
        Ok(())
    }

    fn in_flight(&self) -> usize {
        0
    }
}
