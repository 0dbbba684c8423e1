//! Disks of this node that were replaced by an older copy of themselves. Such a copy stays out of service and is not
//! written to until the leader has it rebuilt (`leader::older`), or until an operator accepts its old data.

use std::collections::BTreeSet;
use std::time::Instant;

use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::DiskIndex;
use unibody_dataplane::store::Position;
use unibody_state::{Disk, FORMAT_WITH_POSITIONS, State};

use super::disks::Disks;
use crate::disks::older::partners;
use crate::disks::{NodeDisk, OlderCopy, Phase};

/// Whether the control state allows the node to open this older copy.
pub(super) fn is_accepted(state: &State, disk: &NodeDisk) -> bool {
    let (Some(copy), Some(uuid), Phase::Failed(_)) = (disk.older, disk.uuid, &disk.phase) else {
        return false;
    };
    let record = state.disks.get(&Disk(uuid));
    record.is_some_and(|record| record.older == Some(copy.found))
}

/// The reason why the disk is out of service, for the status that operators read.
pub(super) fn reason(state: &State, disk: &NodeDisk) -> String {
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
        "it is an older copy of itself; nothing on it was changed. {what}. If these are gone for good, `unibody disk return {} \
         --older` accepts the old data: all later writes are lost",
        disk.name
    )
}

impl Disks {
    /// The position that a disk had when it was opened, for its record in the control state. It is the default while
    /// the format of the state has no positions.
    pub(super) fn position_to_record(&self, state: &State, index: DiskIndex) -> Position {
        let disk = &self.entries[usize::from(index.0)].disk;
        match state.format >= FORMAT_WITH_POSITIONS {
            true => disk.position,
            false => Position::default(),
        }
    }

    /// Marks a disk as an older copy of itself. It stays out of service until newer replicas of everything on it are in
    /// service, or until an operator accepts its data.
    pub(super) fn found_older(&mut self, state: &State, index: DiskIndex, uuid: DiskUuid, copy: OlderCopy) {
        let disk = &mut self.entry(index).disk;
        let is_new = disk.mark_older(uuid, copy, Instant::now());
        let why = reason(state, disk);
        if is_new {
            tracing::error!(disk = disk.name, "disk {} is not in service: {why}", disk.name);
        }
        disk.phase = Phase::Failed(why);
    }
}
