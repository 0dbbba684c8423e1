//! Errors: why a node does not take part in a cluster, and why a proposal failed.

use std::path::PathBuf;
use std::time::Duration;

use unibody_state::Refused;

use super::store::StoreError;

/// Why a node does not take part in the cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The node's store cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The contents of the store cannot be read.
    #[error("the node's store cannot be read: {0}")]
    Unreadable(String),
    /// The operating system refused to start the threads.
    #[error("the cluster's threads could not be started")]
    System(#[from] std::io::Error),
    /// Raft has stopped, or did not start.
    #[error("this node's Raft has stopped: {0}")]
    Raft(String),
    /// The node was told to join, but was given no address of another node.
    #[error("to join a cluster, give the address of at least one of its nodes")]
    NoSeeds,
    /// A rule of the control state forbids that this node joins.
    #[error("the cluster refused this node: {0}")]
    Refused(Refused),
    /// The node at this address belongs to another cluster.
    #[error(
        "the token does not belong to the cluster of the node at {0}, or is older than its last rotation: run `unibody node token` on that node to get the right one"
    )]
    WrongCluster(String),
    /// No node of the cluster has been reached so far.
    #[error("no node of the cluster can be reached to join it: {0}")]
    Unreached(String),
    /// An operator removed this node.
    #[error("this node was removed from the cluster: to join again, start with an empty directory")]
    Removed,
    /// The store is an older copy: it lacks votes or entries that other nodes rely on. Holds the path of the file.
    #[error(
        "the store of this node is older than what the other nodes know of it: it was restored from a backup, or its disk has lost \
         data. With it the cluster could lose what was committed since, so it does not take part. Remove {0}, choose another `name` in \
         node.json, and start the node again: it joins as a new one, and takes over its disks with all their data. Then remove \
         the old one with `unibody node remove --force`"
    )]
    Older(PathBuf),
    /// The store is an older copy, and this node is the only voter, so that the others cannot continue without it.
    /// Holds the directory.
    #[error(
        "{0} is older than what the other nodes know: it was restored from a backup, or its disk has lost data. No other node votes, so the others cannot \
         continue without this node, nor with this old copy: replace the directory with its newest copy"
    )]
    OlderVoter(PathBuf),
    /// The operator wants to upgrade without a node that the cluster does not have.
    #[error("the cluster has no node {0} that the upgrade could leave out: its nodes are {1}")]
    NoSuchNode(String, String),
    /// A new node has joined a cluster in which it does not serve.
    #[error(
        "this node has joined, but the cluster runs a release before 0.5.0: remove this node there with `unibody node remove NAME --force`, upgrade the cluster, and join again with an empty directory"
    )]
    NotUpgraded,
    /// The node is not a member yet, and keeps trying.
    #[error("this node is not a member yet: {0}; `unibody node run` tries again")]
    NotYet(String),
}

/// Why a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// A rule forbids it. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The outcome is unknown: the change may have been made, or may still be made. The same request may be proposed
    /// again.
    #[error("it is not known whether the change was made ({0}): try again, it will not be made twice")]
    Unknown(String),
    /// The cluster no longer remembers whether the request was applied, because too many others came after it.
    /// Proposing it again under the same id is useless: check the state, and make a new request if needed.
    #[error(
        "it is too long ago to tell whether the change was made: check the state, and repeat the command if it was not"
    )]
    Forgotten,
    /// No leader accepted the proposal. Nothing was changed.
    #[error("no leader could be reached ({0}): are most of the voters running?")]
    Unavailable(String),
    /// The command is too long. Nothing was changed.
    #[error("the change takes {0} bytes, more than 16 MiB: make it in smaller steps")]
    TooLong(usize),
    /// Only the leader may do this, and this node is not the leader.
    #[error("this node does not lead the cluster")]
    NotLeader,
    /// The node concerned may still hold a lease, for this long at most. Nothing was changed.
    #[error("the node may hold a lease for another {0:?}")]
    Leased(Duration),
}
