//! Finds the user at the other end of a TCP connection within this machine.

use std::net::{IpAddr, SocketAddr};

/// The state of a socket in the kernel's tables that has a connection. One that was closed is listed as root's.
const ESTABLISHED: &str = "01";

/// An address as the kernel's tables have it: each word in the machine's byte order.
fn entry(address: IpAddr, port: u16) -> String {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let words = bytes
        .as_chunks()
        .0
        .iter()
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    format!("{}:{port:04X}", String::from_iter(words))
}

/// The owner of the socket at `from` that is connected to `to`.
fn owner(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let plain: fn(IpAddr) -> IpAddr = |address| address;
    // A program may reach an IPv4 address by an IPv6 socket.
    let mapped: fn(IpAddr) -> IpAddr = |address| match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().into(),
        IpAddr::V6(_) => address,
    };
    [("/proc/net/tcp", plain), ("/proc/net/tcp6", mapped)]
        .into_iter()
        .find_map(|(table, form)| {
            let [from, to] = [from, to].map(|end| entry(form(end.ip()), end.port()));
            std::fs::read_to_string(table).ok()?.lines().find_map(|line| {
                let fields = Vec::from_iter(line.split_whitespace());
                (*fields.get(1..4)? == [&*from, &*to, ESTABLISHED]).then(|| fields.get(7)?.parse().ok())?
            })
        })
}

/// Whether a connection comes from this user, from root, or from the user who has run this command by `sudo`.
pub(super) fn is_own(from: SocketAddr, to: SocketAddr) -> bool {
    let me = rustix::process::geteuid();
    let caller = std::env::var("SUDO_UID").ok().filter(|_| me.is_root());
    let allowed = [Some(0), Some(me.as_raw()), caller.and_then(|id| id.parse().ok())];
    owner(from, to).is_some_and(|user| allowed.contains(&Some(user)))
}
