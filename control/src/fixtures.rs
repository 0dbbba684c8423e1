//! Helpers that tests of several modules share: addresses and settings of nodes, replicas, and waits.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use unibody_dataplane::ids::{ChunkKey, LayerId, VolumeId};
use unibody_dataplane::replica::ChunkRef;

use crate::cluster::NodeSetup;
use crate::raft::{Options, Timing};
use crate::trust::{ClusterSecret, Keyring};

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
        web: Vec::new(),
        domain: None,
        memory: 1 << 30,
        cores: vec![0],
        cache_bytes: 1 << 20,
        disks: disks.iter().map(|&disk| disk.into()).collect(),
        faults: false,
        out_after: Duration::from_secs(600),
        witness: false,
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

/// The keyring of a node that knows only a first secret, which repeats this digit.
pub(crate) fn keyring(digit: char) -> Keyring {
    Keyring::new(vec![ClusterSecret::first(&String::from(digit).repeat(64))])
}

/// The settings of a new member of Raft that has no memory for VMs.
pub(crate) fn raft_options(dir: PathBuf, name: &str, addresses: Vec<String>, keyring: Keyring) -> Options {
    Options {
        dir,
        name: name.into(),
        addresses,
        web: Vec::new(),
        domain: format!("rack-{name}"),
        memory: 0,
        keyring,
        incarnation: crate::raft::random(),
        timing: Timing::default(),
        knows: unibody_state::FORMAT,
        gate: None,
        pace: None,
        witness: false,
    }
}

/// So long that only a hang reaches it.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// Waits until `look` finds something.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + LIMIT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < end, "this did not happen in time: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    wait_for(what, || holds().then_some(()));
}
