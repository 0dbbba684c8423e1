//! What the leader has observed of nodes and disks. Plans depend on it, besides the control state.

use std::collections::{BTreeMap, BTreeSet};

use super::Placer;
use super::balance::DiskUsage;
use crate::{Disk, NodeId, OlderDisk, State};

/// The health of a node, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeHealth {
    /// The node answers.
    Up,
    /// The node does not answer, but may still have a lease.
    Suspect,
    /// The node does not answer, and its lease is over.
    Down,
    /// The node has been down for so long that the data on its disks is placed elsewhere.
    Out,
}

/// The observed state of the cluster, from which the leader plans.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedState {
    /// The health of each node.
    pub nodes: BTreeMap<NodeId, NodeHealth>,
    /// Disks that are in service on nodes that answer.
    pub online: BTreeSet<Disk>,
    /// Disks that are out of service according to their own node.
    pub missing: BTreeSet<Disk>,
    /// Those of them that have been so for [`FAILED_AFTER`](super::evacuate::early::FAILED_AFTER), and are not being opened.
    pub failed: BTreeSet<Disk>,
    /// Disks that were failed or lost, and have just come into service again.
    pub returned: BTreeSet<Disk>,
    /// Disks that have been out of service for so long that their data is placed elsewhere.
    pub lost: BTreeSet<Disk>,
    /// How full the disks are.
    pub usage: DiskUsage,
    /// The disks that report that they are failing, and then one that has been much slower than the others for a long time.
    pub slow: Vec<Disk>,
    /// Older copies of disks that are not in service.
    pub older: Vec<OlderDisk>,
    /// The volumes whose data should follow their owners.
    pub followers: BTreeSet<String>,
}

/// Returns a placer that finds places for replicas on disks that are in service and not nearly full. Only the last
/// report decides how full a disk is, so that the leader and the status that users read come to the same result.
pub fn placer<'a>(state: &'a State, online: &BTreeSet<Disk>, usage: &DiskUsage) -> Placer<'a> {
    let offline = state.disks.keys().filter(|disk| !online.contains(disk));
    let offline: BTreeSet<_> = offline.copied().collect();
    Placer::new(state, offline.clone())
        .with_offline(offline)
        .with_limits(usage.space_for_chunks(state))
}
