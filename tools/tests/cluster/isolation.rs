//! What a NAT network keeps from its guests and from strangers: the storage network, the node's table of connections, and plain tunnels.

use unibody_harness::net::address;
use unibody_harness::{Cluster, Plan, words};

use super::fake_guest::{FakeGuest, LONG, define, entry, has_notice, machines, must, passes, send, udp};
use super::wait_until;

/// The machines without a node: a NAS in the storage network, and a computer in the LAN.
const NAS: usize = 2;
const OFFICE: usize = 3;
/// A container of the node.
const CONTAINER: usize = 4;
const IN_CONTAINER: &str = "198.51.100.2";
const IN_OFFICE: &str = "192.0.2.9";
/// The size that the node sees for its table of connections.
const TABLE: usize = 16_000;

/// Connects the node to a LAN too, which has its default route. The other machines route through the node.
fn add_lan(cluster: &Cluster) {
    let [node, nas, office] = [1, NAS, OFFICE].map(|machine| cluster.space(machine));
    for (space, command) in [
        (&office, "link delete dev eth0".into()),
        (
            &node,
            format!("link add name lan up type veth peer name lan netns {office}"),
        ),
        (&node, "address add 192.0.2.1/24 dev lan".into()),
        (&office, format!("address add {IN_OFFICE}/24 dev lan")),
        (&office, "link set dev lan up".into()),
        (&node, format!("route add default via {IN_OFFICE}")),
        (&office, "route add default via 192.0.2.1".into()),
        (&nas, format!("route add default via {}", address(1))),
    ] {
        must(space, &format!("ip {command}"));
    }
    // Distributions check the way back of each packet, which the routing rules must allow.
    must(&node, "busybox sysctl -w net.ipv4.conf.all.rp_filter=1");
}

/// Gives the node a container, whose port 53 it publishes as 5353.
fn add_container(cluster: &Cluster) {
    let [node, container] = [1, CONTAINER].map(|machine| cluster.space(machine));
    for (space, command) in [
        (&container, "ip link delete dev eth0".into()),
        (
            &node,
            format!("ip link add name docker0 up type veth peer name inner netns {container}"),
        ),
        (&node, "ip address add 198.51.100.1/24 dev docker0".into()),
        (&container, format!("ip address add {IN_CONTAINER}/24 dev inner")),
        (&container, "ip link set dev inner up".into()),
        (&container, "ip route add default via 198.51.100.1".into()),
        (
            &node,
            format!("iptables -t nat -A PREROUTING -p udp --dport 5353 -j DNAT --to {IN_CONTAINER}:53"),
        ),
    ] {
        must(space, &command);
    }
}

/// Shows the node a small table of connections. The kernel compares each new connection of a guest with all its others, so the real
/// limit would take minutes of a slow processor.
fn shrink_table(cluster: &Cluster) {
    std::fs::write(cluster.str("table"), TABLE.to_string()).unwrap();
    cluster.shell(&format!(
        "nsenter --target {} --mount --net mount --bind {} /proc/sys/net/netfilter/nf_conntrack_max",
        cluster.process(1).pid(),
        cluster.str("table")
    ));
}

/// Opens a few more connections than a guest may have.
fn check_connections(cluster: &Cluster, guest: &FakeGuest, neighbour: &FakeGuest) {
    let count = || {
        let text = must(
            &cluster.space(1),
            "cat /proc/sys/net/netfilter/nf_conntrack_count",
        );
        text.trim().parse::<usize>().unwrap()
    };
    let (most, before) = (TABLE / 16, count());
    let senders = Vec::from_iter((0..most / 1000 + 3).map(|_| guest.udp(0)));
    wait_until("the node names the guest", || {
        for (sender, port) in senders
            .iter()
            .flat_map(|sender| (10_000..11_000).map(move |port| (sender, port)))
        {
            sender.send_to(&[0], (IN_OFFICE, port)).unwrap();
        }
        has_notice(cluster, 1, "VM a is refused connections")
    });
    assert!(count() < before + most + 1000);
    assert!(
        send(
            &neighbour.udp(0),
            &udp(&cluster.space(OFFICE), IN_OFFICE, 0),
            LONG
        )
        .is_some()
    );
}

