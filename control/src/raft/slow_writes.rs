//! Notices a system disk that takes long to make the log and votes durable.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A disk is slow if so many writes in a row take longer than this.
const SLOW: (u32, Duration) = (4, Duration::from_millis(500));
/// The notice ends after so long without a write.
const SHOWN: Duration = Duration::from_secs(600);

#[derive(Clone, Copy)]
struct Run {
    count: u32,
    took: Duration,
    at: Instant,
}

/// The slow writes since the last quick one.
#[derive(Clone, Default)]
pub(super) struct SlowWrites(Arc<Mutex<Option<Run>>>);

impl SlowWrites {
    pub(super) fn note(&self, took: Duration, at: Instant) {
        let mut run = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = run.map_or(1, |run| run.count.saturating_add(1));
        *run = (took > SLOW.1).then_some(Run { count, took, at });
    }

    pub(super) fn notice(&self, dir: &Path, now: Instant) -> Option<String> {
        let run = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let run = run.filter(|run| run.count >= SLOW.0 && now < run.at + SHOWN)?;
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
