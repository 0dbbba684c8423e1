//! Keeps the volumes of this node away from the disks of nodes with a bad link, as far as they can do without them.
//!
//! A link that carries small packets only, or works now and then, lets the data plane connect again after each timeout.
//! Every new attempt would make a guest's write wait. So the volume is cut off from these disks, as in a drill, until
//! the link has proved itself.

use std::collections::BTreeSet;

use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::mirror::Phase;
use unibody_dataplane::plane::ShardStatus;
use unibody_state::{NodeId, Replica, ReplicaState, State, Volume};

use super::Volumes;
use crate::agent::status;

/// The disks on the `avoided` nodes, except those of a node with the last in-sync replica of a chunk of the volume or of
/// one of its bases. None if a group would have too few columns.
pub(super) fn spare_disks(state: &State, volume: &Volume, avoided: &BTreeSet<NodeId>) -> Vec<DiskUuid> {
    if avoided.is_empty() {
        return Vec::new();
    }
    let mut spare = avoided.clone();
    let node_in_sync = |replica: &Replica| {
        let disk = state.disks.get(&replica.disk)?;
        (replica.state == ReplicaState::InSync).then_some(disk.node)
    };
    let bases = state.bases_of(volume).map(|(base, _)| base);
    for slots in bases.chain([volume]).flat_map(|volume| volume.chunks.iter()) {
        let nodes = || slots.iter().filter_map(node_in_sync);
        if nodes().all(|node| spare.contains(&node)) {
            spare.retain(|node| nodes().all(|needed| needed != *node));
        }
    }
    let is_spare = |disk| {
        state
            .disks
            .get(&disk)
            .is_some_and(|disk| spare.contains(&disk.node))
    };
    let mut layers = state.bases_of(volume).map(|(base, _)| base).chain([volume]);
    if layers.any(|volume| volume.groups_at_risk(is_spare, |_| true, 0).next().is_some()) {
        return Vec::new();
    }
    let disks = state.disks.iter().filter(|(_, disk)| spare.contains(&disk.node));
    disks.map(|(disk, _)| disk.0).collect()
}

impl Volumes {
    /// Sets the nodes that are avoided.
    pub(crate) fn avoid(&mut self, nodes: BTreeSet<NodeId>) {
        if self.avoided != nodes {
            self.avoided = nodes;
            let indexes: Vec<_> = self
                .attachments
                .iter()
                .map(|attachment| attachment.index)
                .collect();
            for index in indexes {
                if let Some(attachment) = self.attachment_to_change(index) {
                    attachment.lacking = 0;
                }
            }
        }
    }

    /// Gives a volume its avoided disks back while it lacks a replica, as when another disk has failed.
    pub(in crate::agent) fn spare_unavailable(&mut self, shards: &[ShardStatus]) {
        if self.avoided.is_empty() {
            return;
        }
        for (index, mirror) in status::mirrors(shards) {
            let lacks = mirror.phase == Phase::Serving && mirror.unavailable > 0;
            let has_lacked = self.attachments.get(index).is_some_and(|known| known.lacking > 0);
            if (lacks || has_lacked)
                && let Some(attachment) = self.attachment_to_change(index)
            {
                attachment.lacking = if lacks {
                    attachment.lacking.saturating_add(1)
                } else {
                    0
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_state::fixtures::{add_disk, create_volume, numbered_node};

    use super::*;

    #[test]
    fn a_volume_keeps_the_node_with_its_last_copy() {
        let mut state = State::default();
        for number in 1..=3 {
            let disk = add_disk(DiskUuid(number.into()), NodeId(number), &format!("n{number}"));
            state.apply_all([numbered_node(number, 0), disk]);
        }
        let [a, b, c] = [1, 2, 3].map(DiskUuid);
        state.apply(&create_volume("two", vec![vec![b, c]])).unwrap();
        state.apply(&create_volume("one", vec![vec![c]])).unwrap();
        let spare = |name: &str, nodes: &[u64]| {
            let nodes = nodes.iter().copied().map(NodeId).collect();
            spare_disks(&state, &state.volumes[name], &nodes)
        };
        assert_eq!(spare("two", &[3]), [c]);
        assert_eq!(spare("two", &[1, 2, 3]), [a]);
        assert_eq!(spare("one", &[3]), []);
        assert_eq!(spare("one", &[2, 3]), [b]);
    }
}
