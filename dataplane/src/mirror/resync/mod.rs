//! Resyncs make the replicas of a region equal.
//!
//! * `regions` picks the next region, `spread` its disks, and `catch_up` the work that is due. `summary` skips equal regions.
//! * `sync` has the stages: `compare` plans, `copy` copies, and `bytes` compares where records prove nothing.
//! * `repair`, `torn` and `missing` handle bad blocks and lost records, and `damage` reports blocks without a valid copy.
//! * `scrub`, `hash` and `verify` are the passes in the background.
//!
//! Here `extent_no` is the index of an extent in its region, and `block_no` that of a block in its extent.

mod bytes;
pub(super) mod catch_up;
mod compare;
mod copy;
mod damage;
mod hash;
mod missing;
mod regions;
mod repair;
mod scrub;
mod spread;
mod summary;
mod sync;
mod torn;
mod verify;

use hash::Hashing;
use torn::Interrupted;
use verify::Verifying;

use super::parts::schedule::Scrub;

/// The regions that need a resync before their next use.
#[derive(Debug, Default)]
pub(super) struct Unsettled {
    /// Their number. The stable version advances only while it is zero.
    pub(super) regions: u64,
    /// The writes to them that were interrupted.
    interrupted: Vec<Interrupted>,
}

/// The passes over all regions of the volume.
#[derive(Debug, Default)]
pub(super) struct Passes {
    scrub: Scrub,
    pub(super) hashing: Option<Hashing>,
    verifying: Verifying,
}
