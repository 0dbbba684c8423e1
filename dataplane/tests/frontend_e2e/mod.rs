//! Tests the vhost-user frontend with another project's driver, a driver that breaks the protocol, and one that is killed.
//! The data plane behind it keeps its data in memory.

mod blkio_client;
mod other_vmms;
mod plane;
pub(crate) mod protocol;
