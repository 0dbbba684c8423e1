//! Starts nodes, network namespaces and guests for tests and benchmarks.
//!
//! Invariants: every wait for a condition has a timeout; only the test runner limits one for a program's output. Every process
//! is killed when its owner is dropped. Tests can run side by side: each has its own directory, loopback address and
//! namespaces. A function without a `Result` panics if it fails.

mod cluster;
mod coded;
mod disaster;
pub mod figures;
mod foreign;
mod full;
pub mod guest;
mod job;
mod loop_device;
mod machine;
mod metered;
pub mod moves;
pub mod net;
mod node;
mod process;
mod program;
mod refusal;
mod session;
mod upkeep;
mod vitastor;
mod vms;
mod wait;

pub use cluster::{Cluster, Plan};
pub use coded::{is_coded, taken};
pub use disaster::rot;
pub use full::{FullDisk, parse_data_size};
pub use job::{Job, JobReport, yielding_on_core_1};
pub use loop_device::{DeviceCounts, LoopDevice};
pub use machine::{can_run, core_flag, fake_clock, free_address, skip, slow_sync, tool};
pub use metered::{Cost, Metered};
pub use node::Node;
pub use process::{Owned, run};
pub use program::{
    Place, bench, each, fails, install, output, program, program_path, runs, runs_in, stamps, stdout, words,
};
pub use refusal::{is_temporary, when_accepted};
pub use rustix::process::Signal;
pub use upkeep::Upkeep;
pub use vitastor::Vitastor;
pub use wait::{retry, wait, wait_until, wait_within};
