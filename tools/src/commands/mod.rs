//! The commands. Each has its flags, calls the client or a job, and prints the result.

pub(crate) mod cluster;
pub(crate) mod disk;
pub(crate) mod drain;
pub(crate) mod events;
pub(crate) mod manual;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod node_vms;
pub(crate) mod replicas;
pub(crate) mod setup;
pub(crate) mod top;
pub(crate) mod vm;
pub(crate) mod volume;
