//! What a stranger finds on the network and on the disks, and what a lost machine or a guest can still do.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::{Arc, Mutex};

use unibody_harness::net::{Net, address};
use unibody_harness::{Cluster, Owned, Plan, each, run, skip, stamps, tool, words};

use super::fake_guest::{FakeGuest, define, has_notice, inside, machines, must, passes, slow_failover, udp};
use super::load::Load;
use super::wait_until;

const MARKER: [u8; 8] = *b"a marker";

fn has(path: &str, word: &[u8]) -> bool {
    let word = std::str::from_utf8(word).unwrap();
    Command::new("grep")
        .args(["-qaF", word, path])
        .status()
        .unwrap()
        .success()
}

/// Whether the network has carried the marker to or from the first machine during `work`.
fn shows_marker(cluster: &Cluster, work: impl FnOnce()) -> bool {
    let file = cluster.str("capture");
    let line = format!(
        "netns exec {} tcpdump -i p1 -B 65536 -U -w -",
        cluster.net().space(0)
    );
    let _capture = Owned::new(
        Command::new("ip")
            .args(words(&line))
            .stdout(fs::File::create(&file).unwrap())
            .spawn()
            .unwrap(),
    );
    let sees = |word: &[u8]| {
        wait_until("the capture works", || {
            udp(&cluster.space(1), &address(1), 0)
                .send_to(word, (address(2), 9))
                .unwrap();
            has(&file, word)
        });
    };
    sees(b"the beginning");
    work();
    sees(b"the very end");
    has(&file, &MARKER)
}

fn unprotected(cluster: &Cluster) -> String {
    cluster.status(1)["unprotected"].to_string()
}

#[test]
fn a_marker_is_neither_on_the_network_nor_on_an_encrypted_disk() {
    let Some(net) = tool("tcpdump", "tcpdump")
        .map_err(skip)
        .ok()
        .and_then(|_| Net::new(2))
    else {
        return;
    };
    let mut cluster = Plan {
        disk: "256M",
        ..Plan::on(net)
    }
    .start(2, 1);
    let (disk, seed) = (
        cluster.str("encrypted.img"),
        u64::from_le_bytes(MARKER).to_string(),
    );
    cluster.run(
        2,
        &[
            "disk",
            "add",
            &disk,
            "--format-first",
            "--encrypt",
            "--size",
            "256M",
        ],
    );
    cluster.run(1, &words("volume create v --size 16M --copies 2"));
    cluster.wait_until_healthy();
    assert!(!shows_marker(&cluster, || stamps(
        &cluster.attach(1, "v"),
        "--fill",
        &seed,
        "4M"
    )));
    assert!(has(&cluster.disk(1), &MARKER) && !has(&disk, &MARKER));
    assert!(unprotected(&cluster).contains("1 of 2 disks"));
    cluster.run(1, &["cluster", "rotate"]);
    cluster.run(1, &words("volume limit v --iops 500 --bandwidth 20M"));
    cluster.refuses(1, &words("volume limit v --iops 5"), "at least 100");

    (1..=2).for_each(|node| cluster.kill(node));
    (1..=2).for_each(|node| cluster.launch(node));
    cluster.wait_until_healthy();
    cluster.run(1, &["disk", "fail", &cluster.disk(1)]);
    stamps(&cluster.attach(1, "v"), "--verify-only", &seed, "4M");
    assert!(
        cluster
            .run(1, &["volume", "list"])
            .contains("v: at most 500 requests and 20")
    );
}

