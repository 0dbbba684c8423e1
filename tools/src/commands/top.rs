//! `unibody top`: the current load of each VM and volume.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde::Serialize;
use unibody_client::text::size;
use unibody_client::usage::{NodeUsage, Usage, VmUsage};
use unibody_client::{Target, socket};
use unibody_vmm_adapter::RuntimeRoot;

use super::top_disks::Hardware;
use crate::flags::node::NodeArgs;
use crate::output::{Out, table};

/// Moves the cursor to the top, and clears the terminal.
const CLEAR: &str = "\x1b[H\x1b[J";
const IO_HEADINGS: [&str; 7] = [
    "READS/S",
    "WRITES/S",
    "READ/S",
    "WRITTEN/S",
    "READ MS",
    "WRITE MS",
    "FLUSH MS",
];

#[derive(Args)]
pub(crate) struct TopArgs {
    /// The time between two readings.
    #[arg(long, default_value = "2s", value_parser = crate::flags::time::seconds_in(1..=3600), value_name = "TIME")]
    interval: u64,
    /// Show disks, links and reactors instead, and what requests wait for.
    #[arg(long)]
    disks: bool,
    /// Print all rows once, as in a pipe and with --json.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// The load between two readings, the busiest first.
#[derive(Default, Serialize)]
struct Load {
    vms: Vec<VmLoad>,
    volumes: Vec<Io>,
    /// Why a node is missing, by node.
    errors: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct VmLoad {
    /// 100 is one host CPU.
    cpu_percent: f64,
    memory: u64,
    #[serde(flatten)]
    io: Io,
}

/// The requests of a volume, or of all volumes of a VM. Latencies are means, and absent without requests.
#[derive(Serialize)]
struct Io {
    name: String,
    node: String,
    read_iops: f64,
    write_iops: f64,
    read_bytes_per_s: f64,
    write_bytes_per_s: f64,
    read_latency_us: Option<f64>,
    write_latency_us: Option<f64>,
    flush_latency_us: Option<f64>,
}

pub(crate) fn run(args: &TopArgs, out: Out) -> Result<()> {
    const UNREAD: &str = "the load can not be read";
    let target = args.node.target()?;
    if args.disks {
        return watch(
            args,
            out,
            || target.waits(&[]).context(UNREAD),
            Hardware::between,
            Hardware::text,
        );
    }
    let read = || match &target {
        Target::Cluster(client) => client.usage().context(UNREAD),
        Target::Alone(control) => usage_of_this_machine(control),
    };
    watch(args, out, read, Load::between, Load::text)
}

/// Shows what lies between two readings, once or again and again.
fn watch<R, L: Serialize>(
    args: &TopArgs,
    out: Out,
    read: impl Fn() -> Result<R>,
    between: fn(&R, &R) -> L,
    text: fn(&L, usize) -> String,
) -> Result<()> {
    let is_live = std::io::stdout().is_terminal() && !args.once && !out.json;
    let mut before = read()?;
    loop {
        std::thread::sleep(Duration::from_secs(args.interval));
        let now = match read() {
            Err(error) if is_live => {
                println!("{CLEAR}{error:#}");
                continue;
            }
            now => now?,
        };
        let load = between(&before, &now);
        if !is_live {
            return out.done(&text(&load, usize::MAX), &serde_json::to_value(&load)?);
        }
        let window = rustix::termios::tcgetwinsize(std::io::stdout())?;
        // A serial line has no size.
        let known = |size: u16| if size == 0 { usize::MAX } else { size.into() };
        let text = text(&load, known(window.ws_row) - 1);
        let lines: Vec<String> = text
            .lines()
            .map(|line| line.chars().take(known(window.ws_col)).collect())
            .collect();
        println!("{CLEAR}{}", lines.join("\n"));
        before = now;
    }
}

/// A reading of a node by itself, and of the VMs that no cluster has.
fn usage_of_this_machine(control: &Path) -> Result<Usage> {
    let volumes = socket::status(control)?.volumes;
    let root = RuntimeRoot::from_env();
    let read = |name: String| {
        let (state, spec) = (root.running(&name).ok()??, root.spec(&name).ok()?);
        let used = volumes.iter().filter(|volume| {
            spec.volumes
                .iter()
                .any(|used| Some(&used.socket) == volume.socket.as_ref())
        });
        let usage = VmUsage::read(
            state.process.pid,
            used.map(|volume| volume.name.clone()).collect(),
        )?;
        Some((name, usage))
    };
    let vms = root.names()?.into_iter().filter_map(read).collect();
    Ok(Usage {
        nodes: [("-".into(), NodeUsage::new(volumes, vms))].into(),
        errors: BTreeMap::new(),
    })
}

/// How much a counter of a volume has grown. If any of its counters is lower than before, the volume was attached
/// again, and all began at zero.
fn growth(before: &NodeUsage, now: &NodeUsage, volume: &str, counter: &str) -> u64 {
    let value = |usage: &NodeUsage, counter: &str| {
        let counters = usage.volumes.get(volume);
        counters.and_then(|all| all.get(counter)).copied().unwrap_or(0)
    };
    let mut earlier = before.volumes.get(volume).into_iter().flatten();
    match earlier.any(|(counter, was)| value(now, counter) < *was) {
        true => value(now, counter),
        false => value(now, counter) - value(before, counter),
    }
}

impl Load {
    fn between(before: &Usage, now: &Usage) -> Self {
        let mut load = Load {
            errors: now.errors.clone(),
            ..Load::default()
        };
        for (node, now) in &now.nodes {
            match before
                .nodes
                .get(node)
                .filter(|before| before.clock_us < now.clock_us)
            {
                Some(before) => load.add(node, before, now),
                None => drop(
                    load.errors
                        .insert(node.clone(), "it has only just begun to answer".into()),
                ),
            }
        }
        let iops = |io: &Io| io.read_iops + io.write_iops;
        load.volumes.sort_by(|a, b| iops(b).total_cmp(&iops(a)));
        load.vms.sort_by(|a, b| b.cpu_percent.total_cmp(&a.cpu_percent));
        load
    }

