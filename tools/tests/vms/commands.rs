//! Commands that show, change, reboot and stop a VM of a cluster.

use std::io::Write;
use std::path::Path;
use std::process::Output;

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use serde_json::json;
use unibody_control::trust::JoinToken;
use unibody_harness::{each, words};
use unibody_vmm_adapter::{VmmKind, guest, offered_features};

use crate::vms::common::{Cluster, can_run, vm, wait};

/// One node with the volumes `web` and `data`, and the stopped VM `web`. Returns the VM's file, too.
fn one_node() -> (Cluster, String) {
    let cluster = Cluster::start(1, "256M");
    for name in ["web", "data"] {
        cluster.run(1, &["volume", "create", name, "--size", "128M", "--copies", "1"]);
    }
    let file = cluster.definition("web", "64M");
    cluster.run(1, &["vm", "define", &file, "--vmm", "qemu"]);
    (cluster, file)
}

fn run_editor(cluster: &Cluster, editor: &str) -> Output {
    let mut command = cluster.command(1, &["vm", "edit", "web"]);
    command
        .env("VISUAL", editor)
        .env("TMPDIR", cluster.str(""))
        .output()
        .unwrap()
}

/// Changes the definition with a script for `sed`.
fn edit(cluster: &Cluster, script: &str) {
    let output = run_editor(cluster, &format!("sed -i '{script}'"));
    assert!(output.stdout.starts_with(b"web: changed"), "{output:?}");
}

#[test]
fn a_definition_is_shown_and_edited() {
    let (cluster, file) = one_node();
    let shown = || cluster.run(1, &["vm", "show", "web", "--toml"]);
    let first = shown();
    assert!(
        first.contains("vmm = \"qemu\"") && !first.contains("socket"),
        "{first}"
    );
    edit(&cluster, "s/^memory.*/memory = \"0.125 GB\"/");
    assert!(cluster.run(1, &["vm", "show", "web"]).contains("128 MiB"));
    std::fs::write(&file, &first).unwrap();
    cluster.run(1, &["vm", "define", &file]);
    assert_eq!(run_editor(&cluster, "true").stdout, b"web: not changed\n");
    let refusal = |editor: &str| String::from_utf8(run_editor(&cluster, editor).stderr).unwrap();
    assert!(refusal("false").contains("nothing was changed"));
    assert!(refusal("sed -i 1s/web/other/").contains("renamed"));
    let typo = refusal("sed -i s/vcpus/cores/");
    let (_, kept) = typo.trim().split_once("kept in ").expect(&typo);
    assert!(std::fs::read_to_string(kept).unwrap().contains("cores"));
    assert_eq!(shown(), first);

    let program = unibody_harness::program_path().display().to_string();
    let late = refusal(&format!("'{program}' vm add-volume web data; sed -i s/64M/32M/"));
    assert!(late.contains("kept in"), "{late}");
    assert!(shown().contains("\"data\""), "the concurrent change is not lost");
}

#[test]
fn a_file_drops_volumes_only_after_a_question_or_with_force() {
    let (cluster, file) = one_node();
    let has_data = || vm(&cluster.status(1), "web")["volumes"] == json!(["web", "data"]);
    cluster.run(1, &["vm", "add-volume", "web", "data"]);
    let script = cluster.command(1, &["vm", "define", &file]).output().unwrap();
    let said = String::from_utf8(script.stderr).unwrap();
    assert!(!script.status.success() && has_data(), "{said}");
    assert!(
        said.contains("-name = \"data\"") && said.contains("--force"),
        "{said}"
    );
    for (answer, agrees) in [("\n", false), ("y\n", true)] {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let mut keyboard = std::fs::File::from(openpt(flags).unwrap());
        unlockpt(&keyboard).unwrap();
        let mut command = cluster.command(1, &["vm", "define", &file]);
        command.stdin(ioctl_tiocgptpeer(&keyboard, flags).unwrap());
        keyboard.write_all(answer.as_bytes()).unwrap();
        assert_eq!(command.output().unwrap().status.success(), agrees);
        assert_eq!(has_data(), !agrees);
    }
    cluster.run(1, &["vm", "add-volume", "web", "data"]);
    cluster.run(1, &["vm", "define", &file, "--force"]);
    assert!(!has_data());
    wait("an event names the volume", || {
        cluster.run(1, &["events"]).find("their data stays: data")
    });
    assert_eq!(
        cluster.json(1, &["vm", "delete", "web"])["volumes_kept"],
        json!(["web"])
    );
}

