//! Keeps strangers out of the network between the nodes. NAT turns forwarding on for the whole machine, and lends guests the
//! node's address, which is all that an NFS server checks.
//!
//! The subnet of the default route is the LAN, and stays open. Routing rules stop what other interfaces forward, since they
//! outlast the networks and a flush of nftables, as forwarding does. The rules of each NAT network decide about its guests.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use serde::Deserialize;

use super::machine::{Link, Links, list};
use super::plan::{Key, Owner};
use super::tool::ip;

/// The priorities of the rules: those that let a packet pass, those that stop it, and the one after them.
const PASS: u32 = 7400;
const STOP: u32 = 7401;
const END: u32 = 7402;

/// A subnet that has a node's address, on an interface of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeSubnet {
    first: Ipv4Addr,
    length: u8,
    interface: String,
    /// It is not the LAN.
    pub(super) is_storage: bool,
}

impl std::fmt::Display for NodeSubnet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.first, self.length)
    }
}

/// The IPv4 subnets in which this machine has one of the `nodes`' addresses. `uplinks` have a default route. Without any, the
/// only interface that has an address and leaves the machine is the LAN.
pub(super) fn subnets(
    owner: &Owner,
    links: &Links,
    uplinks: &[String],
    nodes: &BTreeSet<IpAddr>,
) -> Vec<NodeSubnet> {
    let is_outer = |link: &&Link| {
        link.link_type != "loopback" && !owner.is_of_cluster(link) && link.addresses().next().is_some()
    };
    let outer = Vec::from_iter(links.0.iter().filter(is_outer));
    let is_uplink = |link: &Link| uplinks.contains(&link.name);
    let is_way_out = |link: &Link| is_uplink(link) || links.leads_outside(link);
    let lan = Vec::from_iter(
        outer
            .iter()
            .filter(|link| is_uplink(link))
            .flat_map(|link| link.addresses()),
    );
    let mut found = Vec::new();
    for link in &outer {
        let has_other = outer
            .iter()
            .any(|other| other.name != link.name && is_way_out(other));
        for (address, length) in link.addresses() {
            if let (IpAddr::V4(own), true, 1..32) = (address, nodes.contains(&address), length) {
                let first = |of: Ipv4Addr| Ipv4Addr::from_bits(of.to_bits() & u32::MAX << (32 - length));
                let is_lan =
                    (lan.iter()).any(|(one, _)| matches!(*one, IpAddr::V4(one) if first(one) == first(own)));
                found.push(NodeSubnet {
                    first: first(own),
                    length,
                    interface: link.name.clone(),
                    is_storage: has_other && !is_lan,
                });
            }
        }
    }
    found
}

/// The bridges with the names that Docker chooses.
pub(super) fn bridges_of_docker(links: &Links) -> Vec<String> {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let names = links.0.iter().map(|link| link.name.clone());
    names
        .filter(|name| name == "docker0" || name.strip_prefix("br-").is_some_and(is_id))
        .collect()
}

/// The servers of the NFS mounts that hold one of these directories. `mounts` is the text of `/proc/self/mounts`.
pub(super) fn nfs_servers<'a>(
    mounts: &str,
    dirs: impl Iterator<Item = &'a str> + Clone,
) -> BTreeSet<Ipv4Addr> {
    let server = |line: &str| {
        let [_, point, "nfs" | "nfs4", options, ..] = Vec::from_iter(line.split(' '))[..] else {
            return None;
        };
        let point = point.replace("\\040", " ");
        dirs.clone().find(|dir| Path::new(dir).starts_with(&point))?;
        options
            .split(',')
            .find_map(|option| option.strip_prefix("addr="))?
            .parse()
            .ok()
    };
    mounts.lines().filter_map(server).collect()
}

/// A routing rule, as `ip -json` lists it.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Rule {
    priority: u32,
    dst: Option<String>,
    dstlen: Option<u8>,
    iif: Option<String>,
}

impl Rule {
    fn to(subnet: &NodeSubnet, priority: u32, iif: Option<&str>) -> Self {
        Rule {
            priority,
            dst: Some(subnet.first.to_string()),
            dstlen: Some(subnet.length),
            iif: iif.map(str::to_owned),
        }
    }

    fn from_bridge(key: Key) -> Self {
        Rule {
            priority: PASS,
            iif: Some(key.bridge()),
            ..Rule::default()
        }
    }

    fn command(&self, verb: &str) -> String {
        let mut line = format!("rule {verb} priority {}", self.priority);
        line.extend(
            (self.dst.as_ref().zip(self.dstlen)).map(|(first, length)| format!(" to {first}/{length}")),
        );
        line.extend(self.iif.as_ref().map(|name| format!(" iif {name}")));
        match self.priority {
            PASS => format!("{line} goto {END}"),
            STOP => line + " prohibit",
            _ => line + " nop",
        }
    }
}

fn read_rules() -> Result<Vec<Rule>, String> {
    list(&["-json", "-4", "rule", "show"])
}

/// Stops forwarding into the storage subnets, except from the bridge of a NAT network. Call this before forwarding is turned on.
pub(super) fn guard(subnets: &[NodeSubnet], key: Key) -> Result<(), String> {
    let (present, mut wanted) = (read_rules()?, Vec::new());
    // The order keeps the node's own packets passing at every moment.
    for subnet in subnets.iter().filter(|subnet| subnet.is_storage) {
        let end = Rule {
            priority: END,
            ..Rule::default()
        };
        let own = ["lo", &subnet.interface].map(|name| Rule::to(subnet, PASS, Some(name)));
        for rule in [end, Rule::from_bridge(key)]
            .into_iter()
            .chain(own)
            .chain([Rule::to(subnet, STOP, None)])
        {
            if !wanted.contains(&rule) {
                wanted.push(rule);
            }
        }
    }
    let lifted = subnets.iter().map(|subnet| Rule::to(subnet, STOP, None));
    let lifted = lifted.filter(|rule| present.contains(rule) && !wanted.contains(rule));
    let missing = wanted.iter().filter(|rule| !present.contains(rule));
    ip(&Vec::from_iter(
        (missing.map(|rule| rule.command("add"))).chain(lifted.map(|rule| rule.command("delete"))),
    ))
}

/// Removes the rule for the bridge of a network.
pub(super) fn forget(key: Key) -> Result<(), String> {
    let rule = Rule::from_bridge(key);
    ip(&Vec::from_iter(
        read_rules()?.contains(&rule).then(|| rule.command("delete")),
    ))
}