#[test]
fn a_rotation_under_load_locks_out_a_lost_machine_and_lets_an_absent_one_return() {
    let Some(net) = Net::new(5) else { return };
    // The fourth joins late, so that it has no vote. Of nodes that join together any may get one.
    let mut cluster = Plan::on(net).start(3, 2);
    cluster.join(4, false);
    cluster.run(1, &words("volume create v --size 256M --copies 2"));
    cluster.wait_until_healthy();
    let tokens = [
        cluster.token(&["--for-api"]),
        cluster.run(1, &words("token create ci --role admin")),
    ];
    let join = cluster.token(&[]);
    cluster.attach(1, "v");
    wait_until("n4 is a learner", || {
        super::fake_guest::entry(&cluster, 1, "nodes", "n4")["role"] == "learner"
    });
    (3..=4).for_each(|node| cluster.kill(node));
    let shared = Arc::new(Mutex::new(cluster));
    let load = Load::start(&shared);
    load.answers(1000);
    {
        let mut cluster = shared.lock().unwrap();
        cluster.refuses(1, &words("node remove n4 --lock-out"), "no answer from n3");
        assert!(unprotected(&cluster).contains("(n4)"));
        assert!(
            cluster
                .run(1, &words("cluster rotate --force"))
                .contains("tokens again: ci")
        );
        assert!(!unprotected(&cluster).contains("(n4)"));
        for (token, scheme) in tokens
            .iter()
            .flat_map(|token| [(token, "http"), (token, "https")])
        {
            let api = format!("--api={scheme}://{}", cluster.address(1));
            assert!(
                run(cluster.command(1, &["status", &api]).env("UNIBODY_TOKEN", token))
                    .unwrap_err()
                    .to_string()
                    .contains("wrong")
            );
        }
        cluster.refuses(
            5,
            &["node", "join", &join, "--name=n5", "--dir", &cluster.home(5)],
            "rotation",
        );
        (3..=4).for_each(|node| cluster.launch(node));
        wait_until("n4 is refused", || {
            cluster.log(4).contains("accepts neither the key nor the secret")
        });
        let token = |node| {
            cluster.run(
                node,
                &["node", "token", "--for-api", "--dir", &cluster.home(node)],
            )
        };
        wait_until("n3 has the new secret", || token(3) == token(1));
        assert_eq!(token(4).trim(), tokens[0]);
        cluster.kill(4);
        cluster.join(5, false);
    }
    load.answers(1000);
    load.end();
    super::end(shared);
}

#[test]
fn a_lost_machine_is_locked_out_before_it_is_drained() {
    let Some(mut cluster) = super::begin(3, 2) else {
        return;
    };
    let (lock_out, old) = (words("node remove n2 --lock-out"), cluster.token(&["--for-api"]));
    cluster.refuses(1, &lock_out, "still answers");
    cluster.kill(2);
    let said: serde_json::Value =
        serde_json::from_str(&cluster.run_after(1, &lock_out, "still answers")).unwrap();
    assert_eq!(said["removed"], false);
    cluster.launch(2);
    wait_until("n2 is refused", || {
        cluster.log(2).contains("accepts neither the key nor the secret")
    });
    assert_ne!(cluster.token(&["--for-api"]), old);
    assert!(cluster.run(1, &["status"]).contains("n2 is locked out"));
    assert_eq!(
        cluster
            .run(2, &["node", "token", "--for-api", "--dir", &cluster.home(2)])
            .trim(),
        old
    );
}

/// A `PATH` by which nodes get WireGuard from a program, since the kernel may have none.
fn path_with_wireguard(cluster: &Cluster) -> &'static str {
    let (dir, path) = (cluster.str("bin"), std::env::var("PATH").unwrap());
    let ip = format!(
        "ip=$(PATH='{path}' command -v ip)\n[ $1 = -batch ] || exec $ip \"$@\"\ninput=$(cat)\n\
        case $input in *'type wireguard') set -- $input; exec wireguard-go $4;; esac\necho \"$input\" | $ip \"$@\""
    );
    fs::create_dir(&dir).unwrap();
    for (name, text) in [("ip", &*ip), ("modprobe", "")] {
        fs::write(format!("{dir}/{name}"), format!("#!/bin/sh\n{text}\n")).unwrap();
        fs::set_permissions(format!("{dir}/{name}"), fs::Permissions::from_mode(0o755)).unwrap();
    }
    format!("{dir}:{path}").leak()
}

/// The guests have got their MTU before the encryption.
fn tcp_fits_the_tunnel(a: &FakeGuest, b: &FakeGuest) {
    assert_eq!(a.offer[2], unibody_state::NAT_MTU.to_string());
    let server = inside(&b.space, || TcpListener::bind((&*b.address, 0)).unwrap());
    let _client = inside(&a.space, || {
        TcpStream::connect(server.local_addr().unwrap()).unwrap()
    });
    // 1390 bytes, less the headers of IP and of TCP with timestamps.
    let sockets = must(&a.space, "ss --tcp --info");
    assert!(sockets.contains(" mss:1338 "), "{sockets}");
}

fn another_port_has_a_tunnel_too(cluster: &Cluster) {
    cluster.run(
        1,
        &words("network create other --subnet 192.168.78.0/24 --port 7401"),
    );
    let [d, e] = [(1, "d"), (2, "e")].map(|(node, name)| {
        define(cluster, name, "networks = [{ network = 'other' }]");
        FakeGuest::start(cluster, node, name, None)
    });
    assert!(!shows_marker(cluster, || {
        wait_until("the guests meet", || passes(&d.udp(0), &e.udp(0)));
        d.udp(0).send_to(&MARKER, (&*e.address, 9)).unwrap();
    }));
}

