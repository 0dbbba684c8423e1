//! Helpers that tests of several modules share: addresses and settings of nodes.

use std::time::Duration;

use crate::cluster::NodeSetup;

/// An address of this machine at which no process listens.
pub(crate) fn free_address() -> String {
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    free.local_addr().unwrap().to_string()
}

/// The settings of a new node with these disks.
pub(crate) fn node_setup(name: &str, listen: &str, disks: &[&str]) -> NodeSetup {
    NodeSetup {
        name: name.into(),
        listen: listen.into(),
        address: listen.into(),
        domain: None,
        memory: 1 << 30,
        cores: vec![0],
        cache_bytes: 1 << 20,
        disks: disks.iter().map(|&disk| disk.into()).collect(),
        faults: false,
        out_after: Duration::from_secs(600),
    }
}
