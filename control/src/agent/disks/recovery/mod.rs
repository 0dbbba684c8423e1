//! A control state that is older than the disks, and a disk that is older than the control state.
//!
//! * `restored_state`: brings a state that was restored from a backup up to date; `evidence`: what the disks know
//!   beyond it; `held`: the volumes that are held back meanwhile
//! * `older_disk`: a disk that was replaced by an older copy of itself
//! * `standing`: records on the disks which of their replicas are in sync, which both cases need

mod evidence;
mod held;
mod older_disk;
mod restored_state;
mod standing;

pub(super) use older_disk::is_accepted;
pub(crate) use older_disk::partners;
pub(super) use restored_state::CatchingUp;
