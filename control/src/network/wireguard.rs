//! Puts the tunnels of NAT networks into WireGuard, which the kernel keeps up while the node's process is down.
//!
//! A machine has one device for each UDP port that its networks use. It listens where VXLAN did, so no firewall between the nodes has
//! to change. Keys follow from the cluster's secret, and addresses from the numbers of the nodes, so nothing is exchanged.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::SystemTime;

use data_encoding::BASE64;
use unibody_state::{NodeId, State};

use super::devices;
use super::machine::Links;
use super::plan::{Owner, WIREGUARD};
use super::tool::{MODPROBE, WG, ip};
use super::tunnel::{Addresses, Ends};
use crate::trust::ClusterSecret;

/// The UDP port of VXLAN within WireGuard, unless a network has it.
pub(super) const INNER_PORT: u16 = 7354;
/// Room for any network's packets. The kernel fragments the encrypted ones if it must.
const MTU: u32 = 9100;
/// Idle machines send a packet after so many seconds, so they shake hands every two minutes.
const KEEPALIVE_S: u64 = 25;
/// After so long without a handshake, WireGuard gives a key up.
const SILENT_S: u64 = 180;

/// Checks that this machine has WireGuard. It loads the module, since that may be forbidden.
pub(super) fn check() -> Result<(), String> {
    WG.find()?;
    let has_module = Path::new("/sys/module/wireguard").exists() || MODPROBE.run(&["wireguard"]).is_ok();
    has_module
        .then_some(())
        .ok_or_else(|| "the tunnels are encrypted, but the kernel lacks the module wireguard".into())
}

/// VXLAN finds its device by a route, so each port has a range of addresses. Ports that differ by a multiple of this have the same.
pub(super) const RANGES: u16 = 80;

/// Guests cannot reach link-local addresses.
fn inner_address(port: u16, number: u16) -> IpAddr {
    Ipv4Addr::from_bits(Ipv4Addr::new(169, 254, 2, 0).to_bits() + u32::from(port % RANGES * 512 + number))
        .into()
}

/// The device for one port. A machine goes by the lowest number of its nodes.
pub(super) struct Carrier {
    pub(super) name: String,
    port: u16,
    own: u16,
    peers: BTreeMap<IpAddr, u16>,
}

impl Carrier {
    pub(super) fn plan(
        owner: &Owner,
        state: &State,
        servers: &Addresses,
        ends: &Ends,
        port: u16,
    ) -> Result<Self, String> {
        let number = |node: &NodeId| state.keys.nodes.get(node).map(|key| key.number);
        let at = |address: IpAddr| {
            servers
                .iter()
                .filter(|(_, all)| all.contains(&address))
                .filter_map(|(node, _)| number(node))
                .min()
        };
        let own = ends
            .local
            .and_then(at)
            .or(number(&owner.node))
            .ok_or("the node has not published its key yet")?;
        let peers = ends
            .peers
            .iter()
            .filter_map(|peer| Some((*peer, at(*peer)?)))
            .collect();
        Ok(Carrier {
            name: owner.wireguard(port, own),
            port,
            own,
            peers,
        })
    }

    /// The ends of VXLAN within the device.
    pub(super) fn ends(&self) -> Ends {
        Ends {
            local: Some(inner_address(self.port, self.own)),
            peers: self
                .peers
                .values()
                .map(|number| inner_address(self.port, *number))
                .collect(),
            unreachable: Vec::new(),
        }
    }

    /// Makes the device, or brings its peers and keys up to date. Returns the new devices of the machine, if it has done anything.
    pub(super) fn reconcile(
        &self,
        owner: &Owner,
        links: &Links,
        secret: &ClusterSecret,
    ) -> Result<Option<Links>, String> {
        let Carrier {
            name,
            port,
            own,
            peers,
        } = self;
        let (alias, address) = (
            owner.alias_with(&format!("{} {peers:?}", secret.rotation)),
            inner_address(*port, *own),
        );
        if links
            .get(name)
            .is_some_and(|link| link.is_up() && link.alias == alias && link.has_address(address))
        {
            return Ok(None);
        }
        check()?;
        // Another network may have changed the devices in this round.
        let (links, prefix) = (Links::read()?, format!("{WIREGUARD}{port:04x}"));
        let others = links
            .0
            .iter()
            .filter(|link| owner.is_of_cluster(link) && link.name != *name);
        let rivals = others.filter(|link| link.is_vxlan_at(*port) || link.name.starts_with(&prefix));
        ip(&devices::delete(&links, rivals.map(|link| link.name.clone())))?;
        if links.get(name).is_none() {
            ip(&[format!("link add name {name} type wireguard")])?;
        }
        ip(&[format!("link set dev {name} alias {}", owner.alias())])?;
        let key = |number| BASE64.encode(&secret.tunnel_key(number));
        let mut config = format!("[Interface]\nPrivateKey = {}\nListenPort = {port}\n", key(*own));
        for (&outer, &number) in peers {
            let (public, endpoint, inner) = (
                WG.feed(&["pubkey"], &key(number))?,
                SocketAddr::new(outer, *port),
                inner_address(self.port, number),
            );
            config += &format!(
                "[Peer]\nPublicKey = {}\nEndpoint = {endpoint}\nAllowedIPs = {inner}\nPersistentKeepalive = {KEEPALIVE_S}\n",
                public.trim()
            );
        }
        WG.feed(&["syncconf", name, "/proc/self/fd/0"], &config)?;
        ip(&[
            format!("address replace {address}/23 dev {name} scope link"),
            format!("link set dev {name} mtu {MTU} up"),
            format!("link set dev {name} alias {alias}"),
        ])?;
        Links::read().map(Some)
    }

    /// The machines with which the device has a key now.
    pub(super) fn heard(&self) -> Option<Vec<IpAddr>> {
        let (dump, now) = (
            WG.run(&["show", &self.name, "dump"]).ok()?,
            SystemTime::UNIX_EPOCH.elapsed().ok()?.as_secs(),
        );
        let shaken = |number| {
            let rest = dump
                .split_once(&format!("\t{}/32\t", inner_address(self.port, number)))?
                .1;
            rest.split('\t').next()?.parse::<u64>().ok()
        };
        let heard = self
            .peers
            .iter()
            .filter(|(_, number)| shaken(**number).is_some_and(|at| at + SILENT_S > now));
        Some(heard.map(|(outer, _)| *outer).collect())
    }
}

/// Deletes the devices that carry no tunnel, since nothing would give them the keys of the next rotation.
pub(super) fn remove_unused(owner: &Owner, links: &Links) -> Result<(), String> {
    let own = links
        .0
        .iter()
        .filter(|link| owner.is_of_cluster(link) && link.name.starts_with(WIREGUARD));
    let unused = own.filter(|device| !links.0.iter().any(|link| link.is_carried_by(&device.name)));
    ip(&devices::delete(links, unused.map(|link| link.name.clone())))
}
