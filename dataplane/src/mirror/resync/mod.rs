//! Resyncs make the replicas of a region equal.
//!
//! * `regions` picks the next region, `spread` its disks, and `catch_up` the work that is due. `summary` skips equal regions.
//! * `sync` has the stages: `compare` plans, `copy` copies, and `bytes` compares where records prove nothing.
//! * `repair`, `torn` and `missing` handle bad blocks and lost records, and `damage` reports blocks without a valid copy.
//! * `scrub`, `hash` and `verify` are the passes in the background.

mod bytes;
mod catch_up;
mod compare;
mod copy;
mod damage;
pub(super) mod hash;
mod missing;
mod regions;
mod repair;
mod scrub;
mod spread;
mod summary;
mod sync;
pub(super) mod torn;
pub(super) mod verify;
