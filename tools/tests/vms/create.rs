//! VMs that are made of a disk image.

use std::sync::Arc;

use unibody_client::{Client, Target};
use unibody_harness::guest::boot_disk;
use unibody_harness::{each, skip, words};
use unibody_jobs::Caller;
use unibody_jobs::vm::create::CreateVm;
use unibody_vmm_adapter::{VmSpec, VmmKind};

use super::common::{Cluster, can_run, vm};

fn create<'a>(image: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let all = [
        "vm",
        "create",
        "web",
        "--image",
        image,
        "--memory",
        "64M",
        "--vmm",
        "qemu",
        "--network",
        "none",
    ];
    [&all[..], more].concat()
}

#[test]
fn a_disk_image_becomes_a_vm_that_boots_and_that_its_owner_can_log_in_to() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    let (image, key) = (cluster.str("disk.raw"), cluster.str("id.pub"));
    std::fs::write(&image, boot_disk::sectors().repeat(64)).unwrap();
    std::fs::write(&key, super::common::KEY).unwrap();
    cluster.refuses(1, &create(&image, &[]), "--ssh-key");
    let wrong = cluster.fails(1, &create(&image, &["--ssh-key", &image]));
    assert!(wrong.contains("disk.raw") || wrong.contains(".pub"), "{wrong}");
    assert_eq!(
        cluster.status(1)["volumes"],
        serde_json::json!([]),
        "nothing was made"
    );

    cluster.run(1, &create(&image, &["--ssh-key", &key, "--disk-size", "64M"]));
    cluster.console_shows(2, "web", "both sectors");
    let status = cluster.status(2);
    assert_eq!(vm(&status, "web")["state"], "running");
    assert_eq!(status["volumes"][0]["size"], 64 << 20);
    let detail = cluster.json(2, &["vm", "status", "web"]);
    let cloud_init = &detail["definition"]["spec"]["cloud_init"];
    assert_eq!(cloud_init["ssh_keys"][0], super::common::KEY);

    cluster.refuses(1, &create(&image, &["--ssh-key", &key]), "already");
    cluster.run(1, &["vm", "kill", "web"]);
}

/// The words of a command line that creates a small VM with an empty disk.
fn empty(line: &str) -> Vec<&str> {
    let common = "vm create --disk-size 8M --memory 64M --copies 1".split(' ');
    common.chain(line.split(' ')).collect()
}

#[test]
fn set_changes_what_create_has_set() {
    let cluster = Cluster::start(2, "256M");
    std::fs::write(cluster.str("tools.iso"), [7; 4096]).unwrap();
    cluster.run(
        1,
        &["image", "create", "tools", "--from", &cluster.str("tools.iso")],
    );
    cluster.run(1, &words("network create lab"));
    cluster.run(1, &empty("a --no-start"));
    cluster.refuses(1, &words("vm set a --uefi --network absent"), "absent");
    cluster.refuses(
        1,
        &words("vm set a --cloud-init on --ip 192.0.2.5/24"),
        "NAT network",
    );
    assert_eq!(
        each(&cluster.status(1)["volumes"])
            .filter(|one| one["name"] == "a.uefi")
            .count(),
        0
    );
    let flags = "--uefi --tpm --secure-boot --network lab --publish 2222:22 --ha off --disk-size 16M --copies 2 --iso tools";
    cluster.run(1, &words(&format!("vm set a {flags}")));
    let spec = cluster.json(1, &words("vm show a"))["spec"].take();
    let boot = serde_json::json!({ "uefi": true, "variables": "a.uefi", "secure": true, "tpm": "a.tpm" });
    assert!(
        boot.as_object()
            .unwrap()
            .iter()
            .all(|(key, value)| spec["boot"][key] == *value),
        "{spec}"
    );
    assert!(
        spec["networks"][0]["network"] == "lab" && spec["publish"][0] == "2222:22",
        "{spec}"
    );
    assert!(spec["ha"] == false && spec["cdroms"][0].is_string(), "{spec}");
    let status = cluster.status(1);
    let disk = each(&status["volumes"]).find(|one| one["name"] == "a").unwrap();
    assert!(disk["size"] == 16 << 20 && disk["mirror"] == 2, "{disk}");
    assert!(
        cluster
            .run(1, &words("vm set a --uefi off --tpm off"))
            .contains("volume a.tpm stays")
    );
    cluster.refuses(1, &words("vm set a --tpm"), "volume rename a.tpm");
    cluster.refuses(1, &words("vm set a --hostname b"), "--cloud-init on");
}

