//! The speed that one connection can have on an interface.
//!
//! The kernel's figure is too high for that. A bond adds up its ports, although a connection uses one. A bridge reports its fastest
//! port, and each tap claims 10 Gbit/s.

use std::fs;
use std::path::Path;

/// The bytes a second of the slowest physical port beneath an interface, or else its own. `interface` is its directory in sysfs.
pub(super) fn of_connection(interface: &Path) -> Option<u64> {
    slowest_port(interface).or_else(|| reported(interface))
}

fn slowest_port(interface: &Path) -> Option<u64> {
    if interface.join("device").exists() {
        return reported(interface);
    }
    let entries = fs::read_dir(interface).ok()?.flatten();
    let lower = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"lower_"));
    lower.filter_map(|entry| slowest_port(&entry.path())).min()
}

/// A port that is down has no speed, or -1.
fn reported(interface: &Path) -> Option<u64> {
    let megabits: u64 = fs::read_to_string(interface.join("speed"))
        .ok()?
        .trim()
        .parse()
        .ok()?;
    (megabits > 0).then_some(megabits * 125_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bonds_bridges_and_vlans_are_as_fast_as_their_slowest_physical_port() {
        let net = tempfile::tempdir().unwrap();
        // The speed in Mbit/s that the kernel reports, the interfaces beneath, and the speed of a connection.
        let interfaces: [(&str, i64, &[&str], Option<u64>); 9] = [
            ("eth0", 25_000, &[], Some(25_000)),
            ("eth1", 25_000, &[], Some(25_000)),
            ("eth2", -1, &[], None),
            ("eth3", 1_000, &[], Some(1_000)),
            ("tap0", 10_000, &[], Some(10_000)),
            ("bond0", 50_000, &["eth0", "eth1", "eth2"], Some(25_000)),
            ("vlan7", 50_000, &["bond0"], Some(25_000)),
            ("br0", 50_000, &["vlan7", "tap0"], Some(25_000)),
            ("br1", 10_000, &["eth3", "tap0"], Some(1_000)),
        ];
        for (name, speed, lower, megabits) in interfaces {
            let dir = net.path().join(name);
            fs::create_dir_all(dir.join(if name.starts_with("eth") {
                "device"
            } else {
                "queues"
            }))
            .unwrap();
            fs::write(dir.join("speed"), format!("{speed}\n")).unwrap();
            for port in lower {
                std::os::unix::fs::symlink(net.path().join(port), dir.join(format!("lower_{port}"))).unwrap();
            }
            assert_eq!(
                of_connection(&dir).map(|bytes| bytes / 125_000),
                megabits,
                "{name}"
            );
        }
    }
}
