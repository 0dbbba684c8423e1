//! Helpers that tests of several modules share: addresses and settings of nodes, replicas, and waits.

use std::time::Duration;

use unibody_dataplane::ids::{ChunkKey, LayerId, VolumeId};
use unibody_dataplane::replica::ChunkRef;

use crate::cluster::NodeSetup;

/// An address of this machine at which no process listens.
pub(crate) fn free_address() -> String {
    // Each test has a loopback address of its own, so that no other takes the port.
    let own = std::net::Ipv4Addr::from_bits(0x7f40_0000 + std::process::id());
    let free = std::net::TcpListener::bind((own, 0)).unwrap();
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

/// The first replica of a volume.
pub(crate) fn replica(volume: u32) -> ChunkRef {
    let key = ChunkKey {
        volume: VolumeId(volume),
        layer: LayerId(1),
        chunk: 0,
    };
    ChunkRef { key, incarnation: 1 }
}
