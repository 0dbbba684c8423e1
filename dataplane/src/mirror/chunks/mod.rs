//! What the mirror does to keep each chunk's replicas as the control state has them.
//!
//! * `attach`: the time until the first I/O. `load`: which chunks are in memory.
//! * `attend`: the chunks with pending work, which `audit` checks. `trust`: which replicas count. `create`: new replicas.
//! * `propose` and `follow`: the control state. `renew`: the next generation. `salvage`: chunks that have lost their newest data.

pub(super) mod attach;
mod attend;
#[cfg(debug_assertions)]
mod audit;
mod create;
mod follow;
mod load;
pub(super) mod propose;
mod renew;
mod salvage;
mod trust;
