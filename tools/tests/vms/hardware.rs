//! SATA, the TPM and inserted CD-ROMs, with a boot sector as the guest. `debian/foreign.rs` has a real one.

use serde_json::json;
use unibody_harness::guest::boot_disk;
use unibody_harness::{each, skip, tool, words};
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm, wait};

/// A cluster with the images `disk` and `rescue`.
fn start() -> Option<Cluster> {
    tool("swtpm", "swtpm")
        .and(tool("xorriso", "xorriso"))
        .map_err(skip)
        .ok()?;
    let cluster = can_run(VmmKind::Qemu).then(|| Cluster::start(2, "256M"))?;
    std::fs::write(cluster.str("disk.raw"), boot_disk::sectors().repeat(1024)).unwrap();
    cluster.shell(
        r"xorriso -as mkisofs -o rescue.iso -b disk.raw -no-emul-boot -boot-load-size 4 disk.raw
        printf 'from the CD-ROM\n\0' | dd of=rescue.iso bs=2048 seek=1 conv=notrunc",
    );
    for (name, file) in [("disk", "disk.raw"), ("rescue", "rescue.iso")] {
        cluster.run(1, &["image", "create", name, "--from", &cluster.str(file)]);
    }
    Some(cluster)
}

fn create(cluster: &Cluster, name: &str, flags: &str) {
    cluster.run(1, &words(&format!("vm create {name} --image disk --cloud-init=off --memory 64M --network none --vmm qemu --no-start --ha=off {flags}")));
    cluster.start_vm(1, name).unwrap();
    cluster.console_shows(1, name, "both sectors");
}

#[test]
fn one_image_goes_into_several_running_vms_and_no_edit_blocks_a_move() {
    let Some(cluster) = start() else { return };
    for (name, flags) in [("a", "--bus sata"), ("b", "--bus virtio")] {
        create(&cluster, name, flags);
        for _ in 0..2 {
            assert_eq!(
                cluster.json(2, &["vm", "insert", name, "rescue"])["pending"],
                false
            );
        }
    }
    assert_eq!(
        cluster.json(1, &words("vm insert a rescue --add"))["pending"],
        true
    );
    cluster.run(1, &words("vm set a --boot cdrom --memory 80M --tags x"));
    cluster.move_vm("a", 2);
    cluster.wait(1, "the edits wait", |status| {
        vm(status, "a")["pending"] == json!(["boot", "cdroms", "memory"])
    });
    for line in ["vm list", "vm status a", "vm show a"] {
        assert!(
            cluster.run(1, &words(line)).contains("boot, cdroms, memory"),
            "{line}"
        );
    }
    cluster.run(1, &words("vm reboot a --timeout 0"));
    cluster.console_shows(1, "a", "from the CD-ROM");
    cluster.wait(1, "nothing waits", |status| {
        each(&status["vms"]).all(|vm| vm["pending"].is_null())
    });
    cluster.run(1, &words("vm eject a"));
    cluster.move_vm("a", 1);

    // An edit ejects an inserted image at once.
    let text = cluster
        .run(1, &words("vm show b --toml"))
        .replace("\ncdroms", "\n#");
    std::fs::write(cluster.str("b.toml"), text).unwrap();
    cluster.run(1, &["vm", "define", &cluster.str("b.toml"), "--force"]);
    assert_eq!(
        cluster.json(1, &words("vm status b"))["process"]["cdroms"],
        json!([])
    );
}

#[test]
fn a_tpm_keeps_its_keys_and_a_clone_can_get_others() {
    let Some(mut cluster) = start() else { return };
    create(&cluster, "a", "--tpm");
    // The seeds of its keys are the only long runs of random bytes in the state.
    let seed = |cluster: &Cluster, node, name| {
        let state = std::fs::read(cluster.runtime(node).tpm_state(name)).unwrap();
        let is_random = |run: &&[u8]| std::collections::BTreeSet::from_iter(*run).len() > 48;
        state.windows(64).find(is_random).unwrap().to_vec()
    };
    let first = seed(&cluster, 1, "a");
    cluster.move_vm("a", 2);
    assert_eq!(seed(&cluster, 2, "a"), first);
    cluster.refuses(1, &words("vm clone a b"), "--new-tpm");
    for (name, flags) in [("b", " --copy-tpm"), ("c", " --new-tpm")] {
        cluster.run(1, &words(&format!("vm clone a {name}{flags}")));
        cluster.start_vm(1, name).unwrap();
        cluster.console_shows(1, name, "both sectors");
        assert_eq!(seed(&cluster, 1, name) == first, name == "b");
        cluster.run(1, &["vm", "kill", name]);
        wait("its keys have left the machine", || {
            (!cluster.runtime(1).tpm_state(name).exists()).then_some(())
        });
    }
    cluster.shell(&format!(
        "kill -KILL {}",
        cluster.runtime(2).tpm_process("a").unwrap().pid
    ));
    cluster.wait(1, "the loss shows", |status| {
        status.to_string().contains("the TPM of VM a has ended")
    });

    cluster.run(1, &words("vm kill a"));
    cluster.environment.push(("UNIBODY_SWTPM", "/absent/swtpm"));
    cluster.kill(2);
    cluster.restart(2);
    cluster.wait_whole(1);
    assert!(
        cluster
            .start_vm(2, "a")
            .unwrap_err()
            .contains("apt install swtpm")
    );
}
