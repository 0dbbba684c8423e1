//! What a [`VmHost`](super::VmHost) and its node tell each other about running guests.

/// The volumes of a node.
pub trait NodeVolumes: Send + Sync {
    /// The instance that the node serves at a volume's socket. It changes when the volume may have lost writes. The call waits for
    /// the node's agent, so that must not make it.
    fn instance(&self, volume: &str) -> Option<u128>;

    /// The volumes that are served and have no client. The call waits for the agent, too.
    fn unconnected(&self) -> std::collections::BTreeSet<String>;

    /// The volumes whose client has connected, and has said nothing yet. The call waits for the agent, too.
    fn silent(&self) -> std::collections::BTreeSet<String>;

    /// A number that changes whenever a volume is restored. `None` unless the VM is placed on this node. The call does not block.
    fn lineage(&self, vm: &str, volume: &str) -> Option<u64>;
}

/// A VM that is ready for a snapshot. Its guest is thawed when this is dropped.
pub trait Quiesced {
    /// Whether its TPM or UEFI variables have changed since they were saved. At the last attempt, that becomes an event.
    fn has_changed(&self, is_last: bool) -> bool;
}