#[test]
fn a_plain_disk_that_was_removed_does_not_return_among_encrypted_ones() {
    let cluster = Plan::with(&[]).start(1, 1);
    let (old, new) = (cluster.disk(1), cluster.str("new"));
    cluster.run(1, &words("volume create v --size 64M --copies 1"));
    cluster.run(1, &words("bench v --fill --size 4M"));
    cluster.run(1, &["disk", "format", &new, "--size=1G", "--encrypt"]);
    cluster.run(1, &["disk", "add", &new]);
    cluster.run(1, &["disk", "remove", &old]);
    cluster.wait(1, "the disk has left", |status| {
        each(&status["disks"]).count() == 1
    });
    cluster.refuses(1, &["disk", "add", &old], "unlike other disks");
}

mod slow {
    use super::*;

    #[test]
    fn guests_keep_to_their_addresses_and_their_tunnels_become_encrypted() {
        let is_in_kernel = run(Command::new("modprobe").arg("wireguard")).is_ok();
        let mut tools = tool("tcpdump", "tcpdump").and(tool("wg", "wireguard-tools"));
        if !is_in_kernel {
            tools = tools.and(tool("wireguard-go", "wireguard-go"));
        }
        let Some(net) = tools.map_err(skip).ok().and_then(|_| machines(2)) else {
            return;
        };
        let mut cluster = Plan::on(net).start(2, 0);
        slow_failover(&cluster);
        cluster.run(1, &words("network create lab --subnet 192.168.77.0/24"));
        cluster.allow_plain_tunnel("lab");
        let [a, b] = [(1, "a"), (2, "b")].map(|(node, name)| {
            define(&cluster, name, "networks = [{ network = 'lab' }]");
            FakeGuest::start(&cluster, node, name, None)
        });
        let talk = || {
            wait_until("the guests meet", || passes(&a.udp(0), &b.udp(0)));
            a.udp(0).send_to(&MARKER, (&*b.address, 9)).unwrap();
        };
        talk();
        assert!(is_in_kernel || shows_marker(&cluster, talk) && unprotected(&cluster).contains("tunnels"));

        must(&a.space, "ip address add 192.168.77.200/32 dev eth0");
        let poses = || passes(&udp(&a.space, "192.168.77.200", 0), &b.udp(0));
        assert!(!poses());
        // The emulated machine is too slow for a move.
        if !is_in_kernel {
            define(&cluster, "c", "networks = [{ network = 'lab' }]");
            cluster.start_vm(1, "c").unwrap();
            cluster.move_vm("c", 2);
            let chain = format!(
                "chain {}",
                super::super::fake_guest::tap(&cluster, 2, "c").unwrap()
            );
            assert!(
                must(&cluster.space(2), "nft list ruleset").contains(&chain),
                "a move should keep the binding"
            );
        }
        cluster.run(1, &words("network set lab --strict off"));
        wait_until("a guest may route", poses);
        assert!(unprotected(&cluster).contains("each other in lab"));

        if !is_in_kernel {
            cluster.environment.push(("PATH", path_with_wireguard(&cluster)));
        }
        for node in 1..=2 {
            cluster.kill(node);
            cluster.restart(node);
        }
        let keys = || {
            [1, 2].map(|node| {
                let devices = must(&cluster.space(node), "ls /sys/class/net");
                let device = devices.lines().find(|name| name.starts_with("ubrw"))?;
                Some(must(&cluster.space(node), &format!("wg show {device} peers")))
                    .filter(|key| !key.is_empty())
            })
        };
        wait_until("both machines have keys", || keys().iter().all(Option::is_some));
        assert!(!shows_marker(&cluster, talk) && !unprotected(&cluster).contains("tunnels"));
        let before = keys();
        cluster.run(1, &["cluster", "rotate"]);
        wait_until("the keys are new", || {
            keys().iter().all(|key| !before.contains(key))
        });
        assert!(!shows_marker(&cluster, talk));
        if !is_in_kernel {
            tcp_fits_the_tunnel(&a, &b);
            another_port_has_a_tunnel_too(&cluster);
        }
        assert!(!has_notice(&cluster, 1, "failed"));
        (1..=2).for_each(|node| cluster.kill(node));
        assert!(!shows_marker(&cluster, talk), "the tunnel should need no node");
        let devices = must(&cluster.space(1), "ls /sys/class/net");
        for device in devices.lines().filter(|name| name.starts_with("ubrw")) {
            must(&cluster.space(1), &format!("ip link set dev {device} down"));
        }
        must(
            &cluster.space(1),
            &format!("ip route add default via {}", address(2)),
        );
        assert!(
            !shows_marker(&cluster, || drop(a.udp(0).send_to(&MARKER, (&*b.address, 9)))),
            "it should take no other route"
        );
    }
}