#[test]
fn reboot_and_stop_say_whether_they_killed() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let (cluster, _) = one_node();
    cluster.refuses(1, &["vm", "reboot", "web"], "vm start web");
    // With `hold` the guest ignores the power button.
    edit(&cluster, "s/live web/hold web/");
    cluster.run(1, &["vm", "start", "web"]);
    cluster.guest_says("web");
    let vmm = cluster.vmm(1, "web");
    cluster.refuses(1, &words("vm reboot web --patience 1"), "has not shut down");
    cluster.refuses(1, &words("vm stop web --patience 1"), "vm kill web");
    assert_eq!(cluster.vmm(1, "web"), vmm, "only --timeout kills");
    let said = cluster.run(1, &["vm", "stop", "web", "--timeout", "1"]);
    assert!(said.contains("killed"), "{said}");
    cluster.run(1, &["vm", "start", "web"]);
    cluster.guest_says("web");
    edit(&cluster, "s/hold web/live web/");
    assert_eq!(
        cluster.json(1, &["vm", "reboot", "web", "--timeout", "1"])["killed"],
        true
    );
    assert_eq!(
        cluster.guest_says("web"),
        "verified",
        "the new definition is used"
    );
    assert_eq!(cluster.run(1, &["vm", "stop", "web"]), "web: stopped\n");
}

#[test]
fn the_serial_log_survives_swaps_in_both_directions() {
    if !VmmKind::ALL.into_iter().all(can_run) {
        return;
    }
    let (cluster, _) = one_node();
    let log_has = |verified: usize| {
        wait("the log has the result of every boot", || {
            let log = std::fs::read(cluster.str("web.serial")).unwrap();
            let log = String::from_utf8_lossy(&log);
            (log.contains("OK wrote") && log.matches("OK verified").count() >= verified).then_some(())
        });
    };
    cluster.run(1, &["vm", "start", "web"]);
    log_has(0);
    for (vmm, verified) in [("cloud-hypervisor", 1), ("qemu", 2)] {
        cluster.run(1, &["vm", "swap", "web", "--vmm", vmm, "--timeout", "0"]);
        log_has(verified);
    }
}

#[test]
fn a_volume_is_read_only_while_its_vm_asks_for_that() {
    const VIRTIO_BLK_F_RO: u64 = 1 << 5;
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let (mut cluster, _) = one_node();
    let serial = cluster.str("web.serial");
    edit(&cluster, "s/live web/work web/; s/^stay_off.*/stay_off = false/");
    cluster.run(1, &["vm", "start", "web"]);
    let writes_more = || {
        let rounds = || std::fs::read_to_string(&serial).unwrap().lines().count();
        let before = rounds();
        wait("the guest writes", || (rounds() > before + 5).then_some(()));
    };
    writes_more();
    // A running guest keeps its access, also over a restart of its node.
    edit(&cluster, "s/work web/live other/; s/^queues.*/read_only = true/");
    cluster.kill(1);
    cluster.restart(1);
    writes_more();

    // The VMM's adapter refuses this unless the node serves the volume read-only.
    cluster.run(1, &["vm", "add-volume", "web", "data", "--read-only"]);
    cluster.run(1, &["vm", "kill", "web"]);
    let socket = cluster.str("n1/volumes/data.sock");
    wait("the volume is writable again", || {
        offered_features(Path::new(&socket))
            .ok()
            .filter(|features| features & VIRTIO_BLK_F_RO == 0)
    });
    cluster.run(1, &["vm", "remove-volume", "web", "data"]);

    std::fs::write(&serial, "").unwrap();
    // The guest powers off after each failure, and its node starts it again.
    let mut start = cluster.begin(1, &["vm", "start", "web"]);
    wait("the guest reports", || guest::verdict(Path::new(&serial))).expect_err("its write fails");
    edit(&cluster, "/^readonly/d");
    start.wait().unwrap();
    wait("the guest writes", || {
        std::fs::read_to_string(&serial)
            .unwrap()
            .contains("wrote")
            .then_some(())
    });
}

