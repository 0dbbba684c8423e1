//! The oldest format that has each command.
//!
//! No match here has a wildcard, so a new command does not compile until it has a format. With too old a format it could enter a log that
//! some nodes cannot read.

#![deny(clippy::wildcard_enum_match_arm)]

use unibody_dataplane::config::Change;

use super::*;
use crate::ids::position;
use crate::{
    AccessCommand, AlertCommand, BackupCommand, Command, DefineVm, DrillCommand, Found, KeyCommand,
    LayoutCommand, MigrationCommand, NamedToken, RecoveryCommand, RecoveryPoint, RestoredCommand,
    SalvageCommand, ShutdownCommand, SnapshotCommand, StandbyCommand, TaskStep, VerifyCommand, VmCommand,
    is_default,
};

impl Command {
    /// The oldest format that has this command. Programs that support only older formats cannot read it.
    pub fn format(&self) -> u32 {
        match self {
            Command::AddNode { witness: true, .. } => FORMAT_WITH_MIGRATION,
            Command::DiskUp { position, .. } if !position::is_unknown(position) => FORMAT_WITH_POSITIONS,
            Command::RecordEvents(events) if events.iter().any(|event| !event.user.is_empty()) => {
                FORMAT_WITH_USERS
            }
            Command::AddNode { .. }
            | Command::NodeUp { .. }
            | Command::RemoveNode { .. }
            | Command::Drain { .. }
            | Command::AddDisk { .. }
            | Command::DiskUp { .. }
            | Command::DiskOut { .. }
            | Command::DiskLeave { .. }
            | Command::DrainDisk { .. }
            | Command::DiskSlow { .. }
            | Command::NewPowerCycle { .. }
            | Command::ForgetDisk { .. }
            | Command::CreateVolume { .. }
            | Command::ResizeVolume { .. }
            | Command::DeleteVolume { .. }
            | Command::Renew { .. }
            | Command::Attach { .. }
            | Command::Release { .. }
            | Command::Revoke { .. }
            | Command::Handover { .. }
            | Command::Move { .. }
            | Command::AddReplicas { .. }
            | Command::RemoveReplicas { .. }
            | Command::MarkReplicasStale { .. }
            | Command::CreateVm { .. }
            | Command::UpdateVm { .. }
            | Command::DescribeVm { .. }
            | Command::RunVm { .. }
            | Command::DeleteVm { .. }
            | Command::PlaceVm { .. }
            | Command::LeaveVm { .. } => FORMAT_OLDEST,
            Command::UseFormat { .. }
            | Command::DescribeNode { .. }
            | Command::DiskStay { .. }
            | Command::DiskOlder(_)
            | Command::AcceptOlder { .. } => FORMAT_WITH_POSITIONS,
            Command::TakeVm { .. }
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
            | Command::RecordEvents(_) => FORMAT_WITH_NETWORKS,
            Command::SkipVolumes { .. } => FORMAT_WITH_GROUPS,
            Command::SetMirror { .. } => FORMAT_WITH_VERIFICATION,
            Command::DiskTable { .. } => FORMAT_WITH_LOGS,
            Command::SetLimit { .. } | Command::SetStrict { .. } => FORMAT_WITH_KEYS,
            Command::LimitVm { .. } => FORMAT_WITH_FILTERS,
            Command::RenameVolume(_) => FORMAT_WITH_VOLUME_RENAMING,
            Command::SetWebAddresses(..) => FORMAT_WITH_ADDRESSES,
            Command::SetStorage(_) => FORMAT_WITH_SAFE_DEFAULTS,
            Command::Access(command) => of_access(command),
            Command::Alerts(command) => of_alerts(command),
            Command::Backups(command) => of_backups(command),
            Command::DefineVm(define) => of_definition(define),
            Command::Drill(command) => of_drill(command),
            Command::Keys(command) => of_keys(command),
            Command::Layout(command) => of_layout(command),
            Command::Migration(command) => of_migration(command),
            Command::Propose { proposal, .. } => of_change(&proposal.change),
            Command::Raise { found, .. } => found.iter().map(of_found).fold(FORMAT_WITH_POSITIONS, u32::max),
            Command::Recovery(command) => of_recovery(command),
            Command::Restored(command) => of_restored(command),
            Command::Salvage(_, command) => of_salvage(command),
            Command::Shutdown(command) => of_shutdown(command),
            Command::Snapshots(command) => of_snapshots(command),
            Command::Standby(_, command) => of_standby(command),
            Command::Task(command) => of_task(&command.step),
            Command::Verify(_, command) => of_verification(command),
            Command::Vm(_, command) => of_vm(command),
            Command::Unfinished(command) => command.format().max(FORMAT_WITH_DAMAGE),
            Command::Of { command, .. } => command.format(),
            Command::Batch(commands) => commands.iter().map(Command::format).fold(FORMAT_OLDEST, u32::max),
        }
    }
}

