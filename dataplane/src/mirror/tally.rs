//! Counts for the status. They are updated incrementally, so that the status needs no scan of all chunks.

/// Counters since `new`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) bytes_synced: u64,
    pub(super) read_repairs: u64,
    pub(super) verified: u64,
    pub(super) repaired: u64,
    pub(super) renewals: u64,
    pub(super) adopted: u64,
    pub(super) lost: u64,
    pub(super) last_damaged: Option<(u32, u32)>,
    /// For damage to the present data and to snapshots: the end of the period, and the reports in it.
    pub(super) reports: [(u64, u8); 2],
    pub(super) io: u64,
    pub(super) no_space: u64,
    pub(super) discards_ignored: u64,
    pub(super) timeout: u64,
    pub(super) odd: u64,
}

/// Counts of one chunk or of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally<T> {
    pub(super) in_sync: T,
    pub(super) lost: T,
    pub(super) stale: T,
    pub(super) rebuilding: T,
    pub(super) unavailable: T,
    /// Chunks that are not ready.
    pub(super) unready: T,
    /// Chunks with fewer in-sync replicas than slots.
    pub(super) degraded: T,
    /// Of these, chunks with one.
    pub(super) exposed: T,
    /// Regions of rebuilding replicas that are not equal.
    pub(super) unequal: T,
    /// An estimate of the records in them.
    pub(super) extents: T,
}

impl Tally<u64> {
    pub(super) fn exchange(&mut self, old: Tally<u16>, new: Tally<u16>) {
        let change = |total: &mut u64, old: u16, new: u16| *total = *total + u64::from(new) - u64::from(old);
        change(&mut self.in_sync, old.in_sync, new.in_sync);
        change(&mut self.lost, old.lost, new.lost);
        change(&mut self.stale, old.stale, new.stale);
        change(&mut self.rebuilding, old.rebuilding, new.rebuilding);
        change(&mut self.unavailable, old.unavailable, new.unavailable);
        change(&mut self.unready, old.unready, new.unready);
        change(&mut self.degraded, old.degraded, new.degraded);
        change(&mut self.exposed, old.exposed, new.exposed);
        change(&mut self.unequal, old.unequal, new.unequal);
        change(&mut self.extents, old.extents, new.extents);
    }
}

impl Tally<u16> {
    /// Derives the remaining counts of a chunk with `copies` replicas. `served` means that the chunk has been ready
    /// before.
    pub(super) fn finish(&mut self, copies: u16, served: bool) {
        let waits = self.unready > 0 && (served || self.lost > 0);
        self.unavailable = u16::from(self.in_sync == 0 || waits);
        self.degraded = u16::from(self.in_sync < copies);
        self.exposed = u16::from(self.in_sync == 1 && copies > 1);
    }
}
