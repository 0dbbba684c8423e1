//! Makes, repairs and removes what one network needs on this machine: rules, bridge, tunnel and `dnsmasq`.
//!
//! Every step compares first and can be repeated, so nodes in one network namespace need no lock. The rules come before
//! the devices, so that no guest is connected without them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use unibody_state::{EventKind, FORMAT_WITH_SAFE_DEFAULTS, NodeId, State};

use super::devices::{self, Bridge};
use super::dnsmasq::Server;
use super::firewall::Firewalls;
use super::machine::{self, Links};
use super::plan::{self, Guest, Key, Kind, Nat, Owner};
use super::rules::{self, Surroundings};
use super::storage;
use super::tool::{BRIDGE, ETHTOOL, NFT, NMCLI, TC, ip, nft};
use super::tunnel::{Addresses, Ends, Probe, guest_mtu, probe_plain};
use super::wireguard::{self, Carrier, INNER_PORT, RANGES};
use crate::raft::Cluster;

/// The inputs of one round of the controller.
pub(super) struct Round<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) state: &'a State,
    pub(super) owner: &'a Owner,
    pub(super) links: &'a Links,
    pub(super) firewalls: &'a Firewalls,
    pub(super) addresses: Addresses,
    pub(super) surroundings: Surroundings,
}

pub(super) fn surroundings(
    owner: &Owner,
    links: &Links,
    state: &State,
    addresses: &Addresses,
    web: &Addresses,
) -> Surroundings {
    let port = |network| match Kind::of(network, owner.node) {
        Kind::Nat(nat) => Some(nat.port),
        Kind::Bridged(..) => None,
    };
    let tunnels: BTreeSet<u16> = state.networks.values().filter_map(port).collect();
    let inner_port = (INNER_PORT..).find(|port| !tunnels.contains(port));
    let nodes = addresses.values().flatten().copied().collect();
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let repositories = state.backups.repositories.iter();
    Surroundings {
        subnets: storage::subnets(owner, links, &machine::uplinks(), &nodes),
        shares: storage::nfs_servers(&mounts, repositories.map(|one| &*one.location)),
        containers: storage::bridges_of_docker(links),
        connections_max: machine::connections_max(),
        nodes,
        web: web.values().flatten().copied().collect(),
        published: state.vms.counts().ports.keys().copied().collect(),
        tunnels,
        inner_port: inner_port.filter(|_| state.keys.encrypts_tunnels),
    }
}

/// Why a network has no tunnel.
pub(super) fn lacks_encryption(name: &str) -> String {
    format!(
        "its tunnel to other machines would not be encrypted: install wireguard-tools and the kernel's module on all servers, or run \
         `unibody network set {name} --plain-tunnel on`"
    )
}

/// Provides one network while VMs of this node use it.
pub(super) struct Provider {
    name: String,
    key: Key,
    /// The rules that were written last, and how `nft` listed them then.
    rules: Option<(String, String)>,
    /// The guests that `dnsmasq` knows. `None` if the state has changed since.
    guests: Option<Vec<Guest>>,
    /// `dnsmasq` may not have read its files: an earlier process can have ended between writing them and the signal.
    needs_reload: bool,
    probe: Probe,
    /// The bridge has its filter of `tc`.
    drops_unmarked: bool,
    /// Problems from the last round that do not keep a VM from starting.
    pub(super) warnings: Vec<String>,
}

impl Provider {
    pub(super) fn new(name: &str, key: Key) -> Self {
        Provider {
            name: name.to_owned(),
            key,
            rules: None,
            guests: None,
            needs_reload: true,
            probe: Probe::default(),
            drops_unmarked: false,
            warnings: Vec::new(),
        }
    }

    /// Notes that VMs or networks have changed.
    pub(super) fn state_changed(&mut self) {
        self.guests = None;
    }

    /// Makes what is missing, and returns the bridge for taps.
    pub(super) fn reconcile(&mut self, round: &Round, kind: Kind) -> Result<Bridge, String> {
        self.warnings.clear();
        match kind {
            Kind::Nat(nat) => self.nat(round, &nat),
            Kind::Bridged(interface, vlan) => self.bridged(round, interface, vlan),
        }
    }

    fn bridged(&mut self, round: &Round, interface: &str, vlan: Option<u16>) -> Result<Bridge, String> {
        let link = devices::check_interface(round.owner, round.links, interface, vlan)?;
        let (key, mtu) = (self.key, link.mtu);
        if link.is_bridge() && vlan.is_none() {
            return Ok(Bridge {
                name: interface.to_owned(),
                mtu,
                key,
            });
        }
        self.write_rules(round, rules::bridged(key))?;
        if vlan.is_none() && link.master.is_none() && Path::new("/run/NetworkManager").exists() {
            // This fails if NetworkManager is not running, and then it is not needed.
            NMCLI.run(&["device", "set", interface, "managed", "no"]).ok();
        }
        ip(&devices::bridged(round.owner, round.links, key, link, vlan))?;
        disable_ipv6(&key.bridge());
        disable_ipv6(&key.vlan_link());
        self.drop_unmarked(round);
        self.warnings.extend(round.firewalls.open(key, None).err());
        Ok(Bridge {
            name: key.bridge(),
            mtu,
            key,
        })
    }

