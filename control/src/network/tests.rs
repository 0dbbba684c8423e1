//! Tests of the decisions and texts. `tools/tests/cluster/` has the tests with a kernel.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibody_state::fixtures::{add_node, create_vm};
use unibody_state::{Command, FORMAT, Mac, NodeId, State};

use super::fence::Fenced;
use super::firewall::Firewalls;
use super::machine::{Links, Route};
use super::plan::{Guest, Key, Nat, Owner};
use super::records::{Record, RecordDir, Records};
use super::rules::Surroundings;
use super::tunnel::{Ends, Resolver, guest_mtu};
use super::{devices, dnsmasq, rules, storage};

const KEY: Key = Key(0xabc);
const ME: NodeId = NodeId(1);

fn owner() -> Owner {
    Owner::new("cluster", ME)
}

fn nat() -> Nat {
    Nat {
        subnet: "10.200.0.0/20".parse().unwrap(),
        port: 7400,
        mtu: 1400,
        is_strict: true,
        reaches_storage: false,
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A machine with `eth0`, which has addresses, and these devices.
fn links(more: &[Value]) -> Links {
    let addresses =
        json!([{ "local": "10.0.0.1", "prefixlen": 24 }, { "local": "fd00::1", "prefixlen": 64 }]);
    let mut all = [&[json!({ "ifname": "eth0", "addr_info": addresses })], more].concat();
    for link in &mut all {
        (link["link_type"], link["mtu"], link["flags"]) = (json!("ether"), json!(1450), json!(["UP"]));
    }
    serde_json::from_value(all.into()).unwrap()
}

#[test]
fn link_local_addresses_are_dropped_before_any_way_out() {
    let text = rules::nat(KEY, &nat(), &Surroundings::default());
    let (_, chain) = text.split_once("chain to_outside {").unwrap();
    let (before, _) = chain.split_once("ip daddr 169.254.0.0/16 drop").unwrap();
    assert!(
        !["accept", "goto", "}"].iter().any(|word| before.contains(word)),
        "{before}"
    );
    assert!(text.contains("iifname \"ubr000abc\" goto to_outside"));
}

#[test]
fn the_subnet_of_the_nodes_is_for_storage_unless_it_is_the_lan() {
    let users = json!({ "ifname": "eth1", "addr_info": [{ "local": "192.0.2.1", "prefixlen": 24 }] });
    let twin = json!({ "ifname": "eth1", "addr_info": [{ "local": "10.0.0.2", "prefixlen": 24 }] });
    let mut containers = users.clone();
    containers["linkinfo"] = json!({ "info_kind": "bridge" });
    for (more, uplink, is_storage) in [
        (None, None, false),
        (Some(&users), Some("eth0"), false),
        (Some(&users), Some("eth1"), true),
        (Some(&users), None, true),
        (Some(&twin), Some("eth1"), false),
        (Some(&containers), None, false),
    ] {
        let uplinks = Vec::from_iter(uplink.map(String::from));
        let found = storage::subnets(
            &owner(),
            &links(more.cloned().as_slice()),
            &uplinks,
            &[ip("10.0.0.1")].into(),
        );
        let found = Vec::from_iter(found.iter().map(|subnet| (subnet.to_string(), subnet.is_storage)));
        assert_eq!(found, [("10.0.0.0/24".into(), is_storage)]);
    }
}

#[test]
fn only_nfs_is_closed_on_the_server_of_a_repository() {
    let mounts = "nas:/a /mnt/our\\040nas nfs4 rw,clientaddr=192.0.2.1,addr=192.0.2.9 0 0\nfiles:/b /mnt/our nfs rw,addr=192.0.2.8 0 0";
    let around = Surroundings {
        shares: storage::nfs_servers(mounts, ["s3:host/bucket", "/mnt/our nas/backups"].into_iter()),
        ..Surroundings::default()
    };
    let text = |reaches_storage| {
        rules::nat(
            KEY,
            &Nat {
                reaches_storage,
                ..nat()
            },
            &around,
        )
    };
    let lines = |text: String| {
        Vec::from_iter(
            text.lines()
                .filter(|line| line.contains("192.0.2."))
                .map(|line| line.trim().to_owned()),
        )
    };
    assert_eq!(
        lines(text(false)),
        ["ip daddr 192.0.2.9 meta l4proto { tcp, udp } th dport 2049 drop"]
    );
    assert_eq!(lines(text(true)), [""; 0]);
}

#[test]
fn a_vlan_leaves_the_address_of_its_interface_alone() {
    let (owner, machine) = (owner(), links(&[]));
    let refusal = devices::check_interface(&owner, &machine, "eth0", None).unwrap_err();
    assert!(refusal.contains("address 10.0.0.1/24\n"), "{refusal}");
    let interface = devices::check_interface(&owner, &machine, "eth0", Some(10)).unwrap();
    let commands = devices::bridged(&owner, &machine, KEY, interface, Some(10));
    let on_interface: Vec<_> = commands
        .iter()
        .filter(|command| command.contains("eth0"))
        .collect();
    assert_eq!(
        on_interface,
        ["link add link eth0 name ubv000abc type vlan id 10"]
    );

    let vlan = |name: &str, alias: &str| {
        let kind = json!({ "info_kind": "vlan", "info_data": { "id": 10 } });
        json!({ "ifname": name, "ifalias": alias, "link": "eth0", "master": "ubr000abc", "linkinfo": kind })
    };
    let made = links(&[
        vlan("ubv000abc", owner.alias()),
        json!({ "ifname": "ubr000abc", "ifalias": owner.alias() }),
    ]);
    let interface = devices::check_interface(&owner, &made, "eth0", Some(10)).unwrap();
    assert_eq!(devices::bridged(&owner, &made, KEY, interface, Some(10)), [""; 0]);

    let filtering = json!({ "info_kind": "bridge", "info_data": { "vlan_filtering": 1 } });
    let theirs = links(&[
        vlan("eth0.10", ""),
        json!({ "ifname": "br0", "linkinfo": filtering }),
    ]);
    let refusal = |name| devices::check_interface(&owner, &theirs, name, Some(10)).unwrap_err();
    assert!(refusal("eth0").contains("--interface eth0.10"));
    assert!(refusal("br0").contains("vlan_filtering"));
}

#[test]
fn a_tunnel_leads_to_other_machines_in_one_version_of_ip() {
    let machine = links(&[]);
    let ends = |all: &[&str]| {
        let nodes = (1..).map(NodeId).zip(all.iter().map(|address| vec![ip(address)]));
        let ends = Ends::new(ME, &nodes.collect(), &machine);
        (ends.source(), Vec::from_iter(ends.peers), ends.unreachable)
    };
    assert_eq!(ends(&["127.0.0.1", "127.0.0.2"]), (None, vec![], vec![]));
    assert_eq!(
        ends(&["10.0.0.1", "10.0.0.1", "10.0.0.3", "fd00::4"]),
        (Some(ip("10.0.0.1")), vec![ip("10.0.0.3")], vec![NodeId(4)])
    );
    assert_eq!(
        ends(&["fd00::1", "fd00::2"]),
        (Some(ip("fd00::1")), vec![ip("fd00::2")], vec![])
    );
    let behind_nat = ends(&["192.0.2.1", "192.0.2.2"]);
    assert_eq!(behind_nat, (Some(ip("0.0.0.0")), vec![ip("192.0.2.2")], vec![]));
    assert_eq!(
        ["10.0.0.1", "fd00::1"].map(|local| [false, true].map(|is_encrypted| guest_mtu(
            &machine,
            ip(local),
            is_encrypted
        )
        .unwrap())),
        [[1400, 1326], [1380, 1310]]
    );
}

#[test]
fn only_routes_that_the_subnet_would_break_conflict() {
    for (dst, has_gateway, conflicts) in [
        ("default", true, false),
        ("0.0.0.0/1", false, false),
        ("10.0.0.0/8", true, false),
        ("10.200.16.0/20", false, false),
        ("10.0.0.0/8", false, true),
        ("10.200.15.0/24", true, true),
        ("10.200.0.7", false, true),
    ] {
        let route = Route {
            dst: dst.into(),
            dev: "eth0".into(),
            gateway: has_gateway.then(String::new),
        };
        assert_eq!(
            route.conflicts_with(nat().subnet.address(), 20),
            conflicts,
            "{dst}"
        );
    }
}

#[test]
fn the_name_of_a_vm_hides_no_public_name() {
    let guest = |name: &str| Guest {
        name: name.into(),
        mac: Mac([2; 6]),
        address: [10, 0, 0, 2].into(),
        node: None,
    };
    let names = dnsmasq::names(&["web", "example.org"].map(guest));
    assert_eq!(
        names,
        "10.0.0.2 web.vm.internal web\n10.0.0.2 example.org.vm.internal\n"
    );
}

#[test]
fn ufw_is_a_lack_until_it_allows_the_bridges() {
    let mut firewalls = Firewalls::default();
    assert_eq!(firewalls.check_ufw(7400), Ok(()));
    for chain in ["input", "forward"] {
        firewalls.iptables += &format!("-A ufw-before-{chain} -j ufw-user-{chain}\n");
        assert!(
            firewalls
                .check_ufw(7400)
                .unwrap_err()
                .contains("ufw allow 7400/udp")
        );
        firewalls.iptables += &format!("-A ufw-user-{chain} -i ubr+ -j ACCEPT\n");
        assert_eq!(firewalls.check_ufw(7400), Ok(()));
    }
}

/// Three nodes of an older version, and a VM on this one with the operator's tap.
fn older_cluster(tap: &str) -> (State, Records) {
    let mut state = State::default();
    for node in 1..=3 {
        let address = format!("10.0.0.{node}:1");
        state.apply_all([add_node(NodeId(node), &format!("n{node}"), &address)]);
    }
    let definition = json!({ "spec": { "networks": [{ "tap": tap }] } }).to_string();
    state.apply_all([create_vm("m", &definition, 0, &[])]);
    state.place("m", Some(ME));
    let record = Record::new(&owner(), "m", &state.vms["m"]);
    (state, [("m".into(), record)].into())
}

#[test]
fn a_tap_is_renewed_only_for_its_placement_and_never_without_a_timeout() {
    let (mut state, records) = older_cluster("tap0");
    assert_eq!(
        Fenced::new(&state, ME, &records),
        Fenced::default(),
        "older leaders do not wait for timeouts"
    );
    state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
    let rules = |state: &State, millis| {
        Fenced::new(state, ME, &records).rules("t", Duration::from_millis(millis), true)
    };
    assert!(rules(&state, 1500).contains("live { \"tap0\" timeout 1500ms }"));
    let cut = rules(&state, 0);
    assert!(
        cut.contains("{ \"tap0\" } iifname != @live drop") && !cut.contains("element"),
        "{cut}"
    );
    assert_eq!(rules(&state, 1), cut);
    for node in [NodeId(2), ME] {
        state.place("m", Some(node));
        assert_eq!(rules(&state, 1500), cut, "the VM has a new placement");
    }
}

#[test]
fn an_address_that_did_not_resolve_is_soon_tried_again() {
    let (state, _) = older_cluster("tap0");
    let failure = (Instant::now() - Duration::from_secs(6), Vec::new());
    let mut resolver = Resolver([("10.0.0.1:1".into(), failure)].into());
    assert_eq!(
        resolver.resolve(&state, |node| &node.addresses)[&ME],
        [ip("10.0.0.1")]
    );
}

#[test]
fn only_valid_records_of_this_boot_are_loaded() {
    let node_dir = tempfile::tempdir().unwrap();
    let dir = RecordDir::new(node_dir.path());
    assert_eq!(dir.load(), None);
    let (_, records) = older_cluster("tap0");
    dir.save("m", &records["m"]).unwrap();
    let earlier = Record {
        boot: "earlier".into(),
        ..records["m"].clone()
    };
    dir.save("earlier", &earlier).unwrap();
    dir.save("quoted", &older_cluster("a\" }").1["m"]).unwrap();
    std::fs::write(node_dir.path().join("taps/torn"), "{").unwrap();
    assert_eq!(dir.load(), Some(records));
}
