//! The formats of the control state, and what each has added.

use unibody_dataplane::config::Change;

use crate::Command;
#[cfg(doc)]
use crate::State;
use crate::ids::position;

/// The oldest format that can be read: that of the first release. New states start with it, because a log may have been
/// started in it.
pub const FORMAT_OLDEST: u32 = 6;
/// The oldest format in which a node serves: that of the last release. Below it a node only takes part in Raft, until the format is
/// raised. So only the rules of the state, which also replay old logs, have to know older formats.
pub const FORMAT_SERVED: u32 = 27;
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
/// The first format with filters of NICs, strict bridged networks, and limits of VMs. All nodes know free page reporting and vhost-net.
pub const FORMAT_WITH_FILTERS: u32 = 20;
/// The first format with times of backups, and rules for all VMs. Scheduled backups are tasks.
pub const FORMAT_WITH_BACKUP_RULES: u32 = 21;
/// The first format with shutdowns, ledgers and standbys.
pub const FORMAT_WITH_RECOVERY: u32 = 22;
/// The first format with imported hardware, TPMs, tags, protection, renaming, restores in place, and the formats of alerts.
pub const FORMAT_WITH_GUESTS: u32 = 23;
/// The first format with the ancestry of backups, in which standbys are renamed, and adjacent skipped numbers are one range.
pub const FORMAT_WITH_ANCESTRY: u32 = 24;
/// The first format that records damaged extents and unfinished volumes.
pub const FORMAT_WITH_DAMAGE: u32 = 24;
/// The first format in which all owners wait for an old copy before they give up a block, so that a failed disk is rebuilt at once.
pub const FORMAT_WITH_EARLY_REBUILDS: u32 = 24;
/// The first format in which a volume can have a home.
pub const FORMAT_WITH_HOMES: u32 = 25;
/// The first format in which a VM can name a VMM that its nodes define, and have a time zone and nested virtualisation.
pub const FORMAT_WITH_VMMS: u32 = 26;
/// The first format in which volumes are renamed.
pub const FORMAT_WITH_VOLUME_RENAMING: u32 = 27;
/// The first format with static addresses of guests, and with addresses of nodes that are only for users.
pub const FORMAT_WITH_ADDRESSES: u32 = 27;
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

impl Command {
    /// The oldest format that has this command. Programs that support only older formats cannot read it.
    pub fn format(&self) -> u32 {
        match self {
            Command::SetStorage(_) => FORMAT_WITH_SAFE_DEFAULTS,
            Command::RenameVolume(_) => FORMAT_WITH_VOLUME_RENAMING,
            Command::Layout(
                super::LayoutCommand::Create { home: Some(_), .. } | super::LayoutCommand::Home { .. },
            ) => FORMAT_WITH_HOMES,
            Command::SetWebAddresses(..) => FORMAT_WITH_ADDRESSES,
            Command::DefineVm(define) if define.options.nics.iter().any(|nic| !nic.filter.ips.is_empty()) => {
                FORMAT_WITH_ADDRESSES
            }
            Command::Unfinished(command) => command.format().max(FORMAT_WITH_DAMAGE),
            Command::Salvage(_, super::SalvageCommand::Damaged(_) | super::SalvageCommand::Finish) => {
                FORMAT_WITH_DAMAGE
            }
            Command::Vm(_, command) => command.format(),
            Command::DefineVm(define) if !super::is_default(&define.options.labels) => FORMAT_WITH_GUESTS,
            Command::Alerts(super::AlertCommand::Set(_, channel)) if channel.has_options() => {
                FORMAT_WITH_GUESTS
            }
            Command::Standby(_, command) => command.format(),
            Command::Shutdown(_) | Command::Recovery(_) => FORMAT_WITH_RECOVERY,
            Command::LimitVm { .. } => FORMAT_WITH_FILTERS,
            Command::DefineVm(define)
                if define
                    .options
                    .nics
                    .iter()
                    .any(|nic| !super::is_default(&nic.filter)) =>
            {
                FORMAT_WITH_FILTERS
            }
            Command::Keys(_) | Command::SetLimit { .. } | Command::SetStrict { .. } => FORMAT_WITH_KEYS,
            Command::Task(super::TaskCommand {
                step: super::TaskStep::Make(command),
                ..
            }) => command.format().max(FORMAT_WITH_USERS),
            Command::Access(command) => command.format(),
            Command::Alerts(_) | Command::Task(_) => FORMAT_WITH_USERS,
            Command::RecordEvents(events) if events.iter().any(|event| !event.user.is_empty()) => {
                FORMAT_WITH_USERS
            }
            Command::Layout(super::LayoutCommand::SetDiskClass { .. }) => FORMAT_WITH_STAMPS,
            Command::Layout(_) => FORMAT_WITH_LAYOUTS,
            Command::Propose { proposal, .. }
                if matches!(proposal.change, Change::Columns(_) | Change::Lifted(_)) =>
            {
                FORMAT_WITH_LAYOUTS
            }
            Command::Raise { found, .. } if found.iter().any(|found| found.columns_config > 0) => {
                FORMAT_WITH_LAYOUTS
            }
            Command::Migration(_) | Command::AddNode { witness: true, .. } => FORMAT_WITH_MIGRATION,
            Command::DefineVm(define) if !super::is_default(&define.options.rules) => FORMAT_WITH_MIGRATION,
            Command::Backups(command) => command.format(),
            Command::Snapshots(_) => FORMAT_WITH_SNAPSHOTS,
            Command::Propose { proposal, .. } if matches!(proposal.change, Change::Swept { .. }) => {
                FORMAT_WITH_SNAPSHOTS
            }
            Command::Verify(..) | Command::SetMirror { .. } => FORMAT_WITH_VERIFICATION,
            Command::DiskTable { .. } => FORMAT_WITH_LOGS,
            Command::Salvage(..) => FORMAT_WITH_STAMPS,
            Command::Propose { proposal, .. } if matches!(proposal.change, Change::Missing(..)) => {
                FORMAT_WITH_STAMPS
            }
            Command::Drill(_) => FORMAT_WITH_DRILLS,
            Command::Restored(_) => FORMAT_WITH_STAMPS,
            Command::SkipVolumes { .. } => 10,
            Command::Raise { found, .. } if found.iter().any(|found| !found.groups.is_empty()) => 10,
            Command::UseFormat { .. }
            | Command::DescribeNode { .. }
            | Command::DiskStay { .. }
            | Command::Raise { .. }
            | Command::DiskOlder(_)
            | Command::AcceptOlder { .. } => 7,
            Command::DiskUp { position, .. } if !position::is_unknown(position) => 7,
            Command::DefineVm(_)
            | Command::TakeVm { .. }
            | Command::AbandonVm { .. }
            | Command::StrandVm { .. }
            | Command::ConfirmTimeouts { .. }
            | Command::SetVmTimeout { .. }
            | Command::SetMemory { .. }
            | Command::Maintenance { .. }
            | Command::CreateNetwork { .. }
            | Command::EditNetwork { .. }
            | Command::SetInterfaces { .. }
            | Command::DeleteNetwork { .. }
            | Command::RecordEvents(_) => 9,
            Command::Of { command, .. } => command.format(),
            Command::Batch(commands) => {
                let formats = commands.iter().map(Command::format);
                formats.max().unwrap_or(FORMAT_OLDEST)
            }
            _ => FORMAT_OLDEST,
        }
    }
}
