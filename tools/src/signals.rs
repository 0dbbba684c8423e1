//! Lets a signal cancel a job, so that it leaves no partial volume or file.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// Makes the stop signals set `cancel`. While `is_clean` is set they end the process, as usual.
pub(crate) fn catch(cancel: &Arc<AtomicBool>, is_clean: &Arc<AtomicBool>) -> io::Result<()> {
    for signal in [SIGINT, SIGTERM, SIGHUP]
        .into_iter()
        .filter(|signal| !is_ignored(*signal))
    {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(is_clean))?;
        signal_hook::flag::register(signal, Arc::clone(cancel))?;
    }
    Ok(())
}

/// The same for a drill, which ends on the signals that end a node, even if they were ignored.
pub(crate) fn catch_for_drill(cancel: &Arc<AtomicBool>, _: &Arc<AtomicBool>) -> io::Result<()> {
    let catch = |signal| signal_hook::flag::register(signal, Arc::clone(cancel)).map(drop);
    [SIGINT, SIGTERM].into_iter().try_for_each(catch)
}

/// Whether the process ignores a signal, as it does under `nohup` or as a background job of a script.
fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    ignored.is_some_and(|bits| (bits >> (signal - 1)) & 1 == 1)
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
