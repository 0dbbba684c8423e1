//! Aborts the process when a thread that others depend on panics.

/// A guard that aborts the process if its thread panics. Otherwise callers would wait for the thread's replies for
/// ever, and only crash recovery can safely handle its work in flight.
pub(crate) struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::process::abort();
        }
    }
}
