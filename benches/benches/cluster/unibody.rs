//! A cluster of three nodes on this machine. Each node is a process of the release build.

use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::Value;
use unibody_harness::{Cluster, Place, Plan, program, runs};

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
        let (size, span) = ((2 * SPAN).to_string(), SPAN.to_string());
        cluster.run(1, &["volume", "create", "v", "--size", &size, "--near", "n1"]);
        let socket = cluster
            .run(1, &["volume", "attach", "v", "--on", "n1"])
            .trim()
            .to_owned();
        runs(&["bench", &socket, "--fill", "--bs", "128K", "--size", &span]);
        Nodes { cluster, socket }
    }
}

/// Starts a load that runs in the background. Pass it to [`longest_write`].
pub(crate) fn spawn_load(socket: &str, seconds: u32) -> Child {
    let mut command = program();
    command.args([
        "bench",
        socket,
        "--rw",
        "randwrite",
        "--bs",
        "4K",
        "--iodepth",
        "1",
    ]);
    command.args(["--runtime", &seconds.to_string(), "--ramp", "0", "--json"]);
    command
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program should start")
}

/// Waits for the end of a load. Returns how long its slowest write took, seconds.
pub(crate) fn longest_write(load: Child) -> f64 {
    let output = load.wait_with_output().expect("the load should end");
    assert!(output.status.success(), "the load has failed");
    let result: Value = serde_json::from_slice(&output.stdout).expect("the load should print JSON");
    let slowest = &result["jobs"][0]["write"]["clat_ns"]["max"];
    slowest.as_f64().expect("the latency should be a number") / 1e9
}

impl Contender for Nodes {
    fn run(&mut self, work: Work) -> Outcome {
        let (depth, seconds, span) = (work.depth.to_string(), work.seconds.to_string(), SPAN.to_string());
        let daemons = self.daemons();
        let before = cpu_seconds(&daemons);
        let args = [
            "bench",
            &self.socket,
            "--rw",
            work.rw,
            "--bs",
            "4K",
            "--iodepth",
            &depth,
            "--runtime",
            &seconds,
            "--ramp",
            "0",
            "--size",
            &span,
            "--core",
            "1",
            "--json",
        ];
        let text = runs(&args);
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