#[test]
fn a_new_vm_has_an_address_and_a_refused_one_leaves_no_volume() {
    let cluster = Cluster::start(1, "256M");
    cluster.run(1, &empty("a --no-start --ha=off --hostname www"));
    let status = cluster.status(1);
    let address = vm(&status, "a")["nics"][0]["address"].as_str().unwrap();
    let text = cluster.run(1, &["vm", "status", "a"]);
    assert!(
        text.contains(&format!("network default, address {address}")) && text.contains("ha = false"),
        "{text}"
    );
    assert_eq!(
        cluster.json(1, &["vm", "show", "a"])["spec"]["cloud_init"]["hostname"],
        "www"
    );
    cluster.refuses(1, &empty("b --network lan"), "no network lan");
    cluster.refuses(1, &empty("b --network none --publish 2222:22"), "NAT");
    // Only the cluster knows that the node's own port is taken, so the volumes are created first.
    let (_, port) = status["nodes"][0]["addresses"][0]
        .as_str()
        .unwrap()
        .rsplit_once(':')
        .unwrap();
    cluster.refuses(
        1,
        &empty(&format!("b --no-start --uefi --publish {port}:22")),
        port,
    );
    let volumes = cluster.status(1)["volumes"].as_array().unwrap().len();
    assert_eq!(volumes, 1);
}

#[test]
fn cloud_hypervisor_without_its_firmware_is_passed_over() {
    let has_kvm = std::fs::File::options().write(true).open("/dev/kvm").is_ok();
    let has_firmware = [
        "/usr/share/cloud-hypervisor",
        "/usr/local/share/cloud-hypervisor",
        "/usr/share/cloudhv-efi-x86-64",
    ]
    .iter()
    .any(|dir| std::path::Path::new(dir).exists());
    if !can_run(VmmKind::Qemu) || !has_kvm || has_firmware {
        return skip("it needs qemu, /dev/kvm, and no firmware for Cloud Hypervisor");
    }
    let mut cluster = Cluster::start(1, "256M");
    // The program is only asked for its version.
    cluster
        .environment
        .push(("UNIBODY_CLOUD_HYPERVISOR", "/bin/echo"));
    cluster.kill(1);
    cluster.restart(1);
    let notices = cluster.json(1, &empty("a --network none"))["notices"].to_string();
    assert!(notices.contains("CLOUDHV.fd"), "{notices}");
    let text = cluster.run(1, &["vm", "status", "a"]);
    assert!(
        text.contains("under qemu") && text.contains("CLOUDHV.fd"),
        "{text}"
    );
    let process = cluster.vmm(1, "a");
    cluster.refuses(
        1,
        &["vm", "swap", "a", "--vmm", "cloud-hypervisor", "--timeout", "0"],
        "CLOUDHV.fd",
    );
    assert_eq!(cluster.vmm(1, "a"), process, "the VM still runs");
}

#[test]
fn a_cancelled_job_leaves_neither_the_vm_nor_its_empty_disk() {
    let cluster = Cluster::start(1, "256M");
    let definition = "name = 'a'\nmemory = '64M'\n[[volumes]]\nname = 'a'\n";
    let mut spec = VmSpec::parse_unplaced(definition).unwrap();
    // The cluster chooses the socket.
    spec.volumes[0].socket.clear();
    let job = CreateVm {
        spec,
        image: None,
        format: None,
        isos: Vec::new(),
        disk: Some(16 << 20),
        mirror: Some(1),
        layout: Default::default(),
    };
    let target = Target::Cluster(Client::new(&cluster.address(1), &cluster.token(&["--for-api"])));
    for is_cancelled in [true, false] {
        let outcome = job.run(&target, &Caller::new(Arc::new(is_cancelled.into()), drop));
        assert_eq!(outcome.is_err(), is_cancelled, "{outcome:?}");
        let status = cluster.status(1);
        assert_eq!(
            ["vms", "volumes"].map(|kind| each(&status[kind]).len()),
            [usize::from(!is_cancelled); 2]
        );
    }
}
