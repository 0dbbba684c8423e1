//! Compares a three-node cluster on loopback with the minimum cost of the same network and disk work, and with Ceph and Vitastor if
//! they are there. Measures the latency of writes, and the requests per CPU-second of all daemons.
//!
//! All clusters keep two copies of all data, on files on tmpfs. `--quick` only shows that the benchmark works; its figures
//! are not meaningful. `benches/README.md` says what the figures mean.

mod ceph;
mod control;
mod unibody;
mod vitastor;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use unibody_dataplane::reactor::pin::spawn_pinned;
use unibody_harness::figures;

/// Size of the range that is written and read. The volume is twice as large.
pub(crate) const SPAN: u64 = 512 << 20;
const BLOCK: usize = 4096;
/// Sizes of a write's message without its data, and of the answer, bytes.
const FRAME: usize = 64 + 12;
const ANSWER: usize = 64;

/// One kind of load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    /// fio's name for the access pattern.
    pub(crate) rw: &'static str,
    pub(crate) depth: u32,
    pub(crate) seconds: f64,
}

/// The result of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    pub(crate) iops: f64,
    /// Median latency, microseconds.
    pub(crate) p50: f64,
    /// Requests per CPU-second of all daemons.
    pub(crate) per_cpu_second: f64,
}

/// A cluster with a filled volume, to run loads on.
pub(crate) trait Contender {
    /// Runs a load. The client's CPU time is not counted.
    fn run(&mut self, work: Work) -> Outcome;
    /// Process ids of all daemons.
    fn daemons(&self) -> Vec<u32>;
}

/// CPU time that these processes have used so far, seconds.
pub(crate) fn cpu_seconds(processes: &[u32]) -> f64 {
    processes.iter().copied().map(figures::cpu_seconds).sum()
}

/// Runs a load on a peer. `fio` runs fio on the peer's volume with these further options, and returns its report.
pub(crate) fn run_fio(work: Work, daemons: &[u32], fio: impl FnOnce(&[&str]) -> String) -> Outcome {
    let before = cpu_seconds(daemons);
    let text = fio(&[
        &format!("--rw={}", work.rw),
        "--bs=4k",
        &format!("--iodepth={}", work.depth),
        &format!("--runtime={}", work.seconds),
        "--time_based",
    ]);
    unibody::outcome(&text, work, cpu_seconds(daemons) - before)
}

fn resident_mib(processes: &[u32]) -> f64 {
    processes.iter().copied().map(figures::resident).sum::<u64>() as f64 / f64::from(1 << 20)
}

/// Microseconds of a round trip over TCP: a request with a block, and its answer. The client is a thread on core 0, the
/// server one on `far_core`. Both sleep while they wait.
fn round_trip(count: u32, far_core: usize) -> f64 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port should be free");
    let address = listener
        .local_addr()
        .expect("a bound socket should have an address");
    let far = spawn_pinned("far", far_core, move || {
        let (mut socket, _) = listener.accept().expect("the client should connect");
        socket.set_nodelay(true).expect("the socket option should be set");
        let mut buffer = [0; FRAME + BLOCK];
        while socket.read_exact(&mut buffer).is_ok() {
            socket
                .write_all(&[7; ANSWER])
                .expect("the client should accept the answer");
        }
    });
    let near = spawn_pinned("near", 0, move || {
        let mut socket = TcpStream::connect(address).expect("the server should accept connections");
        socket.set_nodelay(true).expect("the socket option should be set");
        let mut answer = [0; ANSWER];
        let begun = Instant::now();
        for _ in 0..count {
            socket
                .write_all(&[5; FRAME + BLOCK])
                .expect("the server should accept the request");
            socket.read_exact(&mut answer).expect("the server should answer");
        }
        begun.elapsed().as_secs_f64() * 1e6 / f64::from(count)
    });
    let microseconds = near.expect("core 0 should be usable").join();
    far.expect("the core should be usable")
        .join()
        .expect("the server thread should end without a panic");
    microseconds.expect("every request should be answered")
}

/// Microseconds to write one block to a file on tmpfs, where the nodes' disks are, too.
fn device_write(dir: &Path, count: u32) -> f64 {
    let path = dir.join("device");
    let file = File::create(&path).expect("the directory should be writable");
    file.set_len(SPAN).expect("tmpfs should have enough space");
    let offset = |n: u32| u64::from(n) * 7919 % (SPAN / BLOCK as u64) * BLOCK as u64;
    // The nodes' disks were filled before the measurement. So write all blocks once before measuring.
    for n in 0..count {
        file.write_all_at(&[1; BLOCK], offset(n))
            .expect("tmpfs should have enough space");
    }
    let begun = Instant::now();
    for n in 0..count {
        file.write_all_at(&[2; BLOCK], offset(n))
            .expect("tmpfs should have enough space");
    }
    let microseconds = begun.elapsed().as_secs_f64() * 1e6 / f64::from(count);
    fs::remove_file(path).expect("the file should be removable");
    microseconds
}

