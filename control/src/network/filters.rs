//! Filters what guests send and receive: strict networks, allow lists and limits on traffic. Each node has one table of nftables for
//! its own taps.
//!
//! The rules use no tracked connections, because those would not follow a guest to another node. TCP needs no state, since only a
//! request to connect opens anything. For UDP and pings, sets remember to whom each guest has sent. They outlive changes of the rules.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use unibody_state::{Allow, Filter, Mac, Nic, NodeId, Prefix, Service, State, Vm};

use super::records::{Records, Tap};
use super::rules;
use super::tool::{list_table, nft};

/// What passes every allow list: the replies to the guest that need no state, and what it needs to get an address and to find its neighbours.
const REPLIES: &str = "ether type != { ip, ip6, arp } drop
ether type arp return
tcp flags & (syn | ack) != syn return
udp sport 67 udp dport 68 return
udp sport 547 udp dport 546 return
icmp type { destination-unreachable, time-exceeded, parameter-problem } return
icmpv6 type { destination-unreachable, time-exceeded, parameter-problem, packet-too-big } return
icmpv6 type { mld-listener-query, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } return
ip protocol igmp return
# The first fragment decides. One at offset 1 could overwrite the flags of TCP.
ip frag-off & 0x1fff > 1 return
frag frag-off > 1 return
";

/// The size and the timeout of the sets that remember to whom a guest has sent.
const MEMORY: &str = "flags dynamic, timeout; timeout 3m; size 65535";

/// The bit of a MAC that marks broadcasts and multicasts.
const GROUP: &str = "01:00:00:00:00:00";

/// The rules that were written last, and how `nft` listed them then.
#[derive(Default)]
pub(super) struct Filters(Option<(String, Option<String>)>);

impl Filters {
    /// Call this before a new tap joins its bridge.
    pub(super) fn reconcile(
        &mut self,
        me: NodeId,
        state: &State,
        records: &Records,
        notices: &mut BTreeSet<String>,
    ) -> Result<(), String> {
        let table = format!("unibody_strict_{:016x}", me.0);
        let body = table_body(state, records, notices);
        let list = || list_table("bridge", &table).ok();
        let before = (!body.is_empty()).then(list).flatten();
        if self
            .0
            .as_ref()
            .is_some_and(|(written, listed)| *written == body && *listed == before)
        {
            return Ok(());
        }
        let mut text = before.map_or_else(|| rules::delete(&table), |listed| empty(&table, &listed, &body));
        if !body.is_empty() {
            text += &format!("table bridge {table} {{\n{body}}}\n");
        }
        nft(&text)?;
        let after = (!body.is_empty()).then(list).flatten();
        self.0 = Some((body, after));
        Ok(())
    }
}

/// Removes all that `nft` has `listed` of a table, except for the sets that its next `body` has too.
fn empty(table: &str, listed: &str, body: &str) -> String {
    let mut text = format!("flush table bridge {table}\n");
    for line in listed.lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["set", name, "{"] if body.contains(&format!("set {name} ")) => {}
            [kind @ ("set" | "chain"), name, "{"] => {
                text += &format!("delete {kind} bridge {table} {name}\n")
            }
            _ => {}
        }
    }
    text
}

/// The sets of a tap with an allow list, the rules that note to whom its guest sends, and those that admit their replies.
fn replies(tap: &str) -> [String; 3] {
    let [mut sets, mut sent, mut answered] = [const { String::new() }; 3];
    for (ip, kind, icmp) in [("ip", "ipv4_addr", "icmp"), ("ip6", "ipv6_addr", "icmpv6")] {
        let (udp, ping) = (format!("{tap}_{ip}_udp"), format!("{tap}_{ip}_ping"));
        sets += &format!("set {udp} {{ type {kind} . inet_service . inet_service; {MEMORY}; }}\n");
        sets += &format!("set {ping} {{ type {kind}; {MEMORY}; }}\n");
        sent += &format!("update @{udp} {{ {ip} daddr . udp dport . udp sport }}\n");
        sent += &format!("{icmp} type echo-request update @{ping} {{ {ip} daddr }}\n");
        let flow = format!("{ip} saddr . udp sport . udp dport");
        answered += &format!("{flow} @{udp} update @{udp} {{ {flow} }} return\n");
        answered += &format!("{icmp} type echo-reply {ip} saddr @{ping} return\n");
    }
    [sets, sent, answered]
}

