//! The kernel cuts a VM off before another node starts it, and at no other time. `UNIBODY_DRILL_SECONDS` makes the
//! last test longer, and runs it with the default VM timeout.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use unibody_harness::net::{address, run};
use unibody_harness::{Cluster, Plan};

use crate::cluster::fake_guest::{
    FakeGuest, LONG, define, entry, has_notice, machines, must, passes, send, slow_failover, tap, udp,
};
use crate::cluster::wait_until;

/// The machine without a node.
const OUTSIDE: usize = 4;
/// Time in which the other nodes elect a new leader.
const ELECTION: Duration = Duration::from_secs(4);
const IN_DEFAULT: &str = "networks = [{ network = 'default' }]";

/// A guest, and a server that it reaches.
struct Path {
    _guest: FakeGuest,
    from: UdpSocket,
    to: UdpSocket,
}

impl Path {
    fn new(guest: FakeGuest, to: UdpSocket) -> Self {
        let path = Path {
            from: guest.udp(0),
            _guest: guest,
            to,
        };
        wait_until("the guest reaches the server", || path.is_open());
        path
    }

    /// Starts a VM that sends to the outside.
    fn through_nat(cluster: &Cluster, node: usize, name: &str) -> Self {
        let server = udp(&cluster.space(OUTSIDE), &address(OUTSIDE), 0);
        Path::new(FakeGuest::start(cluster, node, name, None), server)
    }

    fn is_open(&self) -> bool {
        passes(&self.from, &self.to)
    }

    /// A single packet may be lost, so a second follows at once. A cut lasts longer.
    fn assert_open(&self, when: &str) {
        let arrives = |limit| send(&self.from, &self.to, limit).is_some();
        assert!(
            arrives(Duration::from_millis(10)) || arrives(LONG),
            "the guest is cut off {when}"
        );
    }
}

#[test]
fn a_vm_is_cut_off_before_it_is_placed_elsewhere_unless_it_has_no_ha() {
    let Some(net) = machines(OUTSIDE) else {
        return;
    };
    let mut cluster = Plan::on(net).start(3, 0);
    for node in 1..=3 {
        for command in [
            "link add name br0 up type bridge",
            "tuntap add dev bridged mode tap",
            "tuntap add dev routed mode tap",
            "link set dev bridged master br0 up",
            "link set dev routed up",
            "address add 192.168.1.1/24 dev br0",
            "address add 192.168.2.1/24 dev routed",
        ] {
            must(&cluster.space(node), &format!("ip {command}"));
        }
    }
    define(&cluster, "nat", IN_DEFAULT);
    define(&cluster, "bridged", "networks = [{ tap = 'bridged' }]");
    define(&cluster, "routed", "networks = [{ tap = 'routed' }]");
    define(&cluster, "pinned", &format!("ha = false\n{IN_DEFAULT}"));
    cluster.run(1, &["cluster", "set", "--vm-timeout", "10"]);
    let pinned = Path::through_nat(&cluster, 2, "pinned");
    for is_killed in [false, true] {
        let mut paths = vec![("nat", Path::through_nat(&cluster, 2, "nat"))];
        for (name, subnet) in [("bridged", "192.168.1"), ("routed", "192.168.2")] {
            let guest = FakeGuest::start(&cluster, 2, name, Some(&format!("{subnet}.2")));
            paths.push((
                name,
                Path::new(guest, udp(&cluster.space(2), &format!("{subnet}.1"), 0)),
            ));
        }
        match is_killed {
            true => cluster.kill(2),
            false => cluster.stop(2),
        }
        for (name, path) in &paths {
            wait_until("the VM is placed elsewhere", || {
                pinned.assert_open("although it has no HA");
                [1, 3].into_iter().any(|node| tap(&cluster, node, name).is_some())
            });
            assert!(!path.is_open(), "VM {name} sends beside its successor");
            assert!(
                cluster.vmm(2, name).is_some(),
                "only the kernel can have silenced it"
            );
        }
        match is_killed {
            true => cluster.launch(2),
            false => cluster.resume(2),
        }
        wait_until("the old processes end", || {
            pinned.assert_open("although it has no HA");
            paths.iter().all(|(name, _)| tap(&cluster, 2, name).is_none())
        });
        for (name, _) in &paths {
            assert!(cluster.vmm(2, name).is_none());
            cluster.run(1, &["vm", "kill", name]);
        }
    }

    // Without a majority the VM is cut off, but not ended.
    let path = Path::through_nat(&cluster, 2, "nat");
    let process = cluster.vmm(2, "nat");
    cluster.kill(1);
    cluster.kill(3);
    wait_until("the VM is cut off", || !path.is_open());
    wait_until("the status says why", || {
        entry(&cluster, 2, "vms", "nat")["cut_off"]
            .to_string()
            .contains("no lease for 10 s")
    });
    pinned.assert_open("although it has no HA");
    cluster.launch(1);
    cluster.launch(3);
    wait_until("the VM is connected again", || path.is_open());
    assert_eq!(cluster.vmm(2, "nat"), process);
    wait_until("the events have both", || {
        let events = cluster.run(2, &["events"]);
        events.contains("VM nat is cut off") && events.contains("VM nat is connected")
    });
}

