//! The result of a run.

use std::collections::BTreeMap;

/// The result of a step or check. The error describes a violation.
pub(crate) type Checked = Result<(), String>;

/// Statistics of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Stats {
    pub events: u64,
    pub ops: u64,
    pub ops_failed: u64,
    pub sectors_judged: u64,
    pub device_ios: u64,
    pub virtual_ms: u64,
    /// How often each fault or rare event has happened, by name.
    pub seen: BTreeMap<&'static str, u64>,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The violation, if there was one.
    pub verdict: Result<(), String>,
    /// Statistics.
    pub stats: Stats,
    /// Hash of the trace.
    pub trace: u64,
}

/// Calls `run`, and turns a panic into a violation.
pub fn guarded(run: impl FnOnce() -> Run + std::panic::UnwindSafe) -> Run {
    std::panic::catch_unwind(run).unwrap_or_else(|cause| {
        let text = cause
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| cause.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        Run {
            verdict: Err(format!("panicked: {}", text.unwrap_or_default())),
            stats: Stats::default(),
            trace: 0,
        }
    })
}

/// Prints a line of the trace, if that is on.
macro_rules! note {
    ($world:expr, $($arg:tt)*) => {
        if $world.trace {
            println!("{:>10} {}", $world.now, format!($($arg)*));
        }
    };
}
pub(crate) use note;
