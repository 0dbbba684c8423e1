//! Snapshots, restores and clones of VMs in a cluster.

use std::os::unix::fs::MetadataExt;

use unibody_harness::guest::boot_disk;
use unibody_harness::{each, words};
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm, volume, wait};

/// Fills or verifies the first 4 MiB of a volume, on a node.
fn stamps(cluster: &Cluster, node: usize, name: &str, mode: &str, seed: &str) {
    unibody_harness::stamps(&cluster.attach(node, name), mode, seed, "4M");
    cluster.wait(node, "the volume is unused", |status| {
        volume(status, name)["counters"]["connected"] == 0
    });
}

#[test]
fn all_disks_of_a_vm_are_restored_and_cloned_together_and_clones_survive_a_node() {
    let mut cluster = Cluster::start(3, "256M");
    cluster.run(
        1,
        &words("vm create web --disk-size 8M --memory 64M --uefi --no-start"),
    );
    cluster.run(1, &words("volume resize web.uefi --size 4M"));
    let mode = std::fs::metadata(cluster.str("n1/cluster.redb")).unwrap().mode();
    assert_eq!(mode & 0o077, 0, "the state has the passwords of backups");
    // The volumes of a stopped VM may be on different nodes.
    let both = |cluster: &Cluster, vm: &str, mode, seed| {
        stamps(cluster, 1, vm, mode, seed);
        stamps(cluster, 2, &format!("{vm}.uefi"), mode, seed);
    };
    both(&cluster, "web", "--fill", "1");
    cluster.run(3, &words("snapshot create web first"));
    let list = cluster.json(2, &words("snapshot list web"));
    assert_eq!(
        list["snapshots"][0]["volumes"],
        serde_json::json!(["web", "web.uefi"])
    );
    assert_eq!(list["snapshots"][0]["added"], 8 << 20);
    both(&cluster, "web", "--fill", "2");
    cluster.run(3, &words("vm clone web w{1..2}"));
    cluster.refuses(3, &words("vm clone web w{2..3}"), "w2 already");
    cluster.run(3, &words("snapshot restore web first"));
    both(&cluster, "web", "--verify-only", "1");
    cluster.run(3, &words("snapshot delete --is-volume web.uefi first"));
    cluster.refuses(3, &words("snapshot restore web first"), "not of one instant");
    // Times are in seconds.
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.run(3, &words("snapshot create --is-volume web.uefi first"));
    cluster.refuses(
        3,
        &words("vm clone web mixed --snapshot first"),
        "not of one instant",
    );
    let list = cluster.run(3, &words("snapshot list web"));
    assert!(list.contains("first is not of one instant"), "{list}");
    both(&cluster, "w2", "--fill", "3");
    let status = cluster.status(1);
    assert_ne!(vm(&status, "w1")["nics"], vm(&status, "w2")["nics"]);

    cluster.refuses(1, &words("vm delete web --volumes"), "--snapshots");
    cluster.run(1, &words("vm delete web --volumes --snapshots"));
    cluster.wait(1, "the kept volumes are swept", |status| {
        each(&status["volumes"])
            .all(|volume| volume["past"]["freeing"] != true && volume["state"] == "healthy")
    });
    cluster.kill(3);
    cluster.wait(1, "no volume is left on the node", |status| {
        each(&status["volumes"]).all(|volume| volume["owner"] == "n1" || volume["owner"] == "n2")
    });
    both(&cluster, "w1", "--verify-only", "2");
    both(&cluster, "w2", "--verify-only", "3");
}

#[test]
fn the_disks_of_a_vm_are_cut_together_on_one_reactor_and_on_two() {
    for cores in ["0", "0,1"] {
        let cluster = Cluster::start_with(1, "256M", &["--cores", cores]);
        cluster.run(
            1,
            &words("vm create web --disk-size 8M --copies 1 --memory 64M --uefi --no-start"),
        );
        cluster.run(1, &words("volume resize web.uefi --size 4M"));
        let both = |mode, seed| ["web", "web.uefi"].map(|name| stamps(&cluster, 1, name, mode, seed));
        both("--fill", "1");
        cluster.run(1, &words("snapshot create web first"));
        both("--fill", "2");
        cluster.run(1, &words("snapshot restore web first"));
        both("--verify-only", "1");
    }
}

#[test]
fn the_leader_takes_scheduled_snapshots_of_a_whole_vm_and_deletes_expired_ones() {
    let cluster = Cluster::start(2, "256M");
    cluster.run(
        1,
        &words("vm create web --disk-size 8M --memory 64M --uefi --no-start"),
    );
    cluster.run(2, &words("snapshot create web brief --for 1s"));
    cluster.run(2, &words("snapshot schedule web --weekly 1"));
    let snapshot = wait("only the scheduled snapshot is there", || {
        let list = cluster.json(1, &words("snapshot list web"));
        let [only] = &list["snapshots"].as_array().unwrap()[..] else {
            return None;
        };
        (only["name"] != "brief").then(|| only.clone())
    });
    assert_eq!(snapshot["volumes"], serde_json::json!(["web", "web.uefi"]));
    // This is refused unless both parts are of one instant.
    cluster.run(
        1,
        &["snapshot", "restore", "web", snapshot["name"].as_str().unwrap()],
    );

    for line in [
        "volume create new --size 8M",
        "volume create own --size 8M",
        "snapshot schedule own --daily 30",
        "vm add-volume web new",
        "vm add-volume web own",
    ] {
        cluster.run(1, &words(line));
    }
    let schedule = |name| cluster.json(1, &["snapshot", "list", name])["schedule"].clone();
    let [new, own] = ["new", "own"].map(schedule);
    assert_eq!([&new["weekly"], &own["weekly"], &own["daily"]], [1, 0, 30]);
}

#[test]
fn vms_boot_from_an_image_and_from_a_clone_of_a_running_vm() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    let (image, key) = (cluster.str("disk.raw"), cluster.str("id.pub"));
    std::fs::write(&image, boot_disk::sectors().repeat(64)).unwrap();
    std::fs::write(&key, super::common::KEY).unwrap();
    cluster.run(1, &["image", "create", "base", "--from", &image]);
    let create = format!(
        "vm create web --image base --disk-size 8M --memory 64M --vmm qemu --network none --ssh-key {key}"
    );
    cluster.run(2, &words(&create));
    cluster.console_shows(1, "web", "both sectors");
    assert_eq!(cluster.json(1, &words("image list"))[0]["past"]["clones"], 1);
    cluster.run(1, &words("snapshot create web running"));
    cluster.refuses(1, &words("snapshot restore web running"), "vm stop web");
    cluster.run(1, &words("image delete base"));
    cluster.run(1, &words("vm clone web copy --start"));
    cluster.wait(1, "the clone runs", |status| {
        vm(status, "copy")["state"] == "running"
    });
    cluster.console_shows(1, "copy", "both sectors");
    for name in ["web", "copy"] {
        cluster.run(1, &["vm", "kill", name]);
    }
}
