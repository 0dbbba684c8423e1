//! Bounded lock-free mailboxes into a reactor, and how a sleeping reactor is woken.
//!
//! Sleep and wake, with no lost wake-up (Dekker's pattern):
//!
//! ```text
//! reactor                                   sender
//!   asleep = true                             push the message
//!   fence(SeqCst)                             fence(SeqCst)
//!   look at all mailboxes and queues          if asleep: asleep = false, raise the eventfd
//!   something there: asleep = false, work
//!   else: block in the ring, which watches the eventfd
//! ```
//!
//! The two `SeqCst` fences are totally ordered. If the reactor's is first, the sender sees `asleep` and raises the
//! eventfd; the watch reports that even if the reactor has not blocked yet. If the sender's is first, the reactor's
//! final check finds the message. The sender clears the flag with a swap, so a burst of messages costs one wake-up.
//!
//! Guests wake the reactor through their kick eventfds, which the ring also watches. The loop re-enables their
//! notifications before the same final check.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use crossbeam_queue::ArrayQueue;

use super::eventfd::EventFd;
use super::wake_flag::WakeFlag;

/// The wake flag of one reactor, shared by all its senders.
#[derive(Debug)]
#[repr(align(128))]
pub struct Waker {
    wake_flag: WakeFlag,
    event: EventFd,
}

impl Waker {
    /// Creates the waker of one reactor, in the awake state.
    ///
    /// # Errors
    /// When the process is out of descriptors.
    pub fn new() -> io::Result<Arc<Self>> {
        Ok(Arc::new(Waker {
            wake_flag: WakeFlag::new(),
            event: EventFd::new()?,
        }))
    }

    /// Whether the reactor must be woken; call this after pushing a message. If true, the caller must raise
    /// [`Waker::fd`], at once or with the turn's submit ([`Ring::notify`](super::ring::Ring::notify)).
    #[inline]
    #[must_use = "true obliges to raise the eventfd"]
    pub fn must_wake(&self) -> bool {
        self.wake_flag.must_wake()
    }

    /// Raises the eventfd with a system call. Use this when [`Waker::must_wake`] returned true and the ring is full.
    pub fn raise(&self) {
        self.event.raise();
    }

    /// Wakes the reactor if it sleeps. A system call at most.
    #[inline]
    pub fn wake(&self) {
        if self.must_wake() {
            self.raise();
        }
    }

    /// Announces that the reactor is about to sleep. It must then check all sources of work once more.
    #[inline]
    pub fn arm(&self) {
        self.wake_flag.arm();
    }

    /// Marks the reactor as awake.
    #[inline]
    pub fn disarm(&self) {
        self.wake_flag.disarm();
    }

    /// The eventfd that the reactor's ring watches.
    pub fn fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }
}

#[derive(Debug)]
struct Shared<T> {
    queue: ArrayQueue<T>,
    waker: Arc<Waker>,
}

/// The sending end of a mailbox. It can be cloned.
#[derive(Debug)]
pub struct Sender<T>(Arc<Shared<T>>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(Arc::clone(&self.0))
    }
}

/// The receiving end of a mailbox, owned by the reactor.
#[derive(Debug)]
pub struct Receiver<T>(Arc<Shared<T>>);

/// A mailbox with room for `capacity` messages to the reactor behind `waker`.
pub fn mailbox<T: Send>(capacity: usize, waker: &Arc<Waker>) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared {
        queue: ArrayQueue::new(capacity),
        waker: Arc::clone(waker),
    });
    (Sender(Arc::clone(&shared)), Receiver(shared))
}

impl<T> Sender<T> {
    /// Sends and wakes. For threads without a ring.
    ///
    /// # Errors
    /// Returns the message if the mailbox is full.
    pub fn send(&self, message: T) -> Result<(), T> {
        self.0.queue.push(message)?;
        self.0.waker.wake();
        Ok(())
    }

    /// Pushes without waking. The sender must call [`Waker::must_wake`] on [`Sender::waker`] afterwards, once per
    /// batch.
    ///
    /// # Errors
    /// Returns the message if the mailbox is full.
    #[inline]
    pub fn push(&self, message: T) -> Result<(), T> {
        self.0.queue.push(message)
    }

    /// The receiver's wake flag.
    #[inline]
    pub fn waker(&self) -> &Waker {
        &self.0.waker
    }
}

impl<T> Receiver<T> {
    /// The next message.
    #[inline]
    pub fn receive(&self) -> Option<T> {
        self.0.queue.pop()
    }

    /// Whether the mailbox is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.queue.is_empty()
    }
}