fn of_access(command: &AccessCommand) -> u32 {
    match command {
        AccessCommand::AddToken(_, NamedToken { maker: Some(_), .. })
        | AccessCommand::Network(..)
        | AccessCommand::Encrypted(_)
        | AccessCommand::Erased(_) => FORMAT_WITH_SAFE_DEFAULTS,
        AccessCommand::User(..)
        | AccessCommand::AddToken(..)
        | AccessCommand::RemoveToken(_)
        | AccessCommand::Operators(_)
        | AccessCommand::Web(_)
        | AccessCommand::Own(_) => FORMAT_WITH_USERS,
    }
}

fn of_alerts(command: &AlertCommand) -> u32 {
    match command {
        AlertCommand::Set(_, channel) if channel.has_options() => FORMAT_WITH_GUESTS,
        AlertCommand::Set(..)
        | AlertCommand::Remove(_)
        | AlertCommand::Tell(..)
        | AlertCommand::Acknowledge(..)
        | AlertCommand::Delay(_) => FORMAT_WITH_USERS,
    }
}

fn of_backups(command: &BackupCommand) -> u32 {
    match command {
        BackupCommand::Schedule { keep, when, .. } => crate::recovery::backups::format_of(*keep, when),
        BackupCommand::Track(_) => FORMAT_WITH_ANCESTRY,
        BackupCommand::Rule(_) | BackupCommand::Since(_) => FORMAT_WITH_BACKUP_RULES,
        BackupCommand::Connect(_) | BackupCommand::Disconnect(_) | BackupCommand::Ran { .. } => {
            FORMAT_WITH_SNAPSHOTS
        }
    }
}

fn of_change(change: &Change) -> u32 {
    match change {
        Change::MarkStale { .. } | Change::StartRebuild { .. } | Change::MarkInSync { .. } => FORMAT_OLDEST,
        Change::Swept { .. } => FORMAT_WITH_SNAPSHOTS,
        Change::Columns(_) | Change::Lifted(_) => FORMAT_WITH_LAYOUTS,
        Change::Missing(..) => FORMAT_WITH_STAMPS,
    }
}

fn of_definition(define: &DefineVm) -> u32 {
    let options = &define.options;
    let filters = || options.nics.iter().map(|nic| &nic.filter);
    if filters().any(|filter| !filter.ips.is_empty()) {
        FORMAT_WITH_ADDRESSES
    } else if !is_default(&options.labels) {
        FORMAT_WITH_GUESTS
    } else if !filters().all(is_default) {
        FORMAT_WITH_FILTERS
    } else if !is_default(&options.rules) {
        FORMAT_WITH_MIGRATION
    } else {
        FORMAT_WITH_NETWORKS
    }
}

fn of_found(found: &Found) -> u32 {
    if found.columns_config > 0 {
        FORMAT_WITH_LAYOUTS
    } else if !found.groups.is_empty() {
        FORMAT_WITH_GROUPS
    } else {
        FORMAT_WITH_POSITIONS
    }
}

fn of_drill(command: &DrillCommand) -> u32 {
    match command {
        DrillCommand::Begin { .. }
        | DrillCommand::Renew { .. }
        | DrillCommand::End { .. }
        | DrillCommand::CleanUp { .. } => FORMAT_WITH_DRILLS,
    }
}

fn of_keys(command: &KeyCommand) -> u32 {
    match command {
        KeyCommand::Node(..)
        | KeyCommand::Revoke(_)
        | KeyCommand::Disks(_)
        | KeyCommand::Rotate { .. }
        | KeyCommand::EncryptTunnels => FORMAT_WITH_KEYS,
    }
}

