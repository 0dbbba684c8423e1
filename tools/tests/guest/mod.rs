//! Real guests use a real node while disks fail and the node is killed.

mod file_systems;
mod node;
mod selfcheck;
mod tiny;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use node::Node;
use tiny::Tiny;
use unibody_client::socket::Request;
use unibody_client::status::NodeStatus;
use unibody_harness::guest::{LinuxGuest, boot_disk, pvh};
use unibody_vmm_adapter::{VmSpec, VmmKind, swap};

const SHORT: Duration = Duration::from_secs(60);
const LONG: Duration = Duration::from_secs(300);
const VOLUME: &str = "size=256M,copies=2,queues=4";
/// Arguments with which QEMU boots from a disk.
const SEABIOS: &str = "/usr/share/seabios/bios-256k.bin";

pub(crate) fn cache() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("guest")
}

/// A Linux that has the volume of each node.
fn linux<'a>(nodes: impl IntoIterator<Item = &'a Node>, dir: &Path) -> Result<LinuxGuest> {
    let sockets: Vec<_> = nodes.into_iter().map(Node::socket).collect();
    LinuxGuest::start(&sockets, 4, dir, &cache())
}

/// Waits until the guest has written some more.
fn wait_for_writes(node: &Node) -> Result<()> {
    let written = |status: &NodeStatus| -> u64 {
        let disks = status.disks.iter();
        disks.filter_map(|disk| disk.counters.get("data_writes")).sum()
    };
    let before = written(&node.status()?);
    node.wait("the guest writes", |status| written(status) > before + 100)
}

/// The guest makes a file system and runs fio with verification, on four CPUs and four queues. Meanwhile a disk fails
/// and returns, and the node is killed and restarted. After a shutdown of the guest, each replica is checked by itself.
#[test]
fn a_linux_guest_survives_a_failed_disk_and_a_killed_data_plane() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    Node::format(dir, 3, 512 << 20)?;
    let node = Node::start(dir, 3, VOLUME)?;
    let mut guest = linux([&node], dir)?;
    guest.must(
        "mkfs.ext4 -q /dev/vda && mount /dev/vda /mnt && echo before >/mnt/token && sync",
        LONG,
    )?;
    // It runs until it is stopped. Every round writes other data, so that a lost round is noticed.
    guest.begin(
        "sh -ec 'until test -e /tmp/stop; do fio --name=v --directory=/mnt --numjobs=4 --group_reporting --cpus_allowed=0-3 \
         --cpus_allowed_policy=split --size=12m --rw=randrw --rwmixread=30 --bs=4k --ioengine=libaio --direct=1 --iodepth=4 \
         --fsync=64 --rate_iops=400 --verify=crc32c --do_verify=1 --verify_fatal=1 --randrepeat=0; done'",
    )?;
    wait_for_writes(&node)?;
    node.fail(1)?;
    node.wait("the failed disk is out", |status| {
        status.volumes[0].state == "degraded" && status.disks[1].state == "failed"
    })?;
    wait_for_writes(&node)?;
    node.put_back(1)?;
    wait_for_writes(&node)?;
    node.kill();
    let node = Node::start(dir, 3, VOLUME)?;
    wait_for_writes(&node)?;
    guest.must("touch /tmp/stop", SHORT)?;
    let (code, output) = guest.finish(LONG)?;
    ensure!(
        code == 0 && output.contains("err= 0"),
        "fio ended with {code}:\n{output}\n{}",
        guest.console()
    );
    let token = guest.must(
        "cat /mnt/token && echo after >>/mnt/token && sync && umount /mnt",
        SHORT,
    )?;
    ensure!(token.contains("before"), "{token}");
    let complaints = guest.must("dmesg | grep -ci 'I/O error' || true", SHORT)?;
    ensure!(
        complaints.trim() == "0",
        "the guest saw I/O errors: {}",
        guest.console()
    );
    guest.poweroff()?;
    node.heal()?;
    let volume = node.status()?.volumes.remove(0);
    ensure!(
        ["blocks_lost", "errors_io"].map(|name| volume.counters.get(name)) == [Some(0); 2],
        "{volume:?}"
    );
    node.finish()?;

    // The node starts three times from a copy, each time without another disk. So each replica of every chunk is
    // checked without the other one.
    let start_without = |lost| {
        let home = dir.join(format!("without{lost}"));
        Node::copy_without(lost, dir, 3, &home)?;
        Node::start(&home, 3, VOLUME)
    };
    let nodes = (0..3).map(start_without).collect::<Result<Vec<_>>>()?;
    let mut guest = linux(&nodes, dir)?;
    let mut sums = BTreeSet::new();
    for disk in ["vda", "vdb", "vdc"] {
        sums.insert(guest.must(&format!("md5sum </dev/{disk}"), LONG)?);
    }
    ensure!(sums.len() == 1, "the replicas differ: {sums:?}");
    let check = guest.must("e2fsck -fn /dev/vda", LONG)?;
    ensure!(check.contains("clean") || check.contains("files"), "{check}");
    let token = guest.must("mount -o ro /dev/vda /mnt && cat /mnt/token", SHORT)?;
    ensure!(token.contains("before") && token.contains("after"), "{token}");
    guest.poweroff()
}

