//! Lets only a few VMs start at once. Hundreds would share the processors until all of them ran into their timeouts.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::lock;

/// Starts at once for each processor. A start also waits, for its volumes and its VMM.
const PER_CORE: usize = 2;
/// If no start ends for so long, those in progress hang, and another one may begin.
const STUCK_AFTER: Duration = Duration::from_secs(3);

pub(super) struct Turns {
    most: usize,
    /// The starts in progress, and when one last began.
    taken: Mutex<(usize, Instant)>,
    freed: Condvar,
}

/// The right to start a VM, until it is dropped.
pub(super) struct Turn<'a>(&'a Turns);

impl Turns {
    pub(super) fn for_this_machine() -> Self {
        Turns {
            most: PER_CORE * std::thread::available_parallelism().map_or(1, usize::from),
            taken: Mutex::new((0, Instant::now())),
            freed: Condvar::new(),
        }
    }

    pub(super) fn take(&self) -> Turn<'_> {
        let mut taken = lock(&self.taken);
        while taken.0 >= self.most && taken.1.elapsed() < STUCK_AFTER {
            taken = self
                .freed
                .wait_timeout(taken, STUCK_AFTER)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
        *taken = (taken.0 + 1, Instant::now());
        Turn(self)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        lock(&self.0.taken).0 -= 1;
        self.0.freed.notify_one();
    }
}
