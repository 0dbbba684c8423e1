//! Snapshots on a node by itself: the time to take one, and what they cost writes, a guest's latency, and backups.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use unibody_dataplane::ids::BLOCK;
use unibody_harness::{Owned, runs, stdout, wait_within};

use crate::guest::Guest;
use crate::node::{Bench, TIMEOUT, seconds, spread, start};

/// A node by itself, with a volume `v`.
struct Alone<'a> {
    bench: &'a Bench,
    socket: String,
    _node: Owned,
}

impl<'a> Alone<'a> {
    /// Starts a node with as many new disks as the volume has copies.
    fn start(bench: &'a Bench, disks: &[&str], size: u64) -> Self {
        fs::remove_dir_all(bench.dir.path(""))
            .and_then(|()| fs::create_dir(bench.dir.path("")))
            .expect("the directory should be emptied");
        let mut serve = vec!["serve".to_owned(), "--state".into(), bench.dir.str("state")];
        for (n, size) in disks.iter().enumerate() {
            serve.extend(["--disk".into(), bench.dir.disk(&format!("d{n}"), size)]);
        }
        let serve: Vec<_> = serve.iter().map(String::as_str).collect();
        let alone = Alone {
            bench,
            socket: bench.dir.str("v.sock"),
            _node: start(&serve),
        };
        alone.run(&format!(
            "volume create v --size {size} --copies {} --socket {}",
            disks.len(),
            alone.socket
        ));
        alone
    }

    fn run(&self, line: &str) -> String {
        let control = self.bench.dir.str("state/control.sock");
        let words: Vec<_> = line.split(' ').chain(["--control", &control]).collect();
        runs(&words)
    }

    fn is_freeing(&self) -> bool {
        json(&self.run("status --json"))["volumes"][0]["past"]["freeing"] == true
    }

    fn wait_until_freed(&self) {
        wait_within(TIMEOUT, "the space is freed", || {
            (!self.is_freeing()).then_some(())
        });
    }
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("the answer should be JSON")
}

fn timed<T>(work: impl FnOnce() -> T) -> f64 {
    let begun = Instant::now();
    work();
    seconds(begun)
}

/// The number of runs, and the bytes that are written.
fn amount(bench: &Bench) -> (usize, u64) {
    if bench.quick {
        (1, 16 << 20)
    } else {
        (5, 256 << 20)
    }
}

