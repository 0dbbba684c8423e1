//! Nodes with a storage network, and a browser that reaches only their addresses in another.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use unibody_harness::net::{Net, address, run};
use unibody_harness::{Cluster, Owned, Plan, each, program_path, stdout, words};

/// The machine of the browser.
const DESK: usize = 4;

fn web(machine: usize) -> String {
    format!("198.51.100.{machine}:8443")
}

fn plug_in(net: &Net, machine: usize) {
    let (space, middle) = (net.space(machine), net.space(0));
    for line in [
        format!("ip -n {space} link add name eth1 type veth peer name o{machine} netns {middle}"),
        format!("ip -n {middle} link set dev o{machine} master office up"),
        format!("ip -n {space} addr add 198.51.100.{machine}/24 dev eth1"),
        format!("ip -n {space} link set dev eth1 up"),
    ] {
        run(&line).unwrap();
    }
}

fn on(cluster: &Cluster, machine: usize, words: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command
        .args(["netns", "exec", &cluster.net().space(machine)])
        .args(words);
    command
}

/// Three nodes that get their second address in `node.json`. The last has no such interface when it starts.
fn start() -> Option<Cluster> {
    let net = Net::new(DESK)?;
    run(&format!(
        "ip -n {} link add name office up type bridge",
        net.space(0)
    ))
    .unwrap();
    run(&format!("ip -n {} link del eth0", net.space(DESK))).unwrap();
    [1, 2, DESK]
        .into_iter()
        .for_each(|machine| plug_in(&net, machine));
    let mut cluster = Plan::on(net).start(3, 3);
    for node in 1..=3 {
        cluster.kill(node);
        let path = format!("{}/node.json", cluster.home(node));
        let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        config["web"] = json!([web(node)]);
        fs::write(&path, config.to_string()).unwrap();
        cluster.restart(node);
    }
    let is_closed = |status: &Value| status["nodes"].to_string().contains("not served at 198.51.100.3");
    cluster.wait(
        1,
        "the missing address is reported, and all disks serve",
        |status| is_closed(status) && each(&status["disks"]).all(|disk| disk["state"] == "online"),
    );
    plug_in(cluster.net(), 3);
    cluster.wait(1, "all have their address", |status| {
        !is_closed(status)
            && each(&status["nodes"]).all(|node| node["web"].is_array() && node["alive"] == true)
    });
    Some(cluster)
}

fn check_that_only_users_are_served(cluster: &Cluster) {
    let (authority, token) = (cluster.str("authority.pem"), cluster.token(&["--for-api"]));
    fs::write(&authority, cluster.run(1, &["certificate", "authority"])).unwrap();
    // Browsers lack Ed25519, and so get the other certificate.
    let line = format!(
        "openssl s_client -connect {} -sigalgs ECDSA+SHA256:ECDSA+SHA384:RSA-PSS+SHA256 -verify_return_error -verify_ip 198.51.100.1 -CAfile {authority}",
        web(1)
    );
    assert!(stdout(on(cluster, DESK, &words(&line)).stdin(Stdio::null())).contains("Verification: OK"));
    fs::write(&authority, cluster.run(1, &["node", "certificate"])).unwrap();
    let ask = |machine, at: &str, path: &str, more: &[&str]| {
        let (url, header) = (
            format!("https://{at}{path}"),
            format!("authorization: Bearer {token}"),
        );
        let words = [
            "curl",
            "-sS",
            "--noproxy",
            "*",
            "--cacert",
            &authority,
            "-H",
            &header,
            &url,
        ];
        stdout(on(cluster, machine, &words).args(more))
    };
    let pressure = ["--json", r#"{"command":"pressure"}"#];
    let of_nodes = [
        ("/v1/usage", &["-H", "x-unibody-passed-on: 1"][..]),
        ("/v1/vms/a/arrival", &[]),
        ("/v1/nodes/n2/command", &pressure),
    ];
    for (path, more) in of_nodes {
        assert!(
            ask(DESK, &web(2), path, more).contains("only nodes ask this"),
            "{path}"
        );
        assert!(
            !ask(1, &format!("{}:7400", address(2)), path, more).contains("only nodes"),
            "{path}"
        );
    }
    let program = program_path();
    let at_desk = |words: &[&str]| {
        let mut command = on(cluster, DESK, &[program.to_str().unwrap()]);
        command.args(words).env("UNIBODY_TOKEN", &token);
        command
    };
    assert!(stdout(&mut at_desk(&["vm", "vmms", "--on", "n1", "--api", &web(3)])).contains("qemu"));
    let join = cluster
        .token(&[])
        .replace(&format!("{}:7400", address(1)), &web(1));
    let mut join = at_desk(&[
        "node",
        "join",
        &join,
        "--dir",
        &cluster.str("stranger"),
        "--name",
        "stranger",
    ]);
    let mut join = join.stderr(Stdio::piped()).spawn().unwrap();
    let (said, _join) = (join.stderr.take().unwrap(), Owned::new(join));
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(said));
    assert!(lines.any(|line| line.unwrap().contains("has not admitted this node")));
}

#[test]
fn the_page_works_from_a_network_that_has_only_addresses_for_users() {
    let Some(mut cluster) = start() else { return };
    let link = cluster.json(1, &["user", "create", "ada", "--role", "admin"])["link"].take();
    let link = link.as_str().unwrap();
    assert!(link.starts_with(&format!("https://{}/#/", web(1))), "{link}");
    check_that_only_users_are_served(&cluster);

    for node in 1..=3 {
        run(&format!(
            "ip -n {} link add name br0 up type bridge",
            cluster.space(node)
        ))
        .unwrap();
    }
    cluster.run(1, &words("network create lan --interface br0"));
    fs::write(cluster.str("disk.raw"), [7; 4096]).unwrap();
    cluster.run(
        1,
        &["image", "create", "base", "--from", &cluster.str("disk.raw")],
    );

    let mut browser = on(&cluster, DESK, &["node", "tests/office.mjs", link]);
    browser.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/web"));
    let mut browser = browser
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keys = browser.stdin.take().unwrap();
    let (_browser, mut lines) = Owned::new(browser).with_lines();
    assert!(lines.any(|line| line == "ready"));
    for (vm, ip) in [("web", "192.0.2.11/24"), ("web-copy", "192.0.2.20/24")] {
        let nic = cluster.json(1, &["vm", "show", vm])["spec"]["networks"][0].take();
        assert_eq!(
            [&nic["ip"][0], &nic["gateway"][0], &nic["dns"][1]],
            [ip, "192.0.2.1", "example.org"]
        );
    }
    cluster.kill(1);
    keys.write_all(b"\n").unwrap();
    drop(keys);
    assert!(lines.any(|line| line == "done"));
    assert!(cluster.run(2, &["network", "list"]).contains("from-the-desk"));
}
