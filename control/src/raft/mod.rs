//! The control state of a cluster, replicated by Raft.
//!
//! * `cluster`: the interface for the rest of a node: start or join, propose, read, watch. `options`, `error`, `view`:
//!   its types
//! * `core`: the state and the background tasks behind it: `find_peers`, `join`, `keys`, `upkeep` and shorter ones;
//!   `proposals`: requests of this node to the leader; `answers`: its answers to requests of other nodes
//! * `machine`: the replicated state machine: the control state and the latest answers
//! * `store`: log, vote and snapshots on disk, in a `file`; `restored`: detects a store that was restored from an older
//!   copy, by its `processes`
//! * `net`, `frame`: messages between nodes, over connections that `crate::trust` has
//!   authenticated; `client`: Raft's use of them; `names`: addresses
//! * `links`: which links are bad, and which nodes are sick; `probe`: measures the links, and acts on that; `overload` and `connect`
//!   tell a lack of processor time from a bad link
//! * `membership`: which nodes should vote; `lease`: until when a node may rely on its state; `renewal`: how it gets one
//! * `barrier`: holds a node back while the state has a format in which it does not serve
//! * `recorder`: proposes this node's events in batches, from `event_queue`
//!
//! Invariants:
//! * Nothing is acknowledged before it is durable: log entries, votes and snapshots are flushed before Raft is told
//!   that they are stored.
//! * A node that lost its store comes back as a new node: a node's id is drawn at random when its store is created.
//! * A request takes effect at most once, however often it is sent.
//! * A process leads only in a term in which it was itself elected, so it knows every lease and commit of that term.
//!   After a restart it does not continue in the old term.
//! * No call of a peer is parsed unless the keyring admits the peer.
//!
//! Not here: anything about volumes, disks or VMs (`state` has the rules, the agent carries them out).

mod answers;
mod barrier;
mod candidacy;
mod client;
mod cluster;
mod connect;
mod core;
mod elections;
mod error;
mod event_queue;
mod file;
mod find_peers;
mod frame;
mod join;
mod join_progress;
mod keys;
mod lease;
mod links;
mod machine;
mod membership;
mod names;
mod net;
mod options;
mod overload;
mod probe;
mod processes;
pub(crate) mod proposals;
mod recorder;
mod renewal;
mod restored;
mod slow_writes;
mod store;
#[cfg(test)]
pub(crate) mod tests;
mod upkeep;
mod view;

pub use cluster::Cluster;
pub use error::{ClusterError, ProposeError};
pub use lease::{LEASE, LEASE_MARGIN, Lease};
pub use machine::{Machine, REMEMBERED, Receipt, Request, RequestId, fuzz_snapshot};
pub use net::{Gate, fuzz_call};
use openraft::type_config::alias;
pub use options::{Options, Start, Timing};
use serde::{Deserialize, Serialize};
pub(crate) use store::{FILE, rescue};
pub use store::{Identity, Pace, Part, StoreError, fuzz_log};
use unibody_state::NodeId;
pub use view::Status;

pub(crate) use crate::random::random;

/// The addresses of a node, as Raft's membership has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contact {
    /// `host:port`, in order of preference.
    pub addresses: Vec<String>,
}

openraft::declare_raft_types!(
    /// The types with which this crate uses Raft.
    pub Types:
        D = Request,
        R = Receipt,
        NodeId = NodeId,
        Node = Contact,
);

/// This node's Raft.
type Raft = openraft::Raft<Types, store::MachineStore>;

type Entry = alias::EntryOf<Types>;
type LogId = alias::LogIdOf<Types>;
type Snapshot = alias::SnapshotOf<Types, Vec<u8>>;
type SnapshotMeta = alias::SnapshotMetaOf<Types>;
type StoredMembership = alias::StoredMembershipOf<Types>;
type Vote = alias::VoteOf<Types>;

/// The position of an entry that `leader` has written in `term`.
fn log_id(term: u64, leader: NodeId, index: u64) -> LogId {
    LogId::new(Vote::new(term, leader).leader_id, index)
}

impl std::fmt::Display for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "request {:032x}", self.request.id)
    }
}
