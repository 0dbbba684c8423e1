//! Tasks: jobs that a node runs for a user who is elsewhere.
//!
//! * on the node: `runner` talks to the node that has started it; `work` chooses the job; `pieces` writes and reads volumes;
//!   `browser` answers questions about the files of a guest
//! * at the user: `files` are what is uploaded; `remote` submits and follows a task; `bench` those of a benchmark

mod bench;
mod browser;
mod each_vm;
mod files;
mod pieces;
mod remote;
mod runner;
mod work;

pub use bench::ClusterBench;
pub use browser::browse;
pub use files::Files;
pub use pieces::{read, write};
pub use remote::Remote;
pub use runner::{list_backups, poll_backups, preview, run};
pub use work::FormatDisk;
