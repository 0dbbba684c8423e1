//! The errors of a node in a cluster.

use super::ConfigError;
use crate::error::NodeError;
use crate::raft::{ClusterError, Start};

/// Why a node cannot start, or why it stopped with an error.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The node's configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The cluster refused the node or cannot be reached, or the node's state store cannot be used.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A disk, a reactor or a setting cannot be used, as on a node without a cluster.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The node cannot listen at its address.
    #[error(
        "the node can not listen at {address}: its address is `listen` in node.json, or --listen for a new node"
    )]
    Listen {
        /// The address.
        address: String,
        /// The error of the system.
        source: std::io::Error,
    },
    /// The system refused to start a thread.
    #[error("a thread can not be started")]
    System(#[from] std::io::Error),
}

impl AgentError {
    /// Whether this error proves that a node whose first start failed has not become a member of the cluster. Only then
    /// may its configuration be removed, so that it can be made again.
    pub fn is_outside(&self, start: &Start) -> bool {
        let refused = matches!(
            self,
            AgentError::Config(_)
                | AgentError::Node(NodeError::Spec(_))
                | AgentError::Listen { .. }
                | AgentError::Cluster(
                    ClusterError::Refused(_) | ClusterError::WrongCluster(_) | ClusterError::Unreached(_)
                )
        );
        matches!(start, Start::Init) || matches!(start, Start::Join(_)) && refused
    }
}