    fn nat(&mut self, round: &Round, nat: &Nat) -> Result<Bridge, String> {
        let (key, server) = (self.key, Server::new(self.key));
        self.write_rules(round, rules::nat(key, nat, &round.surroundings))?;
        let commands = devices::nat(round.owner, round.links, key, nat);
        if !commands.is_empty() {
            // The sockets of dnsmasq may be bound to an earlier bridge.
            server.stop();
            ip(&commands)?;
        }
        disable_ipv6(&key.bridge());
        self.drop_unmarked(round);
        storage::guard(&round.surroundings.subnets, key)?;
        switch_on("/proc/sys/net/ipv4/ip_forward")?;
        let mut servers = round.addresses.clone();
        servers.retain(|node, _| !round.state.is_witness(*node));
        let mut ends = Ends::new(round.owner.node, &servers, round.links);
        let network = round.state.networks.get(&self.name);
        if !ends.peers.is_empty() && network.is_some_and(|network| round.state.awaits_encryption(network)) {
            ends.peers.clear();
            self.warnings.push(lacks_encryption(&self.name));
        }
        let carrier = self.connect(round, nat, &servers, &ends)?;
        if self.guests.is_none() || !server.is_running() {
            let guests = plan::guests(round.state, &self.name);
            server.reconcile(nat, &guests, self.needs_reload)?;
            self.needs_reload = false;
            self.guests = Some(guests);
        }
        let uplink = ends.local.and_then(|local| round.links.with_address(local));
        let tunnel = (!ends.peers.is_empty()).then_some((uplink.map(|link| &*link.name), nat.port));
        self.warnings.extend(round.firewalls.open(key, tunnel).err());
        self.warnings.extend(round.firewalls.check_ufw(nat.port).err());
        if machine::uplinks().is_empty() {
            self.warnings.push(
                "the node has no default route for IPv4, so its guests do not reach the internet".into(),
            );
        }
        self.check_tunnel(round, nat, &ends, carrier.as_ref());
        self.check_connections(round);
        Ok(Bridge {
            name: key.bridge(),
            mtu: nat.mtu,
            key,
        })
    }

    /// Makes the bridge pass nothing to or from the machine while the tables are missing.
    fn drop_unmarked(&mut self, round: &Round) {
        self.drops_unmarked &= round.links.get(&self.key.bridge()).is_some();
        // The tables of an older version, to which the node may still return, mark nothing.
        if !self.drops_unmarked && round.state.format >= FORMAT_WITH_SAFE_DEFAULTS {
            match TC.feed(&["-batch", "-"], &rules::drop_unmarked(self.key)) {
                Ok(_) => self.drops_unmarked = true,
                Err(why) => self
                    .warnings
                    .push(format!("a flush of nftables would lift its isolation: {why}")),
            }
        }
    }

    /// Names the guests that were refused a connection in the last minutes.
    fn check_connections(&mut self, round: &Round) {
        let listed = NFT
            .run(&["list", "set", "inet", &self.key.table(), "crowded"])
            .unwrap_or_default();
        let words = listed.split([' ', ',', '\n', '\t']);
        let crowded = BTreeSet::<std::net::Ipv4Addr>::from_iter(words.filter_map(|word| word.parse().ok()));
        for guest in self
            .guests
            .iter()
            .flatten()
            .filter(|guest| crowded.contains(&guest.address))
        {
            self.warnings.push(format!(
                "VM {} is refused connections, because a guest may have {}: raise net.netfilter.nf_conntrack_max if it needs more",
                guest.name,
                round.surroundings.connections_of_guest()
            ));
        }
    }

    /// Makes the tunnel, and the device that encrypts it if there is to be one.
    fn connect(
        &mut self,
        round: &Round,
        nat: &Nat,
        servers: &Addresses,
        ends: &Ends,
    ) -> Result<Option<Carrier>, String> {
        let (owner, key, links) = (round.owner, self.key, round.links);
        let Some(port) = round.surroundings.inner_port.filter(|_| !ends.peers.is_empty()) else {
            self.tunnel(&devices::tunnel(owner, links, key, nat, ends, None))?;
            return wireguard::remove_unused(owner, links).map(|()| None);
        };
        // A tunnel without WireGuard ends first, whatever fails afterwards.
        let plain = links.get(&key.tunnel()).filter(|link| link.is_vxlan_at(nat.port));
        ip(&devices::delete(links, plain.map(|link| link.name.clone()))).ok();
        let carrier = Carrier::plan(owner, round.state, servers, ends, nat.port)?;
        let changed = carrier.reconcile(owner, links, &round.cluster.keyring().secret())?;
        self.warnings.extend(round.firewalls.trust(&carrier.name).err());
        let collides = |other: &u16| *other != nat.port && other % RANGES == nat.port % RANGES;
        if let Some(other) = round.surroundings.tunnels.iter().copied().find(collides) {
            self.warnings.push(format!(
                "its port and {other} differ by a multiple of {RANGES}, so their tunnels may fail: give the networks the same port"
            ));
        }
        let inner = Nat { port, ..*nat };
        self.tunnel(&devices::tunnel(
            owner,
            changed.as_ref().unwrap_or(links),
            key,
            &inner,
            &carrier.ends(),
            Some(&carrier.name),
        ))?;
        Ok(Some(carrier))
    }

