//! Decides when an idle reactor goes to sleep.
//!
//! A reactor polls for [`SPIN`] after its last work, then sleeps. A wake-up by eventfd costs about 50 us, so polling
//! for about as long wastes no more than a wake-up would cost (the classic competitive argument). With requests in
//! flight at a disk or peer, more work is certain, and the reactor polls for up to [`SPIN_IN_FLIGHT`], roughly the
//! latency of an SSD. The clock is read only on turns without work.
//!
//! On a shared core ([`contention`](super::contention)) the reactor does not poll. Polling would delay the other
//! threads, possibly including the one that it waits for.

use std::time::{Duration, Instant};

/// How long a reactor keeps polling after its last work.
pub const SPIN: Duration = Duration::from_micros(64);
/// How long a reactor keeps polling while requests are in flight.
pub const SPIN_IN_FLIGHT: Duration = Duration::from_micros(1000);

/// The situation of an idle reactor, which determines how long it polls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// Other threads need the core.
    Shared,
    /// Requests are in flight, so replies are expected.
    InFlight,
    /// Nothing is expected.
    Nothing,
}

/// What to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Idle {
    /// Go on polling.
    Spin,
    /// Arm the wake-ups, check for work once more, then sleep.
    Sleep,
}

/// Chooses between polling and sleeping, based on how long the reactor has been idle.
#[derive(Debug, Default)]
pub struct IdlePolicy {
    idle_since: Option<Instant>,
}

impl IdlePolicy {
    /// To be called at the end of each turn; `worked` says whether it found work. `prospect` is called only if it did
    /// not, and `now` only on a core that no other thread needs.
    #[inline]
    pub fn turn(
        &mut self,
        worked: bool,
        prospect: impl FnOnce() -> Prospect,
        now: impl FnOnce() -> Instant,
    ) -> Idle {
        if worked {
            self.idle_since = None;
            return Idle::Spin;
        }
        let spin = match prospect() {
            Prospect::Shared => return Idle::Sleep,
            Prospect::InFlight => SPIN_IN_FLIGHT,
            Prospect::Nothing => SPIN,
        };
        let now = now();
        let since = *self.idle_since.get_or_insert(now);
        if now.saturating_duration_since(since) < spin {
            std::hint::spin_loop();
            Idle::Spin
        } else {
            Idle::Sleep
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleeps_only_after_a_full_spin_period_without_work() {
        let start = Instant::now();
        for (prospect, spell) in [(Prospect::Nothing, SPIN), (Prospect::InFlight, SPIN_IN_FLIGHT)] {
            let mut policy = IdlePolicy::default();
            let mut idle = |at| policy.turn(false, || prospect, || start + at);
            let instant = Duration::from_micros(1);
            assert_eq!(idle(Duration::ZERO), Idle::Spin);
            assert_eq!(idle(spell - instant), Idle::Spin);
            assert_eq!(idle(spell), Idle::Sleep);
            assert_eq!(
                policy.turn(
                    true,
                    || unreachable!("no prospect is needed on a busy turn"),
                    || unreachable!("no clock on a busy turn")
                ),
                Idle::Spin
            );
            let mut idle = |at| policy.turn(false, || prospect, || start + at);
            assert_eq!(idle(spell + instant), Idle::Spin);
            assert_eq!(idle(2 * spell), Idle::Spin);
            assert_eq!(idle(2 * spell + instant), Idle::Sleep);
        }
    }

    #[test]
    fn does_not_poll_on_a_shared_core() {
        let mut policy = IdlePolicy::default();
        let no_clock = || unreachable!("no clock on a shared core");
        assert_eq!(policy.turn(true, || Prospect::Shared, no_clock), Idle::Spin);
        assert_eq!(policy.turn(false, || Prospect::Shared, no_clock), Idle::Sleep);
    }
}
