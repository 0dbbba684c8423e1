//! The interface of a polled device: commands on its own buffers.
//!
//! A device reaches only these buffers, never memory of the data plane or of a guest. So a command that a failed device
//! carries out late cannot damage them.

use unibody_dataplane::disk::IoError;
use unibody_dataplane::ids::EXTENT;

/// Most commands in flight. Each has a tag below this, and the buffer of that number.
pub const DEPTH: usize = 128;
/// Bytes of a buffer.
pub const BUFFER: usize = EXTENT;

/// What a command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads into the buffer.
    Read,
    /// Writes from the buffer.
    Write,
    /// Makes a range read as zeros.
    Zero,
    /// Makes all completed commands durable.
    Flush,
}

/// The properties of a device. The layout is that of `ub_info` in the shim.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct Info {
    /// Its size.
    pub bytes: u64,
    /// The size of its sectors, which divides a block.
    pub sector: u32,
    /// Completed writes may be lost until they are flushed.
    pub has_cache: bool,
    /// Whether it takes [`Op::Flush`].
    pub can_flush: bool,
    /// Whether it takes [`Op::Zero`].
    pub can_zero: bool,
}

/// Why a command was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejected {
    /// Try again after a poll.
    Full,
    /// The device has failed.
    Failed,
}

/// A device. Dropping the queue closes it, without blocking. It cannot be opened again before it has stopped.
pub trait Queue: Send + std::fmt::Debug {
    /// The properties of the device.
    fn info(&self) -> Info;

    /// The buffer of a tag: [`BUFFER`] bytes, aligned to a block, valid as long as the queue. It belongs to the device from
    /// the submission until the completion of a command with that tag.
    fn buffer(&self, tag: usize) -> *mut u8;

    /// Starts a command. The tag must not be in use.
    ///
    /// # Errors
    /// See [`Rejected`].
    fn submit(&mut self, tag: usize, op: Op, offset: u64, len: u32) -> Result<(), Rejected>;

    /// Appends the tags and results of completed commands. Returns false if the device has failed.
    fn poll(&mut self, done: &mut Vec<(usize, Result<(), IoError>)>) -> bool;
}
