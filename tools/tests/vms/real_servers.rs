//! What a guest of QEMU needs on a real server, as far as emulation shows it: aligned memory, its own clock, a model that starts.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use unibody_harness::moves::guest_memory;
use unibody_harness::{each, program_path, words};
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, wait};

/// Whether the memory of a guest is the node's file, and is mapped where it can have huge pages.
fn has_aligned_memory(cluster: &Cluster, node: usize, name: &str) -> bool {
    let pid = cluster.vmm(node, name).unwrap().pid;
    assert!(guest_memory(pid).set_len(0).is_err(), "the file must be sealed");
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let mapping = maps
        .lines()
        .find(|line| line.contains("/memfd:memory-backend"))
        .unwrap();
    let start = u64::from_str_radix(mapping.split('-').next().unwrap(), 16).unwrap();
    // QEMU's own file is aligned by chance now and then.
    mapping.contains("memory-backend-file") && start.is_multiple_of(2 << 20)
}

fn script(cluster: &Cluster, name: &str, line: &str) -> String {
    let path = cluster.str(name);
    fs::write(&path, format!("#!/bin/sh\n{line} \"$@\"\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// What a check of `doctor` says, and whether it is a warning.
fn finding(mut doctor: std::process::Command, check: &str) -> (String, bool) {
    let said: Value = serde_json::from_slice(&doctor.output().unwrap().stdout).unwrap();
    let found = each(&said["findings"])
        .find(|one| one["check"] == check)
        .expect(check);
    (
        found["text"].as_str().unwrap().to_owned(),
        found["problem"] == true,
    )
}

/// A QEMU behind a script gets the memory that earlier releases give to all guests.
#[test]
fn memory_is_aligned_for_huge_pages_and_a_guest_with_qemus_own_still_moves() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = Cluster::start(2, "256M");
    cluster.start_worker(1, "new", VmmKind::Qemu);
    assert!(has_aligned_memory(&cluster, 1, "new"));
    cluster.move_vm("new", 2);
    assert!(has_aligned_memory(&cluster, 2, "new"));

    let wrapper = script(&cluster, "wrapper", "exec qemu-system-x86_64");
    let line = format!("UNIBODY_QEMU={wrapper} exec {}", program_path().display());
    let node = script(&cluster, "node", &line);
    cluster.kill(2);
    cluster.restart_with(2, node.as_ref());
    cluster.wait_whole(1);
    cluster.start_worker(2, "old", VmmKind::Qemu);
    assert!(!has_aligned_memory(&cluster, 2, "old"));
    cluster.wait_whole(1);
    cluster.move_vm("old", 1);
    assert!(!has_aligned_memory(&cluster, 1, "old"));
    assert_eq!(["new", "old"].map(|name| cluster.boots_after_work(name)), [1, 1]);

    let mut doctor = cluster.command(2, &["doctor", "--json"]);
    doctor.env("UNIBODY_QEMU", &wrapper);
    let (text, is_problem) = finding(doctor, "huge-pages");
    assert!(is_problem && text.contains(&wrapper), "{text}");
}

/// The minutes of a day that the hardware clock of a guest shows.
fn clock(cluster: &Cluster, name: &str) -> u64 {
    let mut socket = UnixStream::connect(cluster.str(&format!("n1/vms/{name}/api.sock"))).unwrap();
    let get = json!({ "execute": "qom-get", "arguments": { "path": "/machine", "property": "rtc-time" } });
    writeln!(socket, "{}{get}", json!({ "execute": "qmp_capabilities" })).unwrap();
    let minutes = |line: std::io::Result<String>| {
        let answer: Value = serde_json::from_str(&line.unwrap()).unwrap();
        assert!(answer["error"].is_null(), "{answer}");
        Some(answer["return"]["tm_hour"].as_u64()? * 60 + answer["return"]["tm_min"].as_u64()?)
    };
    BufReader::new(socket).lines().find_map(minutes).unwrap()
}

#[test]
fn a_guest_has_the_clock_of_its_zone_and_a_model_that_doctor_lists() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(1, "256M");
    let define = |name: &str, cpu: &str, machine: &str| {
        cluster.run(1, &words(&format!("volume create {name} --size 16M --copies 1")));
        let path = cluster.definition(name, "32M");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(
            &path,
            format!("ha = false\ncpu = '{cpu}'\n{text}[machine]\n{machine}"),
        )
        .unwrap();
        cluster.run(1, &["vm", "define", &path]);
    };
    let (models, is_problem) = finding(cluster.command(1, &["doctor", "--json"]), "cpu-models");
    assert!(!is_problem && models.contains("Nehalem-v"), "{models}");
    define("west", "Nehalem-v1", "");
    define(
        "east",
        "Nehalem-v1",
        "windows = true\ntime_zone = 'Asia/Calcutta'",
    );
    define("wrong", "Nehalem-v99", "");
    for name in ["west", "east"] {
        cluster.start_vm(1, name).unwrap();
    }
    let ahead = (clock(&cluster, "east") + 24 * 60 - clock(&cluster, "west")) % (24 * 60);
    assert_eq!((ahead + 15) / 30, 11, "India is 11 half hours ahead of UTC");
    // The command would wait for a minute, while the node tries again.
    let mut start = cluster.begin(1, &words("vm start wrong"));
    wait("the status says where the models are listed", || {
        let status = cluster.run(1, &words("vm status wrong"));
        status.contains("`unibody doctor` lists").then_some(())
    });
    start.kill().and_then(|()| start.wait()).unwrap();
}
