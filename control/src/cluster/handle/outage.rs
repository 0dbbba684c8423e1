//! Tells disks that are out of service from disks whose node is only late.

use std::collections::BTreeSet;

use unibody_client::api::{ErrorCode, Problem};
use unibody_client::status::DiskStatus;
use unibody_state::{Disk, State};

use super::ask::Reported;
use crate::failure::name_of;
use crate::volumes::salvage::Outage;

/// The identities of all disks that are in service.
pub(crate) fn online(reported: &Reported) -> BTreeSet<String> {
    let disks = reported.values().flat_map(|node| &node.disks);
    let online = disks.filter(|disk| disk.state == "online");
    online.map(|disk| disk.uuid.clone()).collect()
}

/// The disks that are not in service, and the volumes that are held back.
pub(crate) fn outage(state: &State, reported: &Reported) -> Outage {
    let (online, mut outage) = (online(reported), Outage::default());
    for (&disk, record) in state
        .disks
        .iter()
        .filter(|(disk, _)| !online.contains(&disk.to_string()))
    {
        match why_uncertain(state, reported, disk) {
            Some(why) => drop(outage.uncertain.insert(disk, why)),
            None => drop(
                outage
                    .away
                    .insert(disk, format!("{disk} of node {}", name_of(state, record.node))),
            ),
        };
    }
    outage
        .held_back
        .extend(reported.values().flat_map(|node| node.held_back.clone()));
    outage
}

/// Explains why a disk may be in service although no node reports that. `None` if it is certainly out of service.
pub(crate) fn why_uncertain(state: &State, reported: &Reported, disk: Disk) -> Option<Problem> {
    let node = state.disks.get(&disk)?.node;
    let (name, uuid) = (name_of(state, node), disk.to_string());
    let Some(status) = reported.get(&node) else {
        let is_dead = reported.values().any(|status| status.gone.contains(&node));
        return (!is_dead).then(|| {
            ErrorCode::NodeLate.because(format!(
                "node {name} does not answer, and may only be slow. Try again: the cluster knows within seconds whether a node is dead. If this \
                 does not change, stop the node's process first"
            ))
        });
    };
    // The identity of a disk may be missing in the status while the disk is being opened.
    let may_be_this_disk =
        |disk: &DiskStatus| disk.state == "opening" && (disk.uuid.is_empty() || disk.uuid == uuid);
    status.disks.iter().any(may_be_this_disk).then(|| {
        format!(
            "node {name} is still opening its disks. Try again; if that does not end, pull the disk out, or stop the node's process"
        )
        .into()
    })
}

#[cfg(test)]
mod tests {
    use unibody_client::status::NodeStatus;
    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::NodeId;
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn a_disk_is_out_of_service_only_if_its_node_says_so_or_is_dead() {
        let (disk, here, leader) = (Disk(DiskUuid(7)), NodeId::LOCAL, NodeId(2));
        let state = state_with([disk.0]);
        let with_disks = |disks: &[(&str, &str)]| {
            let disk = |&(uuid, state): &(&str, &str)| DiskStatus {
                uuid: uuid.into(),
                state: state.into(),
                ..DiskStatus::default()
            };
            NodeStatus {
                disks: disks.iter().map(disk).collect(),
                ..NodeStatus::default()
            }
        };
        let leader_reports = |gone: &[NodeId]| NodeStatus {
            gone: gone.to_vec(),
            ..NodeStatus::default()
        };
        let is_certain = |reported: Vec<(NodeId, NodeStatus)>| {
            why_uncertain(&state, &reported.into_iter().collect(), disk).is_none()
        };
        assert!(!is_certain(vec![]), "no node has answered");
        assert!(
            !is_certain(vec![(leader, leader_reports(&[]))]),
            "the disk's node may only be slow"
        );
        assert!(is_certain(vec![(leader, leader_reports(&[here]))]));
        let uuid = disk.to_string();
        let node_reports = |disks: &[(&str, &str)]| is_certain(vec![(here, with_disks(disks))]);
        assert!(node_reports(&[(&uuid, "failed")]) && node_reports(&[(&uuid, "leaving")]));
        assert!(node_reports(&[("8", "opening")]), "another disk is being opened");
        assert!(!node_reports(&[(&uuid, "opening")]));
        assert!(
            !node_reports(&[("8", "online"), ("", "opening")]),
            "the disk that is being opened may be this one"
        );
    }
}
