//! What the mirror does for snapshots and clones.
//!
//! * `cut` takes a snapshot. `sweep` and `merge` free what deleted ones held, and `room` makes writes wait for that.
//! * `discard` hides the data of snapshots, and `young_zeros` keeps its records for a while.
//! * `bases` reads what a clone never wrote, and `base_holes` finds where there is nothing to hide.

pub(super) mod base_holes;
mod bases;
pub(super) mod cut;
mod discard;
mod merge;
pub(super) mod room;
mod sweep;
pub(super) mod young_zeros;
