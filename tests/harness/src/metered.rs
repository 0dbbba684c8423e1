//! A cluster whose devices and network nobody else uses, so that their counters show its work.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::net::Net;
use crate::wait::wait_slowly;
use crate::{Cluster, LoopDevice, Plan, each, program_path, skip, stdout, taken, words};

/// Time without progress after which no more space is expected. Freeing starts up to 10 s after a discard.
const PATIENCE: Duration = Duration::from_secs(20);

/// Three nodes with encrypted links in one network namespace, each with a loop device.
pub struct Metered {
    cluster: Cluster,
    devices: [LoopDevice; 3],
    program: PathBuf,
}

/// The work of all nodes together.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// Device reads.
    pub reads: f64,
    /// Their KiB.
    pub read_kib: f64,
    /// KiB written to the devices. The kernel counts zeroing too.
    pub written_kib: f64,
    /// Device flushes.
    pub flushes: f64,
    /// KiB on the network, with headers, Raft and commands.
    pub sent_kib: f64,
}

impl Metered {
    /// Starts the nodes, with their devices in the plan's place. Prints that the test is skipped if the machine lacks something.
    pub fn start(mut plan: Plan, device_bytes: u64, has_cache: bool) -> Option<Self> {
        (plan.net, plan.is_shared) = (Some(Net::new(1)?), true);
        if !Path::new("/dev/loop-control").exists() {
            skip("it needs loop devices");
            return None;
        }
        let nodes = Metered {
            devices: [(); 3].map(|()| LoopDevice::new(&plan.place.path(""), device_bytes, has_cache)),
            program: plan.program.clone().unwrap_or_else(program_path),
            cluster: plan.start(3, 0),
        };
        for (node, device) in (1..).zip(&nodes.devices) {
            nodes.run(node, &format!("disk format {}", device.path()));
            nodes.run(node, &format!("disk add {}", device.path()));
        }
        nodes.cluster.wait(1, "the disks are online", |status| {
            each(&status["disks"])
                .filter(|disk| disk["state"] == "online")
                .count()
                == 3
        });
        Some(nodes)
    }

    /// Runs a command line with the nodes' own program, in their directory. It has to succeed.
    pub fn run(&self, node: usize, line: &str) -> String {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.cluster.space(node)])
            .arg(&self.program);
        command.env("UNIBODY_NODE", self.cluster.home(node));
        command
            .env("RESTIC_PASSWORD", "secret")
            .env_remove("RESTIC_PASSWORD_FILE");
        stdout(command.args(words(line)).current_dir(self.cluster.str("")))
    }

    /// Attaches a volume to a node. Returns its socket.
    pub fn attach(&self, node: usize, volume: &str) -> String {
        self.cluster.attach(node, volume)
    }

    /// Creates a stopped VM from an image, and attaches its volume to its home, or else to `node`. Returns the socket.
    pub fn create_vm(&self, node: usize, name: &str, image: &str, bytes: u64) -> String {
        self.run(
            node,
            &format!(
                "vm create {name} --image {image} --disk-size {bytes} --no-start --cloud-init=off --network none"
            ),
        );
        let status = self.cluster.status(1);
        let home = each(&status["vms"])
            .find(|vm| vm["name"] == name)
            .and_then(|vm| vm["home"]["node"].as_str());
        self.attach(home.map_or(node, |home| home[1..].parse().unwrap()), name)
    }

    /// Creates a volume in two copies on the first node. Returns its socket.
    pub fn create(&self, volume: &str, bytes: u64) -> String {
        self.run(1, &format!("volume create {volume} --size {bytes} --copies 2"));
        self.attach(1, volume)
    }

    /// Backs up a volume to the repository `./VOLUME`. Returns the MiB that it has read.
    pub fn back_up(&self, node: usize, volume: &str) -> f64 {
        let report = self.run(
            node,
            &format!("backup create {volume} --is-volume --repository ./{volume} --json"),
        );
        serde_json::from_str::<Value>(&report).unwrap()["read"]
            .as_f64()
            .unwrap()
            / f64::from(1 << 20)
    }

    /// Waits until deleted snapshots are merged. Returns the bytes that are taken on all disks.
    pub fn settle(&self) -> u64 {
        self.shrink_to(u64::MAX)
    }

    /// The same, and waits until at most `bytes` are taken or the disks have stopped freeing space.
    pub fn shrink_to(&self, bytes: u64) -> u64 {
        let (mut last, mut since) = (0, Instant::now());
        wait_slowly(Duration::from_secs(3600), "deleted snapshots are merged", || {
            // A status crosses the network, so frequent ones would make slow work look expensive.
            for device in &self.devices {
                device.counts_at_rest();
            }
            let status = self.cluster.status(1);
            let now = <[u64; 3]>::try_from(taken(&status)).ok()?.iter().sum();
            let is_merging = each(&status["volumes"]).any(|volume| volume["past"]["freeing"] == true);
            if is_merging || now != last {
                (last, since) = (now, Instant::now());
            }
            (!is_merging && (now <= bytes || since.elapsed() > PATIENCE)).then_some(now)
        })
    }

    /// What `work` costs for each of its `units`.
    pub fn cost<T>(&self, units: u64, work: impl FnOnce() -> T) -> Cost {
        let before = self.totals();
        work();
        let after = self.totals();
        let share = |at: usize| (after[at] - before[at]) as f64 / units as f64;
        Cost {
            reads: share(0),
            read_kib: share(4) / 1024.0,
            written_kib: share(1) / 1024.0,
            flushes: share(2),
            sent_kib: share(3) / 1024.0,
        }
    }

    /// Reads, bytes written, flushes, bytes sent and bytes read.
    fn totals(&self) -> [u64; 5] {
        let devices = self.devices.each_ref().map(LoopDevice::counts_at_rest);
        let links = fs::read_to_string(format!("/proc/{}/net/dev", self.cluster.process(1).pid())).unwrap();
        [
            devices.iter().map(|counts| counts.reads).sum(),
            devices.iter().map(|counts| counts.bytes_written).sum(),
            devices.iter().map(|counts| counts.flushes).sum(),
            words(links.split_once("lo:").unwrap().1)[0].parse().unwrap(),
            devices.iter().map(|counts| counts.bytes_read).sum(),
        ]
    }
}
