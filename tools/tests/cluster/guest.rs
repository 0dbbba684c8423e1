//! A real Linux uses the volume. Its file system, and all data that was reported as synced, survive failures of nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use unibody_harness::guest::{LinuxGuest, boot_files};
use unibody_harness::{Cluster, Plan, skip, tool, words};

use crate::cluster::{begin, pause, wait_until};
use crate::guest::cache;

const SHORT: Duration = Duration::from_secs(60);
const LONG: Duration = Duration::from_secs(300);
/// Writes four files of recognisable blocks and reads them. With `verify_only` they are only read.
const FIO: &str = "fio --name=v --directory=/mnt --size=12m --numjobs=4 --group_reporting --rw=randwrite --bs=4k \
                   --ioengine=libaio --direct=1 --iodepth=4 --fsync=32 --verify=crc32c --verify_fatal=1 --randseed=7";

fn start(cluster: &Cluster, workdir: &Path) -> LinuxGuest {
    let socket = cluster.volume().unwrap()["socket"].as_str().unwrap().into();
    LinuxGuest::start(&[socket], 1, workdir, &cache()).unwrap()
}

/// Writes and syncs a file. When this returns, the file is durable.
fn write_mark(guest: &mut LinuxGuest, marks: &mut Vec<String>, what: &str) {
    guest
        .must(
            &format!("echo {what} | dd of=/mnt/{what} conv=fsync 2>/dev/null"),
            LONG,
        )
        .unwrap();
    marks.push(what.to_owned());
}

fn needs() -> anyhow::Result<PathBuf> {
    let dir = tempfile::tempdir()?;
    boot_files(&cache(), dir.path())?;
    tool("qemu-system-x86_64", "qemu-system-x86")
}

#[test]
fn a_linux_guest_keeps_its_file_system_when_nodes_fail() {
    if let Err(error) = needs() {
        skip(format!("{error:#}"));
        return;
    }
    let Some(mut cluster) = begin(3, 3) else {
        return;
    };
    cluster.run(1, &["volume", "attach", "v", "--on", "n1"]);
    cluster.wait_until_healthy();
    let workdir = tempfile::tempdir().unwrap();
    let mut guest = start(&cluster, workdir.path());
    let mut marks = Vec::new();
    guest
        .must("mkfs.ext4 -q /dev/vda && mount /dev/vda /mnt", LONG)
        .unwrap();
    write_mark(&mut guest, &mut marks, "begun");
    guest.begin(&format!("{FIO} --rate_iops=120")).unwrap();
    pause(1.0);

    for node in [2, 3] {
        cluster.kill(node);
        write_mark(&mut guest, &mut marks, &format!("without-n{node}"));
        cluster.launch(node);
        cluster.wait_until_healthy();
    }
    // The owner cannot reach one of the other nodes, and continues with the rest.
    cluster.net().isolate(1, [2]);
    write_mark(&mut guest, &mut marks, "cut-off-from-n2");
    cluster.net().reconnect();
    cluster.wait_until_healthy();
    guest
        .must("test ! -e /run/code", SHORT)
        .expect("fio should still be running");
    // The owner's process restarts before its lease is over, and serves the guest's device again.
    cluster.kill(1);
    cluster.launch(1);
    write_mark(&mut guest, &mut marks, "n1-was-killed");
    let (code, said) = guest.finish(LONG).unwrap();
    assert!(
        code == 0 && said.contains("err= 0"),
        "{said}\n{}",
        guest.console()
    );
    let complaints = guest.must("dmesg | grep -ci 'I/O error' || true", SHORT).unwrap();
    assert_eq!(complaints.trim(), "0", "{}", guest.console());
    wait_until("the owner serves again", || cluster.owner() == Some(1));

    // All nodes and the guest are killed together, as in a power failure.
    write_mark(&mut guest, &mut marks, "before-the-end");
    (1..=3).for_each(|node| cluster.kill(node));
    drop(guest);
    (1..=3).for_each(|node| cluster.launch(node));
    cluster.wait_until_healthy();
    let mut guest = start(&cluster, workdir.path());
    guest.must("mount /dev/vda /mnt", LONG).unwrap();
    for what in &marks {
        let said = guest.must(&format!("cat /mnt/{what}"), SHORT).unwrap();
        assert_eq!(said.trim(), what);
    }
    let (code, said) = guest.run(&format!("{FIO} --verify_only"), LONG).unwrap();
    assert!(code == 0 && said.contains("err= 0"), "{said}");
    let check = guest.must("umount /mnt && e2fsck -fn /dev/vda", LONG).unwrap();
    assert!(check.contains("files"), "{check}");
    guest.poweroff().unwrap();
    cluster.wait_until_healthy();
    cluster.end();
}

#[test]
fn a_coded_file_system_passes_its_check_after_two_nodes_were_destroyed() {
    if let Err(error) = needs() {
        return skip(format!("{error:#}"));
    }
    let mut cluster = Plan::with(&[]).start(5, 5);
    cluster.join(6, true);
    cluster.run_after(
        1,
        &words("volume create v --size 256M --code 4+2 --cold-after 1"),
        "failure domains",
    );
    cluster.attach(2, "v");
    let workdir = tempfile::tempdir().unwrap();
    let mut guest = start(&cluster, workdir.path());
    guest
        .must(
            "mkfs.ext4 -q /dev/vda && mount /dev/vda /mnt && cp -a /usr /mnt/a && cp -a /usr /mnt/b && sync",
            LONG,
        )
        .unwrap();
    super::coded::wait_coded(&cluster, "v", 8);
    // The owner dies while stripes are trimmed, written and rewritten.
    guest
        .must(
            "rm -r /mnt/b && sync && fstrim /mnt && cp -a /usr /mnt/c && sync && sleep 2",
            LONG,
        )
        .unwrap();
    for node in [2, 3] {
        cluster.kill(node);
        std::fs::remove_file(cluster.disk(node)).unwrap();
    }
    drop(guest);
    wait_until("another node serves the volume", || {
        cluster
            .volume()
            .is_some_and(|volume| volume["owner"] != "n2" && volume["socket"].is_string())
    });
    let mut guest = start(&cluster, workdir.path());
    guest.must("mount /dev/vda /mnt && diff -r /usr /mnt/a && diff -r /usr /mnt/c && umount /mnt && e2fsck -fn /dev/vda", LONG).unwrap();
    assert!(cluster.volume().unwrap()["counters"]["blocks_decoded"].as_u64() > Some(0));
}
