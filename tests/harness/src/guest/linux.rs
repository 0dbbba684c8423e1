//! A real Linux under QEMU's emulation. It executes the commands of a test, line by line.
//!
//! Its first serial port is the console, which goes to a log file. The second takes the commands. The root file system is in
//! memory, with busybox, fio and the file system tools of the host. The volumes under test are its only disks.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use unibody_jobs::initramfs::Initramfs;

use super::{kernel, tail};
use crate::{Owned, retry, run, tool};

/// Time for the guest to accept commands. It boots within a minute, but the machine may be busy.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for the virtual machine to end after a power-off.
const POWEROFF_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest output of one command, bytes.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// Programs that are copied from the host to the guest, with their Debian packages.
const PROGRAMS: &[(&str, &str)] = &[
    ("fio", "fio"),
    ("mkfs.ext4", "e2fsprogs"),
    ("e2fsck", "e2fsprogs"),
    ("resize2fs", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
    ("mkfs.btrfs", "btrfs-progs"),
    ("blkdiscard", "util-linux"),
];

/// A running guest. It is killed when this is dropped.
pub struct LinuxGuest {
    qemu: Owned,
    port: UnixStream,
    console: PathBuf,
}

impl LinuxGuest {
    /// Boots a guest. Returns when it accepts commands.
    ///
    /// `sockets` serve its disks: `/dev/vda`, `/dev/vdb`, and so on. Each disk has a queue for each of the `vcpus`. `workdir` is
    /// for logs and sockets, and `cache` for files that are fetched or built once.
    ///
    /// # Errors
    /// A program or package is missing, and the message names it. Or the guest does not boot, and the message has the end of its
    /// console.
    pub fn start(sockets: &[PathBuf], vcpus: u16, workdir: &Path, cache: &Path) -> Result<Self> {
        let qemu = tool("qemu-system-x86_64", "qemu-system-x86")?;
        let (kernel, initramfs) = boot_files(cache, workdir)?;
        let mut command = Command::new(qemu);
        command.args([
            "-machine",
            "q35,accel=tcg,memory-backend=mem0",
            "-cpu",
            "max",
            "-m",
            "512M",
        ]);
        command.args(["-object", "memory-backend-memfd,id=mem0,size=512M,share=on"]);
        // With room for only one processor, QEMU leaves out the guest's memory barriers, and the guest misses interrupts.
        command.args(["-smp", &format!("{vcpus},maxcpus={}", vcpus.max(2))]);
        command.arg("-kernel").arg(&kernel).arg("-initrd").arg(&initramfs);
        command.args([
            "-append",
            "console=ttyS0 panic=-1 loglevel=4 mitigations=off tsc=nowatchdog no_timer_check",
        ]);
        for (index, socket) in sockets.iter().enumerate() {
            let path = socket.display();
            command
                .arg("-chardev")
                .arg(format!("socket,id=disk{index},path={path},reconnect=1"));
            command.arg("-device").arg(format!(
                "vhost-user-blk-pci,chardev=disk{index},num-queues={vcpus}"
            ));
        }
        Self::launch(command, workdir)
    }

    /// Adds the serial ports to a command line of QEMU, runs it, and waits until the guest accepts commands.
    pub(super) fn launch(mut command: Command, workdir: &Path) -> Result<Self> {
        let console = workdir.join("console.log");
        let socket = workdir.join("commands.sock");
        let log = fs::File::create(workdir.join("qemu.log"))?;
        command.args(["-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"]);
        command.arg("-serial").arg(format!("file:{}", console.display()));
        command.arg("-chardev").arg(format!(
            "socket,id=commands,path={},server=on,wait=off",
            socket.display()
        ));
        command.args(["-serial", "chardev:commands"]);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut qemu = Owned::new(command.spawn().context("starting QEMU")?);
        let port = connect(&socket, &mut qemu)
            .with_context(|| format!("QEMU did not start:\n{}", tail(&workdir.join("qemu.log"))))?;
        let mut guest = LinuxGuest { qemu, port, console };
        let deadline = Instant::now() + BOOT_TIMEOUT;
        loop {
            // The firmware and the booting kernel may write to this port, too.
            if guest.read_line(deadline)?.ends_with("ready") {
                return Ok(guest);
            }
        }
    }

    /// Runs one line of shell in the guest. Returns its exit code, and its standard output and error together.
    ///
    /// # Errors
    /// There is no answer within `timeout`, or the guest has ended. The message has the end of its console.
    pub fn run(&mut self, line: &str, timeout: Duration) -> Result<(i32, String)> {
        if line.contains('\n') {
            bail!("a command for the guest must be one line");
        }
        let deadline = Instant::now() + timeout;
        self.port.set_write_timeout(Some(timeout))?;
        self.port
            .write_all(format!("{line}\n").as_bytes())
            .with_context(|| self.trouble(line))?;
        let head = self.read_line(deadline).with_context(|| self.trouble(line))?;
        let mut words = head.split(' ');
        let (Some("exit"), Some(Ok(code)), Some(Ok(length))) = (
            words.next(),
            words.next().map(str::parse),
            words.next().map(str::parse::<usize>),
        ) else {
            bail!("the guest answered {head:?} to {line:?}");
        };
        if length > OUTPUT_BYTES_MAX {
            bail!("{line:?} wrote {length} bytes; let it write less");
        }
        let mut output = vec![0; length];
        self.read_exact(&mut output, deadline)
            .with_context(|| self.trouble(line))?;
        Ok((code, String::from_utf8_lossy(&output).into_owned()))
    }

    /// Runs a command that must succeed. Returns its output.
    ///
    /// # Errors
    /// [`LinuxGuest::run`] fails, or the exit code is not 0.
    pub fn must(&mut self, line: &str, timeout: Duration) -> Result<String> {
        match self.run(line, timeout)? {
            (0, output) => Ok(output),
            (code, output) => bail!("in the guest {line:?} ended with {code}:\n{output}"),
        }
    }

    /// Starts a command in the background. [`LinuxGuest::finish`] returns its result.
    ///
    /// # Errors
    /// The guest has ended.
    pub fn begin(&mut self, line: &str) -> Result<()> {
        let line = format!(
            "rm -f /run/code; ({line}; echo $? >/run/code.new; mv /run/code.new /run/code) >/run/out 2>&1 &"
        );
        self.must(&line, Duration::from_secs(30)).map(drop)
    }

    /// Waits for the command of [`LinuxGuest::begin`]. Returns its exit code, and its standard output and error together.
    ///
    /// # Errors
    /// It has not ended within `timeout`.
    pub fn finish(&mut self, timeout: Duration) -> Result<(i32, String)> {
        let seconds = timeout.as_secs();
        let wait =
            format!("for i in $(seq {seconds}); do test -e /run/code && break; sleep 1; done; cat /run/code");
        // In an emulated guest, `sleep` takes longer than it should.
        let code = self.must(&wait, timeout * 2 + Duration::from_secs(30))?;
        let code = code
            .trim()
            .parse()
            .context("the exit code of a command in the background")?;
        Ok((code, self.must("cat /run/out", Duration::from_secs(30))?))
    }

    /// Syncs the guest's disks, powers it off, and waits for the end of QEMU.
    ///
    /// # Errors
    /// QEMU does not end in time.
    pub fn poweroff(self) -> Result<()> {
        self.end("sync; poweroff -f", POWEROFF_TIMEOUT)
    }

    /// Runs a command that powers the guest off or reboots it, and waits for the end of QEMU.
    ///
    /// # Errors
    /// QEMU does not end within `timeout`.
    pub fn end(mut self, line: &str, timeout: Duration) -> Result<()> {
        writeln!(self.port, "{line}").with_context(|| self.trouble(line))?;
        if self.qemu.wait(timeout).is_none() {
            bail!("{}", self.trouble(line));
        }
        Ok(())
    }

    /// The output on the guest's console so far.
    pub fn console(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.console).unwrap_or_default()).into_owned()
    }

    fn trouble(&self, line: &str) -> String {
        format!(
            "the guest did not do {line:?}; the end of its console:\n{}",
            tail(&self.console)
        )
    }

    fn read_line(&mut self, deadline: Instant) -> Result<String> {
        let (mut line, mut byte) = (Vec::new(), [0]);
        loop {
            self.read_exact(&mut byte, deadline)
                .with_context(|| self.trouble("to answer"))?;
            match byte[0] {
                b'\n' => return Ok(String::from_utf8_lossy(&line).trim_end_matches('\r').to_owned()),
                other if line.len() < 4096 => line.push(other),
                _ => bail!("the guest does not end its line"),
            }
        }
    }

    fn read_exact(&mut self, mut buffer: &mut [u8], deadline: Instant) -> Result<()> {
        while !buffer.is_empty() {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                bail!("time is up");
            }
            self.port.set_read_timeout(Some(remaining))?;
            match self.port.read(buffer) {
                Ok(0) => bail!("QEMU has ended"),
                Ok(count) => buffer = &mut buffer[count..],
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                    ) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Creates the kernel (in `cache`) and the initial file system (in `workdir`) of this guest, for a test that starts a VMM
/// itself.
///
/// With the kernel command line `console=ttyS0 watch`, the guest prints `UNIBODY-GUEST OK disks` and the paths of its disks
/// below `/sys/block` on the console whenever they change. It obeys the power button.
///
/// # Errors
/// A program or package is missing. The message names it.
pub fn boot_files(cache: &Path, workdir: &Path) -> Result<(PathBuf, PathBuf)> {
    write_boot_files(kernel::get(cache)?, PROGRAMS, workdir)
}

/// The same with only BusyBox, for a guest of 128 MiB.
///
/// # Errors
/// As for [`boot_files`].
pub fn small_boot_files(cache: &Path, workdir: &Path) -> Result<(PathBuf, PathBuf)> {
    let mut kernel = kernel::get(cache)?;
    kernel.file_systems.clear();
    write_boot_files(kernel, &[], workdir)
}

fn write_boot_files(
    kernel: kernel::Kernel,
    programs: &[(&str, &str)],
    workdir: &Path,
) -> Result<(PathBuf, PathBuf)> {
    let initramfs = workdir.join("initramfs");
    fs::write(&initramfs, initramfs_bytes(&kernel, programs)?)?;
    Ok((kernel.image, initramfs))
}

fn connect(socket: &Path, qemu: &mut Owned) -> Result<UnixStream> {
    let attempt = || match UnixStream::connect(socket) {
        Err(error) if qemu.is_alive() => Err(error),
        outcome => Ok(outcome),
    };
    Ok(retry(
        Duration::from_secs(60),
        Duration::from_millis(20),
        attempt,
    )??)
}

/// The archive with the guest's root file system.
fn initramfs_bytes(kernel: &kernel::Kernel, programs: &[(&str, &str)]) -> Result<Vec<u8>> {
    let mut archive = Initramfs::default();
    archive.file("init", include_bytes!("init.sh"));
    archive.file("bin/busybox", &fs::read(tool("busybox", "busybox-static")?)?);
    for (list, modules) in [("order", &kernel.modules), ("file-systems", &kernel.file_systems)] {
        let mut order = String::new();
        for path in modules {
            let name = path
                .file_name()
                .context("a module without a name")?
                .to_string_lossy();
            archive.file(&format!("modules/{name}"), &fs::read(path)?);
            order += &format!("{name}\n");
        }
        archive.file(&format!("modules/{list}"), order.as_bytes());
    }
    let mut libraries = std::collections::BTreeSet::new();
    for (program, package) in programs {
        let path = tool(program, package)?;
        libraries.extend(shared_libraries(&path)?);
        archive.file(&format!("usr/bin/{program}"), &fs::read(&path)?);
    }
    for library in libraries {
        archive.file(&library, &fs::read(&library)?);
    }
    Ok(archive.pack()?)
}

/// Paths of the shared libraries and the loader that a program needs.
///
/// # Errors
/// One of them is missing.
pub fn shared_libraries(program: &Path) -> Result<Vec<String>> {
    let output = run(Command::new(tool("ldd", "libc-bin")?).arg(program))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if text.contains("not found") {
        bail!("{} lacks shared libraries:\n{text}", program.display());
    }
    // Lines are `name => /path (address)`, or `/path (address)` for the loader.
    Ok(text
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
        .map(str::to_owned)
        .collect())
}
