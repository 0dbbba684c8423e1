//! Notices a system disk that takes long to make the log and votes durable.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A disk is slow if so many writes in a row take longer than this.
const SLOW: (u32, Duration) = (4, Duration::from_millis(500));
/// The notice ends after so long without a write.
const SHOWN: Duration = Duration::from_secs(600);
/// A write that lasts so long is reported before it has ended. The node has lost its lease by then.
const HUNG: Duration = super::lease::LEASE;

#[derive(Clone, Copy)]
struct Run {
    count: u32,
    took: Duration,
    at: Instant,
}

#[derive(Default)]
struct Writes {
    /// The slow ones since the last quick one.
    run: Option<Run>,
    /// When those in progress began.
    open: Vec<Instant>,
}

#[derive(Clone, Default)]
pub(super) struct SlowWrites(Arc<Mutex<Writes>>);

impl SlowWrites {
    fn lock(&self) -> MutexGuard<'_, Writes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a write, which is reported while it hangs.
    pub(super) fn watch<T>(&self, write: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.lock().open.push(began);
        let done = write();
        self.lock().open.retain(|other| *other != began);
        done
    }

    pub(super) fn note(&self, took: Duration, at: Instant) {
        let run = &mut self.lock().run;
        let count = run.map_or(1, |run| run.count.saturating_add(1));
        *run = (took > SLOW.1).then_some(Run { count, took, at });
    }

    pub(super) fn notice(&self, dir: &Path, now: Instant) -> Option<String> {
        let writes = self.lock();
        if writes.open.iter().any(|began| now >= *began + HUNG) {
            return Some(format!(
                "a write to {} has not ended after {} s. If that lasts, the node's guests wait, and fail over: look at its system disk",
                dir.display(),
                HUNG.as_secs()
            ));
        }
        let run = writes
            .run
            .filter(|run| run.count >= SLOW.0 && now < run.at + SHOWN)?;
        Some(format!(
            "a write to {} takes {} ms, which delays changes, elections and failover: put it on a faster disk, or move other load off its disk",
            dir.display(),
            run.took.as_millis()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_reported_while_it_hangs() {
        let writes = SlowWrites::default();
        let notice = || writes.notice(Path::new("/n"), Instant::now() + HUNG);
        assert!(writes.watch(notice).unwrap().contains("/n has not ended"));
        assert_eq!(notice(), None);
    }

    #[test]
    fn only_a_recent_run_of_slow_writes_is_reported() {
        let (writes, now) = (SlowWrites::default(), Instant::now());
        let after = |times: &[u64], later| {
            times
                .iter()
                .for_each(|&ms| writes.note(Duration::from_millis(ms), now));
            writes.notice(Path::new("/n"), now + later)
        };
        assert_eq!(after(&[9_000, 900, 900, 3, 900, 900, 900], Duration::ZERO), None);
        assert!(after(&[800], Duration::ZERO).unwrap().contains("/n takes 800 ms"));
        assert_eq!(after(&[], SHOWN), None);
        assert_eq!(after(&[3], Duration::ZERO), None);
    }
}
