//! Lets only a few VMs start at once. Hundreds would share the processors until all of them ran into their timeouts.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Starts at once for each processor. A start also waits, for its volumes and its VMM.
const PER_CORE: usize = 2;
/// A start that takes so long may hang, and no longer holds up others.
const STUCK_AFTER: Duration = Duration::from_secs(3);

pub(super) struct Turns {
    most: usize,
    stuck_after: Duration,
    /// When each start in progress began.
    taken: Mutex<Vec<Instant>>,
    freed: Condvar,
}

/// The right to start a VM, until it is dropped.
pub(super) struct Turn<'a>(&'a Turns, Instant);

impl Turns {
    pub(super) fn for_this_machine() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self::new(PER_CORE * cores, STUCK_AFTER)
    }

    fn new(most: usize, stuck_after: Duration) -> Self {
        Turns {
            most,
            stuck_after,
            taken: Mutex::default(),
            freed: Condvar::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take(&self) -> Turn<'_> {
        let mut taken = self.lock();
        while taken.iter().filter(|at| at.elapsed() < self.stuck_after).count() >= self.most {
            let woken = self.freed.wait_timeout(taken, self.stuck_after);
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn all_starts_get_a_turn_and_only_a_few_at_once() {
        let (turns, starting) = (Turns::new(2, Duration::from_secs(3600)), AtomicUsize::new(0));
        let start = || {
            let _turn = turns.take();
            let before = starting.fetch_add(1, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(10));
            starting.fetch_sub(1, Ordering::SeqCst);
            assert!(before < 2);
        };
        std::thread::scope(|scope| (0..20).for_each(|_| _ = scope.spawn(start)));
    }

    #[test]
    fn a_start_that_hangs_holds_up_no_other() {
        let turns = Turns::new(1, Duration::from_millis(10));
        let _both = [turns.take(), turns.take()];
        assert_eq!(turns.lock().len(), 2);
    }
}
