//! Runs the VMs of a cluster's node.
//!
//! * `controller`: starts and ends the VMs that the control state places here, as `wishes` says; `migration`: migrates them
//! * `start_order`, `turns`: which VMs start first, and how many at once; `placed`: the placement for which each was started
//! * `nics`: connects their taps; `lacks`: finds what the node lacks for them
//! * `host`: their VMMs, workers and guest agents, behind the trait [`VmHost`](crate::vm_host::VmHost)

mod context;
mod controller;
pub mod host;
mod host_volumes;
mod lacks;
mod migration;
mod nics;
mod placed;
mod start;
mod start_order;
mod turns;
mod wishes;

pub(crate) use context::{Context, Input};
pub(crate) use controller::{UserRequest, VmController};
pub(crate) use lacks::{Check, Checker};
