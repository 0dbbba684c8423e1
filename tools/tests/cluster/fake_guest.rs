//! Cheap guests for tests of networks.
//!
//! The node starts a real QEMU whose firmware only halts. A network namespace takes the place of its operating system:
//! `tc` passes the namespace's frames to the VM's tap as if the VMM had written them, and back.

use std::fs::{self, File, Permissions};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;
use unibody_harness::net::{Net, delete_space, run};
use unibody_harness::{Cluster, skip, tool};

use crate::cluster::wait_until;

/// How long a packet that should be dropped is waited for. On a slow machine such a check can only be too lenient.
pub(crate) const SHORT: Duration = Duration::from_millis(300);
/// How long a packet that should arrive is waited for.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Machines for a test with fake guests, or `None` if the test has to be skipped.
pub(crate) fn machines(count: usize) -> Option<Net> {
    let programs = [
        ("qemu-system-x86_64", "qemu-system-x86"),
        ("dnsmasq", "dnsmasq-base"),
        ("busybox", "busybox-static"),
        ("iptables", "iptables"),
    ];
    if let Some(error) = programs
        .iter()
        .find_map(|(name, package)| tool(name, package).err())
    {
        skip(error);
        return None;
    }
    Net::new(count)
}

/// Runs a command in a namespace. It has to succeed.
pub(crate) fn must(space: &str, command: &str) -> String {
    run(&format!("ip netns exec {space} {command}")).unwrap()
}

/// Does work in a namespace. Sockets that it opens stay in there.
pub(crate) fn inside<T: Send>(space: &str, work: impl FnOnce() -> T + Send) -> T {
    let file = File::open(format!("/run/netns/{space}")).unwrap();
    let work = || {
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        work()
    };
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}

pub(crate) fn udp(space: &str, address: &str, port: u16) -> UdpSocket {
    inside(space, || UdpSocket::bind((address, port)).unwrap())
}

/// Sends one packet. If it arrives in time, returns the sender's address as the receiver sees it.
pub(crate) fn send(from: &UdpSocket, to: &UdpSocket, limit: Duration) -> Option<SocketAddr> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let (sent, mut received) = (NEXT.fetch_add(1, Ordering::Relaxed).to_le_bytes(), [0; 8]);
    from.send_to(&sent, to.local_addr().unwrap()).unwrap();
    to.set_read_timeout(Some(limit)).unwrap();
    loop {
        match to.recv_from(&mut received) {
            Ok((_, sender)) if received == sent => return Some(sender),
            Err(error) if error.kind() != std::io::ErrorKind::Interrupted => return None,
            _ => {}
        }
    }
}

pub(crate) fn passes(from: &UdpSocket, to: &UdpSocket) -> bool {
    send(from, to, SHORT).is_some()
}

/// The entry with this name in a list of the status. Null if there is none.
pub(crate) fn entry(cluster: &Cluster, node: usize, list: &str, name: &str) -> Value {
    let status = cluster.try_status(node).unwrap_or_default();
    let mut all = status[list].as_array().into_iter().flatten();
    all.find(|entry| entry["name"] == name)
        .cloned()
        .unwrap_or_default()
}

pub(crate) fn wait_for_networks(cluster: &Cluster) {
    wait_until("the cluster has networks", || {
        !entry(cluster, 1, "networks", "default").is_null()
    });
}

/// Whether a node has a notice with this text.
pub(crate) fn has_notice(cluster: &Cluster, node: usize, text: &str) -> bool {
    let node = entry(cluster, node, "nodes", &format!("n{node}"));
    node["notices"].to_string().contains(text)
}

/// Sets a VM timeout that no restart of a node reaches, even on a slow machine, and returns it.
pub(crate) fn slow_failover(cluster: &Cluster) -> Duration {
    const SECONDS: u64 = 600;
    wait_for_networks(cluster);
    cluster.run(1, &["cluster", "set", "--vm-timeout", &SECONDS.to_string()]);
    Duration::from_secs(SECONDS)
}

/// Defines a VM that halts. `keys` are further lines of its definition.
pub(crate) fn define(cluster: &Cluster, name: &str, keys: &str) {
    const HALT: u8 = 0xf4;
    wait_for_networks(cluster);
    let (firmware, file) = (
        cluster.str(&format!("{name}.rom")),
        cluster.str(&format!("{name}.toml")),
    );
    fs::write(&firmware, vec![HALT; 1 << 16]).unwrap();
    let head = format!("name = '{name}'\nmemory = '64M'\nvmm = 'qemu'\naccelerator = 'tcg'");
    fs::write(
        &file,
        format!("{head}\nboot.firmware.qemu = '{firmware}'\n{keys}\n"),
    )
    .unwrap();
    cluster.run(1, &["vm", "define", &file]);
}

