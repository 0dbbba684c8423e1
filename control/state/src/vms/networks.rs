//! The rules for the networks to which VMs are connected.
//!
//! No two networks have the same number, overlapping subnets, or the same interface and VLAN on a node. A network
//! cannot be deleted while a VM has a NIC in it, and its subnet cannot change while such a VM is placed.

use core::net::Ipv4Addr;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Applied, FORMAT_WITH_NETWORKS, NodeId, Refused, State, Subnet, Vm, is_name};

/// The name of the network that every cluster starts with.
pub const DEFAULT_NETWORK: &str = "default";
/// Limit on the number of networks.
pub const NETWORKS_MAX: usize = 256;
/// The default UDP port of the tunnel between nodes.
pub const TUNNEL_PORT: u16 = 7400;
/// The default MTU of a NAT network.
pub const NAT_MTU: u16 = 1400;
/// The possible MTUs of a NAT network.
pub const MTUS: RangeInclusive<u16> = 576..=9000;
/// The possible VLANs.
pub const VLANS: RangeInclusive<u16> = 1..=4094;
/// The highest number of a network. A VXLAN identifier has 24 bits.
const ID_MAX: u32 = (1 << 24) - 1;
/// Longest name of a network interface in Linux, in bytes.
const INTERFACE_BYTES_MAX: usize = 15;

/// A network of VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// A random number of 24 bits. It is part of the names of devices, and the VXLAN identifier.
    pub id: u32,
    /// How the network is connected.
    pub kind: NetworkKind,
    /// The address that was assigned last. The search for a free one starts after it, because DHCP servers and ARP
    /// caches remember earlier users of an address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<Ipv4Addr>,
    /// A guest can send only from its own MAC, and in a NAT network only from its own address.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub strict: bool,
    /// The guests of a NAT network reach the nodes' storage network, and the NFS of repositories. Since format 28.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub reaches_storage: bool,
    /// A NAT network has no tunnel while the cluster does not encrypt those. Since format 28.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub needs_encryption: bool,
}

/// What a NAT network may do only if an admin allows it. What is absent stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkRights {
    /// Its guests reach the nodes' storage network, and the NFS of repositories, with the address of their node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<bool>,
    /// Its tunnel is not encrypted until all servers have WireGuard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain_tunnel: Option<bool>,
}

/// How a network is connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum NetworkKind {
    /// A private subnet that spans all nodes. Each node is the gateway of its VMs.
    Nat {
        /// The addresses of the gateway and the guests.
        subnet: Subnet,
        /// The UDP port of the tunnel between nodes.
        port: u16,
        /// The MTU of guests.
        mtu: u16,
    },
    /// A network to which the nodes' interfaces are connected.
    Bridge {
        /// The interface on every node without an exception.
        interface: String,
        /// The nodes on which the interface has another name.
        exceptions: BTreeMap<NodeId, String>,
        /// The VLAN, if frames are tagged.
        vlan: Option<u16>,
    },
}

impl Network {
    /// The subnet of a NAT network.
    pub fn subnet(&self) -> Option<Subnet> {
        match self.kind {
            NetworkKind::Nat { subnet, .. } => Some(subnet),
            NetworkKind::Bridge { .. } => None,
        }
    }

    /// The interface and the VLAN of a bridged network on a node.
    pub fn uplink(&self, node: NodeId) -> Option<(&str, Option<u16>)> {
        match &self.kind {
            NetworkKind::Nat { .. } => None,
            NetworkKind::Bridge {
                interface,
                exceptions,
                vlan,
            } => Some((exceptions.get(&node).unwrap_or(interface), *vlan)),
        }
    }
}

impl State {
    /// A random /20 in 10.128.0.0/9 that no network uses, and in whose /16 no node has its address.
    pub fn free_subnet(&self, random: u128) -> Option<Subnet> {
        const COUNT: u32 = 1 << 11;
        let nodes = self
            .node_addresses()
            .map(|(_, address)| Subnet::around(address, 16));
        let used: Vec<_> = nodes
            .chain(self.networks.values().filter_map(Network::subnet))
            .collect();
        let base = Ipv4Addr::new(10, 128, 0, 0).to_bits();
        (0..COUNT)
            .map(|step| (random as u32).wrapping_add(step) % COUNT)
            .map(|number| Subnet::around((base + (number << 12)).into(), 20))
            .find(|subnet| !used.iter().any(|used| used.overlaps(*subnet)))
    }

