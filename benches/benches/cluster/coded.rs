//! A coded volume beside a mirrored one of the same cluster, and beside Vitastor if its pool has the same scheme.
//!
//! Their owner has no disk, so that all requests cross the network. A third volume fills the disks.

use std::path::Path;
use std::time::{Duration, Instant};

use unibody_dataplane::code::Scheme;
use unibody_harness::{
    Cluster, FullDisk, Job, Place, Plan, Vitastor, each, is_coded, taken, wait_within, words,
};

use super::{Args, HEAD, print_row};

/// The fill of the disks before the first overwrite, in percent.
const FILL: u64 = 76;
const WORST_CASE_SECONDS: u32 = 10;

struct Scene<'a> {
    args: &'a Args,
    cluster: Cluster,
    _disks: Vec<FullDisk>,
    /// The sockets of the volumes with these names.
    coded: String,
    mirrored: String,
    peer: Option<Vitastor>,
}

fn filled(cluster: &Cluster, name: &str, bytes: u64, flags: &str) -> String {
    cluster.run(1, &words(&format!("volume create {name} --size {bytes} {flags}")));
    let socket = cluster.attach(1, name);
    Job::fill(bytes).prepare_volume(&socket);
    socket
}

impl<'a> Scene<'a> {
    fn start(dir: &Path, args: &'a Args, scheme: Scheme) -> Self {
        let (bytes, width, copies) = (
            args.volume_bytes(),
            scheme.width() as usize,
            u64::from(scheme.copies()),
        );
        let disks: Vec<_> = (0..width)
            .map(|_| {
                FullDisk::new(
                    dir,
                    bytes * copies * 8 / 3 / width as u64 + (64 << 20),
                    args.volatile_cache,
                )
            })
            .collect();
        let mut cluster = Plan {
            place: Place::within(dir),
            ..Plan::with(&["--cores=0", &disks[0].cache_flag()])
        }
        .start(1, 0);
        for (node, disk) in (2..).zip(&disks) {
            cluster.join(node, false);
            cluster.run(node, &["disk", "add", disk.device.path()]);
        }
        cluster.wait(1, "the disks are online", |status| taken(status).len() == width);
        Scene {
            args,
            coded: filled(&cluster, "coded", bytes, &format!("--code {scheme}")),
            mirrored: filled(&cluster, "mirrored", bytes, &format!("--copies {copies}")),
            peer: Vitastor::find(bytes),
            cluster,
            _disks: disks,
        }
    }

    fn run(&self, line: &str) {
        self.cluster.run(1, &words(line));
    }

    /// The sum of a number over all disks or volumes.
    fn sum(&self, kind: &str, path: &str) -> f64 {
        each(&self.cluster.status(1)[kind])
            .filter_map(|one| one.pointer(path)?.as_f64())
            .sum()
    }

    fn taken(&self) -> u64 {
        taken(&self.cluster.status(1)).iter().sum()
    }

    /// Has the volume coded, beside a guest on the other one. Only runs count during all of which it is coded.
    fn code(&self, scheme: Scheme) {
        let p99 = |seed| {
            Job::random("rw=randrw", self.args.volume_bytes(), 2, seed)
                .on_volume(&self.mirrored)
                .p99
        };
        p99(9);
        let before: Vec<_> = (1..=self.args.runs()).map(p99).collect();
        self.run("volume set coded --cold-after 1");
        self.cluster.wait(1, "the coding begins", |status| {
            status["volumes"][0]["counters"]["stripes_written"].as_u64() > Some(0)
        });
        let is_done = || is_coded(&self.cluster.status(1), "coded", self.args.volume_bytes() >> 20);
        let mib = || self.sum("volumes", "/counters/stripes_written") * f64::from(scheme.data()) / 16.0;
        let (begun, first) = (Instant::now(), mib());
        let during: Vec<_> = (1..=self.args.runs())
            .map(p99)
            .take_while(|_| !is_done())
            .collect();
        print_row(
            "another guest's reads while it is coded",
            "us (p99)",
            &during,
            Some(("before", &before)),
        );
        println!(
            "| coding beside that guest | MiB/s | {:.1} | | |",
            (mib() - first) / begun.elapsed().as_secs_f64()
        );
        let (begun, first) = (Instant::now(), mib());
        wait_within(Duration::from_secs(3600), "it is coded", || {
            is_done().then_some(())
        });
        println!(
            "| coding without guests, until all is shed | MiB/s | {:.0} | | |",
            (mib() - first) / begun.elapsed().as_secs_f64()
        );
        self.run("volume set coded --cold-after 3600");
    }

