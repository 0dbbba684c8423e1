//! The wizard `unibody setup`, with its answers in a pipe. The tests in `tools/tests/debian` join nodes with it.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;

use rustix::pty::{OpenptFlags, openpt, unlockpt};
use unibody_harness::{free_address, stdout};

use super::common::{Node, Place, bench, fails, output, program, runs, serve};

/// Runs the wizard. Returns its JSON and its questions.
fn setup(place: &Place, answers: &str) -> (serde_json::Value, String) {
    setup_with(place, &[], answers)
}

fn setup_with(place: &Place, flags: &[&str], answers: &str) -> (serde_json::Value, String) {
    let mut command = program();
    command
        .args(["setup", "--json", "--dir", &place.str("node")])
        .args(flags);
    let (input, mut keys) = std::io::pipe().unwrap();
    keys.write_all(answers.as_bytes()).unwrap();
    drop(keys);
    let output = command.stdin(input).output().unwrap();
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.success(), result["error"].is_null());
    (result, String::from_utf8(output.stderr).unwrap())
}

fn empty_disk(place: &Place, name: &str) -> String {
    File::create(place.path(name))
        .unwrap()
        .set_len(128 << 20)
        .unwrap();
    place.str(name)
}

fn is_formatted(disk: &str) -> bool {
    output(&["disk", "verify", disk]).status.success()
}

#[test]
fn the_wizard_repeats_questions_and_formats_only_what_it_may_erase() {
    let place = Place::new();
    let [erased, skipped] = ["a", "b"].map(|name| empty_disk(&place, name));
    let (kept, missing, address) = (place.disk("c", "128M"), place.str("d"), free_address());
    let answers = format!(
        "no token\n\nno name\nn1\n0.0.0.0\n{address}\n{missing}\n{erased}\nerase\n{erased}\n{skipped}\nyes\n\n{kept}\nkeep\n\nyes\n"
    );
    let (result, asked) = setup(&place, &answers);
    assert_eq!(result["node"], "n1", "{asked}");
    assert_eq!(
        result["join"]
            .as_str()
            .unwrap()
            .parse::<unibody_control::trust::JoinToken>()
            .unwrap()
            .seeds,
        [address]
    );
    assert!(is_formatted(&erased) && !is_formatted(&skipped));
    let config = fs::read_to_string(place.path("node/node.json")).unwrap();
    assert!(
        config.contains(&erased) && config.contains(&kept) && !config.contains(&skipped),
        "{config}"
    );
    assert!(setup(&place, &answers).1.contains("has a node already"));
}

#[test]
fn a_person_is_asked_for_the_address_of_the_page_and_the_cluster_needs_no_rotation() {
    let (place, address, web) = (Place::new(), free_address(), free_address());
    let (dir, terminal) = (
        place.str("node"),
        openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap(),
    );
    unlockpt(&terminal).unwrap();
    let input = rustix::pty::ioctl_tiocgptpeer(&terminal, OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    let answers = format!("\nn1\n{address}\n{address}\n192.0.2.1\n{web}\n\nyes\n\x04");
    rustix::io::write(&terminal, answers.as_bytes()).unwrap();
    let ended = program()
        .args(["setup", "--dir", &dir])
        .stdin(input)
        .output()
        .unwrap();
    let said = String::from_utf8([ended.stderr, ended.stdout].concat()).unwrap();
    for text in [
        "of the node already",
        "not an address of this machine",
        &format!("is at https://{web}/"),
    ] {
        assert!(said.contains(text), "{said}");
    }
    let _node = unibody_harness::Owned::ready(program().args(["node", "run", "--dir", &dir]));
    let token = runs(&["node", "token", "--for-api", "--dir", &dir]);
    let status = stdout(
        program()
            .args(["status", "--api", &web])
            .env("UNIBODY_TOKEN", token.trim()),
    );
    assert!(
        status.contains(&web) && !status.contains("cluster rotate"),
        "{status}"
    );
    let plain = ureq::get(format!("http://{address}/v1/status"))
        .config()
        .proxy(None)
        .build();
    let refusal = plain
        .header("authorization", format!("Bearer {}", token.trim()))
        .call();
    assert!(
        matches!(refusal, Err(ureq::Error::StatusCode(403))),
        "{refusal:?}"
    );
}

#[test]
fn the_wizard_leads_to_a_rescue() {
    let place = Place::new();
    let (disk, key) = (place.disk("a", "64M"), place.str("key"));
    fs::write(
        &key,
        serve(&place, &[&disk], &[]).run(&["cluster", "recovery-key"]),
    )
    .unwrap();
    // The rescue refuses this directory, whatever disks the machine has.
    let _node = Node::start(&["--state", &place.str("node"), "--disk", &place.disk("b", "64M")]);
    let (result, asked) = setup(
        &place,
        &format!("rescue\n{}\n{key}\n", place.str("state/state.json")),
    );
    assert!(
        asked.contains("this is no recovery key") && result.to_string().contains("the node still runs here"),
        "{result}: {asked}"
    );
}

#[test]
fn the_wizard_encrypts_its_disks_together_and_hands_out_their_key() {
    let place = Place::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| empty_disk(&place, name));
    let answers = format!(
        "\nn1\n{}\n{a}\nerase\n{b}\nencrypt\n{c}\nerase\n\nyes\n",
        free_address()
    );
    let (result, asked) = setup(&place, &answers);
    assert!(
        result["node"] == "n1" && asked.contains(&format!("disk format {a} {b} {c} --encrypt\n")),
        "{asked}"
    );
    for disk in [a, b, c] {
        assert!(fails(&["disk", "verify", &disk]).contains("only a node has its key"));
    }
    let key = result["recovery_key"].as_str().unwrap();
    assert!(asked.contains(key) && key.parse::<unibody_control::ledger::RecoveryKey>().is_ok());
}

