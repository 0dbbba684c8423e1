//! A deterministic simulator of the data plane of one node. It runs the real mirror, stores and control state on virtual
//! disks in virtual time, with faults of every kind.
//!
//! It has one thread and one source of random numbers. So the same seed gives the same run, event for event, which the hash of
//! the trace proves. A run has four phases:
//!
//! 1. load with faults;
//! 2. healing: the faults end, and disks return;
//! 3. rest;
//! 4. the oracle: it reads every block and checks the data against the block's history, compares the replicas, and checks every
//!    disk offline.
//!
//! The modules:
//!
//! * `random`: random numbers. `profile`: the parameters that a seed draws.
//! * `world`, `event`, `events`: events, messages, the control state. `disk`, `blocks`: virtual disks. `work`, `content`, `buffer`: guests.
//! * `process`: disks, process and power fail and return. `older`: disks that are replaced by older copies of themselves.
//! * `snapshots`: an operator who takes, deletes, restores and clones snapshots. `views`: checks what these show.
//! * `oracle`, `equal`: the checks at the end. `script`: short scripts with a crash at every device write.
//!
//! Threads, clocks, sockets, io_uring and virtqueues are not simulated. Other tests use the real ones.

mod background;
mod blocks;
pub(crate) mod buffer;
pub mod content;
pub(crate) mod direct;
pub mod disk;
pub(crate) mod equal;
mod event;
pub(crate) mod events;
mod older;
pub(crate) mod oracle;
mod process;
pub mod profile;
pub mod random;
pub mod script;
mod snapshots;
pub(crate) mod trace;
mod views;
pub(crate) mod work;
pub(crate) mod world;

pub use profile::Profile;
pub use world::{Stats, World};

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

/// Runs a profile. If `trace` is true, prints the profile and every event.
pub fn run(profile: Profile, trace: bool) -> Run {
    if trace {
        println!("{profile:?}");
    }
    let mut world = World::new(profile, trace);
    let verdict = world.run();
    Run {
        verdict,
        stats: world.stats.clone(),
        trace: world.hash,
    }
}

/// Runs a seed. A panic in the code under test counts as a violation.
pub fn run_seed(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::draw(seed), trace))
}

/// Runs a seed with snapshots, restores and clones.
pub fn run_with_snapshots(seed: u64, trace: bool) -> Run {
    guarded(move || run(snapshots::profile(seed), trace))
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
