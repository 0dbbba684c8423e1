//! VMs that are made of a disk image.

use unibody_tests::guest::boot_disk;
use unibody_vmm_adapter::VmmKind;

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
    let name = "a_disk_image_becomes_a_vm_that_boots_and_that_its_owner_can_log_in_to";
    if !can_run(name, VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    let (image, key) = (cluster.str("disk.raw"), cluster.str("id.pub"));
    std::fs::write(&image, boot_disk::sectors().repeat(64)).unwrap();
    std::fs::write(&key, "ssh-ed25519 AAAA somebody\n").unwrap();
    let locked = cluster.fails(1, &create(&image, &[]));
    assert!(locked.contains("--ssh-key"), "{locked}");
    let wrong = cluster.fails(1, &create(&image, &["--ssh-key", &image]));
    assert!(wrong.contains("disk.raw") || wrong.contains(".pub"), "{wrong}");
    assert_eq!(
        cluster.status(1)["volumes"],
        serde_json::json!([]),
        "nothing was made"
    );

    cluster.run(1, &create(&image, &["--ssh-key", &key, "--disk", "64M"]));
    cluster.console_shows(2, "web", "both sectors");
    let status = cluster.status(2);
    assert_eq!(vm(&status, "web")["state"], "running");
    assert_eq!(status["volumes"][0]["size"], 64 << 20);
    let detail = cluster.run(2, &["vm", "status", "web", "--json"]);
    let detail: serde_json::Value = serde_json::from_str(&detail).unwrap();
    let cloud_init = &detail["definition"]["spec"]["cloud_init"];
    assert_eq!(cloud_init["ssh_keys"][0], "ssh-ed25519 AAAA somebody");

    let twice = cluster.fails(1, &create(&image, &["--ssh-key", &key]));
    assert!(twice.contains("already"), "{twice}");
    cluster.run(1, &["vm", "kill", "web"]);
}
