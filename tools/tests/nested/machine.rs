//! Outside: builds the machine's disks, boots it, and shows what the test in it prints.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use unibody_harness::guest::debian::{Debian, Kind};
use unibody_harness::guest::small_boot_files;
use unibody_harness::{Owned, fake_clock, tool};

use crate::nested::node::{TIMEOUT, output, tail};
use crate::nested::steps::FIRMWARE;

/// The kernel's command line of the machine. Its second disk has the files of the test.
const CMDLINE: &str = "root=/dev/vda1 rw console=ttyS0 panic=-1 loglevel=4 mitigations=off tsc=nowatchdog no_timer_check \
                       cryptomgr.notests init_on_alloc=0 FIRST=/bin/sh -- -c \"mount /dev/vdb /srv; exec sh /srv/init.sh\"";
/// The machine's clock is so many times slower than the real one. At full speed timer interrupts take most of its time.
/// QEMU's own `-icount` is no alternative: with it the guest locks up now and then.
const SLOWDOWN: u32 = 5;
const CACHE: &str = env!("CARGO_TARGET_TMPDIR");
/// What `init.sh` prints last, before a number.
const END: &str = "machine: exit code ";

/// The file that an environment variable names, or else the default.
pub(super) fn named(variable: &str, default: Option<&Path>, what: &str) -> Result<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    let path = path.as_deref().or(default);
    let path = path.with_context(|| format!("set {variable} to {what}"))?;
    path.canonicalize()
        .with_context(|| format!("{}: set {variable} to {what}", path.display()))
}

/// What a test needs in the machine.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    /// Adds the files of the test to `files` in this directory, and makes the third disk there.
    prepare: fn(&Path) -> Result<()>,
    slowdown: u32,
}

/// One node that has Debian's image, and the firmware.
pub(crate) const DEBIAN: Setup = Setup {
    prepare: prepare_debian,
    slowdown: SLOWDOWN,
};
/// A small Linux, for three nodes. With the usual slowdown their periodic work would take half of the machine's time.
pub(crate) const CLUSTER: Setup = Setup {
    prepare: prepare_cluster,
    slowdown: 2 * SLOWDOWN,
};

/// The same with more files.
pub(super) const fn cluster_with(prepare: fn(&Path) -> Result<()>) -> Setup {
    Setup { prepare, ..CLUSTER }
}

fn prepare_debian(dir: &Path) -> Result<()> {
    let firmware = named(
        "UNIBODY_FIRMWARE",
        Some(Path::new(FIRMWARE[1])),
        "the path of CLOUDHV.fd; docs/using/vmms.md says where to get it",
    )?;
    fs::copy(firmware, dir.join("files/CLOUDHV.fd"))?;
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--fork", "--mount-proc"]);
    command.args(["sh", "-c", include_str!("prepare.sh"), "prepare.sh", "files"]);
    output(
        command
            .arg(Debian::get(Path::new(CACHE), Kind::Cloud)?.image())
            .current_dir(dir),
    )
    .map(drop)
}

pub(super) fn prepare_cluster(dir: &Path) -> Result<()> {
    let files = dir.join("files");
    fs::copy(
        small_boot_files(&crate::guest::cache(), &files)?.0,
        files.join("kernel"),
    )?;
    Ok(fs::write(dir.join("disk"), [0; 4096])?)
}

/// Makes the disks `system.qcow2`, `files.raw` and `disk` in `dir`.
fn prepare(dir: &Path, image: &Path, programs: &[(&str, &Path)], setup: Setup) -> Result<()> {
    let (files, command) = (dir.join("files"), |program: &str| {
        let mut command = Command::new(program);
        command.current_dir(dir);
        command
    });
    fs::create_dir_all(files.join("bin"))?;
    for (name, program) in programs {
        let copy = files.join("bin").join(name);
        output(command("strip").arg("-o").arg(copy).arg(program))?;
    }
    fs::write(files.join("init.sh"), include_str!("init.sh"))?;
    (setup.prepare)(dir)?;
    output(command("mke2fs").args(["-q", "-t", "ext4", "-d", "files", "files.raw", "6G"]))?;
    output(
        command("qemu-img")
            .args(["create", "-f", "qcow2", "-F", "qcow2", "-b"])
            .arg(image)
            .arg("system.qcow2"),
    )?;
    Ok(fs::remove_dir_all(files)?)
}

