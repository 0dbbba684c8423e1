//! A node in a cluster.
//!
//! * `agent`: the work of every node: it reconciles its own disks, volumes and VMs with the control state
//! * `leader`: the work of the leader for the whole cluster: failover, evacuation and rebalancing
//! * `config`: the configuration of a node, and the token with which other nodes join the cluster

pub(crate) mod agent;
mod config;
mod error;
pub(crate) mod leader;
#[cfg(test)]
mod many_tests;

pub use agent::{Agent, AgentHandle};
pub use config::{ConfigError, JoinToken, NodeConfig, NodeSetup};
pub use error::AgentError;
pub(crate) use leader::{DiskReport, Reports, older_copies};

/// Most commands in one entry of the log. Raft remembers the outcomes of a fixed number of commands, which is enough
/// for a few entries of this size.
const COMMANDS_PER_ENTRY: usize = 1024;
