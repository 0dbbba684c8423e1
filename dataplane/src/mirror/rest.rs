//! Lets an idle volume skip ticks. A node has many volumes, and most are idle most of the time.
//!
//! Invariant: any work deferred to a later tick either prevents skipping ticks or limits how long they are skipped.

use super::parts::resync::Resync;
use super::{Mirror, Phase};

impl Mirror {
    /// The time until which [`Mirror::tick`] can be skipped if no other method is called; `None` if every tick is
    /// needed. Call this after a tick. A driver that skips ticks must call [`Mirror::woken`] before any other method.
    pub fn rests_until(&self) -> Option<u64> {
        match self.phase {
            Phase::New | Phase::Detached | Phase::Fenced | Phase::Failed if self.is_quiet() => {
                return Some(u64::MAX);
            }
            Phase::Serving => {}
            _ => return None,
        }
        let idle = self.is_quiet()
            && self.versions.held.is_empty()
            && !self.conflicts.has_runnable()
            && !self.versions.quiescing
            && !self.cuts.is_awaited()
            && !self.cuts.is_closed()
            && !self.agenda.changed
            && self.agenda.due.is_empty()
            && self.agenda.unprepared.is_empty()
            && self.proposed.pending.is_none()
            && !self.has_zeros_to_tell()
            && !self.sync_idle_work()
            && self.backlog().is_none()
            && !self.resyncs.iter().any(Resync::works);
        if !self.flushes.is_idle() || !idle {
            return None;
        }
        let tally = &self.tally;
        let whole = self.versions.used() < self.limits.versions
            && self.unreadable.is_empty()
            && self.agenda.changes.is_empty()
            && self.agenda.put_off.is_empty()
            && tally.lost + tally.stale + tally.rebuilding + tally.unready == 0;
        // An unhealthy volume recovers through an event, or through the retry at `retry_at`.
        let again = if whole { u64::MAX } else { self.retry_at };
        let due = again
            .min(self.scrub_due())
            .min(self.compare_due())
            .min(self.young_zeros.due().unwrap_or(u64::MAX))
            .min(self.coding_due());
        Some(due.min(self.agenda.next_time()))
    }

    /// Must be the first call after ticks were skipped because of [`Mirror::rests_until`]. The skipped time causes no
    /// timeouts.
    pub fn woken(&mut self, now_ms: u64) {
        self.now = self.now.max(now_ms);
    }
}