/// Makes the clock of a QEMU [`SLOWDOWN`] times slower.
pub(crate) fn slow_clock(qemu: &mut Command) {
    slow_clock_by(qemu, SLOWDOWN);
}

fn slow_clock_by(qemu: &mut Command, slowdown: u32) {
    qemu.envs(fake_clock(&format!("+0 x{}", 1.0 / f64::from(slowdown))).unwrap());
}

fn boot(qemu: &Path, dir: &Path, image: &Path, test: &str, slowdown: u32) -> Result<Owned> {
    let moves = std::env::var("UNIBODY_MOVES").map_or(Ok(3u32), |text| text.parse())?;
    // The kernel passes these on as environment variables.
    let cmdline = format!("TEST={test} UNIBODY_MOVES={moves} {CMDLINE}");
    let mut command = Command::new(qemu);
    command.args(["-machine", "q35,accel=tcg", "-cpu", "max,-la57", "-m", "3G"]);
    slow_clock_by(&mut command, slowdown);
    command.args(["-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"]);
    command.args(["-device", "virtio-rng-pci", "-append", &cmdline]);
    command.arg("-kernel").arg(image.with_file_name("vmlinuz"));
    command.arg("-initrd").arg(image.with_file_name("initrd.img"));
    for (format, file) in [("qcow2", "system.qcow2"), ("raw", "files.raw"), ("raw", "disk")] {
        let drive = format!("if=virtio,cache=unsafe,format={format},file={file}");
        command.args(["-drive", &drive]);
    }
    for port in [
        "file:console.log",
        "file:test.log",
        "unix:shell.sock,server=on,wait=off",
    ] {
        command.args(["-serial", port]);
    }
    let qemu = command.current_dir(dir).stdin(Stdio::null()).spawn();
    Ok(Owned::new(qemu.context("starting QEMU")?))
}

/// Prints the output of the test in the machine until that ends, with the real time.
fn follow(mut qemu: Owned, log: File) -> Result<()> {
    let (mut log, mut line) = (BufReader::new(log), Vec::new());
    let (start, mut heard) = (Instant::now(), Instant::now());
    loop {
        log.read_until(b'\n', &mut line)?;
        if !line.ends_with(b"\n") {
            ensure!(
                qemu.wait(Duration::from_secs(1)).is_none(),
                "QEMU has ended before the test"
            );
            ensure!(heard.elapsed() < 2 * SLOWDOWN * TIMEOUT, "the machine is silent");
            continue;
        }
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        if let Some(code) = text.strip_prefix(END) {
            ensure!(code == "0", "the test in the machine has failed");
            return Ok(());
        }
        println!("{:5} s  {text}", start.elapsed().as_secs());
        line.clear();
        heard = Instant::now();
    }
}

/// Runs the test in the machine whose name begins so.
pub(crate) fn run(test: &str, setup: Setup) -> Result<()> {
    let vmm = named(
        "UNIBODY_CLOUD_HYPERVISOR",
        None,
        "the path of Cloud Hypervisor; docs/using/vmms.md says where to get it",
    )?;
    let qemu = tool("qemu-system-x86_64", "qemu-system-x86")?;
    let program = unibody_harness::program_path();
    for program in [&qemu, &vmm] {
        let version = output(Command::new(program).arg("--version"))?;
        println!("{}", version.lines().next().unwrap_or_default());
    }
    fake_clock("+0")?;
    Debian::check_machine()?;
    let cache = Path::new(CACHE);
    let (image, dir) = (
        Debian::get(cache, Kind::Server)?.image(),
        cache.join("nested").join(test),
    );
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    let programs = [
        ("unibody", &*program),
        ("cloud-hypervisor", &vmm),
        ("nested", &std::env::current_exe()?),
    ];
    prepare(&dir, &image, &programs, setup)?;
    let log = File::create_new(dir.join("test.log"))?;
    follow(boot(&qemu, &dir, &image, test, setup.slowdown)?, log).with_context(|| {
        let console = tail(&dir.join("console.log"));
        format!(
            "the machine's disks are in {}; its console:\n{console}",
            dir.display()
        )
    })?;
    Ok(fs::remove_dir_all(dir)?)
}