/// The first tap of a VM on a node. The node records it as soon as it learns of the placement.
pub(crate) fn tap(cluster: &Cluster, node: usize, name: &str) -> Option<String> {
    let record = fs::read(format!("{}/taps/{name}", cluster.home(node))).ok()?;
    let record: Value = serde_json::from_slice(&record).ok()?;
    Some(record["taps"][0]["name"].as_str()?.to_owned())
}

/// The operating system of a VM.
pub(crate) struct FakeGuest {
    pub(crate) space: String,
    pub(crate) address: String,
    /// The gateway, the DNS server and the MTU from DHCP.
    pub(crate) offer: Vec<String>,
}

impl FakeGuest {
    /// Starts a VM on a node. Its guest has this address in a /24, or else asks DHCP.
    pub(crate) fn start(cluster: &Cluster, node: usize, name: &str, address: Option<&str>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        cluster.start_vm(node, name).unwrap();
        let nic = entry(cluster, node, "vms", name)["nics"][0].clone();
        let (host, tap) = (cluster.space(node), tap(cluster, node, name).unwrap());
        let (cable, mac) = (
            format!("g{}", NEXT.fetch_add(1, Ordering::Relaxed)),
            nic["mac"].as_str().unwrap(),
        );
        let mut guest = FakeGuest {
            space: format!("{host}-{cable}"),
            address: address.or(nic["address"].as_str()).unwrap().to_owned(),
            offer: Vec::new(),
        };
        let space = &guest.space;
        run(&format!("ip netns add {space}")).unwrap();
        // The kernel decides at the cable whether a frame is addressed to the host.
        let host_mac = must(&host, &format!("cat /sys/class/net/{tap}/address"));
        let all = "protocol all u32 match u32 0 0 action mirred";
        for command in [
            format!("ip link add name {cable} up type veth peer name eth0 address {mac} netns {space}"),
            format!("ip link set dev {cable} address {}", host_mac.trim()),
            format!("tc qdisc add dev {cable} clsact"),
            format!("tc qdisc replace dev {tap} clsact"),
            format!("tc filter delete dev {tap} egress"),
            format!("tc filter add dev {cable} ingress {all} ingress redirect dev {tap}"),
            format!("tc filter add dev {tap} egress {all} egress redirect dev {cable}"),
        ] {
            must(&host, &command);
        }
        must(space, "ip link set dev eth0 up");
        if let Some(address) = address {
            must(space, &format!("ip address add {address}/24 dev eth0"));
            return guest;
        }
        let script = cluster.str("dhcp.sh");
        let text = "#!/bin/sh\n[ $1 = bound ] || exit 0\nip link set dev eth0 mtu $mtu\n\
                    ip address add $ip/$mask dev eth0\nip route add default via $router\necho $ip $router $dns $mtu\n";
        fs::write(&script, text).unwrap();
        fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
        let offer = must(
            space,
            &format!("busybox udhcpc -i eth0 -f -q -n -t 60 -T 1 -s {script}"),
        );
        guest.offer = offer.split_whitespace().map(str::to_owned).collect();
        assert_eq!(
            guest.offer.remove(0),
            guest.address,
            "DHCP offers the address that the status shows"
        );
        guest
    }

    pub(crate) fn udp(&self, port: u16) -> UdpSocket {
        udp(&self.space, &self.address, port)
    }

    /// Whether the gateway's DNS server has the address of another guest under this name.
    pub(crate) fn finds(&self, name: &str, other: &FakeGuest) -> bool {
        let ask = format!(
            "ip netns exec {} busybox nslookup -type=a {name}. {}",
            self.space, self.offer[1]
        );
        let line = format!("Address: {}\n", other.address);
        run(&ask).is_ok_and(|answer| answer.contains(&line))
    }

    /// Waits until this guest finds the other.
    pub(crate) fn resolves(&self, name: &str, other: &FakeGuest) {
        wait_until(&format!("{name} resolves"), || self.finds(name, other));
    }
}

impl Drop for FakeGuest {
    fn drop(&mut self) {
        delete_space(&self.space);
    }
}
