//! The nftables rules of a network, as text.
//!
//! Each network has tables of its own. Their text is the same for all nodes in one network namespace: it names the
//! ports of the bridge by their device group, and no single tap.
//!
//! The tables mark what passes between a bridge and its machine, and a filter of `tc` drops the rest. So without the tables, as after
//! `nft flush ruleset`, nothing passes.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};

use super::plan::{DNS_PORT, Key, Nat, WIREGUARD};
use super::storage::NodeSubnet;

/// The bit of a packet's mark that says that it has passed the tables.
const PASSED: u32 = 0x2000;
/// The port of NFS.
const NFS: u16 = 2049;

/// What the rules need to know about the cluster.
#[derive(Debug, Default)]
pub(super) struct Surroundings {
    /// The addresses of all nodes.
    pub(super) nodes: BTreeSet<IpAddr>,
    /// Their addresses for users.
    pub(super) web: BTreeSet<IpAddr>,
    /// The TCP ports that the nodes publish.
    pub(super) published: BTreeSet<u16>,
    /// The UDP ports of all tunnels.
    pub(super) tunnels: BTreeSet<u16>,
    /// If they are encrypted: the port of VXLAN within WireGuard.
    pub(super) inner_port: Option<u16>,
    /// The subnets in which this machine has the address of a node.
    pub(super) subnets: Vec<NodeSubnet>,
    /// The NFS servers of the repositories that it has mounted.
    pub(super) shares: BTreeSet<Ipv4Addr>,
    /// Its bridges of Docker. The rules that let guests pass Docker's chains would also lead to the containers.
    pub(super) containers: Vec<String>,
    /// How many connections it can track, for its guests and for itself.
    pub(super) connections_max: u32,
}

impl Surroundings {
    /// How many connections one address may have.
    pub(super) fn connections_of_guest(&self) -> u32 {
        self.connections_max / 16
    }

    /// Guests that began before the encryption keep the default MTU. Their TCP is held to what fits into 1500 bytes with WireGuard.
    pub(super) fn tcp_mtu(&self, nat: &Nat) -> Option<u32> {
        let fits = if self.nodes.iter().any(IpAddr::is_ipv6) {
            1358
        } else {
            1390
        };
        self.inner_port.and(
            (fits..=unibody_state::NAT_MTU.into())
                .contains(&nat.mtu)
                .then_some(fits),
        )
    }
}

/// Deletes the `inet` and `bridge` tables with this name, if they exist.
pub(super) fn delete(table: &str) -> String {
    let delete = |family| format!("table {family} {table}\ndelete table {family} {table}\n");
    ["inet", "bridge"].map(delete).concat()
}

fn set(name: &str, kind: &str, elements: impl IntoIterator<Item = impl Display>) -> String {
    let elements: Vec<String> = elements.into_iter().map(|one| one.to_string()).collect();
    match elements.is_empty() {
        true => format!("set {name} {{ type {kind}; }}"),
        false => format!(
            "set {name} {{ type {kind}; elements = {{ {} }}; }}",
            elements.join(", ")
        ),
    }
}

/// The commands for `tc` that drop what the tables of a bridge have not marked. The program is classic BPF: load the mark, test
/// the bit, and go on or drop.
pub(super) fn drop_unmarked(key: Key) -> String {
    let bridge = key.bridge();
    let program = format!("4,32 0 0 4294963220,69 0 1 {PASSED},6 0 0 4294967295,6 0 0 2");
    let filter = |side: &str, protocol: &str| {
        format!(
            "filter replace dev {bridge} {side} protocol {protocol} priority 1 handle 1 bpf direct-action bytecode \"{program}\"\n"
        )
    };
    format!(
        "qdisc replace dev {bridge} clsact\n{}{}",
        filter("ingress", "all"),
        filter("egress", "ip")
    )
}