    /// The IPv4 addresses of the nodes, each with the name of its node.
    fn node_addresses(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        self.nodes.values().flat_map(|node| {
            let addresses = node.all_addresses();
            addresses.filter_map(|address| Some((&*node.name, address.rsplit_once(':')?.0.parse().ok()?)))
        })
    }

    /// Creates [`DEFAULT_NETWORK`] once the state has both a node and a format with networks. The identity of that
    /// node's store serves as the random number.
    pub(crate) fn create_default_network(&mut self) {
        let random = self.nodes.values().next().map(|node| node.store);
        if let Some(random) = random.filter(|_| self.format >= FORMAT_WITH_NETWORKS)
            && let Some(subnet) = self.free_subnet(random)
        {
            let (port, mtu) = (TUNNEL_PORT, NAT_MTU);
            let kind = NetworkKind::Nat { subnet, port, mtu };
            // A network that already has this name is kept.
            self.create_network(DEFAULT_NETWORK, &kind, (random >> 32) as u32)
                .ok();
        }
    }

    pub(crate) fn network(&self, name: &str) -> Result<&Network, Refused> {
        self.networks
            .get(name)
            .ok_or_else(|| Refused::NoNetwork(name.to_owned()))
    }

    pub(crate) fn create_network(
        &mut self,
        name: &str,
        kind: &NetworkKind,
        random: u32,
    ) -> Result<Applied, Refused> {
        if !is_name(name) {
            return Err(Refused::Name(name.to_owned()));
        }
        if name == "none" {
            return Err(Refused::Invalid(
                "`none` means that a VM has no network: choose another name".into(),
            ));
        }
        if self.networks.contains_key(name) {
            return Err(Refused::Conflict(format!("there is a network {name} already")));
        }
        crate::check_limit(self.networks.len(), NETWORKS_MAX, "networks")?;
        let mut id = random % ID_MAX + 1;
        while self.networks.values().any(|other| other.id == id) {
            id = id % ID_MAX + 1;
        }
        let (kind, last) = (kind.clone(), None);
        let is_nat = matches!(kind, NetworkKind::Nat { .. });
        let is_safe = self.format >= crate::FORMAT_WITH_SAFE_DEFAULTS;
        let network = Network {
            id,
            kind,
            last,
            strict: is_safe || is_nat && self.format >= crate::FORMAT_WITH_KEYS,
            reaches_storage: false,
            needs_encryption: is_safe && is_nat,
        };
        self.check_network(name, &network)?;
        self.check_against_nodes(name, &network)?;
        self.networks.insert(name.to_owned(), network);
        Ok(Applied::Done)
    }

    pub(crate) fn edit_network(
        &mut self,
        name: &str,
        new_subnet: Option<Subnet>,
        new_mtu: Option<u16>,
    ) -> Result<Applied, Refused> {
        let mut network = self.network(name)?.clone();
        let NetworkKind::Nat { subnet, mtu, .. } = &mut network.kind else {
            return Err(Refused::Invalid(format!(
                "network {name} is bridged, so the cluster does not set its subnet or MTU: configure them outside of the cluster"
            )));
        };
        let renumbered = new_subnet.filter(|new| new != subnet);
        (*subnet, *mtu) = (new_subnet.unwrap_or(*subnet), new_mtu.unwrap_or(*mtu));
        if network == self.networks[name] {
            return Ok(Applied::Done);
        }
        self.check_network(name, &network)?;
        self.check_against_nodes(name, &network)?;
        if let Some((vm, _)) = self.vms.iter().find(|(_, vm)| vm.node.is_some() && vm.uses(name)) {
            return Err(Refused::Conflict(format!(
                "VM {vm} runs in network {name}: stop all VMs of the network first"
            )));
        }
        if let Some(subnet) = renumbered {
            network.last = self.renumber(name, subnet)?;
        }
        self.networks.insert(name.to_owned(), network);
        Ok(Applied::Done)
    }

