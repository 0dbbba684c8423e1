//! What the nodes need to know about a command without applying it. `volume` and `grows_state` name every command, so that a new one
//! does not compile until it is judged.

use unibody_dataplane::ids::VolumeId;

use super::Command;
use crate::{DrillCommand, LayoutCommand, SnapshotCommand, TaskStep};

impl Command {
    /// For how many seconds a node must have had no lease before this command may be proposed.
    pub fn waited(&self) -> u32 {
        match self {
            Command::TakeVm { waited, .. } => *waited,
            Command::Batch(commands) => commands.iter().map(Command::waited).max().unwrap_or(0),
            _ => 0,
        }
    }

    /// The name of the volume that the command changes, if it is for a single volume.
    pub fn volume(&self) -> Option<&str> {
        match self {
            Command::CreateVolume { name, .. }
            | Command::ResizeVolume { name, .. }
            | Command::SetMirror { name, .. }
            | Command::SetLimit { name, .. }
            | Command::DeleteVolume { name }
            | Command::Renew { name, .. }
            | Command::Attach { name, .. }
            | Command::Raise { name, .. }
            | Command::Release { name, .. }
            | Command::Revoke { name, .. }
            | Command::Handover { name, .. }
            | Command::Propose { name, .. }
            | Command::Move { name, .. }
            | Command::AddReplicas { name, .. }
            | Command::RemoveReplicas { name, .. }
            | Command::MarkReplicasStale { name, .. } => Some(name),
            Command::Of { command, .. } | Command::Unfinished(command) => command.volume(),
            Command::UseFormat { .. }
            | Command::AddNode { .. }
            | Command::NodeUp { .. }
            | Command::DescribeNode { .. }
            | Command::SetWebAddresses(..)
            | Command::RemoveNode { .. }
            | Command::Drain { .. }
            | Command::AddDisk { .. }
            | Command::DiskTable { .. }
            | Command::DiskUp { .. }
            | Command::DiskOlder(_)
            | Command::AcceptOlder { .. }
            | Command::DiskOut { .. }
            | Command::DiskLeave { .. }
            | Command::DiskStay { .. }
            | Command::DrainDisk { .. }
            | Command::DiskSlow { .. }
            | Command::NewPowerCycle { .. }
            | Command::ForgetDisk { .. }
            | Command::RenameVolume(_)
            | Command::Restored(_)
            | Command::SkipVolumes { .. }
            | Command::CreateVm { .. }
            | Command::UpdateVm { .. }
            | Command::DescribeVm { .. }
            | Command::RunVm { .. }
            | Command::DeleteVm { .. }
            | Command::PlaceVm { .. }
            | Command::LeaveVm { .. }
            | Command::DefineVm(_)
            | Command::TakeVm { .. }
            | Command::AbandonVm { .. }
            | Command::StrandVm { .. }
            | Command::ConfirmTimeouts { .. }
            | Command::SetVmTimeout { .. }
            | Command::SetStorage(_)
            | Command::SetMemory { .. }
            | Command::Maintenance { .. }
            | Command::CreateNetwork { .. }
            | Command::EditNetwork { .. }
            | Command::SetInterfaces { .. }
            | Command::DeleteNetwork { .. }
            | Command::RecordEvents(_)
            | Command::Drill(_)
            | Command::Snapshots(_)
            | Command::Backups(_)
            | Command::Verify(..)
            | Command::Salvage(..)
            | Command::Migration(_)
            | Command::Layout(_)
            | Command::Access(_)
            | Command::Alerts(_)
            | Command::Task(_)
            | Command::Keys(_)
            | Command::SetStrict { .. }
            | Command::LimitVm { .. }
            | Command::Vm(..)
            | Command::Shutdown(_)
            | Command::Recovery(_)
            | Command::Standby(..)
            | Command::Batch(_) => None,
        }
    }

