//! A cluster of three nodes on this machine. Each node is a process of the release build.

use std::path::Path;

use serde_json::Value;
use unibody_harness::{Cluster, Place, Plan, bench};

use super::{Contender, Outcome, SPAN, Work, cpu_seconds};

pub(crate) struct Nodes {
    pub(crate) cluster: Cluster,
    socket: String,
}

impl Nodes {
    /// Starts the nodes, and fills a volume that is attached to the first node.
    pub(crate) fn start(dir: &Path) -> Self {
        // All nodes share core 0. The load has core 1.
        let plan = Plan::with(&["--cores", "0"]);
        let cluster = Plan {
            place: Place::within(dir),
            disk: "3G",
            ..plan
        }
        .start(3, 3);
        let size = (2 * SPAN).to_string();
        cluster.run(1, &["volume", "create", "v", "--size", &size, "--near", "n1"]);
        let socket = cluster.attach(1, "v");
        bench(&socket, &format!("--fill --bs 128K --size {SPAN}"));
        Nodes { cluster, socket }
    }
}

/// Writes for some seconds. Returns how long the slowest write took, seconds.
pub(crate) fn longest_write(socket: &str, seconds: u32) -> f64 {
    let load = format!("--rw randwrite --bs 4K --iodepth 1 --runtime {seconds} --ramp 0 --json");
    let result: Value = serde_json::from_str(&bench(socket, &load)).expect("the load should print JSON");
    let slowest = &result["jobs"][0]["write"]["clat_ns"]["max"];
    slowest.as_f64().expect("the latency should be a number") / 1e9
}

impl Contender for Nodes {
    fn run(&mut self, work: Work) -> Outcome {
        let Work { rw, depth, seconds } = work;
        let load = format!("--rw {rw} --bs 4K --iodepth {depth} --runtime {seconds} --ramp 0 --size {SPAN}");
        let daemons = self.daemons();
        let before = cpu_seconds(&daemons);
        let text = bench(&self.socket, &format!("{load} --core 1 --json"));
        let spent = cpu_seconds(&daemons) - before;
        outcome(&text, work, spent)
    }

    fn daemons(&self) -> Vec<u32> {
        [1, 2, 3].map(|node| self.cluster.process(node).pid()).into()
    }
}

/// Reads the results from JSON in fio's format. `cpu_seconds` is the CPU time of all daemons during the run.
pub(crate) fn outcome(text: &str, work: Work, cpu_seconds: f64) -> Outcome {
    let begin = text.find('{').expect("the report should be JSON");
    let result: Value = serde_json::from_str(&text[begin..]).expect("the report should be JSON");
    let direction = if work.rw.contains("read") { "read" } else { "write" };
    let results = &result["jobs"][0][direction];
    let number = |value: &Value| value.as_f64().expect("the report should have a number");
    let iops = number(&results["iops"]);
    Outcome {
        iops,
        p50: number(&results["clat_ns"]["percentile"]["50.000000"]) / 1000.0,
        per_cpu_second: iops * work.seconds / cpu_seconds,
    }
}
