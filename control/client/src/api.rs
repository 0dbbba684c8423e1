//! The JSON of requests and answers. Sizes are in bytes, and identities are hexadecimal text. Requests with unknown
//! keys are refused.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::layout::NewLayout;
use crate::moves::MoveStatus;
pub use crate::problem::{Cause, ErrorCode, Problem};
use crate::status::{DiskStatus, VolumeStatus};

/// The status of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The node that answered.
    pub node: String,
    /// The current leader, if the node that answered knows one.
    pub leader: Option<String>,
    /// Whether a majority has confirmed that this is the newest state. If not, it is the last state that the answering
    /// node knows.
    pub confirmed: bool,
    /// Number of the last entry of Raft's log that this state includes.
    pub applied: u64,
    /// All nodes.
    pub nodes: Vec<NodeSummary>,
    /// All disks.
    pub disks: Vec<DiskSummary>,
    /// All volumes.
    pub volumes: Vec<VolumeSummary>,
    /// All VMs.
    pub vms: Vec<VmSummary>,
    /// Progress of the rebuild. Absent if nothing is copied, and no disk waits for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<crate::rebuild::RebuildStatus>,
    /// What two failed disks would cost, if volumes have two copies on many disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub double_failure: Option<String>,
    /// Progress of rebalancing.
    pub balance: Balance,
    /// The space of all disks.
    pub space: Space,
    /// All networks.
    pub networks: Vec<NetworkSummary>,
    /// The format of the control state. It rises once all nodes run a program that supports a newer one.
    pub format: u32,
    /// What concerns the whole cluster: backups that fail or are overdue, and failures that it would not survive.
    pub warnings: Vec<String>,
    /// What is not protected against strangers, and how to protect it.
    pub unprotected: Vec<String>,
    /// Why a failure domain may not fail, for each that may not. Empty if any one may. Null for a single node.
    pub risks: Option<BTreeMap<String, Vec<String>>>,
    /// Identifies the cluster in its backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The shutdown of the cluster, until it resumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<crate::recovery::ShutdownStatus>,
    /// The end of the recovery key that opens the ledgers. Absent until one was exported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<String>,
    /// The copies of other sites' VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<crate::standby::StandbySummary>,
}

/// The space of all disks, bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Space {
    /// Size of all disks that are not being removed.
    pub disks: u64,
    /// Space for volumes with two copies. Zero if all disks are in one failure domain.
    pub usable: u64,
    /// Whether `usable` leaves room to copy everything again after the loss of any node. That needs two failure domains
    /// to be left.
    pub spare: Option<bool>,
    /// Space that all copies of the volumes would take if the volumes were full.
    pub promised: u64,
    /// Each class of disks, the fastest first, if there are several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<ClassSpace>,
}

/// The space of one class of disks, bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClassSpace {
    /// The class.
    pub class: String,
    /// Size of its disks that are not being removed.
    pub disks: u64,
    /// Space for volumes with two copies.
    pub usable: u64,
    /// Whether `usable` leaves room in this class to copy everything again after the loss of any node.
    pub spare: bool,
}

/// Progress of rebalancing: replicas move so that all disks are equally full.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Balance {
    /// Chunks that are moving now.
    pub moving: u64,
    /// About how many replicas still have to move after those that are moving now.
    pub left: u64,
}

/// A node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeSummary {
    /// The name of the node.
    pub name: String,
    /// The number of the node.
    pub id: u64,
    /// The addresses at which other nodes reach the node, `host:port`.
    pub addresses: Vec<String>,
    /// The addresses at which it serves only the API and the web console, `host:port`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub web: Vec<String>,
    /// The failure domain of the node.
    pub domain: String,
    /// The role of the node in Raft: `leader`, `voter`, `learner`, or `none` if the node is not a member.
    pub role: String,
    /// Whether the node answers. Only in the status, not in the stream of changes.
    #[serde(default)]
    pub alive: bool,
    /// Whether the node is being drained.
    pub draining: bool,
    /// Whether the node is in maintenance: its VMs leave, and its data stays.
    #[serde(default)]
    pub maintenance: bool,
    /// Whether the node only votes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Memory for VMs, bytes.
    pub memory: u64,
    /// The part of `memory` that no VM has reserved, bytes.
    pub memory_free: u64,
    /// Problems that the node reports, and what to do about them. Only in the status, not in the stream of changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