#[test]
fn the_wizard_changes_nothing_without_consent_and_never_erases_a_file_system() {
    let place = Place::new();
    let disk = empty_disk(&place, "a");
    let answers = format!("\nn1\n{}\n{disk}\nerase\n", free_address());
    for end in ["", "\n", "\n\n", "\nno\n"] {
        let (_, asked) = setup(&place, &format!("{answers}{end}"));
        assert!(
            asked.contains("nothing was changed") && !is_formatted(&disk),
            "{asked}"
        );
    }
    stdout(Command::new("/sbin/mkfs.ext4").args(["-q", &disk]));
    let before = fs::read(&disk).unwrap();
    let (_, asked) = setup(&place, &format!("{answers}\nyes\n"));
    assert!(asked.contains("was not formatted"), "{asked}");
    assert!(fs::read(&disk).unwrap() == before && !place.path("node").exists());
}

#[test]
fn the_wizard_sets_up_a_witness_only_with_a_token() {
    let (cluster, place) = (unibody_harness::Plan::with(&[]).start(2, 0), Place::new());
    let answers = format!("\n{}\nw\n{}\nyes\n", cluster.token(&[]), free_address());
    let (result, asked) = setup_with(&place, &["--witness"], &answers);
    assert!(
        result["node"] == "w" && asked.contains("a witness joins a cluster"),
        "{asked}"
    );
    cluster.wait(1, "it is a witness", |status| {
        unibody_harness::each(&status["nodes"]).any(|node| node["witness"] == true)
    });
}

#[test]
fn init_says_that_a_node_needs_a_disk() {
    let place = Place::new();
    let made = output(&[
        "node",
        "init",
        "--setup-only",
        "--dir",
        &place.str("node"),
        "--listen",
        &free_address(),
    ]);
    let said = String::from_utf8(made.stderr).unwrap();
    assert!(
        said.contains("no --disk was given") && said.contains("add `--disk DISK`"),
        "{said}"
    );
}

#[test]
fn a_setup_with_a_disk_that_can_not_be_used_makes_nothing() {
    let place = Place::new();
    let (dir, address, blank) = (place.str("node"), free_address(), empty_disk(&place, "blank"));
    for disk in [&place.str("missing"), &blank] {
        let error = fails(&[
            "node",
            "init",
            "--setup-only",
            "--dir",
            &dir,
            "--listen",
            &address,
            "--disk",
            disk,
        ]);
        assert!(error.contains(disk) && error.contains("format"), "{error}");
        assert!(!place.path("node").exists());
    }
    let (_, asked) = setup(&place, &format!("\nn1\n{address}\n{blank}\nkeep\n"));
    assert!(asked.contains("can not be used"), "{asked}");
}

#[test]
fn a_setup_with_a_disk_that_has_the_data_of_another_node_fails() {
    let place = Place::new();
    let (address, disk) = (free_address(), empty_disk(&place, "disk"));
    runs(&["disk", "format", &disk]);
    let (volume, control) = (place.volume("v", "size=4M,copies=1"), place.str("control.sock"));
    let node = serve(&place, &[&disk], &["--volume", &volume, "--control", &control]);
    bench(&place.str("v.sock"), "--fill");
    drop(node);
    let error = fails(&[
        "node",
        "init",
        "--setup-only",
        "--listen",
        &address,
        "--disk",
        &disk,
        "--dir",
        &place.str("node"),
    ]);
    assert!(error.contains("the node is set up, but disk"), "{error}");
}

#[test]
fn a_node_that_is_ready_has_its_disk_and_its_volumes() {
    let place = Place::new();
    // A large disk takes a while to open.
    let (dir, address, disk) = (place.str("node"), free_address(), place.disk("a.img", "100G"));
    let start = |arguments: &[&str]| {
        let (node, line) = Node::spawn(
            &[arguments, &["--dir", &dir, "--json"]].concat(),
            ["--node-dir", &dir],
        );
        assert!(line.contains("\"ready\":true"), "{line}");
        node
    };
    let node = start(&["node", "init", "--listen", &address, "--disk", &disk]);
    node.run(&["volume", "create", "v", "--size", "4M", "--copies", "1"]);
    let socket = node.run(&["volume", "attach", "v"]);
    node.kill();
    let node = start(&["node", "run"]);
    std::os::unix::net::UnixStream::connect(socket.trim()).unwrap();
    assert_eq!(node.status()["disks"][0]["state"], "online");
}

#[test]
fn a_new_node_gets_a_cache_for_all_records_of_its_disk() {
    let place = Place::new();
    let disk = place.disk("a", "40G");
    let made = |name: &str, flags: &[&str]| {
        let (dir, address) = (place.str(name), free_address());
        let init = ["node", "init", "--setup-only", "--name", name, "--dir", &dir];
        runs(&[&init, &["--listen", &address, "--disk", &disk][..], flags].concat());
        let config = fs::read(place.path(name).join("node.json")).unwrap();
        let config: serde_json::Value = serde_json::from_slice(&config).unwrap();
        ["cache_bytes", "memory"].map(|key| config[key].as_u64().unwrap())
    };
    let ([cache, memory], [given, more]) = (made("n1", &[]), made("n2", &["--cache", "16M"]));
    assert_eq!((cache, given), (80 << 20, 16 << 20));
    assert_eq!(more - memory, cache - given);
}
