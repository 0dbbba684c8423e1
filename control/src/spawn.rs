//! Starts threads for work that takes long.

use std::io;
use std::sync::mpsc;

/// Runs `work` on a thread of its own.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(work)
        .map(drop)
}

/// As [`spawn`]. If the thread cannot be started, the process ends: the callers that wait for the
/// result would wait for ever, and the next start recovers as after a crash.
pub(crate) fn spawn_or_abort(name: &str, work: impl FnOnce() + Send + 'static) {
    if let Err(error) = spawn(name, work) {
        tracing::error!("the process exits, because it cannot start another thread: {error}");
        std::process::abort();
    }
}

/// Forwards all messages from one channel to another, on a thread of its own, until either channel is closed.
pub(crate) fn forward<T: Send + 'static, I: Send + 'static>(
    name: &str,
    from: mpsc::Receiver<T>,
    to: mpsc::Sender<I>,
    into: fn(T) -> I,
) -> io::Result<()> {
    spawn(name, move || {
        _ = from.into_iter().all(|item| to.send(into(item)).is_ok())
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    const ABORTED: i32 = signal_hook::consts::SIGABRT;
    const INSIDE: &str = "UNIBODY_TEST_WITHOUT_THREADS";

    #[test]
    fn a_process_without_threads_ends() {
        if std::env::var_os(INSIDE).is_some() {
            spawn_or_abort("test", || {});
            return;
        }
        let ended = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["spawn::tests::a_process_without_threads_ends", "--exact"])
            .args(["--nocapture", "--test-threads=1"])
            .env(INSIDE, "1")
            // No thread can be started with such a large stack.
            .env("RUST_MIN_STACK", (1u64 << 60).to_string())
            .output()
            .unwrap();
        assert_eq!(ended.status.signal(), Some(ABORTED), "{ended:?}");
    }
}
