//! The size of a measurement, and how its figures are printed.

use std::time::{Duration, Instant};

use unibody_harness::figures::{cpu_seconds, range, resident, threads};
use unibody_harness::{Owned, Place, program};

/// Size of each of the many volumes.
pub(crate) const SIZE: u64 = 64 << 20;
/// Time for each step.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(900);
/// For how long the CPU time of idle nodes is measured.
const IDLE: Duration = Duration::from_secs(10);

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
    println!("| {what} | {} |", range(&mut values, 2));
}

/// Prints what each node costs while its volumes are idle.
pub(crate) fn measure_idle(nodes: &[&Owned]) {
    let before: Vec<_> = nodes.iter().map(|node| cpu_seconds(node.pid())).collect();
    std::thread::sleep(IDLE);
    for (pid, before) in nodes.iter().map(|node| node.pid()).zip(before) {
        let share = (cpu_seconds(pid) - before) / IDLE.as_secs_f64() * 100.0;
        let (memory, threads) = (resident(pid) as f64 / f64::from(1 << 20), threads(pid));
        println!("| idle: of a core, resident memory, threads | {share:.1} %, {memory:.0} MiB, {threads} |");
    }
}

/// Starts a node and waits until it is ready.
pub(crate) fn start(args: &[&str]) -> Owned {
    Owned::ready(program().args(args))
}