/// The tiny guest writes, flushes and verifies, in turn under QEMU and Cloud Hypervisor. Each must find the data that was
/// written under the other, even if the node was killed in between.
#[test]
fn a_volume_keeps_its_data_when_its_vm_changes_the_vmm() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    Node::format(dir, 2, 256 << 20)?;
    let node = Node::start(dir, 2, "size=64M,copies=2")?;
    let tiny = Tiny::new(dir, node.socket())?;
    let (qemu, cloud) = (
        VmmKind::Qemu.adapter(tiny.root.clone()),
        VmmKind::CloudHypervisor.adapter(tiny.root.clone()),
    );
    ensure!(tiny.run(&*qemu, "write one")?.starts_with("wrote "));
    if let Err(error) = cloud.probe() {
        eprintln!(
            "SKIPPED the half of a_volume_keeps_its_data_when_its_vm_changes_the_vmm that needs Cloud Hypervisor: {error}"
        );
        tiny.run(&*qemu, "verify one")?;
        return node.finish();
    }
    tiny.run(&*cloud, "verify one")?;
    tiny.run(&*cloud, "write two")?;
    node.kill();
    let node = Node::start(dir, 2, "size=64M,copies=2")?;
    tiny.run(&*qemu, "verify two")?;

    cloud.start(&tiny.spec("hold three")?)?;
    pvh::verdict(&tiny.serial("hold three"), LONG)?;
    swap(
        &tiny.spec("verify three")?,
        &*cloud,
        &*qemu,
        Duration::from_secs(1),
    )?;
    pvh::verdict(&tiny.serial("verify three"), LONG)?;
    drop(tiny);
    node.finish()
}

/// Checks that every replica has the guest's data, by removing each disk in turn.
#[test]
fn each_replica_has_the_guests_whole_file_system() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    Node::format(dir, 2, 512 << 20)?;
    let node = Node::start(dir, 2, VOLUME)?;
    let mut guest = linux([&node], dir)?;
    guest.must(
        "mkfs.ext4 -q /dev/vda && mount /dev/vda /mnt && dd if=/dev/urandom of=/mnt/big bs=1M count=24 2>/dev/null && \
         sha256sum /mnt/big | cut -d' ' -f1 >/mnt/sum && umount /mnt",
        LONG,
    )?;
    for disk in 0..2 {
        node.fail(disk)?;
        node.wait("the disk is out", |status| {
            status.disks[disk].state == "failed" && status.volumes[0].state == "degraded"
        })?;
        guest.must("echo 3 >/proc/sys/vm/drop_caches; e2fsck -fn /dev/vda", LONG)?;
        guest.must("mount -o ro /dev/vda /mnt && test $(sha256sum /mnt/big | cut -d' ' -f1) = $(cat /mnt/sum) && umount /mnt", LONG)?;
        node.put_back(disk)?;
    }
    guest.poweroff()?;
    node.finish()
}