/// The median, and the text "median [min - max]".
fn median_and_range(mut runs: Vec<f64>) -> (f64, String) {
    let median = figures::median(&mut runs);
    (median, figures::range(&mut runs, usize::from(median < 1000.0)))
}

/// Another cluster, and our targets beside it: for IOPS, and for requests per CPU-second of writes and of reads at depth 32.
struct Peer {
    name: &'static str,
    cluster: Box<dyn Contender>,
    targets: [&'static str; 3],
}

/// Starts or finds the other clusters, and says which are missing.
fn peers(dir: &Path) -> Vec<Peer> {
    let mut peers = Vec::new();
    let mut add = |name, cluster, targets| {
        peers.push(Peer {
            name,
            cluster,
            targets,
        })
    };
    match ceph::Ceph::start(dir) {
        Some(ceph) => add("Ceph", Box::new(ceph) as Box<dyn Contender>, ["", "30", "15"]),
        None => println!(
            "No comparison with Ceph: it needs ceph-mon, ceph-mgr, ceph-osd, and fio with the engine rbd\n"
        ),
    }
    match vitastor::Vitastor::find() {
        Some(vitastor) => add("Vitastor", Box::new(vitastor), ["2", "5", "5"]),
        None => println!("No comparison with Vitastor: VITASTOR_CONF is not set\n"),
    }
    peers
}

/// Prints our figure beside that of a peer.
fn print_row(work: &str, unit: &str, ours: Vec<f64>, peer: Option<(&str, Vec<f64>, &str)>) {
    let (median, text) = median_and_range(ours);
    let rest = peer.map_or("| |".into(), |(name, runs, target)| {
        let (theirs, text) = median_and_range(runs);
        format!("{text} ({name}) | {:.2} | {target}", median / theirs)
    });
    println!("| {work} | {unit} | {text} | {rest} |");
}

fn main() {
    let quick = std::env::args().any(|arg| arg == "--quick");
    let (runs, seconds, count) = if quick { (1, 1.0, 5_000) } else { (5, 4.0, 50_000) };
    let dir = tempfile::tempdir_in("/dev/shm").expect("/dev/shm should be writable");
    let mut ours = unibody::Nodes::start(dir.path());
    let mut peers = peers(dir.path());
    let (mut floor_one_core, mut floor_two_cores, mut latency) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..runs {
        let write = device_write(dir.path(), count);
        floor_one_core.push(round_trip(count, 0) + write);
        floor_two_cores.push(round_trip(count, 1) + write);
        let work = Work {
            rw: "randwrite",
            depth: 1,
            seconds,
        };
        latency.push(ours.run(work).p50);
    }
    println!("| work | unit | Unibody | peer | ratio | target |");
    println!("| --- | --- | --- | --- | --- | --- |");
    let (latency_us, latency_text) = median_and_range(latency);
    for (floor, place) in [
        (floor_one_core, "on one core, as the nodes"),
        (floor_two_cores, "between two cores"),
    ] {
        let (floor_us, floor_text) = median_and_range(floor);
        println!(
            "| random write, depth 1 | us (p50) | {latency_text} | {floor_text} (a round trip {place}, and a write) | {:.2} | at most 1.5 |",
            latency_us / floor_us
        );
    }
    for (rw, depth) in [
        ("randwrite", 1),
        ("randread", 1),
        ("randwrite", 32),
        ("randread", 32),
    ] {
        let work = Work { rw, depth, seconds };
        let (mut our_runs, mut peer_runs) = (Vec::new(), vec![Vec::new(); peers.len()]);
        for _ in 0..runs {
            our_runs.push(ours.run(work));
            for (peer, runs) in peers.iter_mut().zip(&mut peer_runs) {
                runs.push(peer.cluster.run(work));
            }
        }
        let rows = |unit: &str, field: fn(&Outcome) -> f64, target: Option<usize>| {
            let (name, figures) = (format!("{rw}, depth {depth}"), |runs: &[Outcome]| {
                runs.iter().map(field).collect()
            });
            if peers.is_empty() {
                print_row(&name, unit, figures(&our_runs), None);
            }
            for (peer, runs) in peers.iter().zip(&peer_runs) {
                let target = target.map_or("", |at| peer.targets[at]);
                print_row(
                    &name,
                    unit,
                    figures(&our_runs),
                    Some((peer.name, figures(runs), target)),
                );
            }
        };
        rows("IOPS", |outcome| outcome.iops, Some(0));
        let target = (depth == 32).then_some(1 + usize::from(rw == "randread"));
        rows(
            "requests per CPU-second of all daemons",
            |outcome| outcome.per_cpu_second,
            target,
        );
    }
    let (work, our_mib) = ("resident memory of all daemons", resident_mib(&ours.daemons()));
    if peers.is_empty() {
        print_row(work, "MiB", vec![our_mib], None);
    }
    for peer in peers {
        let theirs = vec![resident_mib(&peer.cluster.daemons())];
        let target = if peer.name == "Ceph" { "at most 0.25" } else { "" };
        print_row(work, "MiB", vec![our_mib], Some((peer.name, theirs, target)));
    }
    control::measure(&mut ours.cluster, runs);
}
