//! The commands that change the control state. Raft's log holds them, so their JSON is a format
//! (`docs/formats/control.md`). A new or changed command raises [`super::FORMAT`].

mod properties;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibody_dataplane::config::Proposal;
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::store::Position;

use super::ids::{DefinitionDigest, NodeId, disk_uuid, hex_u128, moves, placement, position, proposal};
use super::{DefineVm, Event, Found, NetworkKind, Subnet, VmSpec};
use crate::recovery::older::{AbsentDisk, OlderDisk};

/// Longest command, in bytes of JSON.
pub const COMMAND_MAX: usize = 16 << 20;

/// Limit on the commands in one [`Command::Batch`].
pub const BATCH_MAX: usize = 4096;

/// A change of the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum Command {
    /// Switches the state to the rules of a newer format. Proposed only when every node supports the format. Since
    /// format 7.
    UseFormat {
        /// See [`super::FORMAT`].
        format: u32,
    },
    /// Adds a node to the cluster. If the node is already known with the same store, updates the other fields.
    AddNode {
        /// The node.
        node: NodeId,
        /// Identity of its state store.
        #[serde(with = "hex_u128")]
        store: u128,
        /// Its name.
        name: String,
        /// Addresses where other nodes reach it, `host:port`.
        addresses: Vec<String>,
        /// The node's failure domain. It applies to those of its disks that have none of their own.
        domain: String,
        /// Bytes of memory for VMs.
        memory: u64,
        /// Identifies the running process: a random number, drawn when it starts.
        #[serde(with = "hex_u128")]
        incarnation: u128,
        /// Whether it only votes. Since format 15.
        #[serde(default, skip_serializing_if = "super::is_default")]
        witness: bool,
    },
    /// Reports that a node of the cluster has started. Refused for a node that was removed.
    NodeUp {
        /// The node.
        node: NodeId,
        /// Addresses where other nodes reach it now, `host:port`.
        addresses: Vec<String>,
        /// Bytes of memory for VMs.
        memory: u64,
        /// Identifies the running process: a random number, drawn when it starts.
        #[serde(with = "hex_u128")]
        incarnation: u128,
    },
    /// Changes the name or the failure domain of a node. Since format 7.
    DescribeNode {
        /// The node.
        node: NodeId,
        /// Its name.
        name: String,
        /// The node's failure domain. It applies to those of its disks that have none of their own.
        domain: String,
    },
    /// Sets the addresses at which a node serves only the API and the web console. Since format 27.
    SetWebAddresses(NodeId, Vec<String>),
    /// Removes a node and its disks. Refused while data or VMs are on it.
    RemoveNode {
        /// The node.
        node: NodeId,
    },
    /// Starts or ends the draining of a node. Nothing new is placed on a node that is being drained.
    Drain {
        /// The node.
        node: NodeId,
        /// True starts it, false ends it.
        on: bool,
    },
    /// Adds a disk to a node. If the disk is already known, updates node, domain and size.
    AddDisk {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
        /// Its node.
        node: NodeId,
        /// The disk's failure domain. If empty, that of its node applies.
        domain: String,
        /// Bytes for data.
        bytes: u64,
    },
    /// Records the size of a disk's chunk table. Since format 14.
    DiskTable {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
        /// The entries of the table.
        replicas_max: u64,
    },
    /// Reports that a disk was opened. After this, a replica on it can be marked in sync only if it was brought up to
    /// date in this boot.
    DiskUp {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
        /// The new boot.
        #[serde(with = "hex_u128")]
        boot: u128,
        /// The disk's newest checkpoint and journal entry. The command is refused if the state has recorded a later
        /// position. Zero means unknown, as it always is up to format 6.
        #[serde(default, skip_serializing_if = "position::is_unknown", with = "position")]
        position: Position,
    },
    /// Marks all replicas on a disk stale, because an older copy has replaced the disk; they are then rebuilt. Refused
    /// if any of them is the last in-sync replica of its chunk. The proposer has made sure that the newer disk is in
    /// service on no node, and that the disks with the other replicas are in service.
    DiskOlder(OlderDisk),
    /// Accepts the data of older copies of disks, for chunks of which no disk in service has anything newer. Proposed
    /// only when an operator asks for it.
    AcceptOlder {
        /// All older copies that were found.
        disks: Vec<OlderDisk>,
        /// Disks that are out of service. Any newer data on them is lost.
        absent: Vec<AbsentDisk>,
        /// A random number. It becomes part of the new identity of the volumes' contents, and of the power cycles of
        /// the disks.
        #[serde(with = "hex_u128")]
        salt: u128,
    },
    /// Removes a disk that, according to an operator, is gone for good. Nothing new is placed on it, and its replicas
    /// become stale wherever another one is in sync.
    DiskOut {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
        /// If true, chunks without another in-sync replica are given up as well: their content is lost until it is
        /// written again.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        lost: bool,
    },
    /// Starts to remove a disk that can still be read. Nothing new is placed on it, and its replicas stay in sync until
    /// others have replaced them.
    DiskLeave {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
    },
    /// Cancels the removal of a disk. Since format 7.
    DiskStay {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
    },
    /// Starts to remove a disk because its node is being drained. The disk is used again when the draining ends.
    DrainDisk {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
    },
    /// Starts to remove a disk because it is much slower than the others.
    DiskSlow {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
    },
    /// Starts a new power cycle for a disk: it may have lost completed writes, although the machine kept its power.
    #[serde(rename = "distrust")]
    NewPowerCycle {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
        /// A random number.
        #[serde(with = "hex_u128")]
        salt: u128,
    },
    /// Forgets a disk that has no replicas.
    ForgetDisk {
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
    },
    /// Creates a volume with its replicas on these disks.
    CreateVolume {
        /// Name.
        name: String,
        /// Bytes.
        size: u64,
        /// Copies of each chunk.
        mirror: u32,
        /// Stripe unit, bytes.
        stripe_unit: u64,
        /// Stripe width, chunks.
        stripe_width: u32,
        /// Whether writes are refused.
        read_only: bool,
        /// A random number.
        #[serde(with = "hex_u128")]
        instance: u128,
        /// The disks of each chunk.
        #[serde(with = "placement")]
        chunks: Vec<Vec<DiskUuid>>,
    },
    /// Creates a volume by this command, and marks it as unfinished. Since format 24.
    Unfinished(Box<Command>),
    /// Grows a volume.
    ResizeVolume {
        /// Name.
        name: String,
        /// Bytes.
        size: u64,
        /// The disks of each new chunk.
        #[serde(with = "placement")]
        chunks: Vec<Vec<DiskUuid>>,
    },
    /// Deletes a volume.
    DeleteVolume {
        /// Name.
        name: String,
    },
    /// Renames a volume. Since format 27.
    RenameVolume(super::RenameVolume),
    /// Gives the contents of a volume a new identity, because writes that were acknowledged to guests may be lost.
    Renew {
        /// Name.
        name: String,
        /// A random number.
        #[serde(with = "hex_u128")]
        instance: u128,
    },
    /// Makes a node the owner, in the next generation. Allowed if the volume has no owner, or if the node already owns
    /// it and its process has restarted.
    Attach {
        /// Name.
        name: String,
        /// The new owner.
        node: NodeId,
        /// The generation that the caller has seen.
        generation: u32,
    },
    /// Updates a volume, in a state that was restored from a backup, to what its disks hold: the volume had later
    /// owners than the state knows, or the last one has continued. Since format 7.
    Raise {
        /// Name.
        name: String,
        /// The highest generation that any disk has accepted.
        generation: u32,
        /// What the disks in service hold of the volume.
        found: Vec<Found>,
    },
    /// Holds volumes of a restored state back, or lets them go on. It replaces `Raise`. Since format 19.
    Restored(super::RestoredCommand),
    /// Skips the numbers of the volumes that were created after the backup from which the state was restored. Since
    /// format 10.
    SkipVolumes {
        /// One more than the highest number that any disk knows. Deleted volumes count, since disks refuse their numbers.
        next: u32,
    },
    /// Detaches a volume at the request of its owner, which has stopped all I/O and flushed.
    Release {
        /// Name.
        name: String,
        /// The owner.
        node: NodeId,
        /// Its generation.
        generation: u32,
    },
    /// Detaches a volume whose owner is dead. The proposer has waited until the owner's lease was certainly over.
    Revoke {
        /// Name.
        name: String,
        /// The owner's generation.
        generation: u32,
    },
    /// Makes another node the owner at the request of the present one, which has stopped all I/O and flushed.
    Handover {
        /// Name.
        name: String,
        /// The present owner's generation.
        generation: u32,
        /// The next owner.
        to: NodeId,
    },
    /// Changes the state of replicas, as proposed by the volume's owner.
    Propose {
        /// Name.
        name: String,
        /// What the owner proposes.
        #[serde(with = "proposal")]
        proposal: Proposal,
    },
    /// Reassigns replicas that are not in sync to other disks.
    Move {
        /// Name.
        name: String,
        /// The generation in which the plan was made.
        generation: u32,
        /// The configuration from which it was made.
        config: u32,
        /// The disk to which the replicas are assigned.
        #[serde(with = "disk_uuid")]
        from: DiskUuid,
        /// The chunks, and the new disk of each.
        #[serde(with = "moves")]
        to: Vec<(u32, DiskUuid)>,
    },
    /// Adds one replica to each of these chunks. It will replace the one on a disk that is being removed or is fuller
    /// than others.
    AddReplicas {
        /// Name.
        name: String,
        /// The generation in which the plan was made.
        generation: u32,
        /// The configuration from which it was made.
        config: u32,
        /// The disk with the replicas to be replaced.
        #[serde(with = "disk_uuid")]
        from: DiskUuid,
        /// The chunks, and the disk of the new replica of each.
        #[serde(with = "moves")]
        to: Vec<(u32, DiskUuid)>,
    },
    /// Removes replicas on a disk, from chunks that have one replica more than they need.
    RemoveReplicas {
        /// Name.
        name: String,
        /// The generation in which the plan was made.
        generation: u32,
        /// The configuration from which it was made.
        config: u32,
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
        /// The chunks.
        chunks: Vec<u32>,
    },
    /// Marks replicas on a lost disk stale. Each of their chunks has another in-sync replica.
    #[serde(rename = "give-up")]
    MarkReplicasStale {
        /// Name.
        name: String,
        /// The generation in which the plan was made.
        generation: u32,
        /// The configuration from which it was made.
        config: u32,
        /// The disk.
        #[serde(with = "disk_uuid")]
        disk: DiskUuid,
        /// The chunks.
        chunks: Vec<u32>,
    },
    /// A command for the volume with this number. Refused if another volume has the name by now.
    Of {
        /// The volume's number.
        volume: u32,
        /// The command.
        command: Box<Command>,
    },
    /// Defines a new VM.
    CreateVm {
        /// Name.
        name: String,
        /// Its definition.
        vm: VmSpec,
        /// The number of its first placement. It is random, so that it differs from the placements of an earlier VM
        /// with the same name.
        epoch: u32,
    },
    /// Replaces the definition of a VM, and sets whether it should run. No release proposes this, since it would undo
    /// concurrent changes. It exists only so that old logs can be read.
    UpdateVm {
        /// Name.
        name: String,
        /// Its new definition.
        vm: VmSpec,
    },
    /// Replaces the definition of a VM, but not its [`VmOptions`](super::VmOptions) or whether it should run.
    DescribeVm {
        /// Name.
        name: String,
        /// The definition from which the new one was made. The command is refused if the VM has a different one by now.
        /// Without this field, any definition is replaced.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        of: Option<DefinitionDigest>,
        /// As in [`VmSpec`].
        definition: String,
        /// As in [`VmSpec`].
        memory: u64,
        /// As in [`VmSpec`].
        volumes: Vec<String>,
    },
    /// Sets whether a VM should run. Its definition does not change.
    RunVm {
        /// Name.
        name: String,
        /// Whether the VM should run.
        run: bool,
        /// How long the guest may take to shut down, in seconds. Without this field the node decides.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        seconds: Option<u32>,
    },
    /// Deletes a VM. Refused while it is placed on a node.
    DeleteVm {
        /// Name.
        name: String,
    },
    /// Places a VM on a node, or on none. The proposer has made sure that the VM does not run on another node.
    PlaceVm {
        /// Name.
        name: String,
        /// The node.
        node: Option<NodeId>,
        /// The number of its placement that the caller has seen.
        epoch: u32,
    },
    /// Asks the node of a VM to stop it, so that it can be placed on another node.
    LeaveVm {
        /// Name.
        name: String,
        /// The number of its placement that the caller has seen.
        epoch: u32,
    },
    /// Defines a stopped VM or replaces a definition, and assigns MACs and addresses. Since format 9.
    DefineVm(DefineVm),
    /// Takes a VM and its volumes from a silent node. Since format 9.
    TakeVm {
        /// Name.
        name: String,
        /// The number of its placement that the caller has seen.
        epoch: u32,
        /// The node's lease is over, and it has got none for more than so many seconds.
        waited: u32,
        /// Its next node. If the VM cannot be placed there, it gets none.
        to: Option<NodeId>,
    },
    /// Allows the leader to take a VM whose node, according to an operator, is switched off. Since format 9.
    AbandonVm {
        /// Name.
        name: String,
        /// The number of its placement that the caller has seen.
        epoch: u32,
    },
    /// Lets other nodes own and heal the volumes of a VM that stays on a silent node. Since format 9.
    StrandVm {
        /// Name.
        name: String,
        /// The number of its placement that the caller has seen.
        epoch: u32,
    },
    /// Reports that a node has set the timeouts of its taps. See [`super::State::confirm_timeouts`]. Since format 9.
    ConfirmTimeouts {
        /// The node.
        node: NodeId,
        /// The version of the timeouts that it has set.
        version: u64,
    },
    /// Sets the cluster's VM timeout. Since format 9.
    SetVmTimeout {
        /// See [`super::VM_TIMEOUTS`].
        seconds: u32,
    },
    /// Replaces the settings for volumes and snapshots. Since format 28.
    SetStorage(super::StorageSettings),
    /// Overrides the memory for VMs that a node's configuration has. Since format 9.
    SetMemory {
        /// The node.
        node: NodeId,
        /// Bytes, or `None` to use the configured amount again.
        memory: Option<u64>,
    },
    /// Starts or ends the maintenance of a node: its VMs leave, and its data stays. Since format 9.
    Maintenance {
        /// The node.
        node: NodeId,
        /// True starts it, false ends it.
        on: bool,
    },
    /// Creates a network. Since format 9.
    CreateNetwork {
        /// Name.
        name: String,
        /// How it is connected.
        kind: NetworkKind,
        /// A random number, from which its number is made.
        random: u32,
    },
    /// Changes a NAT network in which no VM runs. Since format 9.
    EditNetwork {
        /// Name.
        name: String,
        /// The new subnet, if any. All NICs in the network get new addresses.
        subnet: Option<Subnet>,
        /// The new MTU, if any.
        mtu: Option<u16>,
    },
    /// Changes the interfaces of a bridged network on some nodes. Since format 9.
    SetInterfaces {
        /// Name.
        name: String,
        /// The nodes, and the new interface of each.
        interfaces: BTreeMap<NodeId, String>,
    },
    /// Deletes a network that no VM uses. Since format 9.
    DeleteNetwork {
        /// Name.
        name: String,
    },
    /// Appends events, and forgets the oldest ones. Since format 9.
    RecordEvents(Vec<Event>),
    /// Changes the record of a drill. Since format 11.
    Drill(super::DrillCommand),
    /// Changes snapshots or clones. Since format 12.
    Snapshots(super::SnapshotCommand),
    /// Changes the repositories or schedules of backups. Since format 12.
    Backups(super::BackupCommand),
    /// Changes what is known about the equality of a volume's replicas. Since format 13.
    Verify(super::Named, super::VerifyCommand),
    /// Decides about the older data of a volume. Since format 19.
    Salvage(super::Named, super::SalvageCommand),
    /// Changes the number of copies of a volume. Since format 13.
    SetMirror {
        /// Name.
        name: String,
        /// The new number.
        mirror: u32,
        /// The disks of each chunk from now on.
        #[serde(with = "placement")]
        chunks: Vec<Vec<DiskUuid>>,
    },
    /// Moves a running VM, or says when VMs are moved. Since format 15.
    Migration(super::MigrationCommand),
    /// Changes codes, classes or columns. Since format 16.
    Layout(super::LayoutCommand),
    /// Changes users, named tokens or certificates. Since format 17.
    Access(super::AccessCommand),
    /// Changes the receivers of alerts. Since format 17.
    Alerts(super::AlertCommand),
    /// Changes a task. Since format 17.
    Task(super::TaskCommand),
    /// Changes keys or secrets. Since format 18.
    Keys(super::KeyCommand),
    /// Replaces the limit of a volume. Since format 18.
    SetLimit {
        /// Name.
        name: String,
        /// Its highest rates.
        limit: super::Limit,
    },
    /// Says whether a network binds guests to their addresses. Since format 18, and 20 for a bridged one.
    SetStrict {
        /// Name.
        name: String,
        /// Whether it does.
        on: bool,
    },
    /// Replaces the limits of a VM. Since format 20.
    LimitVm {
        /// Name.
        name: String,
        /// What it may use.
        limit: super::VmLimit,
    },
    /// Renames the VM with this name, or restores a backup over it. Since format 23.
    Vm(String, super::VmCommand),
    /// Shuts the cluster down, or resumes it. Since format 22.
    Shutdown(super::ShutdownCommand),
    /// Changes how ledgers are written. Since format 22.
    Recovery(super::RecoveryCommand),
    /// Changes the standby with this name. Since format 22.
    Standby(String, super::StandbyCommand),
    /// Several commands in one log entry. Each gets its own answer, and a refusal does not stop the others.
    Batch(Vec<Command>),
}