fn of_layout(command: &LayoutCommand) -> u32 {
    match command {
        LayoutCommand::Create { home: Some(_), .. } | LayoutCommand::Home { .. } => FORMAT_WITH_HOMES,
        LayoutCommand::SetDiskClass { .. } => FORMAT_WITH_STAMPS,
        LayoutCommand::Create { .. }
        | LayoutCommand::Set { .. }
        | LayoutCommand::Default(_)
        | LayoutCommand::DiskClass { .. }
        | LayoutCommand::Place { .. } => FORMAT_WITH_LAYOUTS,
    }
}

fn of_migration(command: &MigrationCommand) -> u32 {
    match command {
        MigrationCommand::Begin { .. }
        | MigrationCommand::Switch { .. }
        | MigrationCommand::Keep { .. }
        | MigrationCommand::LiveOnly { .. }
        | MigrationCommand::SetBalancing(_) => FORMAT_WITH_MIGRATION,
    }
}

fn of_recovery(command: &RecoveryCommand) -> u32 {
    match command {
        RecoveryCommand::Export { .. } | RecoveryCommand::Started(_) | RecoveryCommand::Found(_) => {
            FORMAT_WITH_RECOVERY
        }
    }
}

fn of_restored(command: &RestoredCommand) -> u32 {
    match command {
        RestoredCommand::Hold(..) | RestoredCommand::Report(..) | RestoredCommand::Accept(..) => {
            FORMAT_WITH_STAMPS
        }
    }
}

fn of_salvage(command: &SalvageCommand) -> u32 {
    match command {
        SalvageCommand::Damaged(_) | SalvageCommand::Finish => FORMAT_WITH_DAMAGE,
        SalvageCommand::Date(_)
        | SalvageCommand::Serve { .. }
        | SalvageCommand::Discard
        | SalvageCommand::Acknowledge => FORMAT_WITH_STAMPS,
    }
}

fn of_shutdown(command: &ShutdownCommand) -> u32 {
    match command {
        ShutdownCommand::Begin(..) | ShutdownCommand::Advance { .. } | ShutdownCommand::End(..) => {
            FORMAT_WITH_RECOVERY
        }
    }
}

fn of_snapshots(command: &SnapshotCommand) -> u32 {
    match command {
        SnapshotCommand::Cut { .. }
        | SnapshotCommand::Delete { .. }
        | SnapshotCommand::DeleteVolume(_)
        | SnapshotCommand::Clone { .. }
        | SnapshotCommand::MakeImage(_)
        | SnapshotCommand::Schedule { .. } => FORMAT_WITH_SNAPSHOTS,
    }
}

fn of_standby(command: &StandbyCommand) -> u32 {
    match command {
        StandbyCommand::Rename(_)
        | StandbyCommand::Advance(RecoveryPoint {
            ancestry: Some(_), ..
        }) => FORMAT_WITH_ANCESTRY,
        StandbyCommand::Follow(_)
        | StandbyCommand::Leave(_)
        | StandbyCommand::Own(_)
        | StandbyCommand::Advance(_)
        | StandbyCommand::End { .. } => FORMAT_WITH_RECOVERY,
    }
}

fn of_task(step: &TaskStep) -> u32 {
    match step {
        TaskStep::Make(command) => command.format().max(FORMAT_WITH_USERS),
        TaskStep::Submit(..)
        | TaskStep::Receive(..)
        | TaskStep::Begin(_)
        | TaskStep::Cancel
        | TaskStep::Lose(_)
        | TaskStep::End(_) => FORMAT_WITH_USERS,
    }
}

fn of_verification(command: &VerifyCommand) -> u32 {
    match command {
        VerifyCommand::Begin
        | VerifyCommand::Progress { .. }
        | VerifyCommand::Found(_)
        | VerifyCommand::Stuck(_)
        | VerifyCommand::Take(_)
        | VerifyCommand::Taken { .. }
        | VerifyCommand::Acknowledge => FORMAT_WITH_VERIFICATION,
    }
}

fn of_vm(command: &VmCommand) -> u32 {
    match command {
        VmCommand::PoweredOff(_) => FORMAT_WITH_SAFE_DEFAULTS,
        VmCommand::Rebooted(_) => FORMAT_WITH_ADDRESSES,
        VmCommand::Rename { .. } | VmCommand::BeginRestore { .. } | VmCommand::EndRestore { .. } => {
            FORMAT_WITH_GUESTS
        }
    }
}
