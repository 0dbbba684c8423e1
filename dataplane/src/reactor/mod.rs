//! Building blocks of a reactor's polling loop: io_uring, mailboxes, eventfds, pinned threads and the sleep policy.
//!
//! The loop itself is in `shard`. It relies on these invariants:
//! * One [`Ring`] per reactor, used only by the reactor's thread; one `io_uring_enter` per turn at most, unless
//!   a device is running out of work.
//! * Threads communicate only through bounded lock-free [`Mailbox`](mailbox)es and [`Waker`](mailbox::Waker)s.
//! * No wake-up is lost: work that arrives after a reactor's final check wakes it (proof in [`mailbox`]).
//!
//! Deliberately absent: async, timers beyond "wake me at", and any knowledge of disks or devices.

pub(crate) mod abort;
pub mod contention;
pub mod eventfd;
pub mod idle;
pub mod mailbox;
pub mod pin;
pub mod ring;
mod wake_flag;

pub use eventfd::EventFd;
pub use idle::{Idle, IdlePolicy, Prospect};
pub use ring::{Event, Kind, Ring, RingFull, RingStats, Tag};

/// The atomics that [`wake_flag`] uses. Its loom test substitutes loom's.
mod atomics {
    pub(crate) use std::sync::atomic::{AtomicBool, Ordering, fence};
}
