//! Completions polled from the device instead of announced by its interrupts.
//!
//! Polling needs a separate ring, which handles only reads and writes. Only a trial read shows whether a device
//! supports it. That read may be slow, so it is done when the disk is opened, never on a reactor.

use std::io;
use std::mem::ManuallyDrop;
use std::time::Duration;

use io_uring::{opcode, types};

use super::file::DiskFile;
use crate::ids::BLOCK;
use crate::memory::Arena;
use crate::reactor::{Event, Ring, Tag};

/// A disk's own ring.
pub(super) struct Polled {
    pub(super) ring: Ring,
    /// The file's registered index in the ring.
    pub(super) registered: Option<u32>,
    pub(super) in_kernel: usize,
    pub(super) events: Vec<Event>,
    /// The device refused polled I/O although the probe succeeded. This happens if the probe read a hole, which never
    /// reaches the device.
    pub(super) refused: bool,
}

impl Polled {
    /// Tests whether a read succeeds on a polled ring. Blocks without a timeout.
    ///
    /// # Errors
    /// The ring could not be created, or failed.
    pub(super) fn probe(file: &DiskFile) -> io::Result<bool> {
        // Kernels 6.1 to 6.10 may execute a polled read without error on a device that cannot be polled.
        if !file.can_be_polled() {
            return Ok(false);
        }
        // Leak the page unless the read is known to have completed.
        let page = ManuallyDrop::new(Arena::new(1)?);
        let mut ring = Ring::new_iopoll(1)?;
        let entry = opcode::Read::new(types::Fd(file.fd()), page.span().0, BLOCK as u32).build();
        // SAFETY: nothing else uses the page, and it lives until the read has completed. The descriptor stays open as
        // long as `file`, which outlives the call.
        unsafe { ring.push(entry, Tag::NOBODY) }.map_err(io::Error::other)?;
        let mut events = Vec::with_capacity(ring.events_max());
        while events.is_empty() {
            ring.wait(Some(Duration::from_secs(1)))?;
            ring.reap(&mut events);
        }
        drop(ManuallyDrop::into_inner(page));
        Ok(events[0].result == BLOCK as i32)
    }

    /// Creates a ring for `file` with up to `depth` I/Os in flight, and registers `memory`, which most I/O uses. Call
    /// this on the reactor.
    ///
    /// # Errors
    /// The kernel cannot create the ring.
    ///
    /// # Safety
    /// The memory is private and outlives the ring.
    pub(super) unsafe fn new(file: &DiskFile, depth: usize, memory: (*mut u8, usize)) -> io::Result<Self> {
        let mut ring = Ring::new_iopoll(depth as u32)?;
        let registered = ring.register_file(file.fd());
        // SAFETY: the caller's obligation.
        unsafe { ring.register_memory(memory.0, memory.1) };
        Ok(Polled {
            registered,
            in_kernel: 0,
            events: Vec::with_capacity(ring.events_max()),
            refused: false,
            ring,
        })
    }
}
