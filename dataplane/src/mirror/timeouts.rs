//! The timeout of operations.

use super::limits::Limits;

/// The timeout while `short` is set.
const SHORT_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Timeouts {
    /// The driver is waiting for all operations to end.
    pub(super) short: bool,
    /// See [`Mirror::set_patient`](super::Mirror::set_patient).
    pub(super) is_patient: bool,
    /// Until this time, operations that cannot go on are given back at once, because others have been.
    pub(super) stalled_until: u64,
    /// The end of the last process pause. Earlier waiting time does not count.
    pub(super) awake: u64,
}

impl Timeouts {
    /// The current timeout of an operation.
    pub(super) fn io_ms(&self, limits: &Limits) -> u64 {
        let most = match limits.io_timeout_ms {
            0 => u64::MAX,
            most => most,
        };
        if self.short { most.min(SHORT_MS) } else { most }
    }

    /// Whether a wait that began at `since` has reached the timeout.
    pub(super) fn have_passed(&self, since: u64, now: u64, limits: &Limits) -> bool {
        now.saturating_sub(since.max(self.awake)) >= self.io_ms(limits)
    }
}
