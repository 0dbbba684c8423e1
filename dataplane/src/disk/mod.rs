//! The two interfaces through which a store uses a disk.
//!
//! * [`Io`] and [`Completion`]: the request path. A store emits an I/O, and the reactor's back end executes and
//!   completes it.
//! * [`BlockIo`]: plain sequential access, for formatting, opening and checking a disk, where clarity beats speed.
//!
//! All offsets and lengths are multiples of [`BLOCK`].
//!
//! A reactor drives a [`Disk`]. Synchronous back ends complete inside `submit`; io_uring back ends share the reactor's
//! ring. The back ends are [`uring`], [`memory_disk`], [`null`] and those of a [`driver`]; [`faulty`] and [`encrypted`] wrap any of them.

use std::io;
use std::path::PathBuf;

use crate::ids::{BLOCK, BlockMask, EXTENT};
use crate::memory::Payload;
use crate::reactor::Ring;
use crate::replica::Crcs;

mod ahead;
pub mod driver;
pub mod encrypted;
pub mod faulty;
mod faulty_cache;
pub mod file;
pub mod glance;
mod iopoll;
pub mod memory_disk;
pub mod null;
pub mod open;
pub mod spec;
pub mod uring;
pub mod xts;

/// Maximum number of I/Os in flight on a disk, including those queued in the back end. Further ones get [`Busy`].
pub const QUEUE_MAX: usize = 1024;
/// Longest single I/O, bytes (write-zeroes has no such limit).
pub const IO_MAX: u32 = 16 * 1024 * 1024;

/// Identifies an I/O to the store; the back end only returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// One I/O on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Io {
    /// Read `len` bytes into `data`. With `crcs` (then `len` is at most one extent) the completion carries the checksum
    /// of each block, computed over what was read; entry 0 is the first block read.
    Read {
        /// First byte on the disk.
        offset: u64,
        /// Bytes.
        len: u32,
        /// The destination.
        data: Payload,
        /// Compute checksums: CRC-32U for these blocks of the read, CRC-32C for the others.
        crcs: Option<BlockMask>,
    },
    /// Read at most one extent into the back end's own memory, and return only the checksums.
    Verify {
        /// First byte on the disk.
        offset: u64,
        /// Bytes.
        len: u32,
        /// The blocks of the read that get CRC-32U.
        crc_u: BlockMask,
    },
    /// Write `len` bytes from `data`.
    Write {
        /// First byte on the disk.
        offset: u64,
        /// Bytes.
        len: u32,
        /// The source.
        data: Payload,
    },
    /// Make `len` bytes read as zeros.
    WriteZeroes {
        /// First byte on the disk.
        offset: u64,
        /// Bytes.
        len: u32,
    },
    /// Allocate space for a range without changing its contents. Does nothing on a fully allocated disk.
    Allocate {
        /// First byte on the disk.
        offset: u64,
        /// Bytes.
        len: u32,
    },
    /// Make all previously completed writes durable.
    Flush,
}

/// Why an I/O failed. The store decides how to react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    /// The device reports a media or transport error, or a short transfer.
    #[error("the device reports an I/O error")]
    Media,
    /// The device (a thinly provisioned file) has no space.
    #[error("the device has no space")]
    NoSpace,
    /// The device is gone.
    #[error("the device is gone")]
    Gone,
}

/// The result of an I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// As given with the I/O.
    pub token: Token,
    /// Success or the error.
    pub result: Result<(), IoError>,
    /// Checksums of the blocks read, starting at entry 0. All zero unless they were requested.
    pub crcs: Crcs,
}

impl Completion {
    /// A completion without checksums.
    #[inline]
    pub fn new(token: Token, result: Result<(), IoError>) -> Self {
        Completion {
            token,
            result,
            crcs: Crcs::default(),
        }
    }
}

impl Io {
    /// Panics if the I/O breaks the rules of this module or exceeds a disk of `bytes`. The store never issues such an
    /// I/O, and executing it could corrupt other memory or data.
    #[inline]
    pub fn check(&self, bytes: u64) {
        let (offset, len, max) = match *self {
            Io::Flush => return,
            Io::Read {
                offset,
                len,
                crcs: None,
                ..
            }
            | Io::Write { offset, len, .. } => (offset, len, IO_MAX),
            Io::Read {
                offset,
                len,
                crcs: Some(_),
                ..
            }
            | Io::Verify { offset, len, .. } => (offset, len, EXTENT as u32),
            Io::WriteZeroes { offset, len } | Io::Allocate { offset, len } => (offset, len, u32::MAX),
        };
        let block = BLOCK as u64;
        assert!(
            offset.is_multiple_of(block) && u64::from(len).is_multiple_of(block) && len > 0 && len <= max,
            "misshapen {self:?}"
        );
        assert!(
            offset < bytes && u64::from(len) <= bytes - offset,
            "{self:?} outside a disk of {bytes} bytes"
        );
    }
}

/// The type of a disk's back end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskKind {
    /// A regular file.
    File,
    /// A block device.
    BlockDevice,
    /// A device that SPDK drives.
    Spdk,
    /// This process's memory.
    Memory,
    /// Discards all data.
    Null,
}

