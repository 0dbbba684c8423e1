//! Debian's guest agent in a bridged network: its addresses, and freezes that succeed, are turned off, fail or hang.

use unibody_harness::guest::debian::{Debian, Kind};
use unibody_harness::net::{Net, run};
use unibody_harness::{Cluster, Plan, wait, words};

use super::debian;
use crate::cluster::fake_guest::wait_for_networks;

/// The agent's hook logs each call. The files `fail` and `hang` decide how a freeze goes.
const HOOK: &str = "printf '%s\\n' '#!/bin/sh' 'echo $1 >>/run/calls' '[ $1 = thaw ] && exit' \
    'while [ -e /run/hang ]; do sleep 1; done' '[ ! -e /run/fail ]' >hook; chmod +x hook; : >calls";
const AGENT: &str = "--fsfreeze-hook=/run/hook --pidfile /run/agent.pid";
const NOT_FROZEN: &str = "only crash-consistent, because its file systems were not frozen: the agent";
const MAY_BE_FROZEN: &str = "the file systems of VM db may be frozen";

/// The guest runs on the second node.
fn start(debian: &Debian, net: Net) -> Cluster {
    let flags = ["--memory=1G", "--faults"].map(String::from).into();
    let cluster = Plan {
        disk: "3G",
        flags,
        ..Plan::on(net)
    }
    .start(2, 2);
    for node in [1, 2] {
        run(&format!(
            "ip -n {} link add name br0 up type bridge",
            cluster.space(node)
        ))
        .unwrap();
    }
    wait_for_networks(&cluster);
    cluster.run(1, &words("network create lan --interface br0"));
    cluster.share_repository(&cluster);
    cluster.shell("printf 'name: db\nmemory: 384\nscsi0: a\nnet0: e1000e,bridge=lan' >1.conf");
    let disk = format!("--map-disk=scsi0={}", debian.image().display());
    cluster.run(
        1,
        &["vm", "import", &cluster.str("1.conf"), &disk, "--map-network=lan"],
    );
    cluster.start_vm(2, "db").unwrap();
    cluster.wait_for_boot(2, "db");
    cluster.in_guest("db", HOOK);
    cluster.in_guest(
        "db",
        &format!("ip address add 192.0.2.7/24 dev eth0; start_agent {AGENT}"),
    );
    cluster
}

/// The calls of the hook since the last question. It returns only when the guest can write.
fn calls(cluster: &Cluster) -> String {
    cluster.in_guest("db", "date >/boot/now && sync && echo $(cat calls) && : >calls")
}

fn wait_for_event(cluster: &Cluster, why: &str) {
    let text = format!("{NOT_FROZEN} {why}");
    wait(&text, || {
        cluster.run(1, &["events"]).contains(&text).then_some(())
    });
}

fn wait_for_warning(cluster: &Cluster, is_wanted: bool) {
    cluster.wait(1, &format!("the warning shows: {is_wanted}"), |status| {
        status.to_string().contains(MAY_BE_FROZEN) == is_wanted
    });
}

#[test]
fn the_agent_shows_addresses_freezes_for_backups_and_never_leaves_its_guest_frozen() {
    let Some((debian, net)) = debian(Kind::Foreign).zip(Net::new(2)) else {
        return;
    };
    let cluster = start(&debian, net);
    let run = |line: &str| cluster.run(1, &words(line));
    cluster.wait(1, "the agent reports", |status| {
        status["vms"][0]["nics"][0]["reported"][0] == "192.0.2.7"
    });
    for line in ["vm list", "vm status db"] {
        assert!(run(line).contains("192.0.2.7"), "{line}");
    }

    run("backup create db");
    assert_eq!(calls(&cluster), "freeze thaw");
    run("vm set db --freeze off");
    run("snapshot create db off");
    assert_eq!(calls(&cluster), "");
    run("vm set db --freeze on");
    assert!(!run("events").contains(NOT_FROZEN));

    cluster.in_guest("db", ": >fail");
    run("snapshot create db refused");
    cluster.in_guest("db", "rm fail");
    assert_eq!(calls(&cluster), "freeze thaw");
    wait_for_event(&cluster, "says");

    // The guest freezes after the node has given up.
    cluster.in_guest("db", ": >hang");
    run("snapshot create db late");
    wait_for_event(&cluster, "does not answer");
    wait_for_warning(&cluster, true);
    cluster.in_guest("db", "rm hang");
    wait_for_warning(&cluster, false);
    assert_eq!(calls(&cluster), "freeze thaw");

    // The agent dies while its guest is frozen.
    let point = cluster.stop_at(2, "cut");
    let mut taking = cluster.begin(1, &words("snapshot create db orphaned"));
    point.wait();
    cluster.in_guest("db", "ls qga.state.isfrozen && kill -KILL $(cat agent.pid)");
    drop(point);
    assert!(taking.wait().unwrap().success());
    wait_for_warning(&cluster, true);
    cluster.refuses(1, &words("vm migrate db --to n1"), "frozen");
    cluster.in_guest("db", &format!("start_agent {AGENT}"));
    wait_for_warning(&cluster, false);
    assert_eq!(calls(&cluster), "freeze thaw");
    cluster.move_vm("db", 1);
}