    pub(crate) fn set_strict(&mut self, name: &str, strict: bool) -> Result<Applied, Refused> {
        let network = Network {
            strict,
            ..self.network(name)?.clone()
        };
        if network.subnet().is_none() && self.format < crate::FORMAT_WITH_FILTERS {
            return Err(Refused::Invalid(format!(
                "network {name} is bridged, so the cluster does not know the addresses of its guests: only a NAT network can be strict"
            )));
        }
        self.networks.insert(name.to_owned(), network);
        Ok(Applied::Done)
    }

    pub(crate) fn set_network_rights(
        &mut self,
        name: &str,
        rights: NetworkRights,
    ) -> Result<Applied, Refused> {
        let mut network = self.network(name)?.clone();
        if network.subnet().is_none() {
            return Err(Refused::Invalid(format!(
                "network {name} is bridged, so the nodes neither route nor tunnel it: this is only for a NAT network"
            )));
        }
        network.reaches_storage = rights.storage.unwrap_or(network.reaches_storage);
        network.needs_encryption = rights
            .plain_tunnel
            .map_or(network.needs_encryption, |is_plain| !is_plain);
        self.networks.insert(name.to_owned(), network);
        Ok(Applied::Done)
    }

    /// Whether a network must have no tunnel yet, because that would not be encrypted.
    pub fn awaits_encryption(&self, network: &Network) -> bool {
        network.needs_encryption && !self.keys.encrypts_tunnels
    }

    pub(crate) fn set_interfaces(
        &mut self,
        name: &str,
        interfaces: &BTreeMap<NodeId, String>,
    ) -> Result<Applied, Refused> {
        let mut network = self.network(name)?.clone();
        let NetworkKind::Bridge {
            interface,
            exceptions,
            ..
        } = &mut network.kind
        else {
            return Err(Refused::Invalid(format!(
                "network {name} uses NAT, so it has no interface: create a bridged network instead"
            )));
        };
        exceptions.extend(interfaces.clone());
        exceptions.retain(|_, other| other != interface);
        self.check_network(name, &network)?;
        self.check_against_nodes(name, &network)?;
        self.networks.insert(name.to_owned(), network);
        Ok(Applied::Done)
    }

    /// Gives all NICs of a network addresses in a new subnet. Returns the last of them.
    fn renumber(&mut self, name: &str, subnet: Subnet) -> Result<Option<Ipv4Addr>, Refused> {
        let nics = self.vms.values().flat_map(|vm| &vm.nics);
        let needed = nics.filter(|nic| nic.network() == Some(name)).count();
        if subnet.guests().take(needed).count() < needed {
            return Err(Refused::Conflict(format!(
                "the VMs of network {name} need {needed} addresses, and {subnet} has fewer: use a shorter prefix"
            )));
        }
        let (mut free, mut last) = (subnet.guests(), None);
        let uses = |vm: &Arc<Vm>| vm.uses(name);
        self.vms.change_each(uses, |vm| {
            let nics = Arc::make_mut(vm).nics.iter_mut();
            for nic in nics.filter(|nic| nic.network() == Some(name)) {
                last = free.next();
                nic.address = last;
            }
        });
        Ok(last)
    }

    pub(crate) fn delete_network(&mut self, name: &str) -> Result<Applied, Refused> {
        self.network(name)?;
        if let Some((vm, _)) = self.vms.iter().find(|(_, vm)| vm.uses(name)) {
            return Err(Refused::Conflict(format!(
                "VM {vm} uses network {name}: remove the network from its definition and stop the VM, or delete the VM"
            )));
        }
        self.networks.remove(name);
        Ok(Applied::Done)
    }

    /// Forgets the interfaces of a node that is removed.
    pub(crate) fn forget_interfaces(&mut self, node: NodeId) {
        let is_bridged = |network: &Network| network.subnet().is_none();
        self.networks.change_each(is_bridged, |network| {
            if let NetworkKind::Bridge { exceptions, .. } = &mut network.kind {
                exceptions.remove(&node);
            }
        });
    }

