//! Nodes make, guard, repair and remove the networks of their VMs.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;

use unibody_harness::net::{address, run};
use unibody_harness::{Cluster, Plan, words};

use crate::cluster::fake_guest::{
    FakeGuest, LONG, SHORT, define, entry, has_notice, inside, machines, must, passes, send, slow_failover,
    tap, udp, wait_for_networks,
};
use crate::cluster::wait_until;

/// The machine without a node.
const OUTSIDE: usize = 4;
const IN_LAB: &str = "networks = [{ network = 'lab' }]";

fn create(cluster: &Cluster, options: &str) {
    wait_for_networks(cluster);
    cluster.run(1, &words(&format!("network create {options}")));
}

fn delete_vm(cluster: &Cluster, name: &str) {
    cluster.run(1, &["vm", "kill", name]);
    cluster.run(1, &["vm", "delete", name]);
}

fn dnsmasq(space: &str) -> Vec<String> {
    let pids = run(&format!("ip netns pids {space}")).unwrap();
    let is_it = |pid: &&str| {
        std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "dnsmasq\n")
    };
    pids.lines().filter(is_it).map(str::to_owned).collect()
}

/// Whether a machine has no device, rule or server of a node.
fn is_clean(space: &str) -> bool {
    !(must(space, "ip link") + &must(space, "nft list tables")).contains("unibody")
        && !must(space, "iptables -S").contains("ubr")
        && dnsmasq(space).is_empty()
}

/// Sends many full packets by TCP from a namespace to `address`, where `listener` has to get them.
fn transfer(space: &str, address: &str, listener: &TcpListener) {
    let mut client = None;
    wait_until(&format!("{address} accepts"), || {
        client = inside(space, || {
            TcpStream::connect_timeout(&address.parse().unwrap(), LONG)
        })
        .ok();
        client.is_some()
    });
    let mut data = [7; 20_000];
    client.as_ref().unwrap().write_all(&data).unwrap();
    listener.set_nonblocking(true).unwrap();
    wait_until("the data arrives", || {
        listener.accept().is_ok_and(|(mut server, _)| {
            server.set_read_timeout(Some(LONG)).unwrap();
            server.read_exact(&mut data).is_ok()
        })
    });
}

/// Checks what guests cannot do. `web` is on the first node, and `db` on the second.
fn check_guards(cluster: &Cluster, web: &FakeGuest, db: &FakeGuest) {
    let (gateway, outside) = (&web.offer[0], cluster.space(OUTSIDE));
    for (node, address) in [(1, gateway.clone()), (1, address(1)), (3, address(3))] {
        must(&web.space, &format!("busybox ping -c 1 -W 60 {address}"));
        assert!(
            !passes(&web.udp(0), &udp(&cluster.space(node), &address, 0)),
            "{address}"
        );
        let listener = inside(&cluster.space(node), || TcpListener::bind((&*address, 0))).unwrap();
        let service = listener.local_addr().unwrap();
        assert!(
            inside(&web.space, || TcpStream::connect_timeout(&service, SHORT)).is_err(),
            "{service}"
        );
    }
    assert!(
        !passes(&web.udp(67), &db.udp(68)),
        "a guest acts as a DHCP server"
    );
    assert!(
        !passes(&web.udp(0), &udp(&outside, &address(OUTSIDE), 7400)),
        "a guest reaches the port of tunnels"
    );
    must(
        &outside,
        &format!("ip route add {} via {}", web.address, address(1)),
    );
    assert!(
        !passes(&udp(&outside, &address(OUTSIDE), 0), &web.udp(0)),
        "the node routes strangers to a guest"
    );

    // A guest that is configured with the gateway's address does not draw the packets of others.
    let server = udp(&outside, &address(OUTSIDE), 0);
    wait_until("db reaches the outside", || passes(&db.udp(0), &server));
    must(&web.space, &format!("ip address add {gateway}/32 dev eth0"));
    must(
        &web.space,
        &format!("busybox arping -U -c 1 -w 1 -I eth0 {gateway}"),
    );
    must(&web.space, &format!("ip address delete {gateway}/32 dev eth0"));
    let neighbour = must(&db.space, &format!("ip neighbour show {gateway}"));
    assert!(neighbour.contains("lladdr 02:75:62:"), "{neighbour}");
}

