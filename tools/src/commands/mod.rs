//! The commands. Each has its flags, calls the client or a job, and prints the result.

pub(crate) mod alert;
pub(crate) mod backup;
pub(crate) mod certificate;
pub(crate) mod cluster;
mod detach;
pub(crate) mod disk;
mod drain;
pub(crate) mod drill;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod image;
mod layout;
mod limit;
pub(crate) mod manual;
pub(crate) mod network;
pub(crate) mod node;
mod node_vms;
mod replicas;
mod rotate;
pub(crate) mod setup;
pub(crate) mod snapshot;
pub(crate) mod task;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod user;
pub(crate) mod vm;
pub(crate) mod volume;