/// `count` offsets of blocks below `size`, at random.
fn scattered(size: u64, first: u64, count: u64) -> impl Iterator<Item = u64> {
    let mix = move |n: u64| {
        let n = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (n ^ n >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 20
    };
    (first..first + count).map(move |n| mix(n) % (size / BLOCK as u64) * BLOCK as u64)
}

pub(crate) fn take(bench: &Bench) {
    let sizes: &[u64] = if bench.quick { &[1] } else { &[1, 100, 10 << 10] };
    for gib in sizes {
        let alone = Alone::start(bench, &[if *gib > 100 { "3T" } else { "100G" }; 2], gib << 30);
        let mut guest = Guest::connect(&alone.socket);
        let mut times = Vec::new();
        for n in 0..if bench.quick { 7 } else { 250 } {
            guest.write(scattered(gib << 30, n * 16, 16));
            times.push(1000.0 * timed(|| alone.run(&format!("snapshot create v s{n}"))));
            if [7, 100, 250].contains(&times.len()) {
                spread(
                    &format!("{gib} GiB, snapshots {} to {}, ms", n - 5, n + 1),
                    times[times.len() - 7..].to_vec(),
                );
            }
        }
        drop(guest);
        let restore = |_| {
            // The node has to notice that the guest is gone.
            std::thread::sleep(Duration::from_millis(500));
            1000.0
                * timed(|| {
                    alone.run("snapshot restore v s0");
                    Guest::connect(&alone.socket).read(0);
                })
        };
        let times = (0..amount(bench).0).map(restore).collect();
        spread(&format!("{gib} GiB, a restore and the first read, ms"), times);
    }
}

/// Writes random blocks, four for each extent, and then as many again. Returns thousands of IOPS for both rounds.
fn write_twice(guest: &mut Guest, size: u64) -> [f64; 2] {
    let count = size >> 14;
    [0, count].map(|first| count as f64 / 1000.0 / timed(|| guest.write(scattered(size, first, count))))
}

fn serve_qcow2(image: &str, socket: &str) -> Owned {
    fs::remove_file(socket).ok();
    let file = format!("driver=file,filename={image},aio=io_uring,cache.direct=on,node-name=f");
    let export = format!(
        "type=vhost-user-blk,id=e,node-name=n,writable=on,iothread=t,addr.type=unix,addr.path={socket}"
    );
    let mut command = Command::new("qemu-storage-daemon");
    command.args([
        "--object",
        "iothread,id=t",
        "--blockdev",
        &file,
        "--blockdev",
        "driver=qcow2,file=f,node-name=n",
        "--export",
        &export,
    ]);
    let mut server = Owned::new(command.spawn().expect("qemu-storage-daemon should be installed"));
    server
        .wait_for_socket(Path::new(socket))
        .expect("qemu-storage-daemon should start");
    server
}

pub(crate) fn overwrite(bench: &Bench) {
    let (runs, size) = amount(bench);
    let mut all = Vec::new();
    for _ in 0..runs {
        let alone = Alone::start(bench, &["8G"], size);
        let mut guest = Guest::connect(&alone.socket);
        guest.fill(size);
        let plain = write_twice(&mut guest, size)[1];
        alone.run("snapshot create v s");
        let [first, second] = write_twice(&mut guest, size);
        drop((guest, alone));

        let (image, socket) = (bench.dir.str("v.qcow2"), bench.dir.str("q.sock"));
        stdout(Command::new("qemu-img").args(["create", "-f", "qcow2", &image, &size.to_string()]));
        let server = serve_qcow2(&image, &socket);
        let mut guest = Guest::connect(&socket);
        guest.fill(size);
        let their_plain = write_twice(&mut guest, size)[1];
        // qemu-storage-daemon 7.2 can deadlock if SIGTERM comes while its client leaves, so it is killed.
        guest.flush();
        drop((server, guest));
        stdout(Command::new("qemu-img").args(["snapshot", "-c", "s", &image]));
        let _server = serve_qcow2(&image, &socket);
        let [their_first, their_second] = write_twice(&mut Guest::connect(&socket), size);
        all.push([(plain, their_plain), (first, their_first), (second, their_second)]);
    }
    for (n, what) in ["no snapshot", "first round after one", "second round"]
        .into_iter()
        .enumerate()
    {
        spread(
            &format!("{what}: Unibody, thousand IOPS"),
            all.iter().map(|run| run[n].0).collect(),
        );
        spread("qcow2", all.iter().map(|run| run[n].1).collect());
        spread("ratio", all.iter().map(|run| run[n].0 / run[n].1).collect());
    }
}

/// Reads a random block 2,000 times a second for `time` seconds, and returns the p99 in microseconds. A request that is late
/// because the one before was slow counts from when it was due.
fn p99_of_reads(guest: &mut Guest, size: u64, time: f64) -> f64 {
    let (begun, mut all) = (Instant::now(), Vec::new());
    for (offset, n) in scattered(size, 1 << 32, (2000.0 * time) as u64).zip(0..) {
        let due = begun + Duration::from_micros(500) * n;
        let wait = due.checked_duration_since(Instant::now());
        std::thread::sleep(wait.unwrap_or_default());
        let from = if wait.is_some() { Instant::now() } else { due };
        guest.read(offset);
        all.push(1e6 * seconds(from));
    }
    all.sort_by(f64::total_cmp);
    all[all.len() * 99 / 100]
}

pub(crate) fn sweep(bench: &Bench) {
    let (runs, size) = amount(bench);
    let time = if bench.quick { 0.2 } else { 20.0 };
    let alone = Alone::start(bench, &["8G"; 2], size);
    let mut guest = Guest::connect(&alone.socket);
    guest.fill(size);
    let free = || {
        let status = json(&alone.run("status --json"));
        status["disks"][0]["free"]
            .as_f64()
            .expect("the disk should have a size")
            / f64::from(1 << 20)
    };
    let mut all = Vec::new();
    for _ in 0..runs {
        alone.run("snapshot create v s");
        write_twice(&mut guest, size);
        alone.run("snapshot create v flushed");
        let mut p99 = |time| p99_of_reads(&mut guest, size, time);
        // The disks are marked clean meanwhile.
        p99(time / 3.0);
        let (quiet, before) = (p99(time), free());
        alone.run("snapshot delete v flushed s");
        let busy = p99(time);
        let (freed, begun) = (free() - before, Instant::now());
        alone.wait_until_freed();
        let rest = (free() - before - freed) / seconds(begun);
        all.push([quiet, busy, busy / quiet, freed / time, rest]);
    }
    let names = [
        "p99 of reads, µs",
        "while a snapshot is deleted",
        "ratio",
        "freed meanwhile, MiB/s",
        "freed without the guest, MiB/s",
    ];
    for (n, what) in names.into_iter().enumerate() {
        spread(what, all.iter().map(|run| run[n]).collect());
    }
}

pub(crate) fn backup(bench: &Bench) {
    let (runs, size) = amount(bench);
    let mut all = Vec::new();
    for _ in 0..runs {
        let alone = Alone::start(bench, &["8G"], size);
        let [raw, password, ours, theirs] =
            ["v.raw", "password", "ours", "theirs"].map(|name| bench.dir.str(name));
        let fill = || {
            std::io::copy(
                &mut fs::File::open("/dev/urandom")?.take(size),
                &mut fs::File::create(&raw)?,
            )
        };
        fill()
            .and_then(|_| fs::write(&password, "secret"))
            .expect("the files should be written");
        alone.run("volume delete v");
        alone.run(&format!(
            "volume create v --from {raw} --copies 1 --socket {}",
            alone.socket
        ));
        let restic = |args: &[&str]| {
            stdout(
                Command::new("restic").args([&["-r", &theirs, "-p", &password, "--no-cache"], args].concat()),
            )
        };
        restic(&["init"]);
        let both = || {
            let our = timed(|| {
                alone.run(&format!(
                    "backup create v --repository {ours} --password-file {password}"
                ))
            });
            (our, timed(|| restic(&["backup", &raw])))
        };
        let first = both();
        Guest::connect(&alone.socket).fill(size / 64);
        alone.run(&format!("volume export v {raw} --force"));
        all.push([first, both()]);
    }
    for (n, what) in ["first backup", "after a 64th has changed"]
        .into_iter()
        .enumerate()
    {
        spread(
            &format!("{what}: Unibody, s"),
            all.iter().map(|run| run[n].0).collect(),
        );
        spread("restic", all.iter().map(|run| run[n].1).collect());
        spread("ratio", all.iter().map(|run| run[n].1 / run[n].0).collect());
    }
}
