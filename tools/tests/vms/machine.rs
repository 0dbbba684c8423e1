//! A guest stays the same machine and keeps its console, and nothing of it stays when it is deleted.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use unibody_harness::guest::boot_disk;
use unibody_harness::{each, words};
use unibody_vmm_adapter::{VmmKind, boot_id};

use crate::vms::common::{Cluster, KEY, can_run, vm, wait};

/// One node with the running VM `web`, which has booted a disk and has user data.
fn booted(flags: &str) -> Cluster {
    let cluster = Cluster::start(1, "256M");
    let [image, key, script] = ["disk.raw", "id.pub", "script"].map(|name| cluster.str(name));
    fs::write(&image, boot_disk::sectors().repeat(64)).unwrap();
    fs::write(&key, format!("# the team\r\n{KEY}\r\n{KEY}2\r\n")).unwrap();
    fs::write(&script, "#!/bin/sh\necho the-secret\n").unwrap();
    let line = format!(
        "vm create web --image {image} --disk-size 8M --ssh-key {key} --user-data {script} --copies 1 --memory 64M --network none \
         --accelerator tcg {flags}"
    );
    run(&cluster, &line);
    cluster.console_shows(1, "web", "both sectors");
    cluster
}

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run(1, &words(line))
}

fn ask_qemu(cluster: &Cluster, name: &str, command: &str) -> Value {
    let mut socket = UnixStream::connect(cluster.str(&format!("n1/vms/{name}/api.sock"))).unwrap();
    for command in ["qmp_capabilities", command] {
        writeln!(socket, "{}", json!({ "execute": command })).unwrap();
    }
    let lines = BufReader::new(socket).lines();
    let answers = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    let mut answers = answers.filter(|answer| answer.get("return").is_some());
    answers.nth(1).unwrap()["return"].take()
}

/// The disks of a VM that has booted, by the number of their PCI bus. Linux names them in this order.
fn disks(cluster: &Cluster, name: &str) -> BTreeMap<u64, String> {
    cluster.console_shows(1, name, "both sectors");
    let buses = ask_qemu(cluster, name, "query-pci");
    let ports = each(&buses[0]["devices"]);
    let disks = ports.filter_map(|port| port["pci_bridge"]["devices"].get(0));
    let place = |disk: &Value| {
        (
            disk["bus"].as_u64().unwrap(),
            disk["qdev_id"].as_str().unwrap().to_owned(),
        )
    };
    disks.map(place).collect()
}

#[test]
fn added_disks_and_the_uuid_are_the_same_after_a_start_and_a_clone_is_another_machine() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = booted("");
    let named = |disks: &[(u64, &str)]| {
        disks
            .iter()
            .map(|&(bus, id)| (bus, id.to_owned()))
            .collect::<BTreeMap<_, _>>()
    };
    // Where the released versions have them.
    assert_eq!(disks(&cluster, "web"), named(&[(1, "vol-web"), (6, "seed-disk")]));
    let uuid = ask_qemu(&cluster, "web", "query-uuid")["UUID"].clone();
    run(&cluster, "snapshot schedule web --weekly 2");
    for name in ["b", "c"] {
        run(&cluster, &format!("volume create {name} --size 4M --copies 1"));
        run(&cluster, &format!("vm add-volume web {name}"));
    }
    let plugged = named(&[(1, "vol-web"), (6, "seed-disk"), (7, "vol-b"), (8, "vol-c")]);
    assert_eq!(disks(&cluster, "web"), plugged);
    let schedule = cluster.json(1, &["snapshot", "schedule", "c", "--is-volume"]);
    assert_eq!(schedule["schedule"]["weekly"], 2);

    // A file that knows nothing of the machine changes nothing of it.
    let definition = cluster.json(1, &["vm", "status", "web"])["definition"].take();
    assert_eq!(definition["machine"]["uuid"], uuid);
    assert!(
        definition["spec"].get("machine").is_none(),
        "earlier versions would refuse it"
    );
    let mut table: toml::Table = run(&cluster, "vm show web --toml").parse().unwrap();
    table.remove("machine").unwrap();
    fs::write(cluster.str("web.toml"), table.to_string()).unwrap();
    run(&cluster, &format!("vm define {}", cluster.str("web.toml")));
    run(&cluster, "vm set web --memory 96M --cpus 2");
    run(&cluster, "vm reboot web --timeout 0");
    assert_eq!(disks(&cluster, "web"), plugged);
    assert_eq!(ask_qemu(&cluster, "web", "query-uuid")["UUID"], uuid);
    // In whole MiB: an emulated guest gets 64 KiB more from a QEMU before 9.0.
    let memory = ask_qemu(&cluster, "web", "query-memory-size-summary");
    assert_eq!(memory["base-memory"].as_u64().unwrap() >> 20, 96);
    assert_eq!(
        ask_qemu(&cluster, "web", "query-cpus-fast")
            .as_array()
            .unwrap()
            .len(),
        2
    );

    run(&cluster, "vm kill web");
    run(&cluster, "vm remove-volume web b");
    run(&cluster, "vm clone web two");
    run(&cluster, "vm start two");
    assert_eq!(
        disks(&cluster, "two"),
        named(&[(1, "vol-two"), (6, "seed-disk"), (8, "vol-two.c")])
    );
    let other = ask_qemu(&cluster, "two", "query-uuid")["UUID"].clone();
    assert!(
        other != uuid && other.as_str().unwrap().as_bytes()[14] == b'4',
        "{other}"
    );

    run(&cluster, "snapshot create two first");
    run(&cluster, "snapshot create b second");
    let all = cluster.json(1, &["snapshot", "list"]);
    let has = |of: &str, kind: &str, snapshot: &str| {
        each(&all).any(|list| {
            list["of"] == of && list["kind"] == kind && list["snapshots"].to_string().contains(snapshot)
        })
    };
    assert!(has("two", "vm", "first") && has("b", "volume", "second"), "{all}");
}