#[test]
fn a_nat_network_spans_nodes_is_guarded_and_repaired_and_leaves_nothing_behind() {
    let Some(net) = machines(OUTSIDE) else {
        return;
    };
    let mut cluster = Plan::on(net).start(3, 0);
    let [first, second, third, outside] = [1, 2, 3, OUTSIDE].map(|machine| cluster.space(machine));
    // The second machine has Docker's rules, and the third uses the subnet.
    for rule in ["-N DOCKER-USER", "-A FORWARD -j DOCKER-USER", "-P FORWARD DROP"] {
        must(&second, &format!("iptables {rule}"));
    }
    must(&third, "ip address add 192.168.77.9/28 dev eth0");
    must(&first, "ip link add name ubr000000 type bridge");
    slow_failover(&cluster);
    create(&cluster, "lab --subnet 192.168.99.0/24 --mtu 1350");
    cluster.allow_plain_tunnel("lab");
    // The guards must hold without that.
    cluster.run(1, &["network", "set", "lab", "--strict", "off"]);
    cluster.run(1, &["network", "set", "lab", "--subnet", "192.168.77.0/24"]);
    define(&cluster, "web", IN_LAB);
    define(&cluster, "db", &format!("{IN_LAB}\npublish = ['5432:80']"));
    let error = cluster.start_vm(3, "web").unwrap_err();
    assert!(error.contains("overlaps 192.168.77.0/28 on eth0"), "{error}");

    must(&first, "nft add rule inet cut in udp dport 7400 drop");
    let (web, db) = (
        FakeGuest::start(&cluster, 1, "web", None),
        FakeGuest::start(&cluster, 2, "db", None),
    );
    assert_eq!(web.offer, ["192.168.77.1", "192.168.77.1", "1350"]);
    web.resolves("db", &db);
    db.resolves("web.vm.internal", &web);
    let server = udp(&outside, &address(OUTSIDE), 0);
    let is_translated = |guest: &FakeGuest, node| {
        send(&guest.udp(0), &server, SHORT).is_some_and(|seen| seen.ip().to_string() == address(node))
    };
    wait_until("each node translates for its guest", || {
        is_translated(&web, 1) && is_translated(&db, 2)
    });
    wait_until("the missing route is reported", || {
        has_notice(&cluster, 1, "no default route")
    });
    wait_until("the blocked tunnel is reported", || {
        has_notice(&cluster, 1, "receives nothing from 10.77.0.2")
    });
    cluster.net().reconnect();
    wait_until("the tunnel works", || {
        !has_notice(&cluster, 1, "receives nothing")
    });

    let listener = inside(&db.space, || TcpListener::bind("0.0.0.0:80")).unwrap();
    transfer(&web.space, &format!("{}:80", db.address), &listener);
    transfer(&second, &format!("{}:80", db.address), &listener);
    for node in [1, 3] {
        transfer(&web.space, &format!("{}:5432", address(node)), &listener);
    }
    check_guards(&cluster, &web, &db);
    assert!(is_clean(&third), "a node without VMs changes nothing");

    let id = entry(&cluster, 1, "networks", "lab")["id"].as_u64().unwrap();
    let servers = dnsmasq(&first);
    cluster.kill(1);
    web.resolves("db", &db);
    // The node may have been killed after it wrote a file, and before it told the server.
    let namespace = std::fs::metadata(format!("/run/netns/{first}")).unwrap().ino();
    let file = format!("/run/unibody-net/{namespace}-ubr{id:06x}/names");
    let names = std::fs::read(&file).unwrap();
    std::fs::write(&file, "").unwrap();
    must(&first, &format!("kill -HUP {}", servers[0]));
    wait_until("the server has no names", || !web.finds("db", &db));
    std::fs::write(&file, names).unwrap();
    cluster.launch(1);
    web.resolves("db", &db);
    wait_until("the node has run a round", || {
        has_notice(&cluster, 1, "no default route")
    });
    assert_eq!(dnsmasq(&first), servers, "the new process keeps the server");

    must(&first, "nft flush ruleset");
    must(&first, &format!("kill -KILL {}", servers[0]));
    web.resolves("db", &db);
    wait_until("NAT is back", || is_translated(&web, 1));
    wait_until("the fence is back", || {
        must(&first, "nft list tables").contains("unibody_fence")
    });
    wait_until("the repair is an event", || {
        cluster
            .run(1, &["events"])
            .contains("rules of network lab were missing")
    });
    must(
        &first,
        &format!("ip link set dev ubr{id:06x} address 02:00:00:00:00:01"),
    );
    wait_until("the gateway's MAC is back", || {
        must(&first, &format!("ip link show dev ubr{id:06x}")).contains("02:75:62:")
    });
    must(&first, &format!("ip link delete dev ubr{id:06x}"));
    wait_until("the bridge is back", || passes(&web.udp(0), &db.udp(0)));
    web.resolves("db", &db);

    delete_all(&cluster);
    must(&first, "ip link show dev ubr000000");
}

/// Deletes the two VMs and their network, of which the machines then have no trace.
fn delete_all(cluster: &Cluster) {
    let [first, second] = [1, 2].map(|machine| cluster.space(machine));
    cluster.refuses(1, &["network", "delete", "lab"], "db");
    delete_vm(cluster, "web");
    assert!(
        !must(&first, "ip link").contains("ubt"),
        "the tap ends with its VM"
    );
    delete_vm(cluster, "db");
    cluster.run(1, &["network", "delete", "lab"]);
    wait_until("the machines are clean", || is_clean(&first) && is_clean(&second));
}

