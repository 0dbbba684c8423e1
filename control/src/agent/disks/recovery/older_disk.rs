//! Disks of this node that were replaced by an older copy of themselves. Such a copy stays out of service and is not
//! written to until everything on it has newer replicas in service, or until an operator accepts its old data.

use std::collections::BTreeSet;
use std::time::Instant;

use unibody_client::text::chain;
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::DiskIndex;
use unibody_state::{Disk, ReplicaState, State};

use crate::agent::disks::{Disks, log_unused};
use crate::disks::{DiskError, NodeDisk, OlderCopy, Phase};

/// The other disks with in-sync replicas of the chunks that are in sync on `disk`, or with columns of its groups.
pub(crate) fn partners(state: &State, disk: DiskUuid) -> Vec<Disk> {
    let lists = state.volumes.values().flat_map(|volume| volume.chunks.lists());
    let shared = lists.map(|(slots, _)| slots).filter(|slots| {
        slots
            .iter()
            .any(|slot| slot.disk.0 == disk && slot.state == ReplicaState::InSync)
    });
    let others = shared
        .flatten()
        .filter(|slot| slot.state == ReplicaState::InSync && slot.disk.0 != disk);
    let mut others: BTreeSet<Disk> = others.map(|slot| slot.disk).collect();
    for columns in state.volumes.values().map(|volume| &volume.columns) {
        let groups = columns
            .groups()
            .filter(|&group| columns.whole_on(group, |other| other.0 == disk) != 0);
        others.extend(
            groups
                .flat_map(|group| columns.of_group(group))
                .map(|(_, home)| home.disk)
                .filter(|other| other.0 != disk),
        );
    }
    others.into_iter().collect()
}

/// Whether the control state allows the node to open this older copy.
pub(in crate::agent::disks) fn is_accepted(state: &State, disk: &NodeDisk) -> bool {
    let (Some(copy), Some(uuid), Phase::Failed(_)) = (disk.older, disk.uuid, &disk.phase) else {
        return false;
    };
    let record = state.disks.get(&Disk(uuid));
    record.is_some_and(|record| record.older == Some(copy.found))
}

/// The reason why the disk is out of service, for the status of a cluster.
fn reason(state: &State, disk: &NodeDisk) -> String {
    let partners = disk.uuid.map(|uuid| partners(state, uuid)).unwrap_or_default();
    let node = |partner: &Disk| {
        let node = state
            .disks
            .get(partner)
            .and_then(|record| state.nodes.get(&record.node));
        node.map(|node| node.name.clone())
    };
    let nodes: BTreeSet<String> = partners.iter().filter_map(node).collect();
    let nodes: Vec<String> = nodes.into_iter().collect();
    let what = match &nodes[..] {
        [] => "Put the newer disk back".to_owned(),
        nodes => format!(
            "It is rebuilt as soon as newer copies of all its data are in service: start node {}, or put the newer disk back",
            nodes.join(", ")
        ),
    };
    format!(
        "{}. {what}. If these are gone for good, `unibody disk return {} \
         --older` accepts the old data: all later writes are lost",
        OlderCopy::REASON,
        unibody_state::shell_word(&disk.name)
    )
}

impl Disks {
    /// If the error means that a disk is an older copy of itself, marks it as one and returns true.
    pub(in crate::agent::disks) fn found_older(
        &mut self,
        state: &State,
        index: DiskIndex,
        error: &DiskError,
    ) -> bool {
        let Some((uuid, copy)) = error.older() else {
            return false;
        };
        let is_alone = self.is_alone();
        let disk = self.get_mut(index);
        let is_new = disk.mark_older(uuid, copy, Instant::now());
        if is_alone {
            // Its next check says in the status which disks are needed.
            is_new.then(|| tracing::error!("{}", chain(error)));
            return true;
        }
        let why = reason(state, disk);
        is_new.then(|| log_unused(disk, &why));
        disk.phase = Phase::Failed(why);
        true
    }
}
