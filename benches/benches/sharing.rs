//! Measures a quiet volume beside a busy one, limits, and an encrypted disk beside a plain one. Each node is by itself on a full disk.
//!
//! `benches/README.md` says what the figures mean.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Parser;
use unibody_harness::figures::{range, ratio};
use unibody_harness::{FullDisk, Job, Node, Place, stdout, words};
use unibody_jobs::volume_io::Client;

const BYTES: u64 = 1 << 30;
const QUIET_BYTES: u64 = 32 << 20;
/// The quiet volume reads a block after each such pause.
const THINK: Duration = Duration::from_millis(1);
const BURST_MS: u128 = 300;

/// It needs root and two idle cores.
#[derive(Parser)]
struct Args {
    /// The directory for the files of the loop devices.
    #[arg(long, default_value = "/dev/shm")]
    dir: PathBuf,
    /// The number of runs.
    #[arg(long, default_value = "5", default_value_if("quick", "true", "1"))]
    runs: std::num::NonZeroUsize,
    /// Leave out limits and encryption, which older programs lack.
    #[arg(long)]
    only_neighbours: bool,
    /// Only show that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A node with the filled volume `v`.
struct Host {
    node: Node,
    socket: String,
    _files: (Option<FullDisk>, Place),
}

impl Host {
    fn start(dir: &Path, flags: &[&str]) -> Self {
        let (disk, place) = (
            FullDisk::formatted_with(flags, dir, BYTES, false),
            Place::within(dir),
        );
        let (node, socket) = disk.serve(&place);
        Job::fill(BYTES).prepare_volume(&socket);
        disk.check(&node.status());
        Host {
            node,
            socket,
            _files: (Some(disk), place),
        }
    }