#[test]
fn several_vms_are_chosen_by_name_or_tag_and_a_failure_skips_none() {
    let (cluster, _) = one_node();
    let run = |line: &str| cluster.run(1, &words(line));
    let state = |name| vm(&cluster.status(1), name)["state"].clone();
    run("vm clone web shop mail");
    run("vm set web --tags büro");
    run("vm set shop --tags old,büro");
    let listed = cluster.json(1, &words("vm list --tag büro"));
    assert_eq!(
        Vec::from_iter(each(&listed).map(|vm| &vm["name"])),
        ["shop", "web"]
    );
    cluster.refuses(1, &words("vm start --tag bü"), "no VM has the tag");
    std::fs::write(
        cluster.str("first.toml"),
        format!("order = 1\n{}", run("vm show web --toml")),
    )
    .unwrap();
    cluster.run(1, &["vm", "define", &cluster.str("first.toml")]);
    assert_eq!(
        cluster.json(1, &words("vm start --tag büro"))["vms"][0]["vm"],
        "web"
    );
    assert_eq!(
        ["web", "shop", "mail"].map(state),
        ["running", "running", "stopped"]
    );

    let mut stop = cluster.command(1, &words("vm stop web absent shop --timeout 0s --json"));
    let stopped = stop.output().unwrap();
    let answer: serde_json::Value = serde_json::from_slice(&stopped.stdout).unwrap();
    assert_eq!(
        (stopped.status.code(), &answer["failed"]),
        (Some(2), &json!(["absent"]))
    );
    assert_eq!(answer["vms"][1]["error"], "there is no VM absent");
    assert_eq!(answer["vms"][2]["vm"], "shop");
    assert_eq!(["web", "shop"].map(state), ["stopped"; 2]);
    assert_eq!(cluster.json(1, &words("vm stop web"))["stopped"], true);
    run("vm delete shop mail");
    assert_eq!(each(&cluster.status(1)["vms"]).count(), 1);
}

#[test]
fn settings_are_set_and_shown() {
    let (cluster, _) = one_node();
    let run = |line: &str| cluster.run(1, &words(line));
    let shown = run("volume show web");
    for line in [
        "size:      128 MiB",
        "copies:    1",
        "in sync:   100 %",
        "vm:        web",
    ] {
        assert!(shown.lines().any(|shown| shown == line), "{line}: {shown}");
    }
    assert_eq!(cluster.json(1, &words("volume show data"))["size"], 128 << 20);
    cluster.refuses(1, &words("volume show absent"), "volume list");

    let memory = |value: &str| cluster.json(1, &["node", "set", "n1", "--memory", value])["memory"].clone();
    let configured = cluster.status(1)["nodes"][0]["memory"].clone();
    assert_eq!(
        [memory("777M"), memory("default")],
        [json!(777 << 20), configured]
    );
    run("cluster set --alert-delay 5m --vm-timeout 1m --operator-import-hosts nas,files:8080");
    let settings = cluster.json(1, &words("cluster show"));
    assert_eq!([&settings["alert_delay"], &settings["vm_timeout"]], [300, 60]);
    assert_eq!(each(&settings["operators"]["import_hosts"]).count(), 2);

    // The node is named only by UNIBODY_NODE.
    assert_eq!(run("node token --for-api").trim(), cluster.token(&["--for-api"]));
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let until = |line| cluster.json(1, &words(line))["until"].as_u64().unwrap();
    assert_eq!(
        (until("token create t --role viewer --for 90d") - now) / 86_400,
        90
    );
    let join: JoinToken = run("node token --for 30m").trim().parse().unwrap();
    assert_eq!((join.until - now) / 1800, 1);
}
