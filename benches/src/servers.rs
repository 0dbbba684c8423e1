//! Starts and stops the servers that are compared. Each is pinned to core 0.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use unibody_harness::{Owned, run};

use crate::process::{NO_SETPRIV, Server, ending_with_us};
use crate::spdk::Bdev;
use crate::{Args, Row, spdk};

/// Where a disk file is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// On tmpfs.
    Tmpfs,
    /// In the directory `--dir`, and used without the page cache.
    Disk,
}

/// A server to measure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contender {
    /// `unibody serve` with these disks, one replica on each.
    Unibody(&'static [&'static str]),
    /// `unibody serve` with one formatted disk file.
    UnibodyFile(Place),
    /// SPDK's own target.
    Spdk(Bdev),
    /// qemu-storage-daemon without a disk.
    QsdNull,
    /// qemu-storage-daemon with a tmpfs file and io_uring.
    Qsd,
    /// fio with io_uring on a plain file, without a server.
    Fio(Place),
    /// The same on the disk, while a loop keeps core 0 as busy as a server would.
    FioBesideLoop,
}

impl Contender {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Contender::Unibody(_) | Contender::UnibodyFile(_) => "unibody",
            Contender::Spdk(_) => "SPDK",
            Contender::QsdNull => "qemu-storage-daemon null-co",
            Contender::Qsd => "qemu-storage-daemon tmpfs",
            Contender::Fio(_) => "fio io_uring",
            Contender::FioBesideLoop => "fio io_uring beside a busy core",
        }
    }
}

/// Size of a disk file: enough for 512 MiB of data, and for the disk's journal and tables.
const FILE_SIZE: &str = "1536M";

fn file(args: &Args, place: Place, name: &str) -> PathBuf {
    let name = format!("unibody-bench-{}-{name}", std::process::id());
    match place {
        Place::Tmpfs => Path::new("/dev/shm").join(name),
        Place::Disk => args.dir.join(name),
    }
}

/// Keeps core 0 busy until the result is dropped.
pub(crate) fn busy_loop() -> Result<Owned> {
    let mut command = ending_with_us("taskset");
    command.args(["-c", "0", "sh", "-c", "while :; do :; done"]);
    Ok(Owned::new(command.spawn().context(NO_SETPRIV)?))
}

/// Starts `unibody serve` and waits until it is ready. All its threads start on core 0, so the load generator has core 1 for
/// itself.
pub(crate) fn unibody(args: &Args, flags: &[String], socket: PathBuf, files: Vec<PathBuf>) -> Result<Server> {
    let mut command = ending_with_us("taskset");
    command
        .args(["-c", "0"])
        .arg(&args.unibody)
        .args(["serve", "--cores", "0"])
        .args(flags);
    let (process, mut lines) = Owned::spawn(command.stderr(Stdio::null()));
    let server = Server {
        process,
        socket,
        files,
    };
    ensure!(
        lines.any(|line| line == "ready"),
        "unibody serve {flags:?} did not say ready"
    );
    Ok(server)
}

pub(crate) fn start(args: &Args, contender: &Contender) -> Result<Server> {
    let socket = std::env::temp_dir().join(format!("unibody-bench-{}.sock", std::process::id()));
    let volume = |copies: usize| format!("bench,size=1G,copies={copies},socket={}", socket.display());
    match *contender {
        Contender::Unibody(disks) => {
            let mut flags: Vec<String> = disks
                .iter()
                .flat_map(|disk| ["--disk".into(), (*disk).into()])
                .collect();
            flags.extend(["--volume".into(), volume(disks.len())]);
            unibody(args, &flags, socket, Vec::new())
        }
        Contender::Spdk(bdev) => spdk::start(bdev, &socket.with_extension("spdk")),
        Contender::UnibodyFile(place) => {
            let (disk, state) = (file(args, place, "disk"), file(args, Place::Tmpfs, "state"));
            // The peer's file is filled, too. Formatting then frees the space. Filling the range allocates it again before the
            // measurement. Only the first pass through the journal allocates space during the measurement.
            fill_file(&disk)?;
            run(Command::new(&args.unibody)
                .args(["disk", "format", "--force"])
                .arg(&disk))?;
            let flags = [
                format!("--state={}", state.display()),
                format!("--volume={}", volume(1)),
                format!("--disk={}", disk.display()),
            ];
            unibody(args, &flags, socket, vec![disk, state])
        }
        Contender::QsdNull | Contender::Qsd => qsd(args, *contender == Contender::QsdNull, socket),
        Contender::Fio(_) | Contender::FioBesideLoop => bail!("fio runs without a server"),
    }
}

fn qsd(args: &Args, null: bool, socket: PathBuf) -> Result<Server> {
    let mut command = Command::new("taskset");
    command.args([
        "-c",
        "0",
        "qemu-storage-daemon",
        "--object",
        "iothread,id=t,poll-max-ns=1000000",
    ]);
    let mut files = Vec::new();
    if null {
        command.args([
            "--blockdev",
            "driver=null-co,size=1073741824,node-name=n,read-zeroes=off",
        ]);
    } else {
        let path = file(args, Place::Tmpfs, "qsd");
        std::fs::File::create(&path)?.set_len(1 << 30)?;
        let below = format!(
            "driver=file,filename={},aio=io_uring,cache.direct=off,node-name=f",
            path.display()
        );
        command.args([
            "--blockdev",
            &below,
            "--blockdev",
            "driver=raw,file=f,node-name=n",
        ]);
        files.push(path);
    }
    let export = "type=vhost-user-blk,id=e,node-name=n,writable=on,iothread=t,addr.type=unix,addr.path=";
    command.args(["--export", &format!("{export}{}", socket.display())]);
    let child = command
        .spawn()
        .context("qemu-storage-daemon does not start: install qemu-system-x86")?;
    Server::at(child, socket, files)
}

fn fill_file(path: &Path) -> Result<()> {
    let mut dd = Command::new("dd");
    dd.args(["if=/dev/zero", "bs=1M", "conv=fsync", "status=none"]);
    dd.arg(format!("count={}", FILE_SIZE.trim_end_matches('M')));
    run(dd.arg(format!("of={}", path.display()))).map(drop)
}

/// Runs fio on a plain file. It runs on core 1, like the load generator, and its requests are served on the same core.
pub(crate) fn fio(args: &Args, place: Place, row: &Row) -> Result<Value> {
    let (Row { rw, bs, depth, .. }, seconds) = (row, args.seconds);
    let path = file(args, place, "fio");
    fill_file(&path)?;
    let mut command = Command::new("taskset");
    command.args([
        "-c",
        "1",
        "fio",
        "--thread",
        "--name=peer",
        "--ioengine=io_uring",
        "--registerfiles",
        "--fixedbufs",
        "--norandommap",
    ]);
    command.args([
        "--size=512M",
        "--time_based",
        "--ramp_time=0.5",
        "--output-format=json",
        "--group_reporting",
    ]);
    command.args([
        format!("--direct={}", u8::from(place == Place::Disk)),
        format!("--filename={}", path.display()),
    ]);
    command.args([
        format!("--rw={rw}"),
        format!("--bs={bs}"),
        format!("--iodepth={depth}"),
        format!("--runtime={seconds}"),
    ]);
    let output = run(&mut command).context("fio has failed; is it installed?");
    std::fs::remove_file(&path).ok();
    Ok(serde_json::from_slice(&output?.stdout)?)
}
