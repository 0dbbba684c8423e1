//! The control plane: the state of disks, volumes and VMs, the rules for changing it, and the agents that carry out the
//! changes.
//!
//! * `local`, `raft`: the state stores, for a node by itself and for a cluster
//! * `node`: the agent of a node by itself; `cluster`: the agent of a node in a cluster, and the leader
//! * `network`: the taps, bridges and fencing of a node's VMs
//! * `snapshots`: the requests for snapshots and clones, and their schedules, for both agents
//! * `backups`: the repositories and schedules of backups, for both agents
//! * `verify`: replicas that have diverged; `copies`: the number of copies of a volume; both for both agents
//! * `disks`, `exports`, `status`, `error`: code that both agents share
//! * `api`: the HTTP API of a cluster's node
//! * `address`: addresses as people write them; `durable`, `envelope`: files

pub mod address;
pub mod api;
pub mod backups;
pub mod cluster;
pub mod copies;
mod disks;
mod durable;
mod envelope;
mod error;
mod exports;
mod heal_eta;
pub mod health;
pub mod local;
mod network;
pub mod node;
pub mod raft;
mod random;
mod size;
mod slots;
pub mod snapshots;
mod spawn;
mod status;
pub mod verify;

#[cfg(test)]
mod fixtures;
