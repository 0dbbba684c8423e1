//! Lists of the rows that commands have changed, so that followers of the state look only at these.

use std::collections::BTreeSet;

use super::{Disk, NodeId, State};

/// Keys of rows that were changed, added or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// The changed nodes.
    pub nodes: BTreeSet<NodeId>,
    /// The changed disks.
    pub disks: BTreeSet<Disk>,
    /// The changed volumes.
    pub volumes: BTreeSet<String>,
    /// The changed VMs.
    pub vms: BTreeSet<String>,
    /// The changed networks.
    pub networks: BTreeSet<String>,
}

impl Changed {
    /// Adds the keys of other changes.
    pub fn extend(&mut self, other: &Changed) {
        self.nodes.extend(&other.nodes);
        self.disks.extend(&other.disks);
        self.volumes.extend(other.volumes.iter().cloned());
        self.vms.extend(other.vms.iter().cloned());
        self.networks.extend(other.networks.iter().cloned());
    }
}

impl State {
    /// Updates the sums of the tables after a command. The table of events is updated when events are recorded.
    pub(super) fn update_counts(&mut self) {
        self.nodes.update_counts();
        self.disks.update_counts();
        self.volumes.update_counts();
        self.vms.update_counts();
        self.networks.update_counts();
    }

    /// Whether a node, disk, volume, VM or network was changed since [`State::take_changed`].
    pub fn has_changed(&self) -> bool {
        self.nodes.has_changed()
            || self.disks.has_changed()
            || self.volumes.has_changed()
            || self.vms.has_changed()
            || self.networks.has_changed()
    }

    /// Returns the keys of the rows that were changed since the last call. These lists exist only in memory, and do not
    /// affect whether two states are equal.
    pub fn take_changed(&mut self) -> Changed {
        Changed {
            nodes: self.nodes.take_changed(),
            disks: self.disks.take_changed(),
            volumes: self.volumes.take_changed(),
            vms: self.vms.take_changed(),
            networks: self.networks.take_changed(),
        }
    }

    /// Compares the sums over volumes and VMs with newly computed ones. For tests.
    ///
    /// # Errors
    /// If they differ.
    pub fn check_counts(&self) -> Result<(), String> {
        match self.volumes.has_correct_counts() && self.vms.has_correct_counts() {
            true => Ok(()),
            false => Err("the sums over all volumes and VMs are wrong".into()),
        }
    }
}
