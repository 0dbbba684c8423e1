//! Tests the guests and the VMM adapters with another vhost-user server, qemu-storage-daemon. If these tests pass, a failure
//! with our own data plane is a fault of the data plane.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use unibody_harness::guest::backend::StorageDaemon;
use unibody_harness::guest::{LinuxGuest, boot_files, pvh};
use unibody_harness::{run, skip, tool, wait_until};
use unibody_vmm_adapter::{Phase, RuntimeRoot, Stopped, Vmm, VmmError, VmmKind, VolumeSpec, swap};

use super::tiny::Tiny;
use super::{LONG, SHORT, cache};

fn image(dir: &Path, name: &str, bytes: u64) -> Result<PathBuf> {
    let path = dir.join(name);
    File::create(&path)?.set_len(bytes)?;
    Ok(path)
}

#[test]
fn a_linux_guest_creates_a_file_system_and_its_data_is_on_the_disk() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let image = image(dir.path(), "disk.img", 256 << 20)?;
    let daemon = StorageDaemon::start(&image, &dir.path().join("disk.sock"), 2)?;
    let linux =
        |daemon: &StorageDaemon| LinuxGuest::start(&[daemon.socket().into()], 2, dir.path(), &cache());
    let mut guest = linux(&daemon)?;

    let (code, output) = guest.run("echo out; echo err >&2; exit 7", SHORT)?;
    ensure!(
        (code, output.as_str()) == (7, "out\nerr\n"),
        "wrong answer on the command port: {code} {output:?}"
    );
    ensure!(
        guest.run("sleep 30", Duration::from_secs(1)).is_err(),
        "a command that takes too long must be an error"
    );
    drop(guest);

    daemon.stop();
    let daemon = StorageDaemon::start(&image, &dir.path().join("again.sock"), 2)?;
    let mut guest = linux(&daemon)?;
    guest.must(
        "test -b /dev/vda && mkfs.ext4 -q /dev/vda && mount /dev/vda /mnt",
        LONG,
    )?;
    guest.begin(
        "fio --name=v --directory=/mnt --size=24m --rw=randwrite --bs=4k --ioengine=libaio --direct=1 --iodepth=16 \
         --verify=crc32c --do_verify=1 --verify_fatal=1",
    )?;
    let (code, output) = guest.finish(LONG)?;
    ensure!(
        code == 0 && output.contains("err= 0"),
        "fio ended with {code}:\n{output}"
    );
    guest.begin("false")?;
    ensure!(
        guest.finish(SHORT)?.0 == 1,
        "the exit code of a command in the background is lost"
    );
    guest.must("echo the-token >/mnt/token && sync && umount /mnt", SHORT)?;
    guest.poweroff()?;
    daemon.stop();

    run(Command::new(tool("e2fsck", "e2fsprogs")?).arg("-fn").arg(&image))?;
    let bytes = std::fs::read(&image)?;
    ensure!(
        bytes.windows(9).any(|window| window == b"the-token"),
        "what the guest wrote is not in the image"
    );
    Ok(())
}

/// The tiny VM, with a disk of qemu-storage-daemon.
struct Bench {
    tiny: Tiny,
    _daemon: StorageDaemon,
    dir: tempfile::TempDir,
}

impl Bench {
    /// Creates a second volume, `more`. Returns it with the daemon that serves it.
    fn another_volume(&self) -> Result<(StorageDaemon, VolumeSpec)> {
        let image = image(self.dir.path(), "more.img", 16 << 20)?;
        let daemon = StorageDaemon::start(&image, &self.dir.path().join("more.sock"), 1)?;
        let volume = VolumeSpec {
            socket: daemon.socket().to_path_buf(),
            ..VolumeSpec::new("more")
        };
        Ok((daemon, volume))
    }

    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let image = image(dir.path(), "disk.img", 64 << 20)?;
        let daemon = StorageDaemon::start(&image, &dir.path().join("disk.sock"), 1)?;
        Ok(Bench {
            tiny: Tiny::new(dir.path(), daemon.socket().to_path_buf())?,
            _daemon: daemon,
            dir,
        })
    }
}

/// Whether the VMM can be used. If not, prints that the test is skipped, and why.
fn usable(vmm: &dyn Vmm) -> bool {
    match vmm.probe() {
        Ok(probe) => {
            eprintln!("{} ({})", probe.version, probe.accel_reason);
            true
        }
        Err(error) => {
            skip(error);
            false
        }
    }
}