#[test]
fn a_nat_guest_reaches_its_lan_and_nothing_of_its_node() {
    let Some(net) = machines(CONTAINER) else { return };
    let mut cluster = Plan::on(net).start(1, 0);
    shrink_table(&cluster);
    add_lan(&cluster);
    add_container(&cluster);
    let [a, b] = ["a", "b"].map(|name| {
        define(&cluster, name, "networks = [{ network = 'default' }]");
        FakeGuest::start(&cluster, 1, name, None)
    });
    let nas = udp(&cluster.space(NAS), &address(NAS), 2049);
    let (office, node) = (
        udp(&cluster.space(OFFICE), IN_OFFICE, 0),
        udp(&cluster.space(1), &address(1), 0),
    );
    let low = a.udp(622);
    let seen = send(&low, &office, LONG).unwrap();
    assert!(seen.port() >= 1024, "{seen}");
    office.send_to(&[1], seen).unwrap();
    low.set_read_timeout(Some(LONG)).unwrap();
    assert_eq!(low.recv(&mut [0]).unwrap(), 1);
    assert!(!passes(&low, &nas) && !passes(&office, &nas));
    assert!(send(&node, &nas, LONG).is_some() && send(&nas, &node, LONG).is_some());
    let (container, client) = (udp(&cluster.space(CONTAINER), IN_CONTAINER, 53), a.udp(0));
    assert!(!passes(&client, &container));
    client.send_to(&[7], ("192.0.2.1", 5353)).unwrap();
    container.set_read_timeout(Some(LONG)).unwrap();
    assert_eq!(container.recv(&mut [0]).unwrap(), 1);

    cluster.run(1, &words("network set default --storage on"));
    wait_until("the guest reaches the NAS", || passes(&a.udp(0), &nas));
    must(&a.space, &format!("busybox ping -c 1 -W 60 {}", address(NAS)));
    assert!(!passes(&office, &nas) && cluster.run(1, &["status"]).contains("--storage off"));
    check_connections(&cluster, &a, &b);

    cluster.kill(1);
    must(&cluster.space(1), "nft flush ruleset");
    let guest = b.udp(0);
    for (from, to) in [
        (&guest, &nas),
        (&guest, &node),
        (&office, &guest),
        (&office, &nas),
    ] {
        assert!(!passes(from, to), "{from:?} reaches {to:?}");
    }
    cluster.launch(1);
    wait_until("NAT is back", || passes(&b.udp(0), &office));
}

#[test]
fn a_new_network_spans_machines_without_wireguard_only_on_request() {
    let Some(net) = machines(2) else { return };
    if unibody_harness::run(std::process::Command::new("modprobe").arg("wireguard")).is_ok() {
        return unibody_harness::skip("it needs a kernel without WireGuard");
    }
    let cluster = Plan::on(net).start(2, 0);
    cluster.run(1, &words("network create lab"));
    define(&cluster, "a", "networks = [{ network = 'lab' }]");
    assert!(
        cluster
            .start_vm(1, "a")
            .unwrap_err()
            .contains("--plain-tunnel on")
    );
    cluster.allow_plain_tunnel("lab");
    wait_until("no node lacks it", || {
        entry(&cluster, 1, "networks", "lab")["lacks"] == serde_json::json!({})
    });
    cluster.start_vm(1, "a").unwrap();
    let has_tunnel = || must(&cluster.space(1), "ip link").contains("ubx");
    assert!(has_tunnel());
    cluster.run(1, &words("network set lab --plain-tunnel off"));
    wait_until("the tunnel is gone", || !has_tunnel());
}
