//! Snapshots and clones.
//!
//! * `requests`: carries out an operator's request
//! * `space`: what snapshots take, and the limits for disks that fill up
//! * `survey`: what the disks say about records and changes
//! * `chores`: schedules, expiry, and the deletion of snapshots for lack of space
//! * `cut`: what the owner's node does for a snapshot

mod chores;
mod cut;
mod requests;
mod space;
mod survey;

pub(crate) use chores::{CHORES_INTERVAL, Chores};
pub(crate) use cut::{Cutting, changing_owner};
pub(crate) use requests::perform;
pub(crate) use space::{check_fill, fills, fullest};
pub(crate) use survey::Surveyed;
