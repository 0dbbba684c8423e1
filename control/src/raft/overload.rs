//! Notices that the threads of the consensus wait for a processor, which makes good links look bad.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The time over which the waiting is measured. It is longer than a probe can take.
const WINDOW: Duration = Duration::from_secs(4);
/// The threads are starved if together they wait for so many percent of that time.
const STARVED_PERCENT: u32 = 40;

type Counter = Box<dyn Fn() -> Option<Duration> + Send>;

#[derive(Default)]
struct Measured {
    /// How long each thread has waited since its start.
    threads: Vec<Counter>,
    /// Their sum at several times, the oldest first.
    samples: VecDeque<(Instant, Duration)>,
}

/// The waiting of the threads that send and answer probes.
#[derive(Clone, Default)]
pub(super) struct Overload(Arc<Mutex<Measured>>);

/// The second number of a thread's `schedstat`: the time for which it was ready to run, and did not.
fn waited(schedstat: &File) -> Option<Duration> {
    let mut bytes = [0; 96];
    let length = schedstat.read_at(&mut bytes, 0).ok()?;
    let nanoseconds = str::from_utf8(&bytes[..length])
        .ok()?
        .split(' ')
        .nth(1)?
        .parse()
        .ok()?;
    Some(Duration::from_nanos(nanoseconds))
}

impl Overload {
    fn lock(&self) -> MutexGuard<'_, Measured> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Includes the calling thread, once, if the kernel counts its waiting.
    pub(super) fn watch_this_thread(&self) {
        thread_local!(static IS_WATCHED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
        if !IS_WATCHED.replace(true)
            && let Ok(file) = File::open("/proc/thread-self/schedstat")
        {
            self.lock().threads.push(Box::new(move || waited(&file)));
        }
    }

    /// Whether the threads have been starved lately. Call it at least once a second.
    pub(super) fn is_starved(&self, now: Instant) -> bool {
        let Measured { threads, samples } = &mut *self.lock();
        let waited: Duration = threads.iter().filter_map(|waited| waited()).sum();
        while samples
            .get(1)
            .is_some_and(|(at, _)| now.duration_since(*at) >= WINDOW)
        {
            samples.pop_front();
        }
        samples.push_back((now, waited));
        let (then, before) = samples[0];
        waited.saturating_sub(before) * 100 > now.duration_since(then).max(WINDOW) * STARVED_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn only_long_and_recent_waiting_counts() {
        let (overload, millis, mut now) = (
            Overload::default(),
            Arc::new(AtomicU64::new(9_000)),
            Instant::now(),
        );
        let counter = Arc::clone(&millis);
        let counter = move || Some(Duration::from_millis(counter.load(Ordering::Relaxed)));
        overload.lock().threads.push(Box::new(counter));
        let verdicts = [0, 300, 300, 300, 300, 900, 0, 0, 0, 0].map(|waited| {
            now += Duration::from_secs(1);
            millis.fetch_add(waited, Ordering::Relaxed);
            overload.is_starved(now)
        });
        assert_eq!(verdicts.map(u8::from), [0, 0, 0, 0, 0, 1, 0, 0, 0, 0]);
    }
}