/// Replaces the rules of a NAT network.
#[expect(
    clippy::too_many_lines,
    reason = "most of it is one ruleset of nftables, which is read as a whole"
)]
pub(super) fn nat(key: Key, nat: &Nat, around: &Surroundings) -> String {
    let (table, bridge, tunnel) = (key.table(), key.bridge(), key.tunnel());
    let (group, mac, subnet) = (key.group(), key.gateway_mac(), nat.subnet);
    let (gateway, vni, port) = (subnet.gateway(), key.0, nat.port);
    let nodes4 = set(
        "nodes4",
        "ipv4_addr",
        around.nodes.iter().filter(|node| node.is_ipv4()),
    );
    let nodes6 = set(
        "nodes6",
        "ipv6_addr",
        around.nodes.iter().filter(|node| node.is_ipv6()),
    );
    let web4 = set(
        "web4",
        "ipv4_addr",
        around.web.iter().filter(|node| node.is_ipv4()),
    );
    let published = set("published", "inet_service", &around.published);
    let tunnels = set("tunnels", "inet_service", &around.tunnels);
    // The 24 bits are the VNI. The flag 8 tells VXLAN from WireGuard.
    let strangers = match around.inner_port {
        Some(inner) => format!(
            "udp dport {inner} iifname != \"{WIREGUARD}*\" drop\nudp dport {port} @th,64,8 & 8 == 8 @th,96,24 {vni} drop"
        ),
        None => ["ip saddr != @nodes4", "ip6 saddr != @nodes6"]
            .map(|from| format!("udp dport {port} @th,96,24 {vni} {from} drop"))
            .join("\n"),
    };
    // Only virtio tells a guest the MTU, and Windows ignores that of DHCP.
    let mss = around.tcp_mtu(nat).unwrap_or(nat.mtu) - 40;
    let clamp = format!("tcp flags syn tcp option maxseg size > {mss} tcp option maxseg size set {mss}");
    // Without its device, VXLAN would take another route.
    let leaks = around.inner_port.map_or_else(String::new, |inner| {
        format!("ip daddr 169.254.0.0/16 udp dport {inner} oifname != \"{WIREGUARD}*\" drop")
    });
    let mut storage = String::new();
    if !nat.reaches_storage {
        let subnets = around.subnets.iter().filter(|subnet| subnet.is_storage);
        storage.extend(subnets.map(|subnet| format!("ip daddr {subnet} drop\n")));
        let nfs = |server| format!("ip daddr {server} meta l4proto {{ tcp, udp }} th dport {NFS} drop\n");
        storage.extend(around.shares.iter().map(nfs));
        let unpublished = |bridge| format!("oifname \"{bridge}\" ct status & dnat == 0 drop\n");
        storage.extend(around.containers.iter().map(unpublished));
    }
    let of_guest = around.connections_of_guest();
    // A guest that may use any address is bound only by a limit on its whole network.
    let of_network = match nat.is_strict {
        true => String::new(),
        false => format!("ct count over {} goto too_many", 2 * of_guest),
    };
    let mark = format!("meta mark set meta mark | {PASSED}");
    let (unmarked, delete) = (!PASSED, delete(&table));
    format!(
        r#"{delete}
table inet {table} {{
    set connections {{ type ipv4_addr; flags dynamic; size 65535; }}
    set crowded {{ type ipv4_addr; flags dynamic, timeout; timeout 5m; size 65535; }}
    {nodes4}
    {nodes6}
    {web4}
    {published}
    {tunnels}
    chain too_many {{
        update @crowded {{ ip saddr }}
        drop
    }}
    chain new_connection {{
        {of_network}
        add @connections {{ ip saddr ct count over {of_guest} }} goto too_many
    }}
    chain count {{
        type filter hook prerouting priority -150;
        iifname "{bridge}" ct state new goto new_connection
    }}
    chain to_any_node {{
        ct direction reply accept
        ip protocol icmp ct state related accept
        icmp type echo-request accept
        tcp dport @published accept
        drop
    }}
    chain to_this_node {{
        udp sport 68 udp dport 67 accept
        ip saddr != {subnet} drop
        ip daddr 169.254.0.0/16 drop
        ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept
        goto to_any_node
    }}
    chain to_outside {{
        meta mark set meta mark & {unmarked}
        ip saddr != {subnet} drop
        # NAT would not translate these.
        ct state invalid drop
        # Cloud hosts serve their credentials at a link-local address.
        ip daddr 169.254.0.0/16 drop
        # A node may have addresses that the cluster does not know.
        udp dport @tunnels drop
        ip daddr @nodes4 goto to_any_node
        ip daddr @web4 goto to_any_node
        {storage}
    }}
    chain input {{
        type filter hook input priority -10;
        iifname "{bridge}" goto to_this_node
        ip daddr {gateway} iifname != "lo" drop
        {strangers}
    }}
    chain output {{
        type filter hook output priority -10;
        {leaks}
        oifname "{bridge}" {mark}
    }}
    chain forward {{
        type filter hook forward priority -10;
        # With br_netfilter, frames between guests pass this hook.
        iifname "{bridge}" oifname "{bridge}" accept
        iifname "{bridge}" goto to_outside
        oifname "{bridge}" ct state established,related {mark} accept
        oifname "{bridge}" drop
    }}
    chain prerouting {{
        type nat hook prerouting priority -110;
        iifname "{bridge}" ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 redirect to :{DNS_PORT}
    }}
    chain translate {{
        # Servers take a port below 1024 for a proof that root on the node asks.
        meta l4proto {{ tcp, udp }} masquerade to :1024-65535
        masquerade
    }}
    chain postrouting {{
        type nat hook postrouting priority 90;
        ip saddr {subnet} oifname != "{bridge}" oifname != "lo" goto translate
    }}
}}
table bridge {table} {{
    chain from_port {{
        # A VMM announces a guest that has moved by RARP.
        ether type != {{ ip, arp, 0x8035 }} drop
        ether saddr {mac} drop
        arp saddr ip {gateway} drop
        ip saddr {gateway} drop
        udp sport 67 drop
        udp dport 68 drop
        {clamp}
    }}
    chain prerouting {{
        type filter hook prerouting priority -290;
        iifgroup {group} goto from_port
    }}
    # Every node has the gateway's addresses, and serves only its own guests.
    chain input {{
        type filter hook input priority -290;
        iifname "{tunnel}" drop
        iifgroup {group} {mark}
    }}
    chain output {{
        type filter hook output priority -290;
        oifname "{tunnel}" drop
    }}
}}
"#
    )
}

/// Replaces the rules of a bridge that the node has made over an interface. Linux accepts packets for any of its
/// addresses on every device, so the rules keep the node out of that network.
pub(super) fn bridged(key: Key) -> String {
    let (table, bridge) = (key.table(), key.bridge());
    let delete = delete(&table);
    format!(
        r#"{delete}
table inet {table} {{
    # With br_netfilter, the guests' connections would fill the node's table.
    chain prerouting {{
        type filter hook prerouting priority raw;
        iifname "{bridge}" notrack
    }}
    chain input {{
        type filter hook input priority -10;
        iifname "{bridge}" drop
    }}
    chain forward {{
        type filter hook forward priority -10;
        iifname "{bridge}" oifname != "{bridge}" drop
    }}
}}
table bridge {table}
"#
    )
}
