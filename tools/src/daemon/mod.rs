//! The process of a node: its start and stop, its log, and its ties to systemd and SPDK.

mod in_place;
pub(crate) mod log;
pub(crate) mod node;
mod ready;
pub(crate) mod serve;
pub(crate) mod spdk;
pub(crate) mod systemd;
pub(crate) mod worker;