    fn add(&mut self, node: &str, before: &NodeUsage, now: &NodeUsage) {
        let seconds = (now.clock_us - before.clock_us) as f64 / 1e6;
        let io = |name: &str, volumes: &[String]| {
            let sum = |counter| {
                volumes
                    .iter()
                    .map(|volume| growth(before, now, volume, counter))
                    .sum::<u64>() as f64
            };
            let mean = |time, requests| (sum(requests) > 0.0).then(|| sum(time) / sum(requests));
            Io {
                name: name.to_owned(),
                node: node.to_owned(),
                read_iops: sum("reads") / seconds,
                write_iops: sum("writes") / seconds,
                read_bytes_per_s: sum("bytes_read") / seconds,
                write_bytes_per_s: sum("bytes_written") / seconds,
                read_latency_us: mean("read_us", "reads"),
                write_latency_us: mean("write_us", "writes"),
                flush_latency_us: mean("flush_us", "flushes"),
            }
        };
        self.volumes.extend(
            now.volumes
                .keys()
                .map(|name| io(name, std::slice::from_ref(name))),
        );
        for (name, vm) in &now.vms {
            // A VM that is new in this reading may have run for days, if its node has just restarted.
            let earlier = before.vms.get(name).unwrap_or(vm);
            let cpu_us = vm.cpu_us.checked_sub(earlier.cpu_us).unwrap_or(vm.cpu_us);
            self.vms.push(VmLoad {
                cpu_percent: cpu_us as f64 / 1e4 / seconds,
                memory: vm.memory,
                io: io(name, &vm.volumes),
            });
        }
    }

