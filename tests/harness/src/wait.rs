//! Waits for something by looking again and again.

use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(50);
/// A look at a cluster asks every node, and may start a program. At the short pause that would take half a core.
const LONG_PAUSE: Duration = Duration::from_millis(250);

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
pub fn wait_within<T>(timeout: Duration, what: &str, look: impl FnMut() -> Option<T>) -> T {
    expect(timeout, PAUSE, what, look)
}

/// [`wait_within`] for a wait that no benchmark measures.
#[track_caller]
pub(crate) fn wait_slowly<T>(timeout: Duration, what: &str, look: impl FnMut() -> Option<T>) -> T {
    expect(timeout, LONG_PAUSE, what, look)
}

/// Waits up to three minutes until `look` finds something. It looks four times a second.
#[track_caller]
pub fn wait<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    wait_slowly(Duration::from_secs(180), what, look)
}

#[track_caller]
fn expect<T>(timeout: Duration, pause: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let Ok(found) = retry(timeout, pause, || look().ok_or(())) else {
        panic!("{what}: not within {} s", timeout.as_secs());
    };
    found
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
