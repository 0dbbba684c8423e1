//! Helpers that tests of several modules share: control states, commands and settings of nodes.

use std::time::Duration;

use unibody_dataplane::ids::{CHUNK, DiskUuid};
use unibody_dataplane::store::Position;

use crate::cluster::NodeSetup;
use crate::state::{
    Command, DefineVm, Event, EventKind, Link, NetworkKind, NicSpec, NodeId, Replaces, State, VmOptions,
};

/// The state of a node by itself that has these disks, each of 1 GiB and in its own failure domain.
pub(crate) fn state_with(disks: impl IntoIterator<Item = DiskUuid>) -> State {
    let mut state = State::default();
    for disk in disks {
        let add = add_disk(disk, NodeId::LOCAL, &disk.to_string());
        state.apply(&add).unwrap();
    }
    state
}

/// A command that adds a disk of 1 GiB.
pub(crate) fn add_disk(disk: DiskUuid, node: NodeId, domain: &str) -> Command {
    Command::AddDisk {
        disk,
        node,
        domain: domain.into(),
        bytes: 1 << 30,
    }
}

/// A command that adds a node that is a failure domain, has no memory for VMs, and listens at `address`.
pub(crate) fn add_node(node: NodeId, name: &str, address: &str) -> Command {
    Command::AddNode {
        node,
        store: node.0.into(),
        name: name.into(),
        addresses: vec![address.into()],
        domain: name.into(),
        memory: 0,
        incarnation: 1,
    }
}

/// A command that creates a volume of whole chunks on these disks.
pub(crate) fn create_volume(name: &str, chunks: Vec<Vec<DiskUuid>>) -> Command {
    Command::CreateVolume {
        name: name.into(),
        size: chunks.len() as u64 * CHUNK,
        mirror: chunks[0].len() as u32,
        stripe_unit: 1 << 18,
        stripe_width: 1,
        read_only: false,
        instance: 1,
        chunks,
    }
}

impl Command {
    /// A command that creates a volume `v` of 1 MiB with one replica.
    pub(crate) fn small_volume(disk: DiskUuid) -> Self {
        Command::CreateVolume {
            name: "v".into(),
            size: 1 << 20,
            mirror: 1,
            stripe_unit: 1 << 18,
            stripe_width: 1,
            read_only: false,
            instance: 5,
            chunks: vec![vec![disk]],
        }
    }
}

/// The position of a disk after so many checkpoints.
pub(crate) fn position(checkpoint: u64) -> Position {
    Position {
        checkpoint,
        journal: 10 * checkpoint,
    }
}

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

/// An event of node `n1`.
pub(crate) fn event(kind: EventKind, text: &str) -> Event {
    Event {
        time: 1_800_000_000,
        node: "n1".into(),
        kind: kind.name().into(),
        subject: "n2".into(),
        text: text.into(),
    }
}

/// A command that creates a NAT network.
pub(crate) fn nat(name: &str, subnet: &str) -> Command {
    let (subnet, port, mtu) = (subnet.parse().unwrap(), 7400, 1400);
    Command::CreateNetwork {
        name: name.into(),
        kind: NetworkKind::Nat { subnet, port, mtu },
        random: 1,
    }
}

/// A NIC in a network, whose MAC the cluster chooses.
pub(crate) fn nic(network: &str) -> NicSpec {
    NicSpec {
        link: Link::Network(network.into()),
        mac: None,
    }
}

/// A command that defines a VM with one byte of memory.
pub(crate) fn define_vm(name: &str, volumes: &[&str], options: VmOptions, random: u128) -> Command {
    Command::DefineVm(DefineVm {
        name: name.into(),
        replaces: Replaces::Any,
        definition: "{}".into(),
        memory: 1,
        volumes: volumes.iter().map(|&volume| volume.into()).collect(),
        options,
        random,
    })
}