/// A disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiskSummary {
    /// The node that has the disk.
    pub node: String,
    /// Whether the disk is being emptied: its replicas move to other disks.
    pub leaving: bool,
    /// Number of replicas on the disk.
    pub replicas: u64,
    /// Whether the disk cannot be emptied because no other disk can take its replicas. Only in the status, not in the
    /// stream of changes.
    #[serde(default)]
    pub stuck: bool,
    /// A problem with the disk, and what to do about it. Only in the status, not in the stream of changes.
    #[serde(default)]
    pub warning: Option<String>,
    /// The status that the disk's node reports, or what the control state knows if the node does not answer. The stream
    /// of changes has only identity, domain and capacity.
    #[serde(flatten)]
    pub disk: DiskStatus,
}

/// A volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeSummary {
    /// The owner: the node to which the volume is attached.
    pub owner: Option<String>,
    /// Number of the current term of ownership. It grows whenever a node becomes the owner or renews its ownership.
    pub generation: u32,
    /// Number of its configuration. It grows with each committed change of the volume.
    #[serde(default)]
    pub configuration: u32,
    /// The VM that uses the volume.
    pub vm: Option<String>,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Its home, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<HomeStatus>,
    /// The status that the owner reports, or what the control state knows if no owner answers. The stream of changes
    /// has only what the control state knows.
    #[serde(flatten)]
    pub volume: VolumeStatus,
}

/// The node whose flash disks should have one copy of a volume or a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HomeStatus {
    /// The name of the node.
    pub node: String,
    /// The part of the chunks that has a copy there, rounded down. A clone's base is not counted.
    pub percent: u64,
}

/// A VM.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmSummary {
    /// The name of the VM.
    pub name: String,
    /// The node on which the VM is placed.
    pub node: Option<String>,
    /// Memory of the VM, bytes.
    pub memory: u64,
    /// The volumes of the VM.
    pub volumes: Vec<String>,
    /// Its home, if it has one. The percentage is current only in the status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<HomeStatus>,
    /// `running`, `paused`, `starting`, `stopping`, `stopped`, `waiting` if it has no node, or `unknown` if its node
    /// does not answer. In the stream of changes a running VM is `starting`, because the stream does not ask the nodes.
    pub state: String,
    /// The last error and the node on which it occurred, if the VM is not in the wanted state. Only in the status, not
    /// in the stream of changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// What each node lacks, if the VM needs another node and none fits. Only in the status.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub waits_for: BTreeMap<String, Vec<String>>,
    /// Why the VM is cut off from the network, if it is. Only in the status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut_off: Option<String>,
    /// Whether the VM stays on its silent node until an operator asks for a failover. Only in the status.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_operator: bool,
    /// The move of the VM, while it lasts. Its progress is only in the status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<MoveStatus>,
    /// Whether the VM stays on a vacated node, because its moves fail, and it may not or does not shut down.
    /// `error` says why. Only in the status.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unmovable: bool,
    /// The NICs of the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<NicSummary>,
    /// The published ports, each as `NODE_PORT:GUEST_PORT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<String>,
    /// Whether the definition asks for a restart on another node when the VM's node is lost.
    #[serde(default = "yes")]
    pub ha: bool,
    /// Its limits on CPU and network, if it has any. Those of its disks are in its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<crate::vm_limit::VmLimits>,
    /// Its tags.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Whether it is the stopped VM of a standby, as after a handover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// Whether it is protected from deletion, from restores, and from losing a disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// While a restore over it is unfinished: the snapshot of what it had before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<String>,
    /// The keys of its definition whose changes wait for a restart. Only in the status.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<String>,
    /// Whether its guest agent answers, if it runs with `agent = true`. Only in the status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<bool>,
    /// It runs under a VMM that cannot live-migrate it. Only in the status.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_migration: bool,
}

fn yes() -> bool {
    true
}

/// A NIC of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NicSummary {
    /// The network, unless the NIC uses the operator's tap.
    pub network: Option<String>,
    /// The operator's tap device.
    pub tap: Option<String>,
    /// The hardware address. Null if the VMM chooses it.
    pub mac: Option<String>,
    /// The IPv4 address in a NAT network.
    pub address: Option<String>,
    /// The static addresses in a bridged network. Those that a running guest gives up at its next start come first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip: Vec<String>,
    /// The addresses that the guest agent reports. The guest can claim any. Only in the status.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reported: Vec<String>,
}

