//! What a node knows about its cluster: the control state as this node has applied it, and the status of Raft.

use std::collections::BTreeSet;
use std::sync::Arc;

use unibody_state::NodeId;

use super::machine::Machine;
use crate::state_store::{Changes, View};

impl View {
    pub(super) fn new(machine: &Machine, changes: Changes) -> Self {
        let members = machine.membership.nodes();
        View {
            state: Arc::clone(&machine.state),
            applied: machine.applied.map_or(0, |log_id| log_id.index),
            count: machine.count(),
            members: members
                .map(|(node, contact)| (*node, contact.addresses.clone()))
                .collect(),
            changes,
        }
    }
}

/// The status of Raft on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This node.
    pub node: NodeId,
    /// Raft's term.
    pub term: u64,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Index of the last log entry that this node has applied.
    pub applied: u64,
    /// Index of the last entry in this node's log.
    pub last: u64,
    /// Index of the last log entry in this node's latest snapshot.
    pub snapshot: u64,
    /// The voters.
    pub voters: BTreeSet<NodeId>,
    /// The learners.
    pub learners: BTreeSet<NodeId>,
    /// The voters are being changed. Until that ends, commits need a majority of both the old and the new ones.
    pub changing: bool,
    /// Why Raft on this node has stopped or is waiting, if it is.
    pub stopped: Option<String>,
    /// The number of proposals with a known outcome, and with an unknown one.
    pub proposals: (u64, u64),
}