    /// Both tables, shortened to about so many lines.
    fn text(&self, lines: usize) -> String {
        // Two headings, an empty line, and the number of rows that are left out.
        let rows = lines.saturating_sub(4 + self.errors.len());
        let vms = self.vms.iter().take(rows - self.volumes.len().min(rows / 2));
        let vms: Vec<_> = vms
            .map(|vm| vm.io.row(&[format!("{:.0} %", vm.cpu_percent), size(vm.memory)]))
            .collect();
        let volumes: Vec<_> = self
            .volumes
            .iter()
            .take(rows - vms.len())
            .map(|io| io.row(&[]))
            .collect();
        let mut text = String::new();
        if !vms.is_empty() {
            text = table(
                &[&["VM", "NODE", "CPU", "MEMORY"], &IO_HEADINGS[..]].concat(),
                &vms,
            ) + "\n";
        }
        text += &table(&[&["VOLUME", "NODE"], &IO_HEADINGS[..]].concat(), &volumes);
        let hidden = self.vms.len() + self.volumes.len() - vms.len() - volumes.len();
        if hidden > 0 {
            text += &format!("  {hidden} more rows: --once prints all\n");
        }
        for (node, why) in &self.errors {
            text += &format!("  node {node} is left out: {why}\n");
        }
        text.trim_end().to_owned()
    }
}

impl Io {
    /// The cells of a row, with `more` after name and node.
    fn row(&self, more: &[String]) -> Vec<String> {
        let latencies = [self.read_latency_us, self.write_latency_us, self.flush_latency_us];
        let mut row = vec![self.name.clone(), self.node.clone()];
        row.extend_from_slice(more);
        row.extend([self.read_iops, self.write_iops].map(|iops| format!("{iops:.0}")));
        row.extend([self.read_bytes_per_s, self.write_bytes_per_s].map(|bytes| size(bytes as u64)));
        row.extend(latencies.map(|us| us.map_or("-".into(), |us| format!("{:.3}", us / 1e3))));
        row
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A VM with two volumes. A read takes 100 us on `a`, and 500 us on `b`.
    fn reading(second: u64, cpu_us: u64, [a, b]: [u64; 2]) -> Usage {
        let volume =
            |reads: u64, us| json!({ "reads": reads, "bytes_read": reads * 4096, "read_us": reads * us });
        let node = json!({
            "clock_us": second * 1_000_000,
            "volumes": { "a": volume(a, 100), "b": volume(b, 500), "idle": {} },
            "machine": null,
            "vms": { "web": { "cpu_us": cpu_us, "waited_us": 0, "age_s": 0, "memory": 1 << 30, "volumes": ["a", "b"] } },
        });
        serde_json::from_value(json!({ "nodes": { "n1": node }, "errors": { "n2": "silent" } })).unwrap()
    }

    #[test]
    fn rates_are_differences_and_a_vm_has_the_sum_of_its_volumes() {
        let load = Load::between(
            &reading(10, 1_000_000, [50, 0]),
            &reading(12, 4_000_000, [150, 300]),
        );
        let text = load.text(usize::MAX);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<_> = text.lines().map(words).collect();
        assert_eq!(lines[1], "web n1 150 % 1 GiB 200 0 800 KiB 0 B 0.400 - -");
        let rest = [
            "b n1 150 0 600 KiB 0 B 0.500 - -",
            "a n1 50 0 200 KiB 0 B 0.100 - -",
            "idle n1 0 0 0 B 0 B - - -",
            "node n2 is left out: silent",
        ];
        assert_eq!(lines[4..], rest);
        let short = load.text(7);
        assert!(
            short.lines().count() == 7 && short.contains("2 more rows"),
            "{short}"
        );
        assert!(load.text(0).contains("4 more rows"));
    }

    #[test]
    fn counters_begin_again_after_a_restart() {
        let before = reading(10, 9_000_000, [5000, 0]);
        let load = Load::between(&before, &reading(11, 500_000, [20, 0]));
        assert_eq!((load.vms[0].cpu_percent, load.volumes[0].read_iops), (50.0, 20.0));
        let load = Load::between(&before, &reading(0, 0, [0, 0]));
        assert!(load.volumes.is_empty() && load.errors.contains_key("n1"));
    }
}
