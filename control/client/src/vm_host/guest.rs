//! What a [`VmHost`](super::VmHost) and its node tell each other about running guests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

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
}

/// The volumes of a node.
pub trait NodeVolumes: Send + Sync {
    /// The instance that the node serves at a volume's socket. It changes when the volume may have lost writes. The call waits for
    /// the node's agent, so that must not make it.
    fn instance(&self, volume: &str) -> Option<u128>;

    /// A number that changes whenever a volume is restored. `None` unless the VM is placed on this node. The call does not block.
    fn lineage(&self, vm: &str, volume: &str) -> Option<u64>;
}

/// A VM that is ready for a snapshot. Its guest is thawed when this is dropped.
pub trait Quiesced {
    /// Whether its TPM or UEFI variables have changed since they were saved. At the last attempt, that becomes an event.
    fn has_changed(&self, is_last: bool) -> bool;
}
