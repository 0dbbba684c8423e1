//! The adapter for Cloud Hypervisor against a stand-in for its API. The real one is in the nested tests.

use std::fs;
use std::process::Command;

use serde_json::Value;
use unibody_harness::{each, skip};
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm, wait};
use super::named::{Vmms, restart, swap};

/// Gives the test a `/dev` with an empty file as `kvm`, and only the firmware of the makers' package.
const MOUNTS: &str = "mount --make-rprivate /
    mount -t tmpfs none /mnt; mkdir /mnt/shm; mount --rbind /dev/shm /mnt/shm; ln -s /proc/self/fd /mnt/fd; : >/mnt/kvm
    for name in null zero random urandom; do : >/mnt/$name; mount --bind /dev/$name /mnt/$name; done
    mount --rbind /mnt /dev
    mount -t tmpfs none /mnt; mkdir /mnt/cloud-hypervisor; : >/mnt/cloud-hypervisor/CLOUDHV_EFI.fd
    for name in qemu seabios; do mkdir /mnt/$name; mount --bind /usr/share/$name /mnt/$name; done
    mount --rbind /mnt /usr/share; mount -t tmpfs none /usr/local/share";

#[test]
fn the_adapter_of_cloud_hypervisor_speaks_its_api() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    // SAFETY: this gives the thread its own mounts, and leaves its descriptors alone.
    if unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }.is_err() {
        return skip("it needs root");
    }
    assert!(
        Command::new("sh")
            .args(["-ec", MOUNTS])
            .status()
            .unwrap()
            .success()
    );
    let (mut cluster, files) = (Cluster::start(2, "256M"), Vmms::new());
    let program: &str = files.write("program", include_str!("stand_in.py")).leak();
    files.write("version", "53.0");
    cluster.environment = vec![("UNIBODY_CLOUD_HYPERVISOR", program)];
    restart(&mut cluster, &[1, 2]);
    // Returns the requests since the last call.
    let requests = || {
        let text = fs::read_to_string(files.path().join("requests")).unwrap();
        files.write("requests", "");
        Vec::from_iter(
            text.lines()
                .map(|line| serde_json::from_str::<(String, Value)>(line).unwrap()),
        )
    };
    let names = |all: &[(String, Value)]| Vec::from_iter(all.iter().map(|(name, _)| name.clone())).join(" ");
    let phase = || cluster.json(1, &["vm", "status", "web"])["process"]["status"]["phase"].clone();

    cluster.create_volume("web");
    cluster.create_volume("more");
    let file = files.write(
        "web",
        "name = 'web'\nmemory = '32M'\nagent = true\nvolumes = [{ name = 'web' }]",
    );
    cluster.run(1, &["vm", "start", &file, "--on", "n1"]);
    let warned = swap(&cluster, "web", "cloud-hypervisor");
    assert!(
        warned.contains("no guest agent, so snapshots and backups do not freeze"),
        "{warned}"
    );
    let started = requests();
    assert_eq!(names(&started), "vm.create vm.boot");
    let created = &started[0].1;
    assert_eq!(
        created["payload"]["firmware"],
        "/usr/share/cloud-hypervisor/CLOUDHV_EFI.fd"
    );
    assert_eq!(
        (&created["memory"]["shared"], &created["disks"][0]["vhost_user"]),
        (&true.into(), &true.into())
    );

    cluster.run(1, &["vm", "pause", "web"]);
    assert_eq!(phase(), "paused");
    cluster.run(1, &["vm", "resume", "web"]);
    assert_eq!(phase(), "running");
    cluster.run(1, &["vm", "add-volume", "web", "more"]);
    cluster.run(1, &["vm", "remove-volume", "web", "more"]);
    assert_eq!(cluster.json(1, &["vm", "stop", "web"])["killed"], false);
    let changed = requests();
    assert_eq!(
        names(&changed),
        "vm.pause vm.resume vm.add-disk vm.remove-device vm.power-button"
    );
    assert_eq!(changed[2].1["id"], changed[3].1["id"]);

    // Version 53 would hand a guest with a NIC wrong bytes.
    let text = "name = 'nic'\nmemory = '32M'\nvolumes = [{ name = 'more' }]\nnetworks = [{ tap = 'lo' }]";
    let file = files.write("nic", text);
    cluster.run(
        1,
        &["vm", "start", &file, "--vmm", "cloud-hypervisor", "--on", "n1"],
    );
    cluster.refuses(1, &["vm", "migrate", "nic"], "can not migrate a VM with a NIC");
    cluster.wait(1, "the balancer knows that", |status| {
        vm(status, "nic")["lacks_migration"] == true
    });
    assert_eq!(names(&requests()), "vm.create vm.boot");
    cluster.run(1, &["vm", "stop", "nic"]);

    // The node asks for the version again when the program changes.
    files.write("version", "48.0.0");
    files.write("program", include_str!("stand_in.py"));
    let listed = cluster.json(1, &["vm", "vmms"]);
    assert!(
        each(&listed[0]["features"]).all(|feature| feature != "move") && listed[0]["outdated"].is_string()
    );
    assert!(doctor_report(&cluster, program).contains("v48.0.0 has no live migration"));
    cluster.start_vm(1, "web").unwrap();
    assert!(
        cluster
            .run(1, &["vm", "status", "web"])
            .contains("install version 54")
    );

    cluster.run(1, &["vm", "set", "web", "--cpus", "2"]);
    cluster.kill_vmm(1, "web");
    wait("the refusal is shown", || {
        let shown = cluster.run(1, &["vm", "status", "web"]);
        shown.contains("too many vCPUs for this stand-in").then_some(())
    });
}

fn doctor_report(cluster: &Cluster, program: &str) -> String {
    let mut doctor = cluster.command(1, &["doctor"]);
    let report = doctor
        .env("UNIBODY_CLOUD_HYPERVISOR", program)
        .output()
        .unwrap()
        .stdout;
    String::from_utf8(report).unwrap()
}
