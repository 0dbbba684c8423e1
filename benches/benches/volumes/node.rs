//! The size of a measurement, and how its figures are printed.

use std::fs;
use std::time::{Duration, Instant};

use unibody_harness::{Owned, Place, program};

/// Size of each of the many volumes.
pub(crate) const SIZE: u64 = 64 << 20;
/// Time for each step.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(900);
/// For how long the CPU time of idle nodes is measured.
const IDLE: Duration = Duration::from_secs(10);

/// CPU time so far in seconds, resident memory in MiB, and number of threads.
fn usage(node: &Owned) -> (f64, f64, f64) {
    let read = |file: &str| {
        let path = format!("/proc/{}/{file}", node.pid());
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

/// A directory for the files, and the size of the measurement.
pub(crate) struct Bench {
    pub(crate) dir: Place,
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

/// Prints what each node costs while its volumes are idle.
pub(crate) fn measure_idle(nodes: &[&Owned]) {
    let usages = || -> Vec<_> { nodes.iter().copied().map(usage).collect() };
    let before = usages();
    std::thread::sleep(IDLE);
    for ((now, memory, threads), (before, ..)) in usages().into_iter().zip(before) {
        let share = (now - before) / IDLE.as_secs_f64() * 100.0;
        println!("| idle: of a core, resident memory, threads | {share:.1} %, {memory:.0} MiB, {threads} |");
    }
}

/// Starts a node and waits until it is ready.
pub(crate) fn start(args: &[&str]) -> Owned {
    Owned::ready(program().args(args))
}
