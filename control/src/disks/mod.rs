//! One disk of a node, apart from the agent that uses it.
//!
//! * `format`, `erase`, `signatures`: format a disk, unless something else is on the device
//! * `open`, `error`: open or check a disk; `peek`: read one for a rescue; `close`: close all disks in order
//! * `label`: what makes a disk an encrypted one; `follow`: when a new one becomes that
//! * `growth`: notices that its device has grown
//! * `disk`: the state of one disk; `faults`: inject faults, for drills
//! * `positions`: the last known position of each disk, so that an older copy of it is detected
//! * `seek`: searches for disks that are no longer at their path
//! * `owned`: checks that the replicas on a disk belong to the control state

pub(crate) mod class;
mod close;
mod disk;
mod erase;
mod error;
mod faults;
mod follow;
mod format;
mod growth;
mod label;
mod open;
mod owned;
mod peek;
pub(crate) mod positions;
pub(crate) mod seek;
mod signatures;
mod write_cache;

pub(crate) use close::close;
pub use disk::same_path;
pub(crate) use disk::{NodeDisk, Phase, absolute_path, file_path, wait_until_released};
pub use error::DiskError;
pub(crate) use error::OlderCopy;
pub(crate) use faults::inject;
pub use follow::Encryption;
pub(crate) use follow::{Keying, NewDisks};
pub use format::{format_disk, format_with_progress, space_warning};
pub(crate) use growth::growth_advice;
pub use label::identify;
pub(crate) use open::host_power;
pub(crate) use open::{Opened, open, power};
pub use open::{cache_for_all_records, check_disk};
pub(crate) use owned::{last_copies, may_use};
pub(crate) use peek::{Peeked, peek};
pub use seek::formatted_devices;
pub(crate) use unibody_state::DiskContents;
