//! Waits for something by looking again and again.

use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(50);

/// Repeats `attempt`, with a `pause` in between, until it succeeds.
///
/// # Errors
/// The last error, once `timeout` has passed.
pub fn retry<T, E>(
    timeout: Duration,
    pause: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let end = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if Instant::now() < end => std::thread::sleep(pause),
            outcome => return outcome,
        }
    }
}

/// Waits until `condition` is true. Returns false if that does not happen within `timeout`.
#[must_use]
pub fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    retry(timeout, PAUSE, || condition().then_some(()).ok_or(())).is_ok()
}

/// Waits until `look` finds something. `what` describes it in the panic after `timeout`.
#[track_caller]
pub fn wait_within<T>(timeout: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let Ok(found) = retry(timeout, PAUSE, || look().ok_or(())) else {
        panic!("{what}: not within {} s", timeout.as_secs());
    };
    found
}

/// [`wait_within`] three minutes.
#[track_caller]
pub fn wait<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    wait_within(Duration::from_secs(180), what, look)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_at_the_first_success_or_with_the_last_error() {
        let mut outcomes = [Err(1), Err(2), Ok(3), Ok(4)].into_iter();
        let mut next = |seconds| {
            retry(Duration::from_secs(seconds), Duration::ZERO, || {
                outcomes.next().unwrap()
            })
        };
        assert_eq!([next(0), next(3600)], [Err(1), Ok(3)]);
    }
}
