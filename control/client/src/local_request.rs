//! Requests that only one particular node of a cluster can fulfil.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use unibody_state::NodeId;

use crate::vm_control::VmAct;

/// A request that only one particular node can fulfil. Any node accepts it and forwards it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum LocalRequest {
    /// Report the status of the node's disks, volumes, reactors and VMs, as a `NodeStatus`.
    Status,
    /// Report the same without the volumes. The leader asks for this every few seconds, to decide where replicas go.
    Disks,
    /// Report the status of one volume, or null if it is not attached to the node.
    Volume {
        /// The name of the volume.
        volume: String,
    },
    /// Add a disk to the node.
    DiskAdd {
        /// The disk, written as for the option `--disk`.
        spec: String,
    },
    /// Take a disk out of service at once, as if it had failed.
    DiskFail {
        /// The name of the disk.
        disk: String,
        /// Do so even if the disk has the only readable copy of some data.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        force: bool,
    },
    /// Put a failed disk back into service.
    DiskReturn {
        /// The name of the disk.
        disk: String,
    },
    /// Remove a disk that is not in service from the node's list, for good.
    DiskForget {
        /// The name of the disk.
        disk: String,
    },
    /// Switch an injected fault of a disk on or off.
    DiskFault {
        /// The name of the disk.
        disk: String,
        /// The fault.
        fault: Fault,
    },
    /// Detach a volume from the node, so that another node can become its owner. The answer is false if the volume is
    /// not attached here, which is possible even for its owner: the node may not have attached it yet.
    #[serde(rename = "let-go")]
    Detach {
        /// The volume.
        volume: String,
        /// The next owner. If absent, any node can become the owner.
        #[schema(value_type = Option<u64>)]
        to: Option<NodeId>,
    },
    /// Carry out an action on the process of a VM.
    Vm {
        /// The name of the VM.
        name: String,
        /// The action.
        act: VmAct,
    },
    /// Cut volumes that the node owns at one instant, and commit a snapshot or a restore. Nodes ask this.
    Cut {
        /// The volumes.
        volumes: Vec<unibody_state::Named>,
        /// What to commit.
        purpose: unibody_state::Purpose,
        /// The latest that the time can be by the clocks of all nodes, seconds since 1970. It is sent from control format 28.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        time: Option<u64>,
    },
    /// Look at the records of a volume on the node's disks. Nodes ask this.
    Survey {
        /// What to look for.
        survey: crate::snapshots::Survey,
    },
    /// Report the hashes of the `running` and the `installed` program. Refused if the node could not go on with that one.
    Programs,
    /// Begin to replace the node's process by the installed program, while its guests stay connected.
    Restart,
    /// Report the node's `process`, why its last restart was `refused`, and the guests' `pause_ms`.
    RestartStatus,
    /// List the VMMs that the node has.
    Vmms,
    /// The number of its guests' requests, and of those that were slow while replicas were copied. Nodes that copy ask this.
    Pressure,
    /// Report what the volumes store on a disk, for a drill: see [`Stored`](crate::drills::Stored).
    Stored {
        /// The identity of the disk.
        disk: String,
    },
    /// A number that grows while the node has a quiet volume in use. Nodes with a busy one ask this.
    Quiet,
    /// Report for each of these VMs what the node lacks to run it (`missing`), and why it has failed to start there
    /// (`failed`).
    Lacks {
        /// The names of the VMs. Unknown ones are left out of the answer.
        vms: Vec<String>,
    },
    /// Check that a bridged network can use an interface of the node.
    CheckInterface {
        /// The name of the interface.
        interface: String,
        /// The VLAN, if frames are to be tagged.
        vlan: Option<u16>,
    },
    /// Erase the node's secrets if it learns soon that it is removed. Nodes ask this.
    EraseWhenRemoved {
        /// Whether to tell the cluster afterwards.
        confirm: bool,
    },
    /// Wait briefly until a disk of the node has so many changes in its ledger. The answer is whether one has. Nodes ask this.
    AwaitLedger {
        /// The number of changes.
        count: u64,
    },
}

impl LocalRequest {
    /// Whether the request changes nothing.
    pub fn only_reads(&self) -> bool {
        use LocalRequest::*;
        match self {
            Status | Disks | Programs | RestartStatus | Vmms | Pressure | Quiet | Stored { .. } => true,
            Volume { .. } | Survey { .. } | Lacks { .. } | CheckInterface { .. } | AwaitLedger { .. } => true,
            Vm { act, .. } => matches!(act, VmAct::Status | VmAct::LastKilled | VmAct::CheckVmm { .. }),
            _ => false,
        }
    }

    /// Whether users make the request too. All others are only between nodes.
    pub fn is_for_users(&self) -> bool {
        use LocalRequest::*;
        match self {
            Status | Disks | Programs | Restart | RestartStatus | Vmms | Volume { .. } => true,
            DiskAdd { .. } | DiskFail { .. } | DiskReturn { .. } | DiskForget { .. } | DiskFault { .. } => {
                true
            }
            Vm { act, .. } => matches!(act, VmAct::Status | VmAct::LastKilled),
            _ => false,
        }
    }

    /// How long a guest may take to do what the request asks of it.
    pub fn guest_timeout(&self) -> Duration {
        match self {
            LocalRequest::Vm { act, .. } => act.guest_timeout(),
            _ => Duration::ZERO,
        }
    }
}

/// A fault that is injected into a disk, for drills and tests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Fault {
    /// No fault.
    None,
    /// Reads fail.
    ReadErrors,
    /// Writes fail.
    WriteErrors,
    /// Flushes fail.
    FlushErrors,
    /// Writes fail because the disk is full.
    NoSpace,
    /// The next 50 reads return wrong data.
    Rot,
    /// Of each of the next 50 writes only the first 512 bytes are stored.
    TornWrites,
    /// The next 50 writes are not stored.
    LostWrites,
    /// Every I/O takes so many milliseconds longer.
    Delay(u64),
    /// No I/O completes.
    Stuck,
    /// Writes stay in a volatile cache until a flush. This lasts until the fault `none`.
    Cached,
    /// The volatile cache is lost, and every I/O fails until the disk is opened again.
    PowerLoss,
}

/// The answer to a [`LocalRequest`]: a value, or a problem that says what is wrong and what to do.
pub type LocalAnswer = Result<serde_json::Value, crate::api::Problem>;
