//! The timeout of operations.

use super::limits::Limits;

/// The timeout while `short` is set.
const SHORT_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Timeouts {
    /// The driver is waiting for all operations to end.
    pub(crate) short: bool,
    /// See [`Mirror::set_patient`](crate::mirror::Mirror::set_patient).
    pub(crate) is_patient: bool,
    /// Until this time, operations that cannot go on are given back at once, because others have been.
    pub(crate) stalled_until: u64,
    /// The end of the last process pause. Earlier waiting time does not count.
    pub(crate) awake: u64,
}

impl Timeouts {
    /// The current timeout of an operation.
    pub(crate) fn io_ms(&self, limits: &Limits) -> u64 {
        let most = match limits.io_timeout_ms {
            0 => u64::MAX,
            most => most,
        };
        if self.short { most.min(SHORT_MS) } else { most }
    }

    /// Whether a wait that began at `since` has reached the timeout.
    pub(crate) fn have_passed(&self, since: u64, now: u64, limits: &Limits) -> bool {
        now.saturating_sub(since.max(self.awake)) >= self.io_ms(limits)
    }
}