/// A network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkSummary {
    /// The name of the network.
    pub name: String,
    /// The number in the names of its devices. For `nat` it is also the VXLAN identifier.
    pub id: u32,
    /// `nat` or `bridge`.
    pub kind: String,
    /// For `nat`: the subnet.
    pub subnet: Option<String>,
    /// For `nat`: the address of the gateway.
    pub gateway: Option<String>,
    /// For `nat`: the UDP port of the tunnel between nodes.
    pub port: Option<u16>,
    /// For `nat`: the MTU of guests.
    pub mtu: Option<u16>,
    /// For `nat`: a guest can send only from its own MAC and address.
    #[serde(default)]
    pub strict: bool,
    /// For `bridge`: the interface of the nodes.
    pub interface: Option<String>,
    /// For `bridge`: the interfaces of nodes that use another one.
    pub exceptions: BTreeMap<String, String>,
    /// For `bridge`: the VLAN, if frames are tagged.
    pub vlan: Option<u16>,
    /// The VMs that have a NIC in the network.
    pub vms: Vec<String>,
    /// The nodes that cannot provide the network, each with the reason.
    pub lacks: BTreeMap<String, String>,
}

/// A new network. It is bridged if it has an interface, and a NAT network otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewNetwork {
    /// The name of the network: at most 64 letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// For NAT: the subnet, as in `10.200.0.0/20`. If absent, the cluster chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// For NAT: the UDP port of the tunnel between nodes. If absent, 7400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// For NAT: the MTU of guests. If absent, the largest that all nodes can carry, but at most 1400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// The interface of the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// The interfaces of nodes that use another one, by the name of the node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub exceptions: BTreeMap<String, String>,
    /// The VLAN on the interface, 1 to 4094.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
}

/// A change of a network. What is absent stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkEdit {
    /// For NAT, by itself: whether a guest can send only from its own MAC and address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strict: Option<bool>,
    /// For a bridged network: new interfaces, by the name of the node. Other nodes keep theirs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub exceptions: BTreeMap<String, String>,
    /// For NAT: the new subnet. All VMs of the network get new addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// For NAT: the new MTU of guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
}

/// The settings of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Seconds after which the VMs of a node without a lease are cut off from the network, 6 to 600. One second later
    /// other nodes start them.
    pub vm_timeout: u32,
}

/// Starts or ends the maintenance of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Maintenance {
    /// True starts it, false ends it.
    pub on: bool,
    /// VMs that cannot be moved alive stay on the node. Otherwise they are shut down, and started on another.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub live_only: bool,
    /// Start it although the majority or an only copy of data needs the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The memory for VMs on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeMemory {
    /// Bytes. If null, the amount in the node's configuration applies again.
    pub memory: Option<u64>,
}

/// VMs of a node that is switched off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FailOver {
    /// Their names. In a request, none means all VMs of the node.
    #[serde(default)]
    pub vms: Vec<String>,
}

/// Something that happened in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventRecord {
    /// Events are numbered in the order in which the cluster stored them.
    pub number: u64,
    /// Seconds since 1970, by the clock of the node that recorded the event.
    pub time: u64,
    /// The node that recorded the event.
    pub node: String,
    /// `node-lost`, `node-back`, `disk-failed`, `disk-back`, `vm-moved`, `vm`, `cut-off`, `reconnected`, `network`,
    /// `balance`, `snapshot`, `diverged`, `link`, `request` or `dropped`. Later versions may add kinds.
    pub kind: String,
    /// The node, disk, VM or network that the event is about, or the address from which a request came.
    pub subject: String,
    /// What happened.
    pub text: String,
    /// The user or named token that has asked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
}

/// A new volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVolume {
    /// The name of the volume: at most 64 letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// Size in bytes, a multiple of 4 KiB.
    pub size: u64,
    /// Copies of each chunk, 1 to 3. If absent, those of its code or of the cluster's default code, or else 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<u32>,
    /// Its code and classes.
    #[serde(default, skip_serializing_if = "NewLayout::is_empty")]
    pub layout: NewLayout,
    /// Stripe unit, bytes. A power of two.
    #[serde(default = "unit")]
    pub stripe_unit: u64,
    /// Number of chunks over which the stripe units are spread. If absent, the number of disks, but at most 16.
    #[serde(default)]
    pub stripe_width: Option<u32>,
    /// Whether writes are refused.
    #[serde(default)]
    pub read_only: bool,
    /// The node that will use the volume. The volume is attached to this node, which becomes its home: its flash disks get
    /// one copy if they have room.
    #[serde(default)]
    pub near: Option<String>,
    /// It is about to be filled. Until `/v1/volumes/{name}/finish`, it shows as unfinished, and gets no VM and no snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
}

