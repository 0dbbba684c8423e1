//! The formats of the control state, and what each has added.

#[cfg(doc)]
use crate::{Command, State};

/// The oldest format that can be read: that of the first release. New states start with it, because a log may have been
/// started in it.
pub const FORMAT_OLDEST: u32 = 6;
/// From this format of the control state on, every node accepts names of more than 48 bytes in a VM's definition.
pub const FORMAT_WITH_LONG_NAMES: u32 = 7;
/// From this format of the control state on, every node supports the commands `disks` and `volume`.
pub const FORMAT_WITH_VOLUME_REQUEST: u32 = 7;
/// The first format of the control state in which a node can change its name and domain.
pub const FORMAT_WITH_DESCRIBE_NODE: u32 = 7;
/// The first format of the control state that records the positions of disks.
pub const FORMAT_WITH_POSITIONS: u32 = 7;
/// The first format in which placements are written as tables.
pub const FORMAT_WITH_TABLES: u32 = 8;
/// From this format of the control state on, every node speaks TLS.
pub const FORMAT_WITH_TLS: u32 = 9;
/// The first format with networks, NICs, `ha`, maintenance and events.
pub const FORMAT_WITH_NETWORKS: u32 = 9;
/// The first format with drills.
pub const FORMAT_WITH_DRILLS: u32 = 11;
/// The first format with snapshots and clones.
pub const FORMAT_WITH_SNAPSHOTS: u32 = 12;
/// The first format with verifications, and in which the number of copies can be changed.
pub const FORMAT_WITH_VERIFICATION: u32 = 13;
/// The first format in which all nodes know disk format 3, whose disks may have a log and a larger chunk table.
pub const FORMAT_WITH_LOGS: u32 = 14;
/// The first format with moves of running VMs, rules for their placement, balance by load, and witnesses.
pub const FORMAT_WITH_MIGRATION: u32 = 15;
/// The first format with codes and classes. All nodes know disk format 4.
pub const FORMAT_WITH_LAYOUTS: u32 = 16;
/// The first format with users, named tokens, tasks and alerts.
pub const FORMAT_WITH_USERS: u32 = 17;
/// The first format with keys, limits and strict networks. Its nodes speak only TLS to each other.
pub const FORMAT_WITH_KEYS: u32 = 18;
/// The first format with stamps and salvage. All nodes know disk format 5.
pub const FORMAT_WITH_STAMPS: u32 = 19;
/// The newest format. A format covers the JSON form of states and commands, and the rules of [`State::apply`]. Raise it
/// for a new field, and for every change by which an equal command has another effect on an equal state.
///
/// A state follows the rules of its own format, [`State::format`]. [`Command::UseFormat`] raises that once every node
/// of the cluster supports the newer one. Until then nothing is written that needs the newer format, so that nodes of
/// both versions can follow one log.
pub const FORMAT: u32 = 19;

/// Refuses a request that needs a newer format than the cluster has. `State::apply` has its own checks.
pub fn require_format(present: u32, needed: u32) -> Result<(), &'static str> {
    (present >= needed).then_some(()).ok_or(
        "some nodes run an older version of the program, which does not support this: upgrade and start all nodes first",
    )
}
