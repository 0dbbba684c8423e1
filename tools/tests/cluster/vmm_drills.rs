//! The drill of VMMs, with both of its guests.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use unibody_harness::guest::small_boot_files;
use unibody_harness::{Cluster, can_run, each, program, program_path, skip, tool};
use unibody_vmm_adapter::VmmKind;

use super::drills::{certify, drill, verdicts};

pub(crate) fn assert_measured(vmm: &Value) {
    let is_positive = |key| vmm[key].as_f64() > Some(0.0);
    let has = |key, word: &str| each(&vmm[key]).any(|feature| feature == word);
    assert!(
        ["first_request_s", "memory_bytes", "iops", "p99_us", "cpu_us"]
            .into_iter()
            .all(is_positive)
            && vmm["version"].is_string()
            && vmm["gaps"].is_array()
            && vmm["is_emulated"].is_boolean()
            && vmm["has_right_data"] == true
            && has("virtio_features", "flush")
            && has("protocol_features", "config"),
        "{vmm}"
    );
}

fn demo(via: &str) -> Command {
    let mut command = program();
    command.args(["drill", "vmm", "--demo", "--runtime", "2", "--via", via]);
    command
}

/// Has the second boot under QEMU find other bytes in the first block of its volume.
fn spoil_the_second_boot(command: &mut Command, dir: &Path) {
    let script = format!(
        r#"#!/bin/sh
socket=$(echo "$*" | sed -n 's/.*id=chr-drill[^ ]*path=\([^, ]*\).*/\1/p')
if [ -n "$socket" ] && ! mkdir "$0.1" && mkdir "$0.2"; then
    '{}' bench "$socket" --fill --force --bs 4K --size 4K
fi >/dev/null 2>&1
exec qemu-system-x86_64 "$@"
"#,
        program_path().display()
    );
    let path = dir.join("spoiler");
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    command.env("UNIBODY_QEMU", path);
}

fn assert_only_the_data_is_wrong((status, certificate): &(i32, Value)) {
    let (vmm, rows) = (&certificate["vmms"][0], &certificate["rows"]);
    assert!(
        *status == 1
            && verdicts(certificate)[2..] == ["swap fails", "VMM qemu fails"]
            && vmm["has_right_data"] == false
            && vmm["failure"] == "its guest found other data than boot 1 wrote under qemu"
            && [&vmm["upgrade"], &vmm["kill"]] == ["goes-on"; 2],
        "{rows} {vmm} {}",
        certificate["interrupted"]
    );
}

#[test]
fn wrong_data_fails_the_row_of_its_vmm() {
    if can_run(VmmKind::Qemu) {
        let (mut command, dir) = (demo("qemu"), tempfile::tempdir().unwrap());
        spoil_the_second_boot(&mut command, dir.path());
        assert_only_the_data_is_wrong(&certify(command));
    }
}

#[test]
fn linux_measures_with_fio_and_tells_right_data_from_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = match small_boot_files(&crate::guest::cache(), dir.path()) {
        Ok((kernel, _)) if can_run(VmmKind::Qemu) => kernel,
        Ok(_) => return,
        Err(error) => return skip(format!("{error:#}")),
    };
    let mut command = demo("qemu,qemu,qemu");
    command.arg("--kernel").arg(kernel);
    spoil_the_second_boot(&mut command, dir.path());
    let (status, mut certificate) = certify(command);
    // The third boot finds what the second has written.
    let rows = certificate["rows"].as_array_mut().unwrap();
    assert!(
        rows.len() == 5 && rows.remove(3)["verdict"] == "holds",
        "{certificate}"
    );
    let mut vmm = certificate["vmms"][0].clone();
    assert_only_the_data_is_wrong(&(status, certificate));
    vmm["has_right_data"] = true.into();
    assert_measured(&vmm);
    assert!(each(&vmm["virtio_features"]).any(|feature| feature == "event-idx"));
}

#[test]
fn a_running_cluster_measures_the_vmms_that_it_has() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(2, "512M");
    let notes = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
    for (arguments, why) in [
        (&["vmm", "--via", "absent"][..], "there is no VMM absent"),
        (&["vmm", "--via", "qemu,"], "separated by commas"),
        (
            &["vmm", "--via", "qemu", "--kernel", notes.to_str().unwrap()],
            "is not a Linux kernel",
        ),
        (&["disk", "--kernel", "k"], "only `drill vmm`"),
    ] {
        let (status, refusal) = certify(drill(&cluster, arguments));
        assert!(
            status == 2 && refusal["error"].as_str().unwrap().contains(why),
            "{refusal}"
        );
    }
    let (status, certificate) = certify(drill(&cluster, &["vmm", "--via", "absent,qemu"]));
    let expected = ["swap holds", "VMM absent not-judged", "VMM qemu holds"];
    assert!(
        status == 3 && verdicts(&certificate)[2..] == expected,
        "{} {}",
        certificate["rows"],
        certificate["interrupted"]
    );
    assert_measured(&certificate["vmms"][1]);
    assert_eq!(certificate["vmms"][1]["kill"], Value::Null);
    cluster.wait(1, "the VM is deleted", |status| each(&status["vms"]).len() == 0);
}

#[test]
fn named_vmms_are_compared_although_one_does_not_start() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    if !rustix::process::geteuid().is_root() {
        return skip("only root can define a VMM");
    }
    let dir = tempfile::tempdir().unwrap();
    let qemu = tool("qemu-system-x86_64", "qemu-system-x86").unwrap();
    for (name, arguments) in [("patched", "'-no-user-config'"), ("broken", "'-no-such-flag'")] {
        let file = format!(
            "kind = 'qemu'\nprogram = '{}'\narguments = [{arguments}]\n",
            qemu.display()
        );
        std::fs::write(dir.path().join(format!("{name}.toml")), file).unwrap();
    }
    let mut command = demo("qemu,broken,patched");
    command.env("UNIBODY_VMM_DIR", dir.path());
    let (status, certificate) = certify(command);
    let expected = [
        "swap holds",
        "VMM qemu holds",
        "VMM broken fails",
        "VMM patched holds",
    ];
    assert!(
        status == 1 && verdicts(&certificate)[2..] == expected,
        "{} {}",
        certificate["rows"],
        certificate["interrupted"]
    );
    let vmms = &certificate["vmms"];
    assert!(
        vmms[1]["failure"].as_str().unwrap().contains("no-such-flag"),
        "{}",
        vmms[1]
    );
    assert_measured(&vmms[0]);
    assert_measured(&vmms[2]);
}
