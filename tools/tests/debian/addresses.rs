//! A cloud image gets static addresses in a strict bridged network without a DHCP server.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use unibody_harness::guest::debian::Kind;
use unibody_harness::net::{Net, run};
use unibody_harness::{Cluster, Plan, program_path, words};

use crate::debian::{SSH_OPTIONS, debian, retry};

/// The router of the guest's network. It also has the addresses of a user beyond it.
const ROUTER: usize = 2;

/// Runs a shell command on the router, as soon as it succeeds.
fn from_router(cluster: &Cluster, line: &str) -> String {
    retry(|| {
        let mut shell = Command::new("ip");
        shell.args(["netns", "exec", &cluster.net().space(ROUTER), "sh", "-c", line]);
        shell
            .env("UNIBODY", program_path())
            .env("UNIBODY_API", cluster.address(1));
        let output = shell
            .env("UNIBODY_TOKEN", cluster.token(&["--for-api"]))
            .current_dir(cluster.str(""))
            .output()?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    })
}

#[test]
fn a_guest_answers_at_its_static_addresses_and_follows_their_changes() {
    let (Some(debian), Some(net)) = (debian(Kind::Cloud), Net::new(ROUTER)) else {
        return;
    };
    let (node, router) = (net.space(1), net.space(ROUTER));
    for line in [
        format!("{node} link add name eth1 up type veth peer name eth1 netns {router}"),
        format!("{router} link set dev eth1 up"),
        format!("{router} addr add 192.0.2.1/24 dev eth1"),
        format!("{router} addr add 2001:db8::1/64 dev eth1 nodad"),
        format!("{router} addr add 203.0.113.9/32 dev lo"),
        format!("{router} addr add 2001:db8:9::9/128 dev lo"),
    ] {
        run(&format!("ip -n {line}")).unwrap();
    }
    let cluster = Plan {
        disk: "4G",
        ..Plan::on(net)
    }
    .start(1, 1);
    cluster.shell("mkdir .ssh; ssh-keygen -t ed25519 -N '' -f .ssh/id_ed25519");
    cluster.run(1, &words("network create lan --interface eth1"));
    cluster.run(1, &words("network set lan --strict on"));
    let create = format!(
        "vm create web1 --image {} --copies 1 --memory 512M --accelerator tcg --ssh-key {} --network lan \
         --ip 192.0.2.10/24 --ip 2001:db8::10/64 --gateway 192.0.2.1,2001:db8::1 --dns 192.0.2.53,example.org",
        debian.image().display(),
        cluster.str(".ssh/id_ed25519.pub")
    );
    cluster.run(1, &words(&create));
    // The alias makes ssh refuse a guest that has new host keys.
    let ssh = |from: &str, to: &str, command: &str| {
        from_router(
            &cluster,
            &format!("ssh {SSH_OPTIONS} -o HostKeyAlias=web1 -b {from} vm@{to} '{command}'"),
        )
    };
    let link = ssh("203.0.113.9", "192.0.2.10", "cat /run/systemd/netif/links/2");
    assert!(
        link.contains("\nDNS=192.0.2.53") && link.contains("\nDOMAINS=example.org"),
        "{link}"
    );
    assert_eq!(ssh("2001:db8:9::9", "2001:db8::10", "hostname"), "web1\n");
    let spoof = "sudo ip addr add 192.0.2.99/32 dev eth0; ping -c 1 -W 2 -I 192.0.2.99 192.0.2.1; sync";
    assert!(ssh("192.0.2.1", "192.0.2.10", spoof).contains(" 0 received"));

    cluster.refuses(
        1,
        &words("vm clone web1 w{1..2} --ip 192.0.2.9/24"),
        "web1 already has the address 192.0.2.10",
    );
    cluster.run(1, &words("vm clone web1 w{1..2} --ip 192.0.2.20/24"));
    let second = cluster.json(1, &words("vm show w2"))["spec"]["networks"][0].take();
    assert_eq!(
        [&second["ip"][0], &second["gateway"][0]],
        ["192.0.2.21/24", "192.0.2.1"]
    );
    cluster.refuses(1, &words("vm set web1 --ip 192.0.2.21/24"), "w2 already has");
    cluster.run(1, &words("vm set web1 --ip 192.0.2.11/24"));
    let take_old = words("vm set w1 --ip 192.0.2.10/24");
    cluster.refuses(1, &take_old, "vm reboot web1");
    assert_eq!(
        ssh("203.0.113.9", "192.0.2.10", "sync; hostname -I"),
        "192.0.2.10 192.0.2.99 2001:db8::10 \n"
    );
    cluster.run(1, &words("vm reboot web1 --timeout 0"));
    cluster.run(1, &take_old);
    assert_eq!(
        ssh("203.0.113.9", "192.0.2.11", "sync; hostname -I"),
        "192.0.2.11 2001:db8::10 \n"
    );
    let direct = format!("\"$UNIBODY\" vm ssh web1 -- {SSH_OPTIONS} hostname");
    assert_eq!(from_router(&cluster, &direct), "web1\n");

    let mac = cluster.json(1, &words("vm status web1"))["nics"][0]["mac"].take();
    let file = cluster.str("network.yaml");
    let text = format!(
        "version: 2\nethernets:\n  lan:\n    match: {{macaddress: {mac}}}\n    set-name: lan\n    addresses: [192.0.2.12/24]\n"
    );
    fs::write(&file, text).unwrap();
    cluster.run(1, &["vm", "set", "web1", "--network-config", &file]);
    cluster.run(1, &words("vm reboot web1 --timeout 0"));
    assert_eq!(ssh("192.0.2.1", "192.0.2.12", "hostname -I"), "192.0.2.12 \n");
}
