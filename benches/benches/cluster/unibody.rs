//! A cluster of three nodes on this machine, each on a full loop device.

use std::path::Path;

use unibody_harness::{Cluster, FullDisk, Job, JobReport, Place, Plan, each};

use super::{Args, Contender};

pub(crate) struct Nodes {
    cluster: Cluster,
    disks: [FullDisk; 3],
    socket: String,
}

impl Nodes {
    /// Starts the nodes, and fills their disks with a volume that is attached to the first node.
    pub(crate) fn start(dir: &Path, args: &Args, program: Option<std::path::PathBuf>) -> Self {
        let disks = [(); 3].map(|()| FullDisk::new(dir, args.size, args.volatile_cache));
        // All reactors share core 0. The load has core 1.
        let plan = Plan::with(&["--cores", "0", &disks[0].cache_flag()]);
        let place = Place::within(dir);
        let cluster = Plan {
            place,
            program,
            ..plan
        }
        .start(3, 0);
        for (node, disk) in (1..).zip(&disks) {
            cluster.run(node, &["disk", "add", disk.device.path()]);
        }
        cluster.wait(1, "the disks are online", |status| {
            each(&status["disks"])
                .filter(|disk| disk["state"] == "online")
                .count()
                == 3
        });
        cluster.run(
            1,
            &[
                "volume",
                "create",
                "v",
                "--size",
                &args.volume_bytes().to_string(),
            ],
        );
        let socket = cluster.attach(1, "v");
        Job::fill(args.volume_bytes()).prepare_volume(&socket);
        Nodes {
            cluster,
            disks,
            socket,
        }
    }

    /// Panics unless the disks are full and both copies in sync. Returns the misses of the caches so far.
    pub(crate) fn check(&self) -> u64 {
        let status = self.cluster.status(1);
        assert_eq!(status["volumes"][0]["state"], "healthy");
        assert_eq!(status["balance"]["moving"], 0, "no replica should move");
        self.disks.iter().map(|disk| disk.check(&status)).sum()
    }
}

impl Contender for Nodes {
    fn run(&self, job: &Job) -> JobReport {
        // The load generator only stands for the guest: the nodes do what a peer's client library does.
        JobReport {
            cpu_seconds: 0.0,
            ..job.on_volume(&self.socket)
        }
    }

    fn daemons(&self) -> Vec<u32> {
        [1, 2, 3].map(|node| self.cluster.process(node).pid()).into()
    }
}
