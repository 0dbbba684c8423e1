//! What a guest may send and receive: a strict bridged network, its addresses, an allow list, and a limit on its traffic.

use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use unibody_harness::net::run;
use unibody_harness::{Cluster, Plan, words};

use super::fake_guest::{
    FakeGuest, LONG, SHORT, define, inside, machines, must, passes, send, udp, wait_for_networks,
};
use super::wait_until;

const ADDRESSES: &str = "addresses = ['192.168.5.1', '2001:db8::/120']";

fn define_a(cluster: &Cluster, keys: &str) {
    define(cluster, "a", &format!("[[networks]]\nnetwork = 'lan'\n{keys}"));
}

fn pings(from: &FakeGuest, address: &str, seconds: u32) -> bool {
    run(&format!(
        "ip netns exec {} busybox ping -c 1 -W {seconds} {address}",
        from.space
    ))
    .is_ok()
}

/// Sends a frame from `a` to everybody, with this EtherType and payload. Returns whether it reaches `b`.
fn frame_passes(a: &FakeGuest, b: &FakeGuest, source: Option<[u8; 6]>, rest: &[&[u8]]) -> bool {
    let own = must(&a.space, "cat /sys/class/net/eth0/address")
        .trim()
        .parse::<unibody_state::Mac>()
        .unwrap();
    let frame = [
        &[0xff; 6][..],
        &source.unwrap_or(own.0),
        &rest.concat(),
        b"the marker",
        &[0; 40],
    ]
    .concat();
    let hex: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
    let program = "import os, socket, sys, ctypes
def raw(space):
    assert ctypes.CDLL(None).setns(os.open('/run/netns/' + space, os.O_RDONLY), 0) == 0
    raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    raw.bind(('eth0', 3))
    return raw
a, b = raw(sys.argv[1]), raw(sys.argv[2])
a.send(bytes.fromhex(sys.argv[3]))
b.settimeout(0.3)
try:
    while b'the marker' not in b.recv(2000): pass
    print('passes')
except TimeoutError: pass";
    let mut python = std::process::Command::new("python3");
    unibody_harness::stdout(python.args(["-c", program, &a.space, &b.space, &hex])).contains("passes")
}

/// An ICMPv6 message of a type from 2001:db8::1. Its body begins with the address 2001:db8::`target`.
fn icmpv6(a: &FakeGuest, b: &FakeGuest, kind: u8, target: u16) -> bool {
    let address = |last| std::net::Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last).octets();
    let head = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 34, 58, 255];
    frame_passes(
        a,
        b,
        None,
        &[
            &head,
            &address(1),
            &address(0x200),
            &[kind, 0, 0, 0, 0, 0, 0, 0],
            &address(target),
        ],
    )
}

fn check_strict(cluster: &Cluster, a: &FakeGuest, b: &FakeGuest) {
    let rarp = |mac| frame_passes(a, b, mac, &[&[0x80, 0x35]]);
    let harms = || {
        [
            passes(&a.udp(1067), &b.udp(68)),
            rarp(Some([2, 0, 0, 0, 0, 9])),
            frame_passes(a, b, None, &[&[0x81, 0, 0, 10, 0x80, 0x35]]),
            icmpv6(a, b, 134, 0),
        ]
    };
    wait_until("the network works", || rarp(None));
    assert_eq!(harms(), [false; 4], "a new network should be strict");
    cluster.run(1, &words("network set lan --strict off"));
    wait_until("all passes in a plain network", || harms() == [true; 4]);
    cluster.run(1, &words("network set lan --strict on"));
    wait_until("nothing harmful passes", || harms() == [false; 4]);
    wait_until("the rest passes", || rarp(None) && icmpv6(a, b, 136, 0x200));
    assert!(
        cluster
            .run(1, &["status"])
            .contains("can use any IP address in a strict bridged network (a, b)")
    );
}

fn check_addresses(cluster: &Cluster, a: &FakeGuest, b: &FakeGuest) {
    for (guest, address) in [
        (a, "192.168.5.77/32"),
        (a, "2001:db8::1/64 nodad"),
        (a, "2001:db8::177/64 nodad"),
        (b, "2001:db8::200/64 nodad"),
    ] {
        must(&guest.space, &format!("ip address add {address} dev eth0"));
    }
    let from_v6 = |address| passes(&udp(&a.space, address, 0), &udp(&b.space, "2001:db8::200", 0));
    let poses = || {
        [
            passes(&udp(&a.space, "192.168.5.77", 0), &b.udp(0)),
            from_v6("2001:db8::177"),
            icmpv6(a, b, 136, 0x200),
        ]
    };
    wait_until("any address passes", || poses() == [true; 3]);
    let keys = "[cloud_init]\ninstance = 'c'\n[[networks]]\nnetwork = 'lan'\nip = ['192.168.5.77/24', '2001:db8::177/64', '2001:db8::200/64']";
    define(cluster, "c", keys);
    wait_until("the static addresses of another VM are dropped", || {
        poses() == [false; 3]
    });
    cluster.run(1, &words("vm delete c"));
    wait_until("they are free again", || poses() == [true; 3]);
    define_a(cluster, ADDRESSES);
    wait_until("foreign addresses are dropped", || poses() == [false; 3]);
    for guest in [a, b] {
        must(&guest.space, "ip neighbour flush all");
    }
    wait_until("its own pass", || {
        passes(&a.udp(0), &b.udp(0)) && from_v6("2001:db8::1") && icmpv6(a, b, 136, 1)
    });
}

