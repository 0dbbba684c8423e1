//! Compares a three-node cluster on loopback with the minimum cost of the same network and disk work, and with Ceph and Vitastor if
//! they are there. Measures the latency of writes, and the requests per CPU-second of all daemons.
//!
//! All clusters keep two copies of a volume that is written in full, and the load goes all over it. `benches/README.md` says
//! what the figures mean.

mod ceph;
mod coded;
mod control;
mod floor;
mod unibody;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use unibody_harness::{Job, JobReport, Vitastor, figures, parse_data_size};

/// The name of each load, and its options.
const WORKS: [(&str, &str); 5] = [
    ("commit, depth 1", "rw=randwrite fsync=1"),
    ("write, depth 1", "rw=randwrite"),
    ("read, depth 1", "rw=randread"),
    ("write, depth 32", "rw=randwrite iodepth=32"),
    ("read, depth 32", "rw=randread iodepth=32"),
];
/// The figures of a run.
const UNITS: [&str; 3] = [
    "IOPS",
    "per CPU-second of the daemons",
    "the same with the peer's fio and client library",
];
const HEAD: &str = "| work | unit | Unibody | peer | ratio |\n| --- | --- | --- | --- | --- |";
/// Time for the work that follows the last answer of a run. Its CPU time counts.
const AFTERMATH: Duration = Duration::from_millis(200);

/// Measures three nodes on full disks, beside Ceph and Vitastor if they are there. It needs root and two idle cores.
#[derive(Parser)]
struct Args {
    /// The data on each disk. A device is a tenth larger, and the volume has 1.5 times this size.
    #[arg(long, value_parser = parse_data_size, default_value = "2G", default_value_if("quick", "true", "256M"))]
    size: u64,
    /// The directory for the files of the loop devices and of the nodes.
    #[arg(long, default_value = "/dev/shm")]
    dir: PathBuf,
    /// Give our devices a volatile cache, so that they need flushes.
    #[arg(long)]
    volatile_cache: bool,
    /// The length of a run.
    #[arg(long, default_value = "2", default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Leave out the times of the control plane, which take minutes.
    #[arg(long)]
    skip_control: bool,
    /// Measure a volume with this code, beside mirrors and Vitastor.
    #[arg(long)]
    code: Option<unibody_dataplane::code::Scheme>,
    /// Also measure a cluster of this program, such as a version with plain links.
    #[arg(long)]
    beside: Option<PathBuf>,
    /// Only show that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

impl Args {
    fn volume_bytes(&self) -> u64 {
        self.size / 2 * 3
    }

    fn runs(&self) -> usize {
        if self.quick { 1 } else { 5 }
    }

    fn job(&self, options: &str, seed: usize) -> Job {
        Job::random(options, self.volume_bytes(), self.seconds, seed)
    }
}

/// A cluster with a filled volume, to run loads on.
trait Contender {
    /// Runs a load.
    fn run(&self, job: &Job) -> JobReport;
    /// Process ids of all daemons.
    fn daemons(&self) -> Vec<u32>;

    /// Runs a load, and returns the figures of [`UNITS`]. The daemons' CPU time is the user and system time of all their
    /// threads, with io_uring's workers. The kernel workers of loop devices stand for hardware, and do not count.
    fn measure(&self, job: &Job) -> [f64; 3] {
        let cpu_seconds = || self.daemons().into_iter().map(figures::cpu_seconds).sum::<f64>();
        let before = cpu_seconds();
        let report = self.run(job);
        std::thread::sleep(AFTERMATH);
        let spent = cpu_seconds() - before;
        [
            report.iops,
            report.requests / spent,
            report.requests / (spent + report.cpu_seconds),
        ]
    }

    fn resident_mib(&self) -> f64 {
        self.daemons().into_iter().map(figures::resident).sum::<u64>() as f64 / f64::from(1 << 20)
    }
}

impl Contender for Vitastor {
    fn run(&self, job: &Job) -> JobReport {
        Vitastor::run(self, job)
    }

