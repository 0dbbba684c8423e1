//! What a node costs while nothing happens.

use std::fs;
use std::time::{Duration, Instant};

use unibody_harness::figures::{cpu_seconds, threads};

use crate::site::{Bench, Site, name, row, spread};

/// The percent of a core that these nodes take on average, in each run.
fn percent(bench: &Bench, site: &Site, nodes: &[usize]) -> Vec<f64> {
    let window = Duration::from_secs(bench.size(20, 1));
    let used = || {
        nodes
            .iter()
            .map(|node| cpu_seconds(site.cluster.process(*node).pid()))
            .sum::<f64>()
    };
    std::thread::sleep(window / 2);
    let run = |_| {
        let (before, begun) = (used(), Instant::now());
        std::thread::sleep(window);
        (used() - before) / begun.elapsed().as_secs_f64() / nodes.len() as f64 * 100.0
    };
    (0..bench.runs).map(run).collect()
}

/// How often the threads of a process have been woken.
fn wakeups(pid: u32) -> u64 {
    let all = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let count = |status: String| {
        status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?
            .trim()
            .parse::<u64>()
            .ok()
    };
    all.filter_map(|thread| count(fs::read_to_string(thread.path().join("status")).ok()?))
        .sum()
}

pub(crate) fn nodes(bench: &Bench) {
    let (site, count) = (Site::start(3), bench.size(100, 2));
    spread(
        "an idle node among 3, % of a core",
        percent(bench, &site, &[1, 2, 3]),
    );
    let (pid, without) = (
        site.cluster.process(2).pid(),
        threads(site.cluster.process(2).pid()),
    );
    site.create_vms(count, "live");
    site.start_vms(count.div_ceil(4), Some(2));
    // Pools end their spare threads.
    std::thread::sleep(Duration::from_secs(bench.size(15, 0)));
    let with_some = threads(pid);
    site.start_vms(count, Some(2));
    spread(
        &format!("an idle node with {count} VMs, % of a core"),
        percent(bench, &site, &[2]),
    );
    row(
        "its threads with none, a quarter and all of them",
        format!("{without}, {with_some}, {}", threads(pid)),
    );
    let woken = || {
        (0..count)
            .map(|number| wakeups(site.cluster.vmm(2, &name(number)).unwrap().pid) as f64)
            .sum::<f64>()
    };
    let (before, seconds) = (woken(), bench.size(10, 1));
    std::thread::sleep(Duration::from_secs(seconds));
    row(
        "wakeups of an idle VMM in a minute",
        format!(
            "{:.1}",
            (woken() - before) * 60.0 / (seconds as f64 * count as f64)
        ),
    );
    drop(site);

    let nodes = Vec::from_iter(1..=bench.size(24, 4));
    let site = Site::start(nodes.len());
    spread(
        &format!("an idle node among {}, % of a core", nodes.len()),
        percent(bench, &site, &nodes),
    );
}