/// The properties of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskInfo {
    /// The type of back end.
    pub kind: DiskKind,
    /// The path of the file or device.
    pub path: Option<PathBuf>,
    /// The size in bytes, a multiple of the block size.
    pub bytes: u64,
    /// The alignment in bytes that payload memory needs for direct transfers. Other memory is copied.
    pub memory_align: u32,
    /// Completed writes can be lost on power failure until they are flushed.
    pub volatile_cache: bool,
    /// I/O bypasses the page cache (O_DIRECT).
    pub direct: bool,
    /// Completions are polled from the device.
    pub iopoll: bool,
}

impl DiskInfo {
    /// Whether a completed write survives a loss of power without a flush. A file never does: its file system has a state of
    /// its own.
    pub fn is_write_through(&self) -> bool {
        !self.volatile_cache
            && (self.kind == DiskKind::Spdk || self.kind == DiskKind::BlockDevice && self.direct)
    }
}

/// The disk has [`QUEUE_MAX`] I/Os in flight. Retry after some have completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the disk has {QUEUE_MAX} requests in flight")]
pub struct Busy;

/// A disk that a reactor drives. All methods except `info` are called only on the reactor's thread.
///
/// Concurrent I/Os take effect in any order. A flush covers the I/Os that had completed when it was submitted. Every
/// accepted I/O completes exactly once, into `done`, and the disk may use its payload memory until then. The disk's
/// owner must therefore wait until [`Disk::in_flight`] is zero before dropping the disk, the ring or payload memory.
/// The provided methods suit a disk that completes its I/Os in `submit`.
pub trait Disk: Send {
    /// The disk's properties.
    fn info(&self) -> &DiskInfo;

    /// Binds the disk to its reactor's ring. Ring completions with [`Kind::Disk`](crate::reactor::Kind::Disk) and this
    /// `owner` are to be given to [`Disk::complete`]. Called once, first, on the reactor's thread.
    ///
    /// # Errors
    /// The kernel is out of memory.
    fn attach(&mut self, _ring: &mut Ring, _owner: u32) -> io::Result<()> {
        Ok(())
    }

    /// Detaches the disk from its ring before it is dropped. No I/O may be in flight. A disk that is dropped without
    /// this call leaks its buffers.
    fn detach(&mut self, _ring: &mut Ring) {}

    /// Submits an I/O.
    ///
    /// # Errors
    /// [`Busy`] if the queue is full. The I/O was not accepted.
    ///
    /// # Safety
    /// The payload's memory must stay valid until the I/O completes, as the module [`memory`](crate::memory) requires.
    /// During a read, no reference to it may exist.
    unsafe fn submit(
        &mut self,
        ring: &mut Ring,
        token: Token,
        io: Io,
        done: &mut Vec<Completion>,
    ) -> Result<(), Busy>;

    /// Starts the I/Os that wait to be joined with adjacent ones. Without this call, the next `poll` starts them.
    fn end_batch(&mut self, _ring: &mut Ring) {}

    /// The number of operations that the device has completed. `None` if each I/O is one operation.
    fn device_ios(&self) -> Option<u64> {
        None
    }

    /// Handles a ring completion whose tag has index `index`.
    fn complete(&mut self, _ring: &mut Ring, _index: u32, _result: i32, _done: &mut Vec<Completion>) {}

    /// Resumes I/Os that waited for resources. Call this once per turn while I/Os are in flight. Returns true if any
    /// completed.
    fn poll(&mut self, _ring: &mut Ring, _done: &mut Vec<Completion>) -> bool {
        false
    }

    /// Does periodic work. Call this at each of the reactor's ticks, even while no I/O is in flight.
    fn tick(&mut self, _ring: &mut Ring, _done: &mut Vec<Completion>) {}

    /// The number of I/Os in flight: accepted, but not completed.
    fn in_flight(&self) -> usize;

    /// Whether the reactor must stay awake, because an I/O in flight will not produce a ring event.
    fn must_poll(&self) -> bool {
        false
    }
}

/// Sequential access to a whole disk. `buf` needs no alignment; lengths are multiples of 4 KiB.
pub trait BlockIo {
    /// Bytes of the disk, rounded down to whole blocks.
    fn size(&self) -> u64;
    /// Fills `buf` from `offset`.
    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError>;
    /// Writes `buf` at `offset`; durable only after `flush`.
    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError>;
    /// Makes a range read as zeros; durable only after `flush`.
    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError>;
    /// Allocates space for a range, if the disk is thinly provisioned.
    fn allocate(&mut self, _offset: u64, _len: u64) -> Result<(), IoError> {
        Ok(())
    }
    /// Whether allocating so many bytes would take at most half of what the file system of a thin disk has free.
    fn can_spare(&self, _bytes: u64) -> bool {
        true
    }
    /// Makes all earlier writes durable.
    fn flush(&mut self) -> Result<(), IoError>;
    /// Whether the range is known to be zero without reading it (never written, or deallocated). False means unknown.
    fn known_zero(&mut self, _offset: u64, _len: u64) -> bool {
        false
    }
    /// Hints that the range will be read next, in one call. The disk may start reading it.
    fn read_ahead(&mut self, _offset: u64, _len: usize) {}
    /// Whether the range was read ahead and is all zeros. If so, it counts as read.
    fn skip_zeros(&mut self, _offset: u64, _len: usize) -> bool {
        false
    }
    /// Waits a tenth of a second before a retry. Returns at once if time is simulated.
    fn pause(&mut self) {}
}