fn check_content(vmm: &dyn Vmm, bench: &Bench) -> Result<()> {
    let wrote = bench.tiny.run(vmm, "write one")?;
    ensure!(wrote.starts_with("wrote "), "{wrote}");
    let verified = bench.tiny.run(vmm, "verify one")?;
    ensure!(
        verified.replace("verified", "wrote") == wrote,
        "{verified} is another token than {wrote}"
    );
    let other = bench
        .tiny
        .run(vmm, "verify two")
        .err()
        .context("a guest that finds another token must fail")?;
    ensure!(other.to_string().contains("content differs"), "{other}");
    Ok(())
}

#[test]
fn the_tiny_guest_checks_a_disk_under_qemu() -> Result<()> {
    let bench = Bench::new()?;
    check_content(&*VmmKind::Qemu.adapter(bench.tiny.root.clone()), &bench)
}

#[test]
fn the_tiny_guest_checks_a_disk_under_cloud_hypervisor() -> Result<()> {
    let bench = Bench::new()?;
    let vmm = VmmKind::CloudHypervisor.adapter(bench.tiny.root.clone());
    if !usable(&*vmm) {
        return Ok(());
    }
    check_content(&*vmm, &bench)
}

#[test]
fn a_vm_moves_to_the_other_vmm_and_back_with_its_disk() -> Result<()> {
    let bench = Bench::new()?;
    let (qemu, cloud) = (
        VmmKind::Qemu.adapter(bench.tiny.root.clone()),
        VmmKind::CloudHypervisor.adapter(bench.tiny.root.clone()),
    );
    if !usable(&*cloud) {
        return Ok(());
    }
    let (second, first): (&dyn Vmm, &dyn Vmm) = (&*cloud, &*qemu);
    qemu.start(&bench.tiny.spec("hold there")?)?;
    pvh::verdict(&bench.tiny.serial("hold there"), LONG)?;
    let (stopped, _) = swap(
        &bench.tiny.spec("verify there")?,
        first,
        second,
        Duration::from_secs(1),
    )?;
    ensure!(
        stopped == Stopped::Killed,
        "a guest that ignores its power button must be killed, not {stopped:?}"
    );
    pvh::verdict(&bench.tiny.serial("verify there"), LONG)?;
    cloud.kill("tiny")?;
    cloud.start(&bench.tiny.spec("hold back")?)?;
    pvh::verdict(&bench.tiny.serial("hold back"), LONG)?;
    swap(
        &bench.tiny.spec("verify back")?,
        second,
        first,
        Duration::from_secs(1),
    )?;
    pvh::verdict(&bench.tiny.serial("verify back"), LONG)?;
    Ok(())
}

/// Tests all operations on a VM under one VMM. Each step uses a new adapter, as a new command would.
fn check_operations(kind: VmmKind) -> Result<()> {
    let bench = Bench::new()?;
    let vmm = || kind.adapter(RuntimeRoot::new(bench.tiny.root.path()));
    let phase = || vmm().status("tiny").map(|status| status.phase);
    ensure!(phase()? == Phase::Stopped);
    ensure!(vmm().stop("tiny", SHORT.into())? == Stopped::WasNotRunning);
    ensure!(matches!(vmm().pause("tiny"), Err(VmmError::NotRunning { .. })));

    let spec = bench.tiny.spec("hold x")?;
    let process = vmm().start(&spec)?.process;
    pvh::verdict(&bench.tiny.serial("hold x"), LONG)?;
    ensure!(phase()? == Phase::Running, "{:?}", phase()?);
    ensure!(
        unibody_vmm_adapter::find(&bench.tiny.root, "tiny")?.is_some_and(|found| found.name() == kind.name())
    );
    for other in VmmKind::ALL {
        let refused = other.adapter(bench.tiny.root.clone()).start(&spec);
        ensure!(
            matches!(
                refused,
                Err(VmmError::AlreadyRunning { .. } | VmmError::NoBinary { .. })
            ),
            "a second start under {other}: {refused:?}"
        );
    }
    vmm().pause("tiny")?;
    ensure!(phase()? == Phase::Paused);
    vmm().resume("tiny")?;
    ensure!(phase()? == Phase::Running);

    let (_daemon, more) = bench.another_volume()?;
    let socket = bench.dir.path().join("missing.sock");
    let not_served = vmm().add_volume(
        "tiny",
        &VolumeSpec {
            socket,
            ..more.clone()
        },
    );
    ensure!(
        matches!(not_served, Err(VmmError::Volume { .. })),
        "{not_served:?}"
    );
    vmm().add_volume("tiny", &more)?;
    ensure!(
        bench.tiny.root.spec("tiny")?.volumes.len() == 2,
        "the kept specification must have the new volume"
    );
    ensure!(
        vmm().add_volume("tiny", &more).is_err(),
        "the same volume must not be added twice"
    );
    let none = vmm().remove_volume("tiny", "none", SHORT.into());
    ensure!(matches!(none, Err(VmmError::Volume { .. })), "{none:?}");
    let kept = vmm()
        .remove_volume("tiny", "more", Duration::from_secs(2).into())
        .err()
        .context("this guest should never release a volume")?;
    ensure!(kept.to_string().contains("has not released"), "{kept}");
    ensure!(bench.tiny.root.spec("tiny")?.volumes.len() == 2);

    ensure!(process.is_alive());
    ensure!(vmm().stop("tiny", Duration::from_secs(1).into())? == Stopped::Killed);
    ensure!(!process.is_alive() && phase()? == Phase::Stopped);

    let mut broken = bench.tiny.spec("hold x")?;
    (broken.vcpus, broken.volumes[0].queues) = (9, 9);
    let failed = vmm()
        .start(&broken)
        .err()
        .context("a start with nine queues should fail, because the volume has one")?;
    eprintln!("{kind} refuses: {failed}");
    ensure!(
        phase()? == Phase::Stopped,
        "a failed start must leave nothing behind"
    );
    Ok(())
}

