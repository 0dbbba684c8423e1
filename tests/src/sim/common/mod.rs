//! What both simulators use.
//!
//! * `random`: random numbers. `profile`: the parameters that a seed draws. `run`, `trace`: the result of a run.
//! * `events`: virtual time. `disk`, `blocks`: virtual disks. `pace`: what moves background work.
//! * `load`, `op`, `content`, `buffer`, `direct`: what guests do. `equal`: the checks of disks at the end. `coded`: coded volumes.

mod blocks;
pub(crate) mod buffer;
pub(crate) mod coded;
pub mod content;
pub(crate) mod copies;
pub(crate) mod direct;
pub mod disk;
pub(crate) mod equal;
pub(crate) mod events;
pub(crate) mod load;
pub(crate) mod op;
pub mod pace;
pub mod profile;
pub mod random;
pub mod run;
pub(crate) mod trace;

/// Bytes that a device writes atomically.
pub const SECTOR: usize = 512;
