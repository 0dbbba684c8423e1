//! Runs the program and its nodes, and prints figures.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Size of each of the many volumes.
pub(crate) const SIZE: u64 = 64 << 20;
/// Time for each step.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(900);
/// For how long the CPU time of idle nodes is measured.
const IDLE: Duration = Duration::from_secs(10);

/// A node's process. It is killed when this is dropped, even if the measurement fails.
pub(crate) struct Node(pub(crate) Child);

impl Node {
    /// Stops the node with SIGTERM and waits for its end.
    pub(crate) fn stop(&mut self) {
        let pid = self.0.id().to_string();
        let kill = Command::new("kill").args(["-TERM", &pid]).status();
        assert!(kill.expect("`kill` should be installed").success());
        self.0.wait().expect("the node should be a child of this process");
    }

    /// CPU time so far in seconds, resident memory in MiB, and number of threads.
    fn usage(&self) -> (f64, f64, f64) {
        let read = |file: &str| {
            let path = format!("/proc/{}/{file}", self.0.id());
            fs::read_to_string(path).expect("the process should be running")
        };
        let stat = read("stat");
        let (_, fields) = stat.rsplit_once(')').expect("the name should be in parentheses");
        let ticks = fields.split_whitespace().skip(11).take(2);
        let ticks: f64 = ticks
            .map(|ticks| ticks.parse::<f64>().expect("the value should be a number"))
            .sum();
        let status = read("status");
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let value = line.and_then(|line| line.split_whitespace().next());
            value
                .and_then(|value| value.parse::<f64>().ok())
                .expect("the value should be a number")
        };
        (ticks / 100.0, field("VmRSS:") / 1024.0, field("Threads:"))
    }

    pub(crate) fn kill(&mut self) {
        // An error means that the node has ended already.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The program, a directory for its files, and the size of the measurement.
pub(crate) struct Bench {
    pub(crate) program: PathBuf,
    pub(crate) dir: PathBuf,
    pub(crate) volumes: usize,
    /// Only show that the benchmark works.
    pub(crate) quick: bool,
}

pub(crate) fn seconds(begun: Instant) -> f64 {
    begun.elapsed().as_secs_f64()
}

pub(crate) fn row(what: &str, seconds: f64) {
    println!("| {what} | {seconds:.3} s |");
}

/// Prints the median and the range of several runs.
pub(crate) fn spread(what: &str, mut values: Vec<f64>) {
    values.sort_by(f64::total_cmp);
    let (median, least, most) = (values[values.len() / 2], values[0], values[values.len() - 1]);
    println!("| {what} | {median:.2} [{least:.2} - {most:.2}] |");
}

/// Runs another program to its end.
pub(crate) fn run_other(program: &str, args: &[&str]) {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program} does not start: {error}"));
    assert!(
        output.status.success(),
        "{program} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Prints what each node costs while its volumes are idle.
pub(crate) fn measure_idle(nodes: &[Node]) {
    let usages = || -> Vec<_> { nodes.iter().map(Node::usage).collect() };
    let before = usages();
    std::thread::sleep(IDLE);
    for ((now, memory, threads), (before, ..)) in usages().into_iter().zip(before) {
        let share = (now - before) / IDLE.as_secs_f64() * 100.0;
        println!("| idle: of a core, resident memory, threads | {share:.1} %, {memory:.0} MiB, {threads} |");
    }
}

impl Bench {
    pub(crate) fn run(&self, args: &[&str]) -> String {
        let output = Command::new(&self.program)
            .args(args)
            .output()
            .expect("the program should start");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "unibody {args:?}: {said}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Starts a node and waits until it is ready.
    pub(crate) fn start(&self, args: &[&str]) -> Node {
        self.start_with(args, Stdio::inherit())
    }

    /// The same, with a place for its log.
    pub(crate) fn start_with(&self, args: &[&str], log: Stdio) -> Node {
        let mut child = Command::new(&self.program)
            .args(args)
            .stderr(log)
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program should start");
        let lines = BufReader::new(child.stdout.take().expect("standard output should be a pipe")).lines();
        let node = Node(child);
        let is_ready = lines.map_while(Result::ok).any(|line| line == "ready");
        assert!(is_ready, "a node did not start");
        node
    }

    pub(crate) fn place(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }
}