    /// Without a kernel worker, two cores are enough.
    fn in_memory() -> Self {
        let place = Place::new();
        let volume = place.volume("v", &format!("size={BYTES},mirror=1"));
        let node = Node::start(&[
            "--cores",
            "0",
            "--log=warn",
            "--disk=mem:1150M",
            "--control",
            &place.str("control"),
            "--volume",
            &volume,
        ]);
        Job::fill(BYTES).prepare_volume(&place.str("v.sock"));
        Host {
            node,
            socket: place.str("v.sock"),
            _files: (None, place),
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Work {
    Reads,
    Writes,
    Flushes,
    Bursts,
}

/// What the busy volume does, the size of its requests, and their depth.
type Busy = (Work, usize, usize);

/// Drives both volumes from one thread, since there is one core for them. Returns the p99 of the quiet one in microseconds, and the
/// rate of the busy one.
fn drive(
    mut quiet: Option<&mut Client>,
    busy: &mut Client,
    (work, len, depth): Busy,
    seconds: u64,
) -> (f64, f64) {
    let (begun, mut free, mut count, mut took) = (Instant::now(), depth, 0u64, vec![0.0]);
    let (mut asked, mut is_waiting) = (begun, false);
    let check = |_, result| assert!(result >= 0, "a request has failed");
    loop {
        let elapsed = begun.elapsed();
        let goes_on = elapsed.as_secs() < seconds;
        if !goes_on && free == depth && !is_waiting {
            took.sort_by(f64::total_cmp);
            return (took[took.len() * 99 / 100], count as f64 / elapsed.as_secs_f64());
        }
        if goes_on && (work != Work::Bursts || (elapsed.as_millis() / BURST_MS).is_multiple_of(2)) {
            for _ in 0..std::mem::take(&mut free) {
                count += 1;
                let at = count * 104_729 % (BYTES / len as u64) * len as u64;
                match work {
                    Work::Reads => busy.read(at, 0, len, 0),
                    Work::Flushes if count.is_multiple_of(2) => busy.flush(0),
                    _ => busy.write(at, 0, len, 0),
                }
            }
        }
        free += busy.poll(check).unwrap();
        let Some(quiet) = &mut quiet else { continue };
        if goes_on && !is_waiting && asked.elapsed() >= THINK {
            quiet.read(took.len() as u64 * 7919 * 4096 % QUIET_BYTES, 0, 4096, 0);
            (asked, is_waiting) = (Instant::now(), true);
        }
        if quiet.poll(check).unwrap() > 0 {
            took.push(asked.elapsed().as_secs_f64() * 1e6);
            (asked, is_waiting) = (Instant::now(), false);
        }
    }
}

fn neighbours(host: &Host, runs: usize) {
    host.node.run(&words(&format!(
        "volume create q --size {QUIET_BYTES} --mirror 1"
    )));
    let socket = &host.socket.replace("v.sock", "q.sock");
    host.node.run(&["volume", "attach", "q", "--socket", socket]);
    Job::fill(QUIET_BYTES).prepare_volume(socket);
    let [mut quiet, mut busy] =
        [socket, &host.socket].map(|socket| Client::connect(Path::new(socket), 256, 1 << 20).unwrap());
    busy.memory(0, 1 << 20).fill(1);
    // See `yielding_on_core_1`.
    for line in ["taskset -pc 1", "chrt --idle -p 0"] {
        stdout(
            Command::new("env")
                .args(words(line))
                .arg(std::process::id().to_string()),
        );
    }
    let loads = [
        ("writes of 1 MiB, depth 32", (Work::Writes, 1 << 20, 32)),
        ("reads of 4 KiB, depth 256", (Work::Reads, 4096, 256)),
        (
            "writes of 64 KiB and flushes, depth 64",
            (Work::Flushes, 64 << 10, 64),
        ),
        (
            "bursts of writes of 16 KiB, depth 256",
            (Work::Bursts, 16 << 10, 256),
        ),
    ];
    let (mut own, mut figures) = (Vec::new(), loads.map(|_| <[Vec<f64>; 3]>::default()));
    for _ in 0..runs {
        // The node forgets the quiet volume meanwhile.
        drive(None, &mut busy, loads[1].1, 4);
        for ((_, load), [alone, ..]) in loads.iter().zip(&mut figures) {
            alone.push(drive(None, &mut busy, *load, if load.0 == Work::Bursts { 4 } else { 2 }).1);
        }
        own.push(drive(Some(&mut quiet), &mut busy, (Work::Reads, 0, 0), 2).0);
        for ((_, load), [_, beside, p99]) in loads.iter().zip(&mut figures) {
            let (latency, rate) = drive(Some(&mut quiet), &mut busy, *load, 4);
            p99.push(latency);
            beside.push(rate);
        }
    }
    println!("| beside | p99 of the quiet volume, us | the busy one keeps |\n| --- | --- | --- |");
    println!("| nothing | {} | |", range(&mut own, 0));
    for ((name, _), [alone, beside, mut p99]) in loads.into_iter().zip(figures) {
        println!("| {name} | {} | {} |", range(&mut p99, 0), ratio(&beside, &alone));
    }
}

fn limits(host: &Host) {
    println!("| limit | rate over the limit, in 10 s |\n| --- | --- |");
    for (flags, iops) in [("--iops 500", 500.0), ("--iops 0 --bandwidth 100M", 25_600.0)] {
        host.node.run(&words(&format!("volume limit v {flags}")));
        let report = Job::random("rw=randwrite iodepth=32", BYTES, 10, 1).on_volume(&host.socket);
        println!("| `{flags}` | {:.3} |", report.iops / iops);
    }
    host.node.run(&words("volume limit v --bandwidth 0"));
}

fn encryption(hosts: [&Host; 2], runs: usize) {
    println!("| work | plain, IOPS | encrypted | ratio |\n| --- | --- | --- | --- |");
    for options in [
        "rw=randread",
        "rw=randwrite",
        "rw=randread iodepth=32",
        "rw=randwrite iodepth=32",
    ] {
        let run = |seed| {
            hosts
                .map(|host| Job::random(options, BYTES, 2, seed).on_volume(&host.socket).iops)
                .into()
        };
        let (mut plain, mut encrypted): (Vec<f64>, Vec<f64>) = (1..=runs).map(run).unzip::<f64, f64, _, _>();
        let ratio = ratio(&encrypted, &plain);
        println!(
            "| `{options}` | {} | {} | {ratio} |",
            range(&mut plain, 0),
            range(&mut encrypted, 0)
        );
    }
}

fn main() {
    let args = Args::parse();
    let host = Host::start(&args.dir, &[]);
    if !args.only_neighbours {
        encryption([&host, &Host::start(&args.dir, &["--encrypt"])], args.runs.get());
        println!();
        limits(&host);
        println!();
    }
    for (name, host) in [("On a loop device", host), ("In memory", Host::in_memory())] {
        println!("{name}:\n");
        neighbours(&host, args.runs.get());
        println!();
    }
}
