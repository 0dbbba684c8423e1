//! Lets only a few VMs start at once. Hundreds would share the processors until all of them ran into their timeouts.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Starts at once for each processor. A start also waits, for its volumes and its VMM.
const PER_CORE: usize = 2;
/// A start that takes so long may hang, and no longer holds up others.
const STUCK_AFTER: Duration = Duration::from_secs(3);

pub(super) struct Turns {
    most: usize,
    /// When each start in progress began.
    taken: Mutex<Vec<Instant>>,
    freed: Condvar,
}

/// The right to start a VM, until it is dropped.
pub(super) struct Turn<'a>(&'a Turns, Instant);

impl Turns {
    pub(super) fn for_this_machine() -> Self {
        Turns {
            most: PER_CORE * std::thread::available_parallelism().map_or(1, usize::from),
            taken: Mutex::default(),
            freed: Condvar::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take(&self) -> Turn<'_> {
        let mut taken = self.lock();
        while taken.iter().filter(|at| at.elapsed() < STUCK_AFTER).count() >= self.most {
            let woken = self.freed.wait_timeout(taken, STUCK_AFTER);
            taken = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
        let now = Instant::now();
        taken.push(now);
        Turn(self, now)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut taken = self.0.lock();
        if let Some(index) = taken.iter().position(|at| *at == self.1) {
            taken.swap_remove(index);
        }
        self.0.freed.notify_one();
    }
}
