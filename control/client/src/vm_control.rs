//! What a definition of a VM asks for, and the changes and actions that a node accepts for a VM.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The resources that the definition of a VM asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmNeeds {
    /// The VM's name.
    pub name: String,
    /// Memory, bytes.
    pub memory: u64,
    /// Names of all its volumes: its disks in the order in which the guest sees them, its CD-ROMs, and those with
    /// its UEFI variables and its TPM.
    pub volumes: Vec<String>,
    /// Its network interfaces, in the order in which the guest sees them.
    pub nics: Vec<NicNeed>,
    /// Published TCP ports: the port on the nodes, and the port of the guest.
    pub publish: Vec<(u16, u16)>,
    /// Whether another node starts the VM when its node is lost.
    pub ha: bool,
    /// Where it may run.
    pub rules: unibody_state::VmRules,
    /// Its tags and its protection.
    pub labels: unibody_state::VmLabels,
    /// The oldest control format whose nodes can read all keys of the definition.
    pub format: u32,
}

/// A network interface that the definition of a VM asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NicNeed {
    /// What the interface is connected to.
    pub link: NicLink,
    /// The hardware address, if the definition names one. It is a unicast address in lower case.
    pub mac: Option<String>,
    /// What it may send and receive.
    pub filter: unibody_state::Filter,
}

/// What a network interface is connected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NicLink {
    /// The cluster's network with this name.
    Network(String),
    /// The operator's tap device with this name.
    Tap(String),
}

/// A volume of a VM, as its definition has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmVolume {
    /// The volume.
    pub volume: String,
    /// Whether the guest may only read.
    #[serde(default)]
    pub readonly: bool,
    /// Number of request queues. If absent, the highest number that another volume of the VM has.
    #[serde(default)]
    pub queues: Option<u16>,
}

/// A change of the definition of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmChange {
    /// Run the VM under the VMM with this name.
    Vmm(String),
    /// Add a volume.
    AddVolume(VmVolume),
    /// Remove the volume with this name.
    RemoveVolume(String),
    /// Put this volume into a CD-ROM drive, in place of the last CD-ROM unless the flag is set.
    Insert(String, bool),
    /// Give the VM this name.
    Rename(String),
    /// The volume with the first name has the second from now on.
    RenameVolume(String, String),
}

/// An action on the process of a VM, on the node where it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub enum VmAct {
    /// Report the status of the process: null if the VM does not run.
    Status,
    /// Report a text that changes whenever the VM is killed on this node: null if it never was.
    LastKilled,
    /// Report why a VMM cannot run the running VM: null if it can.
    CheckVmm {
        /// The name of the VMM.
        vmm: String,
        /// The definition that the VM would start with. Without it, the hardware that it has now is checked.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        definition: Option<String>,
    },
    /// Kill the VM at once.
    Kill,
    /// Ask the guest to shut down, and kill the VM if that takes too long.
    Stop {
        /// How long the guest may take to shut down.
        seconds: u64,
    },
    /// Ask the guest to shut down, and wait for that. The answer is `true` if the guest still runs.
    ShutDown {
        /// How long to wait.
        seconds: u64,
    },
    /// Stop the virtual CPUs.
    Pause,
    /// Let the virtual CPUs run again.
    Resume,
    /// Add a volume that is served on the VM's node. Does nothing if the process already has the volume, or if the VM
    /// does not run; then the VM gets the volume at its next start.
    AddVolume(VmVolume),
    /// Remove a volume. Does nothing if the VM does not run or does not have the volume. The answer is `true` if the guest was
    /// asked, and has not released it yet.
    RemoveVolume {
        /// The volume.
        volume: String,
        /// How long the guest may take to release the volume.
        seconds: u64,
    },
    /// Put a volume that is served on the VM's node into an empty CD-ROM drive. Without one, the VM gets it at its next start.
    Insert {
        /// The volume.
        volume: String,
    },
}

/// Longest time that a guest can be given to do what it was asked to do, seconds.
pub const SECONDS_MAX: u64 = 3600;
/// How long a command waits by default for a guest to shut down, seconds. Then it fails, and the guest goes on.
pub const WAIT_SECONDS: u64 = 300;

impl VmAct {
    /// The volume that the VM gets.
    pub fn new_volume(&self) -> Option<&String> {
        match self {
            VmAct::AddVolume(VmVolume { volume, .. }) | VmAct::Insert { volume } => Some(volume),
            _ => None,
        }
    }

    /// Whether the action runs at once, even while another one is in progress. Such an action does not disturb others,
    /// and must not wait for them: it has to be possible to kill a VM whose guest does not shut down.
    pub fn is_immediate(&self) -> bool {
        matches!(
            self,
            VmAct::Status | VmAct::LastKilled | VmAct::CheckVmm { .. } | VmAct::Kill
        )
    }

    /// Whether the agent needs the newest control state before this action. The agent may start the VM again right
    /// afterwards, and has to use its newest definition.
    pub fn needs_newest_state(&self) -> bool {
        matches!(
            self,
            VmAct::AddVolume(_)
                | VmAct::Insert { .. }
                | VmAct::RemoveVolume { .. }
                | VmAct::Stop { .. }
                | VmAct::ShutDown { .. }
        )
    }

    /// How long the guest may take: at most one hour, even if the request allows more.
    pub fn guest_timeout(&self) -> Duration {
        Duration::from_secs(match self {
            VmAct::Stop { seconds } | VmAct::ShutDown { seconds } | VmAct::RemoveVolume { seconds, .. } => {
                (*seconds).min(SECONDS_MAX)
            }
            _ => 0,
        })
    }
}

/// What a node knows of a running VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct GuestReport {
    /// The keys of its definition whose changes wait for a restart.
    pub pending: Vec<String>,
    /// Whether its guest agent answers, if it has a port for one.
    pub agent: Option<bool>,
    /// The addresses that the agent reports, by MAC.
    pub addresses: BTreeMap<String, Vec<String>>,
    /// Whether it has a TPM.
    pub tpm: bool,
    /// Its VMM cannot live-migrate it.
    pub lacks_migration: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_for_guests_are_limited() {
        let seconds = u64::MAX;
        let volume = "v".to_owned();
        for act in [VmAct::Stop { seconds }, VmAct::RemoveVolume { volume, seconds }] {
            assert_eq!(act.guest_timeout(), Duration::from_secs(SECONDS_MAX));
        }
        assert_eq!(VmAct::Stop { seconds: 5 }.guest_timeout(), Duration::from_secs(5));
    }
}