/// Drops what a guest sends from the static addresses of the other VMs in its network.
fn not_of_others(state: &State, name: &str, network: &str) -> String {
    let others = state.vms.iter().filter(|(other, _)| *other != name);
    let taken = others
        .flat_map(|(_, vm)| vm.static_ips())
        .filter(|(of, _)| *of == network);
    let (mut ipv4, mut ipv6, mut targets) = (Vec::new(), Vec::new(), Vec::new());
    for ip in BTreeSet::from_iter(taken.map(|(_, ip)| ip)) {
        match ip {
            IpAddr::V4(ip) => ipv4.push(ip.to_string()),
            IpAddr::V6(ip) => {
                ipv6.push(ip.to_string());
                targets.push(format!("{:#x}", ip.to_bits()));
            }
        }
    }
    let all = [
        ("ip saddr", &ipv4),
        ("arp saddr ip", &ipv4),
        ("ip6 saddr", &ipv6),
        ("icmpv6 type nd-neighbor-advert @th,64,128", &targets),
    ];
    let used = all.into_iter().filter(|(_, values)| !values.is_empty());
    used.map(|(field, values)| format!("{field} {{ {} }} drop\n", values.join(", ")))
        .collect()
}

/// The NIC of the present definition for one of the VM's taps. If its MAC has changed since the start, its place in the network tells.
fn nic_of<'a>(vm: &'a Vm, taps: &[Tap], tap: &Tap) -> Option<&'a Nic> {
    let alike = || {
        vm.all_nics()
            .filter(|nic| nic.network() == tap.network.as_deref())
    };
    let before = taps.iter().take_while(|other| other.name != tap.name);
    let place = before.filter(|other| other.network == tap.network).count();
    let same = alike().find(|nic| nic.mac == tap.mac());
    same.or_else(|| alike().take(place + 1).last())
}

/// The only addresses from which a guest can send in a bridged network. Empty for any.
fn sources(vm: &Vm, tap: &Tap, filter: Option<&Filter>, is_strict: bool) -> Vec<Prefix> {
    let Some(filter) = filter else { return Vec::new() };
    // Until it is restarted, a guest that has got its first static address still has one from DHCP.
    let has_dhcp = tap.mac().is_some_and(|mac| vm.former.dhcp.contains(&mac));
    let is_bound = is_strict && !has_dhcp && filter.ips.iter().any(IpAddr::is_ipv4);
    if filter.addresses.is_empty() && !is_bound {
        return Vec::new();
    }
    let own = vm
        .static_ips()
        .filter(|(network, _)| tap.network.as_deref() == Some(network));
    // A guest without a static IPv6 address takes one from the router's advertisements.
    let any_ipv6 = "::/0".parse().ok().filter(|_| !filter.knows_addresses());
    let listed = filter.addresses.iter().copied().chain(any_ipv6);
    own.map(|(_, ip)| ip.into()).chain(listed).collect()
}