#[test]
fn the_console_outlasts_its_node_and_a_deleted_vm_leaves_no_file() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = booted("");
    let keys = cluster.json(1, &["vm", "show", "web"])["spec"]["cloud_init"]["ssh_keys"].take();
    assert_eq!(keys, json!([KEY, format!("{KEY}2")]));
    let mut console = cluster.command(1, &["vm", "console", "web"]);
    console
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut console = console.spawn().unwrap();
    let mut said = BufReader::new(console.stderr.take().unwrap()).lines();
    let mut says = |words: &str| assert!(said.any(|line| line.unwrap().contains(words)), "{words}");
    says("connected");
    cluster.kill(1);
    says("still trying");
    cluster.restart(1);
    says("connected");
    run(&cluster, "vm kill web");
    assert!(console.wait().unwrap().success());

    let dir = cluster.str("n1/vms/web");
    assert!(Path::new(&dir).join("seed.img").exists());
    run(&cluster, "vm delete web");
    wait("the VM's files are removed", || {
        (!Path::new(&dir).exists()).then_some(())
    });
}

#[test]
fn a_vm_that_has_lost_its_disk_is_reported_or_restarted() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    for is_ha in [false, true] {
        let mut cluster = booted(if is_ha { "" } else { "--ha=off" });
        // While the node is away, the VMM is replaced by a process that stands for a Cloud Hypervisor that has given up.
        cluster.kill(1);
        cluster.kill_vmm(1, "web");
        let mut vmm = Command::new("sleep").arg("600").spawn().unwrap();
        let header = json!({ "vmm": "cloud-hypervisor", "accel": "kvm", "boot": boot_id().unwrap() });
        let stat = fs::read_to_string(format!("/proc/{}/stat", vmm.id())).unwrap();
        fs::write(cluster.str("n1/vms/web/state"), format!("{header}\n{stat}")).unwrap();
        let line = "Corrupted request detected (vol-web: worker exited with error: HandleEvent(failed to reconnect\n";
        fs::write(cluster.str("n1/vms/web/vmm.log"), line).unwrap();
        cluster.restart(1);
        let events = wait("an event", || {
            Some(run(&cluster, "events")).filter(|all| all.contains("lost its disk web"))
        });
        assert_eq!(events.contains("it is restarted"), is_ha, "{events}");
        if !is_ha {
            cluster.wait(1, "the status says it", |status| {
                vm(status, "web")["error"].to_string().contains("lost its disk")
            });
            assert!(run(&cluster, "vm status web").contains("vm reboot web"));
            assert!(vmm.try_wait().unwrap().is_none());
            run(&cluster, "vm reboot web --timeout 0");
        }
        vmm.wait().unwrap();
        wait("the VM runs again", || {
            let detail = cluster.json(1, &["vm", "status", "web"]);
            (detail["process"]["vmm"] == "qemu" && !detail.to_string().contains("lost its disk"))
                .then_some(())
        });
    }
}
