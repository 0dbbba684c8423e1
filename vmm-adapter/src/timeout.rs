//! How long an operation waits for a guest, and how another thread cancels the wait.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The longest time to wait for a guest. The wait can be cancelled earlier.
#[derive(Clone, Copy, Debug)]
pub struct Timeout<'a> {
    duration: Duration,
    cancelled: Option<&'a AtomicBool>,
    /// A stop kills the VM when the time is over.
    kills: bool,
}

impl From<Duration> for Timeout<'_> {
    fn from(duration: Duration) -> Self {
        Timeout {
            duration,
            cancelled: None,
            kills: true,
        }
    }
}

impl<'a> Timeout<'a> {
    /// A timeout that also ends when `cancelled` is set.
    pub fn cancellable(duration: Duration, cancelled: &'a AtomicBool) -> Self {
        Timeout {
            duration,
            cancelled: Some(cancelled),
            kills: true,
        }
    }

    /// The same time, after which a stop leaves the VM running.
    #[must_use]
    pub fn sparing(self) -> Self {
        Timeout { kills: false, ..self }
    }

    pub(crate) fn kills(self) -> bool {
        self.kills
    }

    /// A wait for another time, which is cancelled with this one.
    pub(crate) fn lasting(self, duration: Duration) -> Self {
        Timeout { duration, ..self }
    }

    /// When the timeout ends, if it begins now.
    pub(crate) fn deadline(self) -> Instant {
        // `Instant` would overflow with `Duration::MAX`. A limit of many years means the same.
        const LONGEST: Duration = Duration::from_secs(1 << 32);
        Instant::now() + self.duration.min(LONGEST)
    }

    pub(crate) fn seconds(self) -> u64 {
        self.duration.as_secs()
    }

    pub(crate) fn is_cancelled(self) -> bool {
        self.cancelled.is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}
