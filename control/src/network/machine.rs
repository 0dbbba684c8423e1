//! The network devices and IPv4 routes that the machine has, as `ip -json` lists them.

use std::net::{IpAddr, Ipv4Addr};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use unibody_state::Subnet;

use super::tool::IP;

/// A network device.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Link {
    #[serde(rename = "ifname")]
    pub(super) name: String,
    #[serde(rename = "ifalias")]
    pub(super) alias: String,
    /// The bridge or bond to which the device belongs.
    pub(super) master: Option<String>,
    /// The device on which this one is stacked.
    #[serde(rename = "link")]
    pub(super) parent: Option<String>,
    #[serde(rename = "address")]
    pub(super) mac: String,
    pub(super) link_type: String,
    pub(super) mtu: u32,
    flags: Vec<String>,
    linkinfo: Value,
    addr_info: Vec<LinkAddress>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LinkAddress {
    local: String,
    prefixlen: u8,
}

impl Link {
    pub(super) fn is_up(&self) -> bool {
        self.flags.iter().any(|flag| flag == "UP")
    }

    pub(super) fn is_bridge(&self) -> bool {
        self.linkinfo["info_kind"] == "bridge"
    }

    pub(super) fn filters_vlans(&self) -> bool {
        self.is_bridge() && self.linkinfo["info_data"]["vlan_filtering"] == 1
    }

    pub(super) fn is_vlan(&self, id: u16) -> bool {
        self.linkinfo["info_kind"] == "vlan" && self.linkinfo["info_data"]["id"] == id
    }

    /// The addresses with their prefix lengths, except the IPv6 link-local one that every device gets.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (IpAddr, u8)> {
        let all = self.addr_info.iter();
        all.filter_map(|address| Some((address.local.parse().ok()?, address.prefixlen)))
            .filter(|(address, _)| !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()))
    }

    pub(super) fn has_gateway_of(&self, subnet: Subnet) -> bool {
        self.addresses()
            .any(|own| own == (subnet.gateway().into(), subnet.prefix()))
    }

    pub(super) fn is_vxlan_at(&self, port: u16) -> bool {
        self.linkinfo["info_kind"] == "vxlan" && self.linkinfo["info_data"]["port"] == port
    }

    pub(super) fn is_carried_by(&self, device: &str) -> bool {
        self.linkinfo["info_data"]["link"] == device
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.addresses().any(|(own, _)| own == address)
    }
}

/// All devices of the machine.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Links(pub(super) Vec<Link>);

impl Links {
    /// Whether a device is attached to a network outside the machine. Tunnels and the bridges of containers and guests are not.
    pub(super) fn leads_outside(&self, link: &Link) -> bool {
        let is_of =
            |link: &Link, kinds: [&str; 2]| kinds.iter().any(|kind| link.linkinfo["info_kind"] == *kind);
        let mut ports = self
            .0
            .iter()
            .filter(|port| port.master.as_ref() == Some(&link.name));
        match link.is_bridge() {
            true => ports.any(|port| !is_of(port, ["veth", "tun"])),
            false => !is_of(link, ["wireguard", "tun"]),
        }
    }

    pub(super) fn read() -> Result<Self, String> {
        list(&["-json", "-details", "address", "show"])
    }

    pub(super) fn get(&self, name: &str) -> Option<&Link> {
        self.0.iter().find(|link| link.name == name)
    }

    pub(super) fn with_address(&self, address: IpAddr) -> Option<&Link> {
        self.0.iter().find(|link| link.has_address(address))
    }
}

/// An IPv4 route.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Route {
    pub(super) dst: String,
    pub(super) dev: String,
    pub(super) gateway: Option<String>,
}

impl Route {
    pub(super) fn read() -> Result<Vec<Self>, String> {
        list(&["-json", "-4", "route", "show", "table", "all"])
    }

    /// Whether the route conflicts with a subnet. A wider route through a gateway does not: the subnet takes precedence.
    pub(super) fn conflicts_with(&self, subnet: Ipv4Addr, prefix: u8) -> bool {
        let (address, length) = self.dst.split_once('/').unwrap_or((&self.dst, "32"));
        let (Ok(address), Ok(length)) = (address.parse::<Ipv4Addr>(), length.parse::<u8>()) else {
            return false;
        };
        let common = (address.to_bits() ^ subnet.to_bits()).leading_zeros();
        // VPNs replace the default route by routes for 0.0.0.0/1 and 128.0.0.0/1.
        let is_local = self.gateway.is_none() && length > 1;
        common >= length.min(prefix).into() && (length >= prefix || is_local)
    }
}

/// The interfaces of the default routes for IPv4 in the main routing table.
pub(super) fn uplinks() -> Vec<String> {
    let uplink = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [interface, "00000000", ..] => Some(interface.to_owned()),
        _ => None,
    };
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    routes.lines().filter_map(uplink).collect()
}

/// How many connections the kernel can track. It tells that only once it tracks any.
pub(super) fn connections_max() -> u32 {
    let text = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_max").unwrap_or_default();
    text.trim()
        .parse()
        .ok()
        .filter(|most| *most > 0)
        .unwrap_or(1 << 16)
}

pub(super) fn list<T: DeserializeOwned>(arguments: &[&str]) -> Result<T, String> {
    serde_json::from_str(&IP.run(arguments)?).map_err(|error| {
        format!(
            "the output of `ip {}` can not be read: {error}",
            arguments.join(" ")
        )
    })
}
