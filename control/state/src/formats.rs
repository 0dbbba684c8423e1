//! The formats of the control state, and what each has added.

mod commands;

#[cfg(doc)]
use crate::{Command, State};

/// The oldest format that can be read: that of the first release. New states start with it, because a log may have been
/// started in it.
pub const FORMAT_OLDEST: u32 = 6;
/// The oldest format in which a node serves: that of the last release. Below it a node only takes part in Raft, until the format is
/// raised. So only the rules of the state, which also replay old logs, have to know older formats.
pub const FORMAT_SERVED: u32 = 27;
/// The first format with positions of disks, descriptions of nodes, and a command that raises the format.
pub(crate) const FORMAT_WITH_POSITIONS: u32 = 7;
/// The first format in which placements are written as tables.
pub(crate) const FORMAT_WITH_TABLES: u32 = 8;
/// The first format with networks, NICs, `ha`, maintenance and events.
pub(crate) const FORMAT_WITH_NETWORKS: u32 = 9;
/// The first format in which a state that was restored catches up with several volumes at once.
pub(crate) const FORMAT_WITH_GROUPS: u32 = 10;
/// The first format with drills.
pub(crate) const FORMAT_WITH_DRILLS: u32 = 11;
/// The first format with snapshots and clones.
pub(crate) const FORMAT_WITH_SNAPSHOTS: u32 = 12;
/// The first format with verifications, and in which the number of copies can be changed.
pub(crate) const FORMAT_WITH_VERIFICATION: u32 = 13;
/// The first format in which all nodes know disk format 3, whose disks may have a log and a larger chunk table.
pub(crate) const FORMAT_WITH_LOGS: u32 = 14;
/// The first format with moves of running VMs, rules for their placement, balance by load, and witnesses.
pub(crate) const FORMAT_WITH_MIGRATION: u32 = 15;
/// The first format with codes and classes. All nodes know disk format 4.
pub(crate) const FORMAT_WITH_LAYOUTS: u32 = 16;
/// The first format with users, named tokens, tasks and alerts.
pub(crate) const FORMAT_WITH_USERS: u32 = 17;
/// The first format with keys, limits and strict networks. Its nodes speak only TLS to each other.
pub(crate) const FORMAT_WITH_KEYS: u32 = 18;
/// The first format with stamps and salvage. All nodes know disk format 5.
pub(crate) const FORMAT_WITH_STAMPS: u32 = 19;
/// The first format with filters of NICs, strict bridged networks, and limits of VMs. All nodes know free page reporting and vhost-net.
pub(crate) const FORMAT_WITH_FILTERS: u32 = 20;
/// The first format with times of backups, and rules for all VMs. Scheduled backups are tasks.
pub(crate) const FORMAT_WITH_BACKUP_RULES: u32 = 21;
/// The first format with shutdowns, ledgers and standbys.
pub(crate) const FORMAT_WITH_RECOVERY: u32 = 22;
/// The first format with imported hardware, TPMs, tags, protection, renaming, restores in place, and the formats of alerts.
pub(crate) const FORMAT_WITH_GUESTS: u32 = 23;
/// The first format with the ancestry of backups, in which standbys are renamed, and adjacent skipped numbers are one range.
pub(crate) const FORMAT_WITH_ANCESTRY: u32 = 24;
/// The first format that records damaged extents and unfinished volumes.
pub(crate) const FORMAT_WITH_DAMAGE: u32 = 24;
/// The first format in which a volume can have a home.
pub(crate) const FORMAT_WITH_HOMES: u32 = 25;
/// The first format in which volumes are renamed.
pub(crate) const FORMAT_WITH_VOLUME_RENAMING: u32 = 27;
/// The first format with static addresses of guests, and with addresses of nodes that are only for users.
pub(crate) const FORMAT_WITH_ADDRESSES: u32 = 27;
/// The first format with the safe defaults, which `docs/formats/control.md` lists.
pub const FORMAT_WITH_SAFE_DEFAULTS: u32 = 28;
/// The newest format. A format covers the JSON form of states and commands, and the rules of [`State::apply`]. Raise it
/// for a new field, and for every change by which an equal command has another effect on an equal state.
///
/// A state follows the rules of its own format, [`State::format`]. [`Command::UseFormat`] raises that once every node
/// of the cluster supports the newer one. Until then nothing is written that needs the newer format, so that nodes of
/// both versions can follow one log.
pub const FORMAT: u32 = 28;

/// Refuses a request that needs a newer format than the cluster has. `State::apply` has its own checks.
pub fn require_format(present: u32, needed: u32) -> Result<(), &'static str> {
    (present >= needed).then_some(()).ok_or(
        "some nodes run an older version of the program, which does not support this: upgrade and start all nodes first",
    )
}