#[test]
fn nodes_on_one_machine_share_a_network() {
    let Some(net) = machines(1) else {
        return;
    };
    let mut cluster = Plan {
        is_shared: true,
        ..Plan::on(net)
    }
    .start(3, 0);
    let space = cluster.space(1);
    create(&cluster, "lab");
    define(&cluster, "a", IN_LAB);
    define(&cluster, "b", IN_LAB);
    let (a, b) = (
        FakeGuest::start(&cluster, 3, "a", None),
        FakeGuest::start(&cluster, 2, "b", None),
    );
    wait_until("the guests meet", || passes(&a.udp(0), &b.udp(0)));
    assert_eq!(dnsmasq(&space).len(), 1);
    assert!(
        !must(&space, "ip link").contains("ubx"),
        "one machine needs no tunnel"
    );

    // The node that made the network leaves the cluster, and cleans up.
    delete_vm(&cluster, "a");
    cluster.run(1, &["node", "drain", "n3", "--wait"]);
    cluster.run(1, &["node", "remove", "n3"]);
    cluster.wait_end(3);
    define(&cluster, "ignore", IN_LAB);
    let late = FakeGuest::start(&cluster, 1, "ignore", None);
    b.resolves("ignore", &late);
    wait_until("the guests meet", || passes(&late.udp(0), &b.udp(0)));
    delete_vm(&cluster, "b");
    delete_vm(&cluster, "ignore");
    cluster.run(1, &["network", "delete", "lab"]);
    wait_until("the machine is clean", || is_clean(&space));
}

#[test]
fn a_bridged_network_uses_a_free_interface_or_the_operators_bridge() {
    let Some(net) = machines(1) else {
        return;
    };
    let cluster = Plan::on(net).start(1, 0);
    let (host, middle) = (cluster.space(1), cluster.net().space(0));
    for name in ["spare0", "spare1"] {
        must(
            &middle,
            &format!("ip link add name {name} master hub up type veth peer name {name} netns {host}"),
        );
    }
    must(&host, "ip link add name br0 up type bridge");
    must(
        &host,
        "ip link set dev spare1 address f0:00:00:00:00:01 master br0 up",
    );
    create(&cluster, "own --interface none0 --interface n1:spare0");
    create(&cluster, "theirs --interface br0");
    for (interface, words) in [
        ("eth0", "bridge_ports eth0"),
        ("spare1", "--interface br0"),
        ("eth9", "spare0"),
    ] {
        cluster.refuses(1, &["network", "create", "x", "--interface", interface], words);
    }
    let list = cluster.run(1, &["network", "list"]);
    assert!(list.contains("theirs") && list.contains("br0"), "{list}");

    define(&cluster, "a", "networks = [{ network = 'own' }]");
    define(&cluster, "b", "networks = [{ network = 'theirs' }]");
    let a = FakeGuest::start(&cluster, 1, "a", Some("192.168.5.1"));
    let b = FakeGuest::start(&cluster, 1, "b", Some("192.168.5.2"));
    wait_until("the guests meet at the switch", || passes(&a.udp(0), &b.udp(0)));
    assert!(
        must(&host, "ip link show dev br0").contains("f0:00:00:00:00:01"),
        "the bridge keeps its MAC"
    );
    // udev may do this to a new tap.
    let port = tap(&cluster, 1, "b").unwrap();
    must(
        &host,
        &format!("ip link set dev {port} address 02:00:00:00:00:01"),
    );
    wait_until("the bridge has its MAC again", || {
        must(&host, "ip link show dev br0").contains("f0:00:00:00:00:01")
    });
    assert!(
        !must(&host, "ip -oneline address").contains("ubr"),
        "the node has no address on its own bridge"
    );
    assert!(
        !must(&host, "nft list tables").contains("fence"),
        "a single node sets no timeouts"
    );

    for (vm, network) in [("a", "own"), ("b", "theirs")] {
        delete_vm(&cluster, vm);
        cluster.run(1, &["network", "delete", network]);
    }
    wait_until("the machine is clean", || is_clean(&host));
    assert!(!must(&host, "ip link show dev spare0").contains("master"));
    assert!(must(&host, "ip link show dev spare1").contains("master br0"));
}

#[test]
fn a_rescue_without_a_reboot_brings_the_networks_back() {
    let Some(net) = machines(1) else { return };
    let mut cluster = Plan::on(net).start(1, 1);
    let key = cluster.export_key();
    create(&cluster, "lab --subnet 192.168.77.0/24");
    define(&cluster, "web", IN_LAB);
    cluster.start_vm(1, "web").unwrap();
    cluster.run(1, &["vm", "kill", "web"]);
    cluster.lose(&[1]);
    assert!(!is_clean(&cluster.space(1)));
    cluster.rescue(&[(1, &["--key", &key, "--yes"])]);
    assert!(!must(&cluster.space(1), "ip link").contains("ubr"));
    cluster.come_back(&[1]);
    cluster.start_vm(1, "web").unwrap();
}