    fn tunnel(&self, tunnel: &devices::Tunnel) -> Result<(), String> {
        ip(&tunnel.make)?;
        if !tunnel.flood.is_empty() {
            BRIDGE.feed(&["-batch", "-"], &tunnel.flood)?;
            disable_ipv6(&self.key.tunnel());
            // Some virtual NICs damage offloaded checksums of tunnelled packets. All others work without this step.
            if let Err(why) = ETHTOOL.run(&["--offload", &self.key.tunnel(), "tx", "off"]) {
                tracing::warn!(
                    "network {}: the tunnel keeps its checksum offload: {why}",
                    self.name
                );
            }
        }
        ip(&tunnel.join)
    }

    fn check_tunnel(&mut self, round: &Round, nat: &Nat, ends: &Ends, carrier: Option<&Carrier>) {
        let users: BTreeSet<NodeId> = self
            .guests
            .iter()
            .flatten()
            .filter_map(|guest| guest.node)
            .collect();
        let addresses = users
            .iter()
            .filter_map(|node| round.addresses.get(node))
            .flatten();
        let expected = addresses
            .copied()
            // The others send no probes to a node whose only guest is still arriving.
            .filter(|peer| users.contains(&round.owner.node) && ends.peers.contains(peer))
            .collect();
        let probe = || {
            carrier.map_or_else(
                || probe_plain(round.owner.node, self.key, nat, ends, &expected),
                Carrier::heard,
            )
        };
        for peer in self.probe.silent(&expected, probe) {
            self.warnings.push(format!(
                "the tunnel receives nothing from {peer}, which has VMs in it: allow UDP port {} between the nodes",
                nat.port
            ));
        }
        for node in ends
            .unreachable
            .iter()
            .filter_map(|node| round.state.nodes.get(node))
        {
            self.warnings.push(format!(
                "there is no tunnel to node {}: its address must resolve, and be of the same IP version as this node's",
                node.name
            ));
        }
        let fits = ends
            .local
            .and_then(|local| guest_mtu(round.links, local, carrier.is_some()));
        let needed = round.surroundings.tcp_mtu(nat).unwrap_or(nat.mtu);
        if let Some(mtu) = fits.filter(|mtu| *mtu < needed && !ends.peers.is_empty()) {
            self.warnings.push(format!(
                "the node has to fragment the guests' packets: run `unibody network set {} --mtu {mtu}`",
                self.name
            ));
        }
    }

    fn write_rules(&mut self, round: &Round, text: String) -> Result<(), String> {
        let list_one = |family| super::tool::list_table(family, &self.key.table());
        let list = || Ok::<_, String>(list_one("inet")? + &list_one("bridge")?);
        let mut was_deleted = false;
        if let Some((_, listed)) = self.rules.as_ref().filter(|(written, _)| *written == text) {
            match list() {
                Ok(now) if now == *listed => return Ok(()),
                now => was_deleted = now.is_err(),
            }
        }
        nft(&text)?;
        self.rules = Some((text, list()?));
        if was_deleted {
            let text = format!(
                "the nftables rules of network {} were missing, and the node has recreated them",
                self.name
            );
            round.cluster.record(EventKind::Network, &self.name, text);
        }
        Ok(())
    }
}

/// Removes everything of a network.
pub(super) fn remove(owner: &Owner, key: Key, links: &Links, firewalls: &Firewalls) -> Result<(), String> {
    Server::new(key).remove();
    firewalls.close(key)?;
    storage::forget(key)?;
    // The bridge is the last, so that the next round finds the network again if this one is interrupted.
    ip(&devices::delete(links, [key.tunnel(), key.vlan_link()]))?;
    wireguard::remove_unused(owner, &Links::read()?)?;
    nft(&rules::delete(&key.table()))?;
    ip(&devices::delete(links, [key.bridge()]))
}

/// Keeps the node from getting an IPv6 address on a device. The kernel may have no IPv6, so a failure is ignored.
pub(super) fn disable_ipv6(device: &str) {
    switch_on(&format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6")).ok();
}

fn switch_on(path: &str) -> Result<(), String> {
    match fs::read_to_string(path) {
        Ok(value) if value.trim() == "1" => Ok(()),
        _ => fs::write(path, "1").map_err(|error| format!("{path} can not be set to 1: {error}")),
    }
}