fn table_body(state: &State, records: &Records, notices: &mut BTreeSet<String>) -> String {
    let (mut body, mut jumps) = (String::new(), [Vec::new(), Vec::new()]);
    for (name, taps, tap) in records
        .iter()
        .flat_map(|(name, record)| record.taps.iter().map(move |tap| (name, &record.taps, tap)))
    {
        let vm = state.vms.get(name);
        let Some(network) = tap.network.as_ref().and_then(|name| state.networks.get(name)) else {
            if vm.is_some_and(|vm| vm.limit.network != 0) {
                notices.insert(format!("VM {name} runs with a tap to which its limit on the network does not apply: reboot it with a network of the cluster"));
            }
            continue;
        };
        let filter = vm.and_then(|vm| nic_of(vm, taps, tap)).map(|nic| &nic.filter);
        let addresses = &vm.map_or_else(Vec::new, |vm| sources(vm, tap, filter, network.strict));
        let bound = match (tap.guest, tap.mac()) {
            _ if !network.strict && addresses.is_empty() => String::new(),
            (Some((mac, address)), _) => own_mac(mac) + &nat_address(address),
            (None, Some(mac)) if network.subnet().is_none() => {
                // An admin may list the address of another VM, for guests that take it over from each other.
                let is_listed = filter.is_some_and(Filter::knows_addresses);
                let network = tap.network.as_deref().filter(|_| !is_listed);
                let taken = network.map(|network| not_of_others(state, name, network));
                own_mac(mac) + &taken.unwrap_or_default() + &bridged(mac, addresses)
            }
            _ => {
                notices.insert(format!("an older version has started VM {name}, so it is not bound to its addresses: restart or migrate it"));
                String::new()
            }
        };
        let rate = match vm.map_or(0, |vm| vm.limit.network) {
            0 => String::new(),
            // Broadcasts have a rate of their own, or one guest could use up that of all others.
            bytes => ["==", "!="]
                .map(|is| {
                    format!("ether daddr & {GROUP} {is} {GROUP} limit rate over {bytes} bytes/second drop\n")
                })
                .concat(),
        };
        // What the rules drop must not use up the rate. So the rules return what may pass, and the rate comes after them.
        let list = filter.and_then(|filter| filter.allow.as_deref());
        let [sets, sent, answered] = list.map(|_| replies(&tap.name)).unwrap_or_default();
        let allowed = list.map(|list| answered + &allow_list(list));
        body += &sets;
        for ((ending, rules, passed), jumps) in [
            ("", bound, sent),
            ("_in", allowed.unwrap_or_default(), String::new()),
        ]
        .into_iter()
        .zip(&mut jumps)
        {
            if !rules.is_empty() || !rate.is_empty() || !passed.is_empty() {
                let chain = format!("{}{ending}", tap.name);
                body += &format!(
                    "chain {chain}_rules {{\n{rules}}}\nchain {chain} {{\njump {chain}_rules\n{rate}{passed}}}\n"
                );
                jumps.push(format!("\"{}\" : goto {chain}", tap.name));
            }
        }
    }
    for ((hook, port), jumps) in [("prerouting", "iifname"), ("postrouting", "oifname")]
        .into_iter()
        .zip(jumps)
    {
        if !jumps.is_empty() {
            let jumps = jumps.join(", ");
            body += &format!(
                "chain {hook} {{ type filter hook {hook} priority -280; {port} vmap {{ {jumps} }}; }}\n"
            );
        }
    }
    body
}

/// A request of DHCP names its client once more.
fn own_mac(mac: Mac) -> String {
    let number = mac.to_string().replace(':', "");
    format!(
        "ether saddr != {mac} drop\narp saddr ether != {mac} drop\nudp dport 67 @th,288,48 != 0x{number} drop\n"
    )
}

/// The rules of the network drop all but IPv4, ARP and RARP.
fn nat_address(address: Ipv4Addr) -> String {
    format!(
        "arp saddr ip != {{ 0.0.0.0, {address} }} drop
        ip saddr 0.0.0.0 udp sport 68 udp dport 67 return
        ip saddr != {address} drop\n"
    )
}

/// The link-local address that follows from a MAC (RFC 4291).
fn link_local(Mac([a, b, c, d, e, f]): Mac) -> Prefix {
    IpAddr::V6(Ipv6Addr::from([
        0xfe,
        0x80,
        0,
        0,
        0,
        0,
        0,
        0,
        a ^ 2,
        b,
        c,
        0xff,
        0xfe,
        d,
        e,
        f,
    ]))
    .into()
}

fn source(prefix: Prefix) -> String {
    let family = if prefix.first().is_ipv4() { "ip" } else { "ip6" };
    format!("{family} saddr {prefix}")
}

/// Drops VLAN tags, and what only the network's DHCP servers and routers may send. A VMM announces a guest that has moved by RARP.
fn bridged(mac: Mac, addresses: &[Prefix]) -> String {
    let mut text = "ether type != { ip, ip6, arp, 0x8035 } drop
        udp dport { 68, 546 } drop
        icmpv6 type { nd-router-advert, nd-redirect } drop\n"
        .to_owned();
    if addresses.is_empty() {
        return text;
    }
    let (mut foreign_target, mut own) = (String::new(), String::new());
    for prefix in addresses.iter().copied().chain([link_local(mac)]) {
        own += &format!("{} return\n", source(prefix));
        match prefix.first() {
            IpAddr::V4(_) => own += &format!("arp saddr ip {prefix} return\n"),
            IpAddr::V6(first) => {
                foreign_target += &format!("@th,64,128 & {:#x} != {:#x} ", prefix.mask(), first.to_bits())
            }
        }
    }
    text += &format!(
        "icmpv6 type nd-neighbor-advert {foreign_target}drop
        ether type 0x8035 return
        arp saddr ip 0.0.0.0 return
        ip saddr 0.0.0.0 udp sport 68 udp dport 67 return
        ip6 saddr :: icmpv6 type {{ nd-neighbor-solicit, nd-router-solicit, mld-listener-report, mld2-listener-report }} return
        {own}drop\n"
    );
    text
}

