//! Compares one node on a full disk with fio on an equal raw device, and counts the device's work for each request.
//!
//! By default only the first block of each extent is used, on both devices. So the disk has all its records in a 16th of the space.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use unibody_harness::figures::{range, ratio};
use unibody_harness::{
    DeviceCounts, FullDisk, Job, JobReport, LoopDevice, Node, Owned, Place, parse_data_size, wait, words,
    yielding_on_core_1,
};

/// The name of each load, its options, and whether fio runs it too. The others are only counted.
const WORKS: [(&str, &str, bool); 6] = [
    ("read, depth 1", "rw=randread", true),
    ("read, depth 32", "rw=randread iodepth=32", true),
    ("write, depth 32", "rw=randwrite iodepth=32", true),
    ("commit, depth 1", "rw=randwrite fsync=1", true),
    ("write, depth 1", "rw=randwrite", false),
    ("write, 100 a second", "rw=randwrite rate_iops=100", false),
];

/// Compares one node on a full disk with raw fio. It needs root, fio and two idle cores.
#[derive(Parser)]
struct Args {
    /// The extents on the disk. The two devices together take about an eighth of this.
    #[arg(long, value_parser = parse_data_size, default_value = "64G", default_value_if("quick", "true", "1G"))]
    size: u64,
    /// The directory for the files of the loop devices.
    #[arg(long, default_value = "/dev/shm")]
    dir: PathBuf,
    /// Use all blocks, which takes twice --size. Give this unless --dir is on tmpfs: ext4 takes very long to free scattered blocks.
    #[arg(long, requires = "size")]
    dense: bool,
    /// The length of a run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Only show that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Runs fio on core 0, which is the node's in its turn.
fn fio(job: &Job, device: &LoopDevice) -> JobReport {
    let flags = words("--ioengine=io_uring --registerfiles --fixedbufs --cpus_allowed=0");
    // Without a cache a write is a commit already. fio's fsync would only cost it a detour through a worker of io_uring.
    let job = Job(format!(
        "{}{}",
        job.0,
        if device.has_cache() { "" } else { " fsync=0" }
    ));
    job.with_fio(|fio| fio.args(flags).arg(format!("--filename={}", device.path())))
}

/// The same while a loop takes the place of our load generator. A core that never sleeps changes the device's speed.
fn fio_beside_loop(job: &Job, device: &LoopDevice) -> JobReport {
    let _busy = Owned::spawn(yielding_on_core_1().args(["sh", "-c", "while :; do :; done"]));
    fio(job, device)
}

/// Waits until no region is dirty. In those that earlier loads have left dirty, a write costs less.
fn wait_until_clean(node: &Node, socket: &str) {
    wait("all regions are clean", || {
        // Only a request tells the disk that its last writes are stable.
        Job("rw=read bs=4k size=4k".into()).prepare_volume(socket);
        (node.status()["disks"][0]["dirty_regions"] == 0).then_some(())
    });
}

/// The cells with a device's reads, writes, flushes and written KiB for each request.
fn count_cells(counts: DeviceCounts, requests: f64) -> String {
    let cells = [
        counts.reads,
        counts.writes,
        counts.flushes,
        counts.bytes_written / 1024,
    ];
    cells
        .map(|count| format!("{:.3}", count as f64 / requests))
        .join(" | ")
}

/// Prints the table of rates and that of counts.
fn measure(args: &Args, node: &Node, socket: &str, disk: &FullDisk, raw: &LoopDevice) {
    let device = &disk.device;
    let runs = if args.quick { 1 } else { 5 };
    let mut count_rows = String::new();
    println!("| IOPS | Unibody | fio | ratio | fio beside a busy core | ratio |");
    println!("| --- | --- | --- | --- | --- | --- |");
    for (row, (name, options, is_compared)) in WORKS.into_iter().enumerate() {
        wait_until_clean(node, socket);
        let options = format!("{options} blockalign={}", if args.dense { "4k" } else { "64k" });
        let (mut ours, mut alone, mut beside) = (Vec::new(), Vec::new(), Vec::new());
        let (before, mut requests) = (device.counts_at_rest(), 0.0);
        for run in 1..=runs {
            let job = Job::random(&options, args.size, args.seconds, row * runs + run);
            let report = job.on_volume(socket);
            requests += report.requests;
            ours.push(report.iops);
            if is_compared {
                // What the node still has to write would slow fio down.
                device.counts_at_rest();
                alone.push(fio(&job, raw).iops);
                let job = Job::random(&options, args.size, args.seconds, 1000 + row * runs + run);
                beside.push(fio_beside_loop(&job, raw).iops);
            }
        }
        // The last carried writes go to their slots only after a flush, which comes within 1.5 s.
        std::thread::sleep(Duration::from_secs(2));
        let counts = device.counts_at_rest().since(before);
        count_rows += &format!("| {name} | {} |\n", count_cells(counts, requests));
        if is_compared {
            let (to_alone, to_beside) = (ratio(&ours, &alone), ratio(&ours, &beside));
            let [ours, alone, beside] = [ours, alone, beside].map(|mut runs| range(&mut runs, 0));
            println!("| {name} | {ours} | {alone} | {to_alone} | {beside} | {to_beside} |");
        }
    }
    println!("\n| for each request of Unibody | reads | writes | flushes | KiB written |");
    println!("| --- | --- | --- | --- | --- |\n{count_rows}");
}

fn main() {
    let args = Args::parse();
    let place = Place::new();
    let disk = FullDisk::new(&args.dir, args.size, false);
    let raw = LoopDevice::new(&args.dir, args.size, false);
    let size = args.size;
    let fill = if args.dense {
        Job::fill(size)
    } else {
        Job(format!(
            "rw=write:60k bs=4k iodepth=32 size={size} io_size={} end_fsync=1",
            size / 16
        ))
    };
    for has_cache in [false, true] {
        disk.device.set_cache(has_cache);
        raw.set_cache(has_cache);
        let (node, socket) = disk.serve(&place);
        if !has_cache {
            fill.prepare_volume(&socket);
            fio(&fill, &raw);
        }
        let misses = disk.check(&node.status());
        let with = if has_cache { "with" } else { "without" };
        println!("{} MiB of extents, {with} a volatile cache\n", args.size >> 20);
        measure(&args, &node, &socket, &disk, &raw);
        assert_eq!(
            disk.check(&node.status()),
            misses,
            "the cache should hold all records"
        );
        assert_eq!(node.terminate(), Some(0), "the node should end in order");
    }
}