    /// Runs jobs on each in turn, and prints the ratios.
    fn compare(&self, work: &str, job: impl Fn(usize) -> Job, with_peer: bool) {
        let [mut coded, mut mirrored, mut theirs]: [Vec<f64>; 3] = Default::default();
        for run in 1..=self.args.runs() {
            // Reactors that share a core adapt to that within a run, so whoever came first after the peer would differ.
            self.args.job("rw=randread", run).on_volume(&self.mirrored);
            let (job, mut turns) = (
                job(run),
                [(&self.coded, &mut coded), (&self.mirrored, &mut mirrored)],
            );
            turns.rotate_left(run % 2);
            turns
                .into_iter()
                .for_each(|(socket, runs)| runs.push(job.on_volume(socket).iops));
            theirs.extend(
                self.peer
                    .iter()
                    .filter(|_| with_peer)
                    .map(|peer| peer.run(&job).iops),
            );
        }
        print_row(work, "IOPS", &coded, Some(("mirrors", &mirrored)));
        if !theirs.is_empty() {
            print_row(work, "IOPS", &coded, Some(("Vitastor", &theirs)));
        }
    }

    fn read(&mut self) {
        let args = self.args;
        let before = self.sum("disks", "/counters/reads");
        let requests = args.job("rw=randread", 9).on_volume(&self.coded).requests;
        println!(
            "| read | device reads | {:.3} | | |",
            (self.sum("disks", "/counters/reads") - before) / requests
        );
        self.compare("read, depth 1", |run| args.job("rw=randread", run), true);
        self.compare(
            "read, depth 32",
            |run| args.job("rw=randread iodepth=32", run),
            true,
        );
        self.cluster.kill(2);
        args.job("rw=randread", 9).on_volume(&self.coded);
        self.cluster.wait(1, "the failure is noticed", |status| {
            each(&status["volumes"]).all(|volume| volume["state"] == "degraded")
        });
        let extent = |n: u64| {
            Job::random(
                &format!("rw=randread offset={}", n << 16),
                1 << 16,
                args.seconds,
                1,
            )
        };
        let decodes = |n: &u64| {
            let before = self.sum("volumes", "/counters/blocks_decoded");
            Job(format!("rw=read bs=4k size=4k offset={}", n << 16)).prepare_volume(&self.coded);
            self.sum("volumes", "/counters/blocks_decoded") > before
        };
        let lost = (0..args.volume_bytes() >> 16)
            .step_by(97)
            .find(decodes)
            .expect("the node should have data columns");
        self.compare(
            "read of an extent whose node is away, depth 1",
            |_| extent(lost),
            false,
        );
        self.cluster.restart(2);
        self.cluster.wait_whole(1);
    }

    fn write(&self) {
        let (bytes, seconds) = (self.args.volume_bytes(), self.args.seconds);
        let hot = |options: &str, seed| Job::random(options, bytes / 16, seconds, seed);
        // Not in order, or it would count as streamed, and be coded at once.
        Job(format!("rw=randwrite bs=4k iodepth=32 size={}", bytes / 16)).prepare_volume(&self.coded);
        self.compare("write to hot data, depth 1", |run| hot("rw=randwrite", run), true);
        self.compare(
            "write to hot data, depth 32",
            |run| hot("rw=randwrite iodepth=32", run),
            true,
        );
        self.run("snapshot create mirrored s");
        // Each run writes to a sixth of the extents of its own part.
        let part = bytes / 6;
        let first = |run| {
            Job(format!(
                "rw=randwrite bs=4k offset={} size={part} io_size={}",
                part * run as u64,
                part / 16 / 6 / 4096 * 4096
            ))
        };
        self.compare(
            "first overwrite (mirrors: after a snapshot), depth 1",
            first,
            true,
        );
        self.run("snapshot delete mirrored s");
        let all = |run| {
            Job::random(
                "rw=randwrite iodepth=32",
                bytes,
                if self.args.quick { 1 } else { WORST_CASE_SECONDS },
                run,
            )
        };
        all(9).prepare_volume(&self.coded);
        self.compare("lasting overwrites of everything, depth 32", all, true);
    }
}

pub(crate) fn measure(dir: &Path, args: &Args, scheme: Scheme) {
    let mut scene = Scene::start(dir, args, scheme);
    println!("{HEAD}");
    scene.code(scheme);
    let (bytes, copies) = (args.volume_bytes(), u64::from(scheme.copies()));
    let [space, least] = [
        scene.taken() - bytes * copies,
        bytes * u64::from(scheme.width()) / u64::from(scheme.data()),
    ]
    .map(|bytes| [(bytes >> 20) as f64]);
    print_row("space", "MiB", &space, Some(("(k+m)/k", &least)));
    let rest = (scene.sum("disks", "/capacity") as u64 * FILL / 100 - scene.taken()) / copies;
    filled(
        &scene.cluster,
        "rest",
        rest >> 20 << 20,
        &format!("--copies {copies}"),
    );
    scene.read();
    scene.write();
}
