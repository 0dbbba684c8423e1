//! Detects whether a reactor shares its core with other threads.
//!
//! Idle polling costs nothing on a core that no other thread needs. On a shared core (several nodes on one machine,
//! more reactors than cores, kernel workers) it takes time from other threads, often from the very one that the reactor
//! waits for. The kernel counts how long each thread was runnable but waiting for its core. A monitor thread samples
//! that periodically, so that a reactor only has to read a flag.
//!
//! The monitor deliberately does not identify the competing threads.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How often the waiting times are read.
const LOOK: Duration = Duration::from_millis(100);
/// A sample is contended if the thread waited for its core for more than 1/`PART` of the time.
const PART: u32 = 8;
/// A core counts as shared after this many contended samples in a row. This ignores short bursts, such as a program
/// start or brief kernel work.
const LOOKS: u32 = 5;
/// How long the core then counts as shared. The reactor stops polling, which hides some of the contention.
const HOLD: Duration = Duration::from_secs(10);

/// A flag that the monitor sets while a reactor's core is shared.
#[derive(Debug, Default)]
pub struct CoreContention(AtomicBool);

impl CoreContention {
    /// Whether other threads need the core.
    #[inline]
    pub fn is_shared(&self) -> bool {
        // The flag is only a hint and needs no memory ordering.
        self.0.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn shared() -> Self {
        CoreContention(AtomicBool::new(true))
    }
}

/// Opens the kernel's counter of how long the calling thread has waited for its core.
///
/// # Errors
/// When the kernel does not provide the counter.
pub fn own_waiting() -> io::Result<Waiting> {
    let waiting = Waiting(File::open("/proc/thread-self/schedstat")?);
    waiting.so_far()?;
    Ok(waiting)
}

/// See [`own_waiting`].
#[derive(Debug)]
pub struct Waiting(File);

impl Waiting {
    /// The second number of `schedstat`: nanoseconds ready to run and not running (Linux,
    /// `Documentation/scheduler/sched-stats.rst`).
    fn so_far(&self) -> io::Result<Duration> {
        let mut bytes = [0; 96];
        let length = self.0.read_at(&mut bytes, 0)?;
        std::str::from_utf8(&bytes[..length])
            .ok()
            .and_then(|text| text.split_ascii_whitespace().nth(1)?.parse().ok())
            .map(Duration::from_nanos)
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// The sampling state for one thread.
#[derive(Debug, Default)]
struct Judge {
    last: Option<(Instant, Duration)>,
    waited: u32,
    shared_until: Option<Instant>,
}

impl Judge {
    /// Records the thread's total waiting time at `now`. Returns whether its core counts as shared.
    fn sample(&mut self, waited: Duration, now: Instant) -> bool {
        let Some((then, before)) = self.last.replace((now, waited)) else {
            return false;
        };
        if waited.saturating_sub(before) * PART > now.saturating_duration_since(then) {
            self.waited += 1;
        } else {
            self.waited = 0;
        }
        if self.waited >= LOOKS || self.waited > 0 && self.shared_until.is_some_and(|until| now < until) {
            self.shared_until = Some(now + HOLD);
        }
        self.shared_until.is_some_and(|until| now < until)
    }
}

/// Monitors the reactors of a process, on a thread of its own, until dropped.
#[derive(Debug)]
pub struct ContentionMonitor {
    over: Arc<(Mutex<bool>, Condvar)>,
    thread: Option<JoinHandle<()>>,
}

impl ContentionMonitor {
    /// Starts the monitor thread.
    ///
    /// # Errors
    /// When the thread cannot be spawned.
    pub fn start(threads: Vec<(Waiting, Arc<CoreContention>)>) -> io::Result<Self> {
        let over = Arc::new((Mutex::new(false), Condvar::new()));
        let ends = Arc::clone(&over);
        let mut threads: Vec<_> = threads
            .into_iter()
            .map(|(waiting, contention)| (waiting, contention, Judge::default()))
            .collect();
        let thread = std::thread::Builder::new()
            .name("contention".into())
            .spawn(move || {
                let (over, changed) = &*ends;
                let mut is_over = over.lock().expect("the lock is never poisoned");
                while !*is_over {
                    for (waiting, contention, judge) in &mut threads {
                        // The read fails if the thread has exited, which counts as no contention.
                        let shared = waiting
                            .so_far()
                            .is_ok_and(|waited| judge.sample(waited, Instant::now()));
                        contention.0.store(shared, Ordering::Relaxed);
                    }
                    is_over = changed
                        .wait_timeout(is_over, LOOK)
                        .expect("the lock is never poisoned")
                        .0;
                }
            })?;
        Ok(ContentionMonitor {
            over,
            thread: Some(thread),
        })
    }
}

impl Drop for ContentionMonitor {
    fn drop(&mut self) {
        *self.over.0.lock().expect("the lock is never poisoned") = true;
        self.over.1.notify_all();
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reactor::pin::{allowed_cores, spawn_pinned};

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn sustained_waiting_marks_a_core_as_shared_for_the_hold_time() {
        let (start, mut judge) = (Instant::now(), Judge::default());
        let (mut now, mut waited) = (start, 500 * MS);
        let mut look = |waits: Duration, passed: Duration| {
            (now, waited) = (now + passed, waited + waits);
            judge.sample(waited, now)
        };
        assert!(!look(MS, MS), "the first sample only sets the baseline");
        for _ in 0..3 {
            for _ in 1..LOOKS {
                assert!(!look(13 * MS, 100 * MS), "too few contended samples");
            }
            assert!(!look(12 * MS, 100 * MS), "12% is below the threshold");
        }
        for n in 1..=LOOKS {
            assert_eq!(look(13 * MS, 100 * MS), n == LOOKS);
        }
        assert!(look(Duration::ZERO, HOLD - MS), "the hold time is not over");
        assert!(!look(Duration::ZERO, MS));
        for n in 1..=LOOKS {
            assert_eq!(look(13 * MS, 100 * MS), n == LOOKS);
        }
        assert!(look(Duration::ZERO, HOLD - 100 * MS));
        assert!(
            look(13 * MS, 50 * MS),
            "one contended sample extends the hold time"
        );
        assert!(look(Duration::ZERO, HOLD - MS));
    }

    #[test]
    fn two_threads_polling_on_one_core_are_both_flagged() {
        let core = *allowed_cores().last().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let crowds = [
            Arc::new(CoreContention::default()),
            Arc::new(CoreContention::default()),
        ];
        let mut looked_after = Vec::new();
        let mut threads = Vec::new();
        for contention in &crowds {
            let (send, receive) = std::sync::mpsc::channel();
            let stop = Arc::clone(&stop);
            threads.push(
                spawn_pinned("polls", core, move || {
                    send.send(own_waiting()).unwrap();
                    while !stop.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                })
                .unwrap(),
            );
            looked_after.push((receive.recv().unwrap().unwrap(), Arc::clone(contention)));
        }
        let monitor = ContentionMonitor::start(looked_after).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !crowds.iter().all(|contention| contention.is_shared()) {
            assert!(Instant::now() < deadline, "the contention was not detected");
            std::thread::sleep(MS);
        }
        stop.store(true, Ordering::Relaxed);
        drop(monitor);
        for thread in threads {
            thread.join().unwrap();
        }
    }
}
