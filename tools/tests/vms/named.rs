//! VMMs that root defines in files: other builds of QEMU, and QEMU as a command that Unibody does not know.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;
use tempfile::TempDir;
use unibody_harness::{each, skip, tool};
use unibody_vmm_adapter::{VMM_DIR_ENV, VmmKind, lacks_free_ids};

use super::common::{Cluster, can_run, vm, wait};

/// A directory with the files of VMMs.
pub(crate) struct Vmms(TempDir);

impl Vmms {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        Vmms(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Writes a file that everyone can read and run. Returns its path.
    pub(crate) fn write(&self, name: &str, text: &str) -> String {
        let path = self.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn define_qemu(&self, name: &str, kind: &str, more: &str) {
        let program = tool("qemu-system-x86_64", "qemu-system-x86").unwrap();
        self.write(
            &format!("{name}.toml"),
            &format!("kind = '{kind}'\nprogram = {program:?}\n{more}"),
        );
    }

    /// Restarts nodes so that they read this directory, now and after later restarts.
    pub(crate) fn give(&self, cluster: &mut Cluster, nodes: &[usize]) {
        cluster.environment = vec![(VMM_DIR_ENV, self.path().to_str().unwrap().to_owned().leak())];
        restart(cluster, nodes);
    }
}

/// Restarts nodes, and waits until all disks are back.
pub(super) fn restart(cluster: &mut Cluster, nodes: &[usize]) {
    for &node in nodes {
        cluster.kill(node);
        cluster.restart(node);
    }
    cluster.wait(1, "all nodes and disks are back", |status| {
        let is_back = each(&status["nodes"]).all(|node| node["alive"] == true);
        is_back && status["confirmed"] == true && each(&status["disks"]).all(|disk| disk["state"] == "online")
    });
}

fn can_confine() -> bool {
    let is_root = rustix::process::geteuid().is_root() && !lacks_free_ids();
    if !is_root {
        skip("it needs root");
    }
    is_root && can_run(VmmKind::Qemu)
}

/// Starts a VM whose guest works without end.
pub(crate) fn start_worker(cluster: &Cluster, node: usize, name: &str, vmm: &str) {
    cluster.create_volume(name);
    let path = cluster.definition(name, "32M");
    fs::write(
        &path,
        fs::read_to_string(&path).unwrap().replace("'live ", "'work "),
    )
    .unwrap();
    cluster.run(1, &["vm", "define", &path, "--vmm", vmm]);
    cluster.start_vm(node, name).unwrap();
    assert_eq!(cluster.boots_after_work(name), 1);
}

/// Checks that a VM runs under a VMM, fully confined. Returns its command line.
pub(crate) fn runs_under(cluster: &Cluster, node: usize, name: &str, vmm: &str) -> String {
    let process = &cluster.json(node, &["vm", "status", name])["process"];
    assert_eq!(process["vmm"], vmm);
    assert_eq!(process["status"]["confinement"]["gaps"], Value::Array(Vec::new()));
    let file =
        |name| fs::read_to_string(format!("/proc/{}/{name}", process["status"]["process"]["pid"])).unwrap();
    assert!(!file("status").contains("Uid:\t0") && file("status").contains("Seccomp:\t2"));
    file("cmdline")
}

/// Swaps a VM at once, and returns the warnings.
pub(crate) fn swap(cluster: &Cluster, name: &str, to: &str) -> String {
    let mut command = cluster.command(1, &["vm", "swap", name, "--vmm", to, "--timeout", "0"]);
    let output = command.output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{said}");
    said
}

#[test]
fn two_builds_run_side_by_side_swap_and_move() {
    if !can_confine() {
        return;
    }
    let (mut cluster, vmms, others) = (Cluster::start(2, "256M"), Vmms::new(), Vmms::new());
    vmms.define_qemu("stock", "qemu", "");
    vmms.define_qemu("patched", "qemu", "arguments = ['-msg', 'timestamp=on']");
    vmms.define_qemu("broken", "qemu", "argument = []");
    others.define_qemu("patched", "qemu", "");
    others.give(&mut cluster, &[2]);
    vmms.give(&mut cluster, &[1]);

    let listed = cluster.json(1, &["vm", "vmms"]);
    let entry = |name| each(&listed).find(|vmm| vmm["vmm"] == name).unwrap();
    assert!(
        entry("broken")["error"]
            .as_str()
            .unwrap()
            .contains("broken.toml: line 3")
    );
    assert_eq!(entry("patched")["version"], entry("qemu")["version"]);
    let text = cluster.run(1, &["vm", "vmms"]);
    let (first, second) = text.split_once("On n2:").unwrap();
    assert!(
        first.contains("\nstock: QEMU") && !second.contains("stock") && second.contains("fully confined"),
        "{text}"
    );

    start_worker(&cluster, 1, "a", "stock");
    start_worker(&cluster, 1, "b", "patched");
    assert!(!runs_under(&cluster, 1, "a", "stock").contains("timestamp"));
    assert!(runs_under(&cluster, 1, "b", "patched").ends_with("-msg\0timestamp=on\0"));

    cluster.refuses(
        1,
        &["vm", "swap", "a", "--vmm", "pached"],
        "no node has a VMM pached",
    );
    cluster.refuses(1, &["vm", "swap", "a", "--vmm", "broken"], "line 3");
    let token = cluster.json(1, &["token", "create", "otto", "--role", "operator"])["token"].clone();
    let as_operator = |arguments: &[&str]| {
        let mut command = cluster.command(1, arguments);
        command.env_remove("UNIBODY_NODE");
        command.env("UNIBODY_TOKEN", token.as_str().unwrap());
        command.args(["--api", &cluster.address(1)]);
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    let define = ["vm", "define", &cluster.str("a.toml"), "--vmm", "patched"];
    for attempt in [&["vm", "swap", "a", "--vmm", "patched"], &define] {
        let refusal = as_operator(attempt);
        assert!(
            refusal.contains("only an admin may give a VM `vmm = \"patched\"`"),
            "{refusal}"
        );
    }
    assert_eq!(cluster.boots_after_work("a"), 1);
    swap(&cluster, "a", "patched");
    assert!(runs_under(&cluster, 1, "a", "patched").contains("timestamp"));
    assert_eq!(cluster.boots_after_work("a"), 2);

    cluster.refuses(1, &["vm", "migrate", "b", "--to", "n2"], "patched.toml differs");
    fs::copy(
        vmms.path().join("patched.toml"),
        others.path().join("patched.toml"),
    )
    .unwrap();
    cluster.move_vm("b", 2);
    assert!(runs_under(&cluster, 2, "b", "patched").contains("timestamp"));
    assert_eq!(cluster.boots_after_work("b"), 1);
}

/// A VM under a VMM without reconnection keeps running through an upgrade of node 2, is restarted after a kill of that node, and
/// fails over. Its guest has booted so often.
pub(crate) fn outlives_its_node(cluster: &mut Cluster, name: &str, vmm: &str, boots: usize) {
    let process = cluster.vmm(2, name);
    cluster.run(2, &["node", "upgrade"]);
    assert_eq!(
        (cluster.boots_after_work(name), cluster.vmm(2, name)),
        (boots, process)
    );

    cluster.kill(2);
    cluster.restart(2);
    wait("the VM is restarted", || {
        cluster.vmm(2, name).filter(|new| Some(*new) != process)
    });
    assert_eq!(cluster.boots_after_work(name), boots + 1);
    let events = cluster.run(1, &["events"]);
    assert!(
        events.contains(&format!("to which {vmm} does not connect again; it is restarted")),
        "{events}"
    );
    cluster.wait_whole(1);

    cluster.kill(2);
    cluster.kill_vmm(2, name);
    let status = cluster.wait(1, "another node runs it", |status| {
        vm(status, name)["state"] == "running" && vm(status, name)["node"] != "n2"
    });
    assert_eq!(cluster.boots_after_work(name), boots + 2);
    runs_under(cluster, super::number(&vm(&status, name)["node"]), name, vmm);
}

#[test]
fn an_unknown_vmm_runs_by_its_translator_and_outlives_its_node() {
    if !can_confine() {
        return;
    }
    let (mut cluster, vmms) = (Cluster::start(3, "256M"), Vmms::new());
    let translator = vmms.write("translator", include_str!("plain_qemu.py"));
    vmms.define_qemu(
        "plain",
        "command",
        &format!("translator = '{translator}'\nfeatures = ['emulation']"),
    );
    vmms.give(&mut cluster, &[1, 2, 3]);
    start_worker(&cluster, 2, "web", "qemu");

    cluster.run(1, &["vm", "set", "web", "--cpus", "2"]);
    cluster.refuses(
        1,
        &["vm", "swap", "web", "--vmm", "plain"],
        "this build has one vCPU",
    );
    assert_eq!(cluster.boots_after_work("web"), 1);
    cluster.run(1, &["vm", "set", "web", "--cpus", "1", "--agent", "on"]);
    let warned = swap(&cluster, "web", "plain");
    for said in [warned, cluster.run(1, &["vm", "status", "web"])] {
        assert!(
            said.contains("under plain the VM has no guest agent") && said.contains("no live migration"),
            "{said}"
        );
    }
    assert!(!runs_under(&cluster, 2, "web", "plain").contains("qmp"));
    assert_eq!(cluster.boots_after_work("web"), 2);

    cluster.run(1, &["snapshot", "create", "web"]);
    cluster.run(1, &["vm", "limit", "web", "--iops", "1000"]);
    cluster.refuses(
        1,
        &["vm", "migrate", "web", "--to", "n1"],
        "plain has no live migration",
    );
    cluster.wait(1, "the page is told", |status| {
        vm(status, "web")["lacks_migration"] == true
    });
    cluster.refuses(1, &["vm", "pause", "web"], "no pause");
    cluster.refuses(
        1,
        &["vm", "set", "web", "--boot", "cdrom"],
        "it has no boot order",
    );
    fs::write(cluster.str("cd.iso"), [1; 4096]).unwrap();
    cluster.run(1, &["image", "create", "iso", "--from", &cluster.str("cd.iso")]);
    cluster.refuses(1, &["vm", "insert", "web", "iso"], "it has no CD-ROM drive");
    let mut edit = cluster.command(1, &["vm", "edit", "web"]);
    let edit = edit.env("VISUAL", "sed -i s/plain/pain/").output().unwrap();
    assert!(
        String::from_utf8_lossy(&edit.stderr).contains("no node has a VMM pain"),
        "{edit:?}"
    );
    cluster.create_volume("more");
    cluster.refuses(1, &["vm", "add-volume", "web", "more"], "stop the VM first");
    assert_eq!(
        vm(&cluster.status(1), "web")["volumes"],
        serde_json::json!(["web"])
    );
    outlives_its_node(&mut cluster, "web", "plain", 2);
    cluster.refuses(1, &["vm", "stop", "web"], "vm kill web");
    cluster.refuses(1, &["vm", "reboot", "web"], "vm kill web");
    assert!(
        cluster
            .run(1, &["vm", "stop", "web", "--timeout", "0"])
            .contains("its VMM has no power button")
    );
}

/// It has sockets of its own long before it connects.
const LATE_VMM: &str = "import socket, sys, time
pair, disk = socket.socketpair(), socket.socket(socket.AF_UNIX)
time.sleep(8)
disk.connect('web.vol')
print('UNIBODY-GUEST OK connected', flush=True)
time.sleep(600)";

#[test]
fn a_start_ends_only_when_the_vmm_has_its_disks() {
    if !can_confine() {
        return;
    }
    let (mut cluster, vmms) = (Cluster::start(2, "256M"), Vmms::new());
    let answer = serde_json::json!({ "arguments": ["-Ic", LATE_VMM] });
    let translator = vmms.write("translator", &format!("#!/bin/sed 1d\n{answer}"));
    let file = format!(
        "kind = 'command'\nprogram = '/usr/bin/python3'\ntranslator = '{translator}'\nfeatures = ['emulation']"
    );
    vmms.write("late.toml", &file);
    vmms.give(&mut cluster, &[1]);
    cluster.create_volume("web");
    cluster.run(
        1,
        &["vm", "start", &cluster.definition("web", "32M"), "--vmm", "late"],
    );
    assert_eq!(cluster.guest_says("web"), "connected");
    let events = cluster.run(1, &["events"]);
    assert!(!events.contains("lost its disk"), "{events}");
}
