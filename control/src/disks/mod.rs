//! Code for a node's disks that both agents use: that of a node by itself (`node`) and that of a node in a
//! cluster (`cluster::agent`).
//!
//! * `format`, `signatures`: format a disk, unless something else is on the device
//! * `open`, `error`: open or check a disk; `close`: close all disks in order; `disk`: the state of one disk; `faults`:
//!   inject faults, for drills
//! * `positions`: the last known position of each disk, so that an older copy of it is detected; `older`: how such a
//!   copy is handled
//! * `seek`: searches for disks that are no longer at their path
//! * `owned`: checks that the replicas on a disk belong to the control state; `standing`: records on the disks which of
//!   their replicas are in sync
//! * `restored`: finds out what the disks hold that a control state restored from a backup lacks

mod close;
mod disk;
mod error;
mod faults;
mod format;
pub(crate) mod older;
mod open;
mod owned;
pub(crate) mod positions;
pub(crate) mod restored;
pub(crate) mod seek;
mod signatures;
pub(crate) mod standing;

pub(crate) use close::close;
pub(crate) use disk::absolute_path;
pub(crate) use disk::{NodeDisk, Phase, answer_when_released, file_path, other_copy, same_path};
pub use error::DiskError;
pub(crate) use error::OlderCopy;
pub(crate) use faults::inject;
pub use format::{format_disk, format_with_progress, space_warning};
pub use open::check_disk;
pub(crate) use open::{Opened, open, power};
pub(crate) use owned::{last_copies, may_use};
