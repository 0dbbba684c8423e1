//! Data that no test has shaped: real file systems on mirrored volumes, while disks fail, return and are replaced.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::json;
use unibody_client::socket::Request;
use unibody_harness::guest::LinuxGuest;
use unibody_harness::run;

use super::node::Node;
use super::{LONG, cache, wait_for_writes};

/// Each volume, the command that makes its file system in the guest, and the one that checks it on the host.
const FILE_SYSTEMS: [(&str, &str, &[&str]); 3] = [
    ("v", "mkfs.ext4 -q -b 4096", &["/sbin/e2fsck", "-fn"]),
    ("xfs", "mkfs.xfs -q", &["/sbin/xfs_repair", "-nf"]),
    (
        "btrfs",
        "mkfs.btrfs -q",
        &["/bin/btrfs", "check", "--check-data-csum"],
    ),
];
const VOLUME: &str = "size=320M,copies=2,width=1";

/// Lets the guest work through all faults. Leaves the replicas on the second and third disk.
fn work(dir: &Path) -> Result<()> {
    Node::format(dir, 3, 1 << 30)?;
    let node = Node::start(dir, 2, VOLUME)?;
    let socket = |name: &str| dir.join(format!("{name}.sock"));
    for (name, ..) in &FILE_SYSTEMS[1..] {
        let create =
            json!({"command": "volume-create", "name": name, "size": 320 << 20, "socket": socket(name)});
        node.ask(&serde_json::from_value(create)?)?;
    }
    let mut guest = LinuxGuest::start(&FILE_SYSTEMS.map(|(name, ..)| socket(name)), 1, dir, &cache())?;
    guest.must(
        "for m in $(cat /modules/file-systems); do insmod /modules/$m || exit; done",
        LONG,
    )?;
    for ((_, make, _), disk) in FILE_SYSTEMS.iter().zip(["vda", "vdb", "vdc"]) {
        guest.must(
            &format!("{make} /dev/{disk} && mkdir /mnt/{disk} && mount /dev/{disk} /mnt/{disk}"),
            LONG,
        )?;
    }
    guest.begin(
        "sh -ec 'n=0; until test -e /tmp/stop; do n=$((n + 1)); for d in /mnt/*; do rm -rf $d/$((n % 3)); \
         cp -a /usr $d/$((n % 3)); echo $n >>$d/log; done; sync; done'",
    )?;
    wait_for_writes(&node)?;
    node.fail(1)?;
    wait_for_writes(&node)?;
    node.put_back(1)?;
    wait_for_writes(&node)?;
    node.kill();
    let node = Node::start(dir, 2, VOLUME)?;
    wait_for_writes(&node)?;
    node.heal()?;
    node.fail(0)?;
    let (disk, spec, lost) = (node.disk(0), node.disk(2), false);
    node.ask(&Request::DiskReplace { disk, spec, lost })?;
    wait_for_writes(&node)?;
    node.heal()?;
    guest.must("touch /tmp/stop", LONG)?;
    let (code, output) = guest.finish(LONG)?;
    ensure!(code == 0, "{output}\n{}", guest.console());
    guest.must(
        "echo 3 >/proc/sys/vm/drop_caches; for d in /mnt/*; do diff -r /usr $d/1 || exit; done",
        LONG,
    )?;
    // Unmounting changes the superblocks for the last time. No later write hides what a resync leaves out.
    node.fail(2)?;
    guest.must("umount /mnt/*", LONG)?;
    guest.poweroff()?;
    node.put_back(2)?;
    node.kill();
    Ok(())
}

#[test]
fn each_replica_of_ext4_xfs_and_btrfs_is_equal_to_the_other_and_passes_its_check() -> Result<()> {
    let all = tempfile::tempdir()?;
    let [dir, saved] = ["node", "saved"].map(|name| all.path().join(name));
    std::fs::create_dir(&dir)?;
    work(&dir)?;
    std::fs::remove_file(dir.join("disk0.img"))?;
    std::fs::rename(&dir, &saved)?;
    let image = |name: &str, disk: usize| all.path().join(format!("{name}-{disk}.raw"));
    for (kept, lost) in [(1, 2), (2, 1)] {
        run(Command::new("cp")
            .args(["-a", "--sparse=always"])
            .args([&saved, &dir]))?;
        std::fs::remove_file(dir.join(format!("disk{lost}.img")))?;
        let node = Node::start(&dir, 3, VOLUME)?;
        for (name, _, check) in FILE_SYSTEMS {
            let mut export = unibody_harness::program();
            export.args(["volume", "export", name]).arg(image(name, kept));
            run(export.arg("--control").arg(dir.join("state/control.sock")))?;
            run(Command::new(check[0]).args(&check[1..]).arg(image(name, kept)))?;
        }
        node.kill();
        std::fs::remove_dir_all(&dir)?;
    }
    for (name, ..) in FILE_SYSTEMS {
        run(Command::new("cmp").args([image(name, 1), image(name, 2)]))?;
    }
    Ok(())
}