    fn daemons(&self) -> Vec<u32> {
        Vitastor::daemons(self)
    }
}

/// Another cluster.
struct Peer {
    name: &'static str,
    cluster: Box<dyn Contender>,
}

/// Starts or finds the other clusters, and says which are missing.
fn peers(dir: &Path, image_bytes: u64) -> Vec<Peer> {
    let mut peers = Vec::new();
    match ceph::Ceph::start(dir, image_bytes) {
        Some(ceph) => peers.push(Peer {
            name: "Ceph",
            cluster: Box::new(ceph),
        }),
        None => println!(
            "No comparison with Ceph: it needs ceph-mon, ceph-mgr, ceph-osd, and fio with the engine rbd\n"
        ),
    }
    match Vitastor::find(image_bytes) {
        Some(vitastor) => peers.push(Peer {
            name: "Vitastor",
            cluster: Box::new(vitastor),
        }),
        None => println!("No comparison with Vitastor: VITASTOR_CONF is not set\n"),
    }
    peers
}

/// Prints our runs beside those of a peer, with its name.
fn print_row(work: &str, unit: &str, ours: &[f64], peer: Option<(&str, &[f64])>) {
    let range = |runs: &[f64]| figures::range(&mut runs.to_vec(), usize::from(runs[0] < 1000.0));
    let rest = peer.map_or("|".into(), |(name, theirs)| {
        format!("{} ({name}) | {}", range(theirs), figures::ratio(ours, theirs))
    });
    println!("| {work} | {unit} | {} | {rest} |", range(ours));
}

fn compare_with_floor(args: &Args, ours: &impl Contender) {
    let count = if args.quick { 2_000 } else { 10_000 };
    let (mut one_core, mut two_cores, mut latency) = (Vec::new(), Vec::new(), Vec::new());
    for run in 0..args.runs() {
        let write = floor::device_write(&args.dir, count);
        one_core.push(floor::round_trip(count, 0) + write);
        two_cores.push(floor::round_trip(count, 1) + write);
        latency.push(ours.run(&args.job("rw=randwrite", 1000 + run)).p50);
    }
    for (floor, place) in [
        (one_core, "on one core, as the nodes"),
        (two_cores, "between two cores"),
    ] {
        let name = format!("a round trip {place}, and a write");
        print_row("write, depth 1", "us (p50)", &latency, Some((&name, &floor)));
    }
}

fn compare_with_peers(args: &Args, ours: &impl Contender, peers: &[Peer]) {
    for (row, (work, options)) in WORKS.into_iter().enumerate() {
        let (mut our_runs, mut peer_runs) = (Vec::new(), vec![Vec::new(); peers.len()]);
        for run in 1..=args.runs() {
            let job = args.job(options, row * args.runs() + run);
            our_runs.push(ours.measure(&job));
            for (peer, runs) in peers.iter().zip(&mut peer_runs) {
                runs.push(peer.cluster.measure(&job));
            }
        }
        for (at, unit) in UNITS.into_iter().enumerate() {
            let column = |runs: &[[f64; 3]]| runs.iter().map(|run| run[at]).collect::<Vec<_>>();
            // The last unit differs only for a peer.
            if peers.is_empty() && at + 1 < UNITS.len() {
                print_row(work, unit, &column(&our_runs), None);
            }
            for (peer, runs) in peers.iter().zip(&peer_runs) {
                print_row(work, unit, &column(&our_runs), Some((peer.name, &column(runs))));
            }
        }
    }
    let (work, our_mib) = ("resident memory of all daemons", [ours.resident_mib()]);
    if peers.is_empty() {
        print_row(work, "MiB", &our_mib, None);
    }
    for peer in peers {
        let theirs = [peer.cluster.resident_mib()];
        print_row(work, "MiB", &our_mib, Some((peer.name, &theirs)));
    }
}

fn main() {
    let args = Args::parse();
    let dir = tempfile::tempdir_in(&args.dir).expect("the directory should be writable");
    if let Some(scheme) = args.code {
        return coded::measure(dir.path(), &args, scheme);
    }
    let ours = unibody::Nodes::start(dir.path(), &args, None);
    let misses = ours.check();
    let mut peers = peers(dir.path(), args.volume_bytes());
    peers.extend(args.beside.clone().map(|program| Peer {
        name: "the other program",
        cluster: Box::new(unibody::Nodes::start(dir.path(), &args, Some(program))),
    }));
    println!("{HEAD}");
    compare_with_floor(&args, &ours);
    compare_with_peers(&args, &ours, &peers);
    assert_eq!(ours.check(), misses, "the caches should hold all records");
    drop((ours, peers));
    if !args.skip_control {
        control::measure(dir.path(), args.runs());
    }
}
