//! Tests of whole clusters, and of the larger parts.

pub(crate) mod cluster;
mod links;
mod machine;
mod store;