#[test]
fn all_operations_work_under_qemu() -> Result<()> {
    check_operations(VmmKind::Qemu)
}

#[test]
fn all_operations_work_under_cloud_hypervisor() -> Result<()> {
    let vmm = VmmKind::CloudHypervisor.adapter(RuntimeRoot::from_env());
    if usable(&*vmm) {
        check_operations(VmmKind::CloudHypervisor)
    } else {
        Ok(())
    }
}

#[test]
fn cloud_hypervisor_removes_a_disk_that_the_guest_releases() -> Result<()> {
    let bench = Bench::new()?;
    let vmm = VmmKind::CloudHypervisor.adapter(bench.tiny.root.clone());
    if !usable(&*vmm) {
        return Ok(());
    }
    vmm.start(&bench.tiny.spec("yield x")?)?;
    pvh::verdict(&bench.tiny.serial("yield x"), LONG)?;
    let (_daemon, volume) = bench.another_volume()?;
    for _ in 0..2 {
        vmm.add_volume("tiny", &volume)?;
        vmm.remove_volume("tiny", "more", SHORT.into()).with_context(|| {
            format!(
                "the guest: {:?}",
                pvh::verdict(&bench.tiny.serial("yield x"), SHORT)
            )
        })?;
        ensure!(bench.tiny.root.spec("tiny")?.volumes.len() == 1);
    }
    Ok(())
}

/// These need a guest that cooperates: a disk is added and removed while it runs, and it powers itself off when asked.
#[test]
fn a_linux_guest_supports_hot_plug_and_the_power_button() -> Result<()> {
    let bench = Bench::new()?;
    let vmm = VmmKind::Qemu.adapter(bench.tiny.root.clone());
    let (kernel, initramfs) = boot_files(&cache(), bench.dir.path())?;
    let mut spec = bench.tiny.spec("console=ttyS0 watch")?;
    spec.memory = "512M".parse().map_err(anyhow::Error::msg)?;
    (spec.boot.kernel, spec.boot.initramfs) = (Some(kernel), Some(initramfs));
    let log = bench.tiny.serial("console=ttyS0 watch");
    let wait_for_disks = |disks: &str| {
        let line = format!("disks {disks}");
        ensure!(
            wait_until(SHORT, || pvh::verdict(&log, Duration::ZERO)
                .is_ok_and(|now| now == line)),
            "the guest does not see {disks}: {}",
            String::from_utf8_lossy(&std::fs::read(&log).unwrap_or_default())
        );
        Ok(())
    };
    vmm.start(&spec)?;
    wait_for_disks("/sys/block/vda")?;

    let (_daemon, volume) = bench.another_volume()?;
    for _ in 0..2 {
        vmm.add_volume("tiny", &volume)?;
        wait_for_disks("/sys/block/vda /sys/block/vdb")?;
        vmm.remove_volume("tiny", "more", SHORT.into())?;
        wait_for_disks("/sys/block/vda")?;
        ensure!(bench.tiny.root.spec("tiny")?.volumes.len() == 1);
    }
    // A paused guest does not notice the power button, so the stop has to resume it.
    vmm.pause("tiny")?;
    ensure!(
        vmm.stop("tiny", SHORT.into())? == Stopped::Graceful,
        "the guest did not power itself off"
    );
    Ok(())
}