    /// Checks a new or changed network against the present nodes. This is not an invariant, since nodes can join later.
    fn check_against_nodes(&self, name: &str, network: &Network) -> Result<(), Refused> {
        if let Some(subnet) = network.subnet()
            && let Some((node, address)) = self
                .node_addresses()
                .find(|(_, address)| subnet.contains(*address))
        {
            return Err(Refused::Conflict(format!(
                "{subnet} contains {address}, the address of node {node}: choose another subnet"
            )));
        }
        for (&id, node) in &self.nodes {
            if let Some(uplink) = network.uplink(id)
                && let Some((other, _)) = self
                    .networks
                    .iter()
                    .find(|(other, record)| *other != name && record.uplink(id) == Some(uplink))
            {
                return Err(Refused::Conflict(format!(
                    "network {other} already uses {} of node {} in the same way: use that network, or another VLAN",
                    uplink.0, node.name
                )));
            }
        }
        Ok(())
    }

    fn check_network(&self, name: &str, network: &Network) -> Result<(), Refused> {
        match &network.kind {
            NetworkKind::Nat { subnet, port, mtu } => {
                crate::check_range("the UDP port", *port, 1..=u16::MAX)?;
                crate::check_range("the MTU", *mtu, MTUS)?;
                for (other, record) in self.networks.iter().filter(|(other, _)| *other != name) {
                    if let Some(used) = record.subnet().filter(|used| used.overlaps(*subnet)) {
                        return Err(Refused::Conflict(format!(
                            "{subnet} overlaps {used} of network {other}: choose another subnet"
                        )));
                    }
                }
                Ok(())
            }
            NetworkKind::Bridge {
                interface,
                exceptions,
                vlan,
            } => {
                vlan.map_or(Ok(()), |vlan| crate::check_range("the VLAN", vlan, VLANS))?;
                if let Some(node) = exceptions.keys().find(|node| !self.nodes.contains_key(node)) {
                    return Err(Refused::NoNode(*node));
                }
                let mut interfaces = exceptions.values().chain([interface]);
                match interfaces.find(|name| !is_name(name) || name.len() > INTERFACE_BYTES_MAX) {
                    Some(name) => Err(Refused::Invalid(format!(
                        "{name:?} is not the name of an interface: use at most {INTERFACE_BYTES_MAX} letters, digits, `.`, `_` and `-`, as `ip link` shows it"
                    ))),
                    None => Ok(()),
                }
            }
        }
    }

    /// Checks the invariants of networks.
    pub(crate) fn check_networks(&self) -> Result<(), String> {
        let mut ids = std::collections::BTreeSet::new();
        for (name, network) in &self.networks {
            if !is_name(name) || !(1..=ID_MAX).contains(&network.id) || !ids.insert(network.id) {
                return Err(format!("network {name}: impossible name or number"));
            }
            self.check_network(name, network)
                .map_err(|why| format!("network {name}: {why}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::numbered_node;
    use crate::{Command, FORMAT_WITH_SAFE_DEFAULTS};

    #[test]
    fn only_networks_from_the_safe_format_on_begin_strict_and_without_a_plain_tunnel() {
        for (format, is_safe) in [
            (FORMAT_WITH_SAFE_DEFAULTS - 1, false),
            (FORMAT_WITH_SAFE_DEFAULTS, true),
        ] {
            let kind = NetworkKind::Bridge {
                interface: "eth1".into(),
                exceptions: BTreeMap::new(),
                vlan: None,
            };
            let mut state = State::default();
            state.apply_all([
                numbered_node(1, 1),
                Command::UseFormat { format },
                Command::CreateNetwork {
                    name: "lan".into(),
                    kind,
                    random: 1,
                },
                Command::UseFormat {
                    format: crate::FORMAT,
                },
            ]);
            assert_eq!(state.networks["lan"].strict, is_safe);
            assert_eq!(state.awaits_encryption(&state.networks[DEFAULT_NETWORK]), is_safe);
        }
    }
}
