//! What each release has stored opens whole: its cluster, its standalone node, its backups and its ledgers.
//!
//! `make-fixture.sh` has made each fixture with the program of its release. Never change one.

use std::fs;
use std::process::Command;

use rustix::thread::UnshareFlags;
use serde_json::Value;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Node, Plan, bench, each, skip, stdout, wait, words};
use unibody_state::FORMAT;

const ALL: [usize; 3] = [1, 2, 3];

/// Where the nodes of a fixture had their files.
const DIR: &str = "/run/unibody-fixture";

/// What has happened to the machines since the nodes were killed.
#[derive(PartialEq)]
enum Machines {
    KeptRunning,
    Rebooted,
}

/// Unpacks a fixture onto three machines with the addresses and paths that it knows.
fn unpack(release: &str, machines: Machines) -> Option<Cluster> {
    // SAFETY: this gives the thread its own mounts, and leaves its descriptors alone.
    if unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }.is_err() {
        skip("it needs root");
        return None;
    }
    stdout(Command::new("mount").args(["--make-rprivate", "/"]));
    let cluster = Plan::on(Net::new(3)?).stopped(3);
    let fixture = format!(
        "{}/tests/cluster/upgrade/{release}.tar.xz",
        env!("CARGO_MANIFEST_DIR")
    );
    stdout(Command::new("tar").args(["-xf", &fixture, "-C", &cluster.str("")]));
    stdout(Command::new("mount").args(["--mkdir", "--bind", &cluster.str(""), DIR]));
    let boot = cluster.str("boot_id");
    if machines == Machines::Rebooted {
        fs::write(&boot, "11111111-2222-4333-8444-555555555555\n").unwrap();
    }
    stdout(Command::new("mount").args(["--bind", &boot, "/proc/sys/kernel/random/boot_id"]));
    Some(cluster)
}

fn verify(socket: &str, seed: &str, size: &str) {
    bench(
        socket,
        &format!("--verify-only --seed {seed} --bs 4K --size {size}"),
    );
}

/// Reads all that the fixture's list of contents names.
fn check_contents(cluster: &Cluster) {
    let repository = format!(
        "--repository {} --password-file {}",
        cluster.str("repository"),
        cluster.str("password")
    );
    for line in fs::read_to_string(cluster.str("contents")).unwrap().lines() {
        let [kind, name, seed, size] = words(line)[..] else {
            panic!("{line}")
        };
        let copy = format!("{kind}-{name}");
        match kind {
            "volume" => {
                verify(&cluster.attach(1, name), seed, size);
                continue;
            }
            "snapshot" => cluster.run(
                1,
                &words(&format!("volume clone {name} {copy} --snapshot before")),
            ),
            "backup" => cluster.run(
                1,
                &words(&format!(
                    "backup restore {name} --only {name} --name {copy} --copies 1 {repository}"
                )),
            ),
            "standby" => {
                let snapshots = cluster.json(1, &["snapshot", "list", name, "--is-volume"]);
                let point = each(&snapshots["snapshots"]).last().unwrap()["name"]
                    .as_str()
                    .unwrap();
                cluster.run(1, &["volume", "clone", name, &copy, "--snapshot", point])
            }
            _ => panic!("{line}"),
        };
        verify(&cluster.attach(1, &copy), seed, size);
    }
}

/// Starts these nodes, and waits until each has the newest format and the entry that n3 has missed.
fn open(cluster: &mut Cluster, nodes: &[usize]) {
    cluster.come_back(nodes);
    for &node in nodes {
        cluster.wait(node, "the state is whole", |status| {
            let has = |kind: &str, name: &str| each(&status[kind]).any(|one| one["name"] == name);
            status["format"] == FORMAT && has("volumes", "late") && has("vms", "web")
        });
    }
    cluster.wait(1, "the disks are open", |status| {
        each(&status["disks"])
            .filter(|disk| disk["state"] == "online")
            .count()
            >= nodes.len()
    });
}

fn check_standalone_node() {
    let flags = format!("--state {DIR}/alone/state --disk {DIR}/alone/a.img --disk {DIR}/alone/b.img");
    let node = Node::start(&words(&flags));
    node.wait_until_healthy();
    verify(&format!("{DIR}/v.sock"), "1", "16K");
}

fn with_all_nodes(release: &str) {
    let Some(mut cluster) = unpack(release, Machines::Rebooted) else {
        return;
    };
    check_standalone_node();
    open(&mut cluster, &ALL);
    cluster.wait_whole(1);
    check_contents(&cluster);
    if each(&cluster.status(1)["vms"]).any(|vm| vm["name"] == "firmware") {
        cluster.run(1, &words("vm start firmware"));
        cluster.run(1, &words("vm kill firmware"));
    }
    cluster.end();
}

/// After a reboot of all machines, volumes would wait for the missing node, since it alone might have their last writes.
fn without_a_node(release: &str) {
    let Some(mut cluster) = unpack(release, Machines::KeptRunning) else {
        return;
    };
    cluster.launch(1);
    cluster.launch(2);
    // The last release has a format in which nodes serve, and keeps it until the lost node is removed.
    if !release.contains("0.5.0") {
        let disks =
            |cluster: &Cluster| [1, 2].map(|node| blake3::hash(&fs::read(cluster.disk(node)).unwrap()));
        let before = disks(&cluster);
        wait("the node says whom it waits for", || {
            let log = cluster.log(1);
            log.lines()
                .any(|line| line.contains("--upgrade-without n3") && !line.contains("n2"))
                .then_some(())
        });
        assert_eq!(disks(&cluster), before, "a node that waits has changed its disk");
        cluster.kill(2);
        cluster.environment.push(("UNIBODY_UPGRADE_WITHOUT", " n3,"));
        cluster.launch(2);
    }
    wait("the two nodes have all volumes", || {
        let status = cluster.try_status(1)?;
        let is_served = |volume: &Value| matches!(volume["owner"].as_str(), Some("n1" | "n2"));
        each(&status["volumes"]).all(is_served).then_some(())
    });
    check_contents(&cluster);
    open(&mut cluster, &[3]);
    cluster.wait_whole(1);
}

fn rescued(release: &str) {
    let Some(mut cluster) = unpack(release, Machines::Rebooted) else {
        return;
    };
    cluster.lose(&ALL);
    let (key, encrypted) = (cluster.str("key"), format!("{DIR}/e2.img,class=secret"));
    cluster.rescue(&[
        (1, &["--key", &key, "--yes"]),
        (2, &["--key", &key, "--disk", &encrypted]),
        (3, &["--key", &key]),
    ]);
    cluster.come_back(&ALL);
    check_contents(&cluster);
}

macro_rules! fixtures {
    ($($module:ident = $release:literal: $($test:ident),+;)+) => {$(
        mod $module {$(
            #[test]
            fn $test() {
                super::$test($release);
            }
        )+}
    )+};
}

fixtures! {
    release_1 = "0.1.0": with_all_nodes, without_a_node;
    release_1_raised_by_5 = "0.1.0-raised-by-0.5.0": with_all_nodes, without_a_node;
    release_2 = "0.2.0": with_all_nodes, without_a_node;
    release_3 = "0.3.0": with_all_nodes, without_a_node;
    release_4 = "0.4.0": with_all_nodes, without_a_node, rescued;
    release_5 = "0.5.0": with_all_nodes, without_a_node, rescued;
}
