//! The flag which says that a reactor sleeps, see [`mailbox`](super::mailbox) for the protocol.
//!
//! It has a file of its own so that the loom test can include it with loom's atomics, which come from the parent
//! module.

use super::atomics::{AtomicBool, Ordering, fence};

/// Set while the reactor sleeps or is about to.
#[derive(Debug)]
pub(crate) struct WakeFlag(AtomicBool);

impl WakeFlag {
    pub(crate) fn new() -> Self {
        WakeFlag(AtomicBool::new(false))
    }

    /// Announces that the reactor is about to sleep. It must then check all sources of work once more.
    #[inline]
    pub(crate) fn arm(&self) {
        self.0.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Marks the reactor as awake.
    #[inline]
    pub(crate) fn disarm(&self) {
        self.0.store(false, Ordering::Relaxed);
    }

    /// Whether the sender of a message that was just pushed must wake the reactor.
    #[inline]
    pub(crate) fn must_wake(&self) -> bool {
        fence(Ordering::SeqCst);
        self.0.load(Ordering::Relaxed) && self.0.swap(false, Ordering::Relaxed)
    }
}
