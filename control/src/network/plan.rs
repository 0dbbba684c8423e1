//! What the control state asks of this node, and the names of the devices for it.

use std::net::Ipv4Addr;

use unibody_state::{Mac, Network, NetworkKind, NodeId, State, Subnet};

use super::machine::Link;

/// The port of the guests' DNS server on the gateway. Port 53 is redirected to it, since another server may have that.
pub(crate) const DNS_PORT: u16 = 7353;

/// The names of the devices of WireGuard begin so. Rules of ufw for `ubr+` cover them.
pub(super) const WIREGUARD: &str = "ubrw";

/// The id of a network, from which the names of its devices and tables follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key(pub(super) u32);

impl Key {
    pub(super) fn of_bridge(name: &str) -> Option<Self> {
        u32::from_str_radix(name.strip_prefix("ubr")?, 16).ok().map(Key)
    }

    pub(super) fn bridge(self) -> String {
        format!("ubr{:06x}", self.0)
    }

    pub(super) fn tunnel(self) -> String {
        format!("ubx{:06x}", self.0)
    }

    pub(super) fn vlan_link(self) -> String {
        format!("ubv{:06x}", self.0)
    }

    pub(super) fn table(self) -> String {
        format!("unibody_net_{:06x}", self.0)
    }

    /// The device group of the taps and the tunnel. It is far from the small numbers that operators use.
    pub(super) fn group(self) -> u32 {
        0x7500_0000 | self.0
    }

    pub(super) fn gateway_mac(self) -> Mac {
        let [_, a, b, c] = self.0.to_be_bytes();
        Mac([0x02, 0x75, 0x62, a, b, c])
    }
}

/// The settings of a NAT network.
#[derive(Clone, Copy, Debug)]
pub(super) struct Nat {
    pub(super) subnet: Subnet,
    pub(super) port: u16,
    pub(super) mtu: u32,
    pub(super) is_strict: bool,
    pub(super) reaches_storage: bool,
}

/// A network as one node provides it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind<'a> {
    Nat(Nat),
    /// The interface and the VLAN.
    Bridged(&'a str, Option<u16>),
}

impl<'a> Kind<'a> {
    pub(super) fn of(network: &'a Network, node: NodeId) -> Self {
        match &network.kind {
            &NetworkKind::Nat { subnet, port, mtu } => Kind::Nat(Nat {
                subnet,
                port,
                mtu: mtu.into(),
                is_strict: network.strict,
                reaches_storage: network.reaches_storage,
            }),
            NetworkKind::Bridge {
                interface,
                exceptions,
                vlan,
            } => Kind::Bridged(exceptions.get(&node).unwrap_or(interface), *vlan),
        }
    }
}

/// A NIC in a NAT network.
#[derive(Clone, Debug)]
pub(super) struct Guest {
    /// The name of the VM.
    pub(super) name: String,
    pub(super) mac: Mac,
    pub(super) address: Ipv4Addr,
    /// The node on which the VM is placed.
    pub(super) node: Option<NodeId>,
}

/// All NICs in a NAT network.
pub(super) fn guests(state: &State, network: &str) -> Vec<Guest> {
    let mut guests = Vec::new();
    for (name, vm) in &state.vms {
        let nics = vm.all_nics().filter(|nic| nic.network() == Some(network));
        guests.extend(nics.filter_map(|nic| {
            Some(Guest {
                name: name.clone(),
                mac: nic.mac?,
                address: nic.address?,
                node: vm.node,
            })
        }));
    }
    guests
}

/// The cluster and the node that make a device. They are in the device's alias, and a node deletes no other devices.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    alias: String,
    pub(super) node: NodeId,
}

fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..11].to_owned()
}

impl Owner {
    /// `cluster` is a text that all nodes of the cluster have, and no others. Only a digest of it is shown.
    pub(super) fn new(cluster: &str, node: NodeId) -> Self {
        let alias = format!("unibody:{}", digest(&format!("devices of {cluster}")));
        Owner { alias, node }
    }

    /// The owner of a bridge, if a node has made it.
    pub(super) fn of_bridge(bridge: &Link, node: NodeId) -> Option<Self> {
        let alias = bridge.alias.clone();
        alias.starts_with("unibody:").then_some(Owner { alias, node })
    }

    /// The alias of devices that the nodes in a network namespace share.
    pub(super) fn alias(&self) -> &str {
        &self.alias
    }

    /// The shared alias, followed by a digest of the device's settings.
    pub(super) fn alias_with(&self, settings: &str) -> String {
        format!("{}:{}", self.alias, digest(settings))
    }

    /// The alias of this node's taps.
    pub(super) fn tap_alias(&self) -> String {
        format!("{}:{:016x}", self.alias, self.node.0)
    }

    pub(super) fn is_of_cluster(&self, link: &Link) -> bool {
        link.alias.starts_with(&self.alias)
    }

    /// The device of WireGuard for a port, on the machine with this number.
    pub(super) fn wireguard(&self, port: u16, number: u16) -> String {
        format!(
            "{WIREGUARD}{port:04x}{:.7}",
            digest(&format!("{} {number}", self.alias))
        )
    }

    /// The tap for a NIC of a VM. Each placement has other taps.
    pub(super) fn tap(&self, vm: &str, epoch: u32, nic: usize) -> String {
        format!("ubt{}{nic}", digest(&format!("{} {vm} {epoch}", self.alias)))
    }
}

/// The MAC of the host's side of a tap. It is high, because a bridge takes over the lowest MAC of its ports.
pub(super) fn tap_mac(tap: &str) -> Mac {
    let [a, b, c, d, e, ..] = *blake3::hash(tap.as_bytes()).as_bytes();
    Mac([0xfe, a, b, c, d, e])
}
