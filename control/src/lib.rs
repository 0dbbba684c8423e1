//! The control plane: it carries out what the control state (`unibody-state`) says, and lets operators change it.
//!
//! * `agent`: reconciles the disks and volumes of a node with the state; `disks`: formats and opens one disk
//! * `state_store`, `raft`: where the state is kept, for a node by itself and for a cluster
//! * `ledger`: its copy on each data disk; `rescue`: makes the directories of nodes from those
//! * `alone`: the flags and the control socket of a node by itself
//! * `cluster`: a node of a cluster, and the leader; `api`: its HTTP API; `network`: the taps, bridges and fencing of its VMs
//! * `vms`: runs its VMs; `vm_host`: their interface for the other modules; `shutdown`: the times of a shutdown of all nodes
//! * `duties`: its background loops; `relay`: its streams to VMs; `failure`: why a request to it has failed
//! * `volumes`: requests and background work that both kinds of node have
//! * `trust`: the secrets and keys of a cluster, and the handshake between its nodes; `unprotected`: what strangers could still use
//! * `access`: users and their credentials; `alerts`: what is wrong, and who is told; `load_history`: the load over time
//! * `changes`: what a request has changed, for its event
//! * `address`: addresses as people write them; `durable`, `envelope`: files; `stream`: opens a stream at a node

mod access;
pub mod address;
mod agent;
mod alerts;
pub mod alone;
pub mod api;
mod changes;
mod clock;
pub mod cluster;
pub mod disks;
mod durable;
mod duties;
mod envelope;
mod error;
mod failure;
pub mod health;
pub mod ledger;
mod load_history;
mod network;
mod program;
pub mod raft;
mod random;
mod relay;
pub mod rescue;
mod shutdown;
mod signals;
mod size;
mod spawn;
pub mod state_store;
mod stream;
pub mod trust;
mod unprotected;
pub mod vm_host;
pub mod vms;
mod volumes;

#[cfg(test)]
mod fixtures;

pub use error::NodeError;
pub use network::interface_of;
pub use program::set_program;
pub use signals::stop_on_signals;
pub use stream::Stream;