fn allow_list(list: &[Allow]) -> String {
    let mut text = REPLIES.to_owned();
    for Allow { service, from } in list {
        let ports =
            |protocol, first, last| vec![format!("{protocol} dport >= {first} {protocol} dport <= {last}")];
        let matches = match (*service, from.map(|from| from.first().is_ipv4())) {
            (Service::All, _) => vec![String::new()],
            (Service::Tcp(first, last), _) => ports("tcp", first, last),
            (Service::Udp(first, last), _) => ports("udp", first, last),
            (Service::Ping, is_ipv4) => {
                let kinds = [("icmp", true), ("icmpv6", false)].into_iter();
                let kinds = kinds.filter(|(_, of_ipv4)| is_ipv4.is_none_or(|is_ipv4| is_ipv4 == *of_ipv4));
                kinds
                    .map(|(kind, _)| format!("{kind} type echo-request"))
                    .collect()
            }
        };
        for service in matches {
            text += &format!("{} {service} return\n", from.map(source).unwrap_or_default());
        }
    }
    text + "drop\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use unibody_state::fixtures::{define_vm, nic, numbered_node};
    use unibody_state::{Command, FORMAT, NetworkKind, VmLimit, VmOptions};

    use super::*;

    #[test]
    fn only_the_interface_that_still_has_dhcp_is_unbound() {
        let mut state = State::default();
        state.apply_all([Command::UseFormat { format: FORMAT }, numbered_node(1, 1)]);
        for (name, vlan) in [("lan", 1), ("dmz", 2)] {
            let kind = NetworkKind::Bridge {
                interface: "e".into(),
                exceptions: Default::default(),
                vlan: Some(vlan),
            };
            state.apply_all([Command::CreateNetwork {
                name: name.into(),
                kind,
                random: vlan.into(),
            }]);
        }
        let define = |ips: &[&str]| {
            let mut nics = vec![nic("lan"), nic("dmz")];
            nics.iter_mut()
                .zip(ips)
                .for_each(|(nic, ip)| nic.filter.ips = vec![ip.parse().unwrap()]);
            define_vm(
                "a",
                &[],
                VmOptions {
                    nics,
                    ..Default::default()
                },
                0,
            )
        };
        state.apply_all([define(&["192.0.2.5"])]);
        state.place("a", Some(NodeId(1)));
        state.apply_all([define(&["192.0.2.6", "192.0.3.5"])]);
        let vm = &state.vms["a"];
        let bound = vm.nics.iter().map(|nic| {
            let tap = json!({ "name": "t", "network": nic.network(), "mac": nic.mac });
            json!(sources(
                vm,
                &serde_json::from_value(tap).unwrap(),
                Some(&nic.filter),
                true
            ))
        });
        assert_eq!(
            Vec::from_iter(bound),
            [json!(["192.0.2.6", "192.0.2.5", "::/0"]), json!([])]
        );
    }

    #[test]
    fn a_running_tap_that_escapes_the_limit_is_reported() {
        let mut state = State::default();
        state.apply_all([
            Command::UseFormat { format: FORMAT },
            define_vm("a", &[], Default::default(), 0),
        ]);
        let records = json!({ "a": { "epoch": 1, "boot": "", "taps": [{ "name": "own0" }] } });
        let records: Records = serde_json::from_value(records).unwrap();
        let counts = [0, 1 << 20].map(|network| {
            let limit = VmLimit {
                cpu_percent: 0,
                network,
            };
            state.apply_all([Command::LimitVm {
                name: "a".into(),
                limit,
            }]);
            let mut notices = BTreeSet::new();
            table_body(&state, &records, &mut notices);
            notices.len()
        });
        assert_eq!(counts, [0, 1]);
    }
}