    /// Whether the command enlarges the state, so that it is refused when the file system of the state store is nearly
    /// full.
    pub fn grows_state(&self) -> bool {
        match self.unbound() {
            Command::CreateVolume { .. }
            | Command::ResizeVolume { .. }
            | Command::SetMirror { .. }
            | Command::CreateVm { .. }
            | Command::DescribeVm { .. }
            | Command::DefineVm(_)
            | Command::CreateNetwork { .. } => true,
            Command::Layout(command) => matches!(command, LayoutCommand::Set { .. }),
            Command::Snapshots(command) => matches!(command, SnapshotCommand::Clone { .. }),
            Command::Drill(command) => matches!(command, DrillCommand::Begin { .. }),
            Command::Task(command) => matches!(command.step, TaskStep::Submit(..) | TaskStep::Make(_)),
            Command::UseFormat { .. }
            | Command::AddNode { .. }
            | Command::NodeUp { .. }
            | Command::DescribeNode { .. }
            | Command::SetWebAddresses(..)
            | Command::RemoveNode { .. }
            | Command::Drain { .. }
            | Command::AddDisk { .. }
            | Command::DiskTable { .. }
            | Command::DiskUp { .. }
            | Command::DiskOlder(_)
            | Command::AcceptOlder { .. }
            | Command::DiskOut { .. }
            | Command::DiskLeave { .. }
            | Command::DiskStay { .. }
            | Command::DrainDisk { .. }
            | Command::DiskSlow { .. }
            | Command::NewPowerCycle { .. }
            | Command::ForgetDisk { .. }
            | Command::Unfinished(_)
            | Command::DeleteVolume { .. }
            | Command::RenameVolume(_)
            | Command::Renew { .. }
            | Command::Attach { .. }
            | Command::Raise { .. }
            | Command::Restored(_)
            | Command::SkipVolumes { .. }
            | Command::Release { .. }
            | Command::Revoke { .. }
            | Command::Handover { .. }
            | Command::Propose { .. }
            | Command::Move { .. }
            | Command::AddReplicas { .. }
            | Command::RemoveReplicas { .. }
            | Command::MarkReplicasStale { .. }
            | Command::Of { .. }
            | Command::UpdateVm { .. }
            | Command::RunVm { .. }
            | Command::DeleteVm { .. }
            | Command::PlaceVm { .. }
            | Command::LeaveVm { .. }
            | Command::TakeVm { .. }
            | Command::AbandonVm { .. }
            | Command::StrandVm { .. }
            | Command::ConfirmTimeouts { .. }
            | Command::SetVmTimeout { .. }
            | Command::SetStorage(_)
            | Command::SetMemory { .. }
            | Command::Maintenance { .. }
            | Command::EditNetwork { .. }
            | Command::SetInterfaces { .. }
            | Command::DeleteNetwork { .. }
            | Command::RecordEvents(_)
            | Command::Backups(_)
            | Command::Verify(..)
            | Command::Salvage(..)
            | Command::Migration(_)
            | Command::Access(_)
            | Command::Alerts(_)
            | Command::Keys(_)
            | Command::SetLimit { .. }
            | Command::SetStrict { .. }
            | Command::LimitVm { .. }
            | Command::Vm(..)
            | Command::Shutdown(_)
            | Command::Recovery(_)
            | Command::Standby(..)
            | Command::Batch(_) => false,
        }
    }

    /// Binds the command to the volume with this number, so that it is refused if another volume has the name by then.
    pub fn of(self, volume: VolumeId) -> Self {
        Command::Of {
            volume: volume.0,
            command: Box::new(self),
        }
    }

    /// The command inside [`Command::Of`], [`Command::Unfinished`] or a layout, or the command itself.
    pub fn unbound(&self) -> &Command {
        match self {
            Command::Of { command, .. }
            | Command::Unfinished(command)
            | Command::Layout(LayoutCommand::Create { create: command, .. }) => command.unbound(),
            command => command,
        }
    }
}
