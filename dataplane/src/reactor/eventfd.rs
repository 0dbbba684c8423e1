//! Eventfds, which wake a sleeping reactor.
//!
//! A reactor never reads an eventfd. It uses an edge-triggered multishot poll ([`Ring::watch`]), which reports every
//! write regardless of the counter's value. The 64-bit counter is incremented at most once per sleep, so it cannot
//! overflow.
//!
//! [`Ring::watch`]: super::ring::Ring::watch

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// A non-blocking eventfd.
#[derive(Debug)]
pub struct EventFd(OwnedFd);

impl EventFd {
    /// Creates an eventfd with a count of zero.
    ///
    /// # Errors
    /// When the process is out of descriptors.
    pub fn new() -> io::Result<Self> {
        // SAFETY: no pointer is passed.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created and has no other owner.
        Ok(EventFd(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// Adds one: a system call, for threads without a ring. A reactor uses [`Ring::notify`](super::ring::Ring::notify).
    pub fn raise(&self) {
        let one = 1u64;
        // SAFETY: eight readable bytes. The only failure is a full counter, and then the reader has been woken already.
        unsafe { libc::write(self.0.as_raw_fd(), (&raw const one).cast(), 8) };
    }

    /// Reads and resets the count. Returns zero if the eventfd was not raised.
    pub fn take(&self) -> u64 {
        let mut count = 0u64;
        // SAFETY: eight writable bytes; the descriptor is non-blocking, and on failure `count` stays zero.
        unsafe { libc::read(self.0.as_raw_fd(), (&raw mut count).cast(), 8) };
        count
    }
}

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for EventFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