/// A guest uses the other features of a disk: it uses added space after a resize, discards blocks and writes zeros. At
/// the end firmware boots from the volume.
#[test]
fn a_guest_uses_resize_discard_zeroing_and_boot() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    Node::format(dir, 2, 512 << 20)?;
    let node = Node::start(dir, 2, "size=64M,copies=2,queues=4")?;
    let mut guest = linux([&node], dir)?;
    guest.must("mkfs.ext4 -q /dev/vda && mount /dev/vda /mnt", LONG)?;
    let free = |node: &Node| -> Result<u64> {
        let disks = node.status()?.disks;
        Ok(disks
            .iter()
            .filter_map(|disk| disk.free)
            .min()
            .unwrap_or_default())
    };
    let wait_for_free = |bytes: u64, before: u64| {
        node.wait("space is freed", |status| {
            status.disks.iter().all(|disk| disk.free >= Some(before + bytes))
        })
    };

    let resize = |size: u64| {
        let name = "v".to_owned();
        node.ask(&Request::VolumeResize { name, size })
    };

    resize(160 << 20)?;
    guest.must(
        "until test $(cat /sys/block/vda/size) = 327680; do sleep 1; done; resize2fs /dev/vda && \
         dd if=/dev/urandom of=/mnt/big bs=1M count=80 && sync",
        LONG,
    )?;
    let full = free(&node)?;
    guest.must(
        "rm /mnt/big && sync && fstrim /mnt && umount /mnt && e2fsck -fn /dev/vda",
        LONG,
    )?;
    wait_for_free(72 << 20, full)?;

    // Again, while the guest has no driver for the disk.
    guest.must(
        "basename $(readlink /sys/block/vda/device) >/tmp/device && cat /tmp/device >/sys/bus/virtio/drivers/virtio_blk/unbind",
        SHORT,
    )?;
    resize(192 << 20)?;
    guest.must(
        "cat /tmp/device >/sys/bus/virtio/drivers/virtio_blk/bind; until test $(cat /sys/block/vda/size) = 393216; do sleep 1; done",
        SHORT,
    )?;

    // The last 16 MiB: 8 are zeroed, 7 are discarded, and one stays.
    guest.must(
        "dd if=/dev/urandom of=/tmp/data bs=1M count=16 && dd if=/tmp/data of=/dev/vda bs=1M seek=176 oflag=direct",
        LONG,
    )?;
    let full = free(&node)?;
    guest.must(
        "test $(cat /sys/block/vda/queue/write_zeroes_max_bytes) -gt 0 && /usr/bin/blkdiscard -z -o 176M -l 8M /dev/vda && \
         /usr/bin/blkdiscard -o 184M -l 7M /dev/vda && sync /dev/vda",
        LONG,
    )?;
    guest.must(
        "dd if=/dev/vda of=/tmp/now bs=1M skip=176 iflag=direct && cmp -n 15728640 /tmp/now /dev/zero && \
         tail -c 1048576 /tmp/data >/tmp/last && tail -c 1048576 /tmp/now | cmp - /tmp/last",
        LONG,
    )?;
    // With these reads the disks learn that the discard is durable.
    wait_for_free(7 << 20, full)?;

    let sectors: String = boot_disk::sectors()
        .iter()
        .map(|byte| format!("\\x{byte:02x}"))
        .collect();
    guest.must(
        &format!("printf '{sectors}' | dd of=/dev/vda bs=1024 conv=fsync"),
        SHORT,
    )?;
    guest.poweroff()?;
    let log = dir.join("firmware.serial");
    let tiny = Tiny::new(dir, node.socket())?;
    VmmKind::Qemu.adapter(tiny.root.clone()).start(&VmSpec::parse(&format!(
        "name = 'tiny'\nmemory = '64M'\nserial_log = '{}'\n[boot.firmware]\nqemu = '{SEABIOS}'\n[[volumes]]\nname = 'root'\n\
         socket = '{}'\n",
        log.display(),
        node.socket().display()
    ))?)?;
    ensure!(pvh::verdict(&log, LONG)? == "both sectors");
    drop(tiny);
    node.finish()
}