fn check_allow_list(cluster: &Cluster, a: &FakeGuest, b: &FakeGuest) {
    let connects = |from: &FakeGuest, to: &FakeGuest, port, limit| {
        let listener = inside(&to.space, || TcpListener::bind((&*to.address, port))).unwrap();
        inside(&from.space, || {
            TcpStream::connect_timeout(&listener.local_addr().unwrap(), limit)
        })
        .is_ok()
    };
    let rules = "'tcp/22', 'tcp/80 from 192.168.5.9', 'udp/5000-5001 from 192.168.5.0/24', 'ping from 2001:db8::/32', 'all from ::1'";
    define_a(cluster, &format!("{ADDRESSES}\nallow = [{rules}]"));
    wait_until("the list applies", || !passes(&b.udp(0), &a.udp(5002)));
    assert!(!connects(b, a, 80, SHORT) && !connects(b, a, 40_000, SHORT) && !pings(b, &a.address, 1));
    assert!(
        connects(b, a, 22, LONG)
            && send(&b.udp(0), &a.udp(5001), LONG).is_some()
            && pings(b, "2001:db8::1", 60)
    );
    assert!(
        connects(a, b, 80, LONG) && pings(a, &b.address, 60),
        "replies should come in"
    );
    let (client, server) = (a.udp(0), b.udp(53));
    assert!(!passes(&server, &client), "a high port should not be open");
    assert!(send(&client, &server, LONG).is_some() && !passes(&b.udp(54), &client));
    // Another rule must not make the node forget whom the guest has asked.
    define_a(cluster, &format!("{ADDRESSES}\nallow = ['udp/5002']"));
    wait_until("the new list applies", || passes(&b.udp(0), &a.udp(5002)));
    server.send_to(&[7; 5000], client.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(LONG)).unwrap();
    assert_eq!(client.recv(&mut [0; 6000]).unwrap(), 5000, "so should fragments");
    define_a(cluster, ADDRESSES);
    wait_until("the list is gone", || passes(&b.udp(0), &a.udp(0)));
}

/// A flood of broadcasts leaves the rate for other frames.
fn check_broadcasts(cluster: &Cluster, a: &FakeGuest, b: &FakeGuest) {
    cluster.run(1, &words("vm limit a --traffic 2Mbit"));
    wait_until("the limit applies", || is_limited(b, a, 250_000.0));
    let (sender, receiver) = (b.udp(0), a.udp(0));
    sender.set_broadcast(true).unwrap();
    receiver.set_read_timeout(Some(SHORT)).unwrap();
    // The ten datagrams fit into the burst of their own rate, once that has recovered.
    wait_until("datagrams pass in the midst of broadcasts", || {
        (0..10).all(|_| {
            for _ in 0..1000 {
                sender.send_to(&[0; 1000], "255.255.255.255:65000").unwrap();
            }
            sender
                .send_to(&[0; 1400], receiver.local_addr().unwrap())
                .unwrap();
            receiver.recv(&mut [0; 1400]).is_ok()
        })
    });
}

/// Sends 4 MB. Returns whether no more arrived than a second's burst and the rate allow.
fn is_limited(from: &FakeGuest, to: &FakeGuest, rate: f64) -> bool {
    let (sender, receiver, begun, mut arrived) = (from.udp(0), to.udp(0), Instant::now(), 0);
    receiver.set_nonblocking(true).unwrap();
    for _ in 0..4000 {
        sender
            .send_to(&[0; 1000], receiver.local_addr().unwrap())
            .unwrap();
        arrived += receiver.recv(&mut [0; 1000]).unwrap_or(0);
    }
    arrived > 0 && arrived as f64 <= rate * (1.0 + begun.elapsed().as_secs_f64())
}

#[test]
fn a_guest_in_a_bridged_network_is_filtered_while_it_runs() {
    let Some(net) = machines(1) else {
        return;
    };
    let cluster = Plan::on(net).start(1, 0);
    must(
        &cluster.space(1),
        "ip link add name br0 up type bridge mcast_snooping 0",
    );
    wait_for_networks(&cluster);
    cluster.run(1, &words("network create lan --interface br0"));
    let [a, b] = [("a", "192.168.5.1"), ("b", "192.168.5.2")].map(|(name, address)| {
        define(&cluster, name, "networks = [{ network = 'lan' }]");
        FakeGuest::start(&cluster, 1, name, Some(address))
    });
    check_strict(&cluster, &a, &b);
    check_addresses(&cluster, &a, &b);
    check_allow_list(&cluster, &a, &b);
    for (flag, is_wanted) in [("2Mbit", true), ("0", false)] {
        cluster.run(1, &["vm", "limit", "a", "--traffic", flag]);
        wait_until("the limit applies both ways", || {
            [(&a, &b), (&b, &a)].map(|(from, to)| is_limited(from, to, 250_000.0)) == [is_wanted; 2]
        });
    }
    check_broadcasts(&cluster, &a, &b);
}