fn leader(cluster: &Cluster) -> Option<usize> {
    let status = cluster.try_status(1)?;
    let mut nodes = status["nodes"].as_array()?.iter();
    let leader = nodes.find(|node| node["role"] == "leader" && node["alive"] == true)?;
    leader["name"].as_str()?.strip_prefix('n')?.parse().ok()
}

/// The time until the kernel cuts off the only VM of a node, in whole seconds.
fn time_left(cluster: &Cluster, node: usize) -> Duration {
    let listing = run(&format!(
        "ip netns exec {} nft --json list ruleset bridge",
        cluster.space(node)
    ));
    // A listing can fail while the node changes the rules.
    let listing: serde_json::Value = serde_json::from_str(&listing.unwrap_or_default()).unwrap_or_default();
    let mut entries = listing["nftables"].as_array().into_iter().flatten();
    let seconds = entries.find_map(|entry| entry["set"]["elem"][0]["elem"]["expires"].as_u64());
    Duration::from_secs(seconds.unwrap_or(0))
}

/// Kills the leader for the time of an election, or ends a node cleanly. Then starts it again, and waits for its lease.
fn disturb(cluster: &mut Cluster, round: usize) {
    let mut node = round % 3 + 1;
    if round.is_multiple_of(2) {
        wait_until("there is a leader", || {
            leader(cluster).map(|found| node = found).is_some()
        });
        cluster.kill(node);
        // On a slow machine the election may take longer, but the node has to return within the VM timeout.
        std::thread::sleep(ELECTION);
    } else {
        cluster.process(node).signal(unibody_harness::Signal::TERM);
        cluster.wait_end(node);
    }
    cluster.launch(node);
    // A node checks its networks only after it has renewed the timeouts.
    wait_until("the node is back", || {
        has_notice(cluster, node, "no default route")
    });
}

#[test]
fn the_loss_of_the_leader_and_restarts_cut_nobody_off() {
    let Some(net) = machines(OUTSIDE) else {
        return;
    };
    let mut cluster = Plan::on(net).start(3, 0);
    let seconds = std::env::var("UNIBODY_DRILL_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok());
    let timeout = seconds.is_none().then(|| slow_failover(&cluster));
    let paths = [1, 2, 3].map(|node| {
        define(&cluster, &format!("vm{node}"), IN_DEFAULT);
        Path::through_nat(&cluster, node, &format!("vm{node}"))
    });
    let processes = |cluster: &Cluster| [1, 2, 3].map(|node| cluster.vmm(node, &format!("vm{node}")));
    let before = processes(&cluster);
    let over = Instant::now() + Duration::from_secs(seconds.unwrap_or(0));
    let (mut rounds, mut checks) = (0, 0);
    std::thread::scope(|scope| {
        let faults = scope.spawn(|| {
            while rounds < 2 || Instant::now() < over {
                disturb(&mut cluster, rounds);
                rounds += 1;
                std::thread::sleep(Duration::from_secs(2));
            }
        });
        while !faults.is_finished() {
            paths
                .iter()
                .for_each(|path| path.assert_open("although its node has returned in time"));
            checks += 1;
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    if let Some(timeout) = timeout {
        let since = Instant::now();
        for node in 1..=3 {
            // Only a lease from after `since` can make this true.
            wait_until("the node renews the timeout", || {
                since.elapsed() + time_left(&cluster, node) > timeout + Duration::from_secs(1)
            });
        }
    }
    assert_eq!(processes(&cluster), before, "no VM was restarted");
    let events = cluster.run(1, &["events"]);
    assert!(!events.contains("is cut off"), "{events}");
    eprintln!("{rounds} nodes were restarted; each guest passed {checks} checks");
}
