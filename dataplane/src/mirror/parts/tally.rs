//! Counts for the status. They are updated incrementally, so that the status needs no scan of all chunks.

/// Counters since `new`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) bytes_synced: u64,
    pub(crate) read_repairs: u64,
    pub(crate) verified: u64,
    pub(crate) repaired: u64,
    pub(crate) renewals: u64,
    pub(crate) adopted: u64,
    pub(crate) lost: u64,
    pub(crate) last_damaged: Option<(u32, u32)>,
    /// For damage to the present data and to snapshots: the end of the period, and the reports in it.
    pub(crate) reports: [(u64, u8); 2],
    pub(crate) io: u64,
    pub(crate) no_space: u64,
    pub(crate) discards_ignored: u64,
    pub(crate) timeout: u64,
    pub(crate) odd: u64,
}

/// Counts of one chunk or of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally<T> {
    pub(crate) in_sync: T,
    pub(crate) lost: T,
    pub(crate) stale: T,
    pub(crate) rebuilding: T,
    pub(crate) unavailable: T,
    /// Chunks that are not ready.
    pub(crate) unready: T,
    /// Chunks with fewer in-sync replicas than they should have.
    pub(crate) degraded: T,
    /// Of these, chunks with one.
    pub(crate) exposed: T,
    /// Regions of rebuilding replicas that are not equal.
    pub(crate) unequal: T,
    /// An estimate of the records in them.
    pub(crate) extents: T,
}

impl Tally<u64> {
    pub(crate) fn exchange(&mut self, old: Tally<u16>, new: Tally<u16>) {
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
    pub(crate) fn finish(&mut self, copies: u16, served: bool) {
        let waits = self.unready > 0 && (served || self.lost > 0);
        self.unavailable = u16::from(self.in_sync == 0 || waits);
        self.degraded = u16::from(self.in_sync < copies);
        self.exposed = u16::from(self.in_sync == 1 && copies > 1);
    }
}