impl NewVolume {
    /// A mirrored volume with the usual stripes, for any node.
    pub fn new(name: &str, size: u64, mirror: u32) -> Self {
        NewVolume {
            name: name.to_owned(),
            size,
            mirror: Some(mirror),
            layout: NewLayout::default(),
            stripe_unit: unit(),
            stripe_width: None,
            read_only: false,
            near: None,
            unfinished: false,
        }
    }
}

fn unit() -> u64 {
    256 << 10
}

/// The new size of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resize {
    /// Size in bytes: a multiple of 4 KiB, and not less than the present size.
    pub size: u64,
}

/// The node on which something is to happen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OnNode {
    /// The name or number of the node. If absent, the cluster chooses one.
    #[serde(default)]
    pub node: Option<String>,
}

/// Where a volume is served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Attached {
    /// The node that serves it.
    pub node: String,
    /// The vhost-user socket on that node.
    #[schema(value_type = String)]
    pub socket: std::path::PathBuf,
}

/// The definition of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmDefinition {
    /// The definition as TOML, as in a file for `unibody vm start`, but without the sockets of the volumes.
    pub definition: String,
    /// The definition as the client has read it. The request is refused if the VM has another one by now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub replaces: Option<serde_json::Value>,
    /// Refuse the request if the VM exists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_new: bool,
}

impl VmDefinition {
    /// A definition that replaces the one that the client has read, or without that any.
    pub fn replacing(read: Option<serde_json::Value>, definition: String) -> Self {
        VmDefinition {
            definition,
            replaces: read,
            only_new: false,
        }
    }
}

/// The data that cannot be read after a disk was given up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GivenUp {
    /// For each volume, the number of chunks that have no other readable copy now.
    pub unreadable: BTreeMap<String, u64>,
}

/// The state, the definition and the process of a VM.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmDetail {
    /// The same as in the status of the cluster.
    #[serde(flatten)]
    pub summary: VmSummary,
    /// The definition: `spec`, and `vmm` if one was chosen.
    #[schema(value_type = Object)]
    pub definition: serde_json::Value,
    /// The process: `vmm`, `status` and `volumes`. Null if the VM does not run, or if its node does not answer.
    #[schema(value_type = Option<Object>)]
    pub process: serde_json::Value,
}

/// A change of the VMM that runs a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Swap {
    /// `cloud-hypervisor` or `qemu`.
    pub to: String,
    /// Seconds after which the VM is killed if its guest has not shut down. Without this it is never killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
    /// Without `seconds`: after so many seconds the request fails, as for a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<u64>,
}

/// How to stop a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmStop {
    /// Seconds after which the VM is killed if its guest has not shut down. Without this it is never killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
}

/// How to end a guest that is to start again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmReboot {
    /// Seconds after which the VM is killed if its guest has not shut down. Without this it is never killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
    /// Without `seconds`: after so many seconds the request fails. The VM still restarts when its guest has shut down. Default: 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<u64>,
}

impl VmReboot {
    /// A reboot that kills the VM after so many seconds.
    pub fn within(seconds: u64) -> Self {
        VmReboot {
            seconds: Some(seconds),
            wait: None,
        }
    }

    /// How long the guest is waited for, seconds.
    pub fn patience(self) -> u64 {
        self.seconds
            .or(self.wait)
            .unwrap_or(crate::vm_control::WAIT_SECONDS)
    }
}

/// A volume to be removed from a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeOff {
    /// The volume.
    pub volume: String,
    /// Seconds that the guest has to release the volume.
    #[serde(default = "minute")]
    pub seconds: u64,
}

fn minute() -> u64 {
    60
}

/// Starts or ends the draining of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// True starts it, false ends it.
    pub on: bool,
    /// VMs that cannot be moved alive stay on the node. Otherwise they are shut down, and started on another.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub live_only: bool,
}

/// A line of the stream of changes: the nodes, disks, volumes and VMs that have changed since the line before. The
/// first line has all of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Changes {
    /// Number of the last entry of Raft's log that the state includes.
    pub applied: u64,
    /// Nodes by name. A removed node is `null`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, NodeSummary>)]
    pub nodes: BTreeMap<String, Option<NodeSummary>>,
    /// Disks by identity. A removed disk is `null`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, DiskSummary>)]
    pub disks: BTreeMap<String, Option<DiskSummary>>,
    /// Volumes by name. A deleted volume is `null`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, VolumeSummary>)]
    pub volumes: BTreeMap<String, Option<VolumeSummary>>,
    /// VMs by name. A deleted VM is `null`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, VmSummary>)]
    pub vms: BTreeMap<String, Option<VmSummary>>,
}
