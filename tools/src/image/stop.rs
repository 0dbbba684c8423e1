//! Lets a signal cancel a long copy without leaving a partial volume or file.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Result, bail};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// The interval at which a waiting thread checks for a stop signal.
pub(super) const NOTICED: Duration = Duration::from_millis(200);

static ASKED: OnceLock<Arc<AtomicBool>> = OnceLock::new();
/// Whether the copy is over, so that signals end the process again.
static OVER: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Installs handlers for the stop signals. A signal then makes [`check`] fail instead of ending the process.
pub(crate) fn heed() -> Result<()> {
    let (asked, over) = (ASKED.get_or_init(Arc::default), OVER.get_or_init(Arc::default));
    let signals = [SIGINT, SIGTERM, SIGHUP];
    for signal in signals.into_iter().filter(|signal| !is_ignored(*signal)) {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(over))?;
        signal_hook::flag::register(signal, Arc::clone(asked))?;
    }
    Ok(())
}

/// Whether the process ignores a signal, as it does under `nohup` or as a background job of a script.
fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    ignored.is_some_and(|bits| (bits >> (signal - 1)) & 1 == 1)
}

/// Lets signals end the process again, once no cleanup is needed. Fails if a stop signal has already arrived.
pub(crate) fn no_more() -> Result<()> {
    OVER.get_or_init(Arc::default).store(true, Ordering::Relaxed);
    check()
}

pub(super) fn asked() -> bool {
    ASKED.get().is_some_and(|asked| asked.load(Ordering::Relaxed))
}

/// Fails if a stop signal has arrived.
pub(crate) fn check() -> Result<()> {
    if asked() {
        bail!("interrupted");
    }
    Ok(())
}

/// Waits until `from` is readable. Fails if a stop signal arrives first.
pub(crate) fn await_input(from: &impl AsFd) -> Result<()> {
    while !is_readable(from, NOTICED)? {
        check()?;
    }
    Ok(())
}

/// Whether `from` is readable, or becomes readable within `wait`.
pub(super) fn is_readable(from: &impl AsFd, wait: Duration) -> io::Result<bool> {
    let mut fds = [PollFd::new(from, PollFlags::IN)];
    let wait = Timespec::try_from(wait).map_err(io::Error::other)?;
    match poll(&mut fds, Some(&wait)) {
        Ok(ready) => Ok(ready > 0),
        Err(rustix::io::Errno::INTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_signal_is_detected() {
        // The Rust runtime ignores SIGPIPE at startup.
        assert!(is_ignored(signal_hook::consts::SIGPIPE));
        assert!(!is_ignored(signal_hook::consts::SIGCHLD));
    }
}
