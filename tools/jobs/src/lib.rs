//! What takes more than one request to a node: imports, exports, clones, backups, new VMs and drills.
//!
//! A job runs with a [`Target`](unibody_client::Target) and a [`Caller`], which
//! gets its [`Event`]s and can cancel it. No job prints or handles signals. A job that reads or writes volumes must run on the
//! machine of its node.
//!
//! * jobs: `volumes`, `clones`, `image`, `backup`, `guest_files`, `vm`, `drill`, `cluster_bench`, `upgrade`
//! * what they are made of: `volume_io` (a volume without a VM), `nbd`, `allocation`, `space`, `snapshot_reader`, `load`, `html`
//! * `worker`: reads and writes volumes for the VMs of a node; `task`: runs jobs on a node for users who are elsewhere

mod allocation;
pub mod backup;
mod caller;
pub mod clones;
pub mod cluster_bench;
pub mod drill;
pub mod guest_files;
mod html;
pub mod image;
pub mod initramfs;
pub mod load;
mod nbd;
mod snapshot_reader;
mod space;
pub mod task;
pub mod upgrade;
pub mod vm;
pub mod volume_io;
pub mod volumes;
pub mod worker;

use std::time::{Duration, SystemTime};

pub use caller::{Caller, Event};

/// The time since 1970. Its nanoseconds make names unique.
fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Whether a program is in a directory of `PATH`.
fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Seconds since 1970 as a local time, to the minute.
pub fn local_time(seconds: u64) -> String {
    unibody_client::text::local_time(seconds, "%Y-%m-%d %H:%M")
}
