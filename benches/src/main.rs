//! Compares Unibody with other servers. One server at a time runs on core 0, and the load generator on core 1.
//!
//! Every run starts a new server, fills the range, measures, and stops the server. Unibody and its peer alternate, so that
//! both are affected alike if the machine becomes slower or faster. `benches/README.md` says what each figure means.

mod devices;
mod driver;
mod process;
mod servers;
mod slices;
mod spdk;

use std::borrow::Cow;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use clap::Parser;
use serde_json::{Value, json};
use servers::{Contender, Place};
use spdk::Bdev;
use unibody_harness::figures::{median, range};

/// Compares Unibody with other servers, and prints a table.
#[derive(Parser)]
pub(crate) struct Args {
    /// Do one short run of each. This shows that the benchmark works; the figures are not meaningful.
    #[arg(long)]
    quick: bool,
    /// Measure only the rows whose name contains this text.
    #[arg(long)]
    only: Option<String>,
    /// Number of runs of each server. Use an odd number, so that the median is one of them.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Length of each run, seconds.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// The program `unibody` to measure.
    #[arg(long, default_value = "target/release/unibody")]
    unibody: PathBuf,
    /// Directory for disk files. It has to be on a real disk.
    #[arg(long, default_value = "target/bench")]
    dir: PathBuf,
    /// Also write the results to this directory, as DATE.md and DATE.json.
    #[arg(long)]
    out: Option<PathBuf>,
}

/// The figure that is taken from a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    /// Requests per second.
    Iops,
    /// MiB per second.
    Bandwidth,
    /// Median latency, microseconds. Lower is better.
    Latency,
}

/// One row of the table.
#[derive(Clone)]
struct Row {
    name: Cow<'static, str>,
    rw: &'static str,
    bs: &'static str,
    depth: &'static str,
    measure: Measure,
    ours: Contender,
    peer: Contender,
}

const fn row(
    name: &'static str,
    load: (&'static str, &'static str, &'static str),
    measure: Measure,
    contenders: (Contender, Contender),
) -> Row {
    Row {
        name: Cow::Borrowed(name),
        rw: load.0,
        bs: load.1,
        depth: load.2,
        measure,
        ours: contenders.0,
        peer: contenders.1,
    }
}

use Contender::{Fio, FioBesideLoop, Qsd, QsdNull, Spdk, Unibody, UnibodyFile};
use Measure::{Bandwidth, Iops, Latency};

const NULL: (Contender, Contender) = (Unibody(&["null:1G"]), QsdNull);
const MEM: (Contender, Contender) = (Unibody(&["mem:2G"]), Qsd);
const MIRROR: (Contender, Contender) = (Unibody(&["mem:2G,domain=a", "mem:2G,domain=b"]), Qsd);
const TMPFS: (Contender, Contender) = (UnibodyFile(Place::Tmpfs), Fio(Place::Tmpfs));
const DISK: (Contender, Contender) = (UnibodyFile(Place::Disk), Fio(Place::Disk));

const ROWS: &[Row] = &[
    row(
        "null, random read, depth 32",
        ("randread", "4K", "32"),
        Iops,
        NULL,
    ),
    row(
        "null, random write, depth 32",
        ("randwrite", "4K", "32"),
        Iops,
        NULL,
    ),
    row(
        "null, random read, depth 128",
        ("randread", "4K", "128"),
        Iops,
        NULL,
    ),
    row(
        "null, random write, depth 128",
        ("randwrite", "4K", "128"),
        Iops,
        NULL,
    ),
    row("mem, random read, depth 32", ("randread", "4K", "32"), Iops, MEM),
    row(
        "mem x 2 copies, random write, depth 32",
        ("randwrite", "4K", "32"),
        Iops,
        MIRROR,
    ),
    row(
        "mem, sequential read 128 KiB, depth 32",
        ("read", "128K", "32"),
        Bandwidth,
        MEM,
    ),
    row(
        "mem, sequential write 128 KiB, depth 32",
        ("write", "128K", "32"),
        Bandwidth,
        MEM,
    ),
    row("mem, random read, depth 1", ("randread", "4K", "1"), Latency, MEM),
    row(
        "mem, random write, depth 1",
        ("randwrite", "4K", "1"),
        Latency,
        MEM,
    ),
    row(
        "tmpfs file, random read, depth 32",
        ("randread", "4K", "32"),
        Iops,
        TMPFS,
    ),
    row(
        "tmpfs file, random write, depth 32",
        ("randwrite", "4K", "32"),
        Iops,
        TMPFS,
    ),
    row(
        "O_DIRECT file, random read, depth 32",
        ("randread", "4K", "32"),
        Iops,
        DISK,
    ),
    row(
        "O_DIRECT file, random read, depth 32, both cores busy",
        ("randread", "4K", "32"),
        Iops,
        (DISK.0, FioBesideLoop),
    ),
    row(
        "O_DIRECT file, random write, depth 32",
        ("randwrite", "4K", "32"),
        Iops,
        DISK,
    ),
];

/// The rows that need SPDK.
fn spdk_rows() -> Vec<Row> {
    let (null, memory, mirror) = (
        (NULL.0, Spdk(Bdev::Null)),
        (MEM.0, Spdk(Bdev::Memory)),
        (MIRROR.0, Spdk(Bdev::Mirror)),
    );
    let (both, small): (&[_], &[_]) = (&["randread", "randwrite"], &["1", "32", "128"]);
    let kinds = [
        ("SPDK: null", null, both, "4K", small),
        ("SPDK: mem", memory, both, "4K", small),
        ("SPDK: mem x 2 copies", mirror, &["randwrite"], "4K", small),
        ("SPDK: mem", memory, &["read", "write"], "128K", &["32"]),
    ];
    let mut rows = Vec::new();
    for (what, contenders, patterns, bs, depths) in kinds {
        for (rw, depth) in patterns
            .iter()
            .flat_map(|rw| depths.iter().map(move |depth| (rw, depth)))
        {
            let name = format!("{what}, {rw} {bs}, depth {depth}").into();
            rows.push(Row {
                name,
                ..row("", (rw, bs, depth), Iops, contenders)
            });
        }
    }
    rows
}

impl Measure {
    fn unit(self) -> &'static str {
        match self {
            Iops => "IOPS",
            Bandwidth => "MiB/s",
            Latency => "us (p50)",
        }
    }

    /// Takes the figure from a report in fio's JSON format.
    pub(crate) fn read_from(self, report: &Value, rw: &str) -> Result<f64> {
        let side = &report["jobs"][0][if rw.ends_with("read") { "read" } else { "write" }];
        let (value, scale) = match self {
            Iops => (&side["iops"], 1.0),
            Bandwidth => (&side["bw_bytes"], 1.0 / 1048576.0),
            Latency => (&side["clat_ns"]["percentile"]["50.000000"], 1e-3),
        };
        Ok(value
            .as_f64()
            .with_context(|| format!("no {} in the report", self.unit()))?
            * scale)
    }
}

/// Runs the load generator on core 1.
pub(crate) fn load(args: &Args, sockets: &[PathBuf], more: &[&str]) -> Result<Value> {
    generate(Command::new(&args.unibody), sockets, more)
}

/// Runs the load generator on core 1 with a low priority. A file system completes a direct write in a kernel worker on the
/// core that took the device's interrupt. If a load generator that never pauses has the same priority, the worker waits for
/// milliseconds.
fn load_at_low_priority(args: &Args, sockets: &[PathBuf], more: &[&str]) -> Result<Value> {
    let mut command = Command::new("nice");
    command.args(["-n", "19"]).arg(&args.unibody);
    generate(command, sockets, more)
}

fn generate(mut command: Command, sockets: &[PathBuf], more: &[&str]) -> Result<Value> {
    command
        .arg("bench")
        .args(sockets)
        .args(["--json", "--force", "--core", "1"])
        .args(more);
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .context("the load generator can not be started")?;
    if !output.status.success() {
        bail!("the load generator failed: {more:?}");
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Runs Unibody and its peer once. Returns their figures.
fn run_pair(args: &Args, row: &Row) -> Result<[f64; 2]> {
    if let Spdk(_) = row.peer {
        let start = |contender: &Contender| servers::start(args, contender).context(contender.name());
        let servers = [start(&row.ours)?, start(&row.peer)?];
        return slices::measure(args, row, servers);
    }
    let once = |contender: &Contender| run_once(args, row, contender).context(contender.name());
    Ok([once(&row.ours)?, once(&row.peer)?])
}

/// Runs a server once. Returns the figure of this row.
fn run_once(args: &Args, row: &Row, contender: &Contender) -> Result<f64> {
    let seconds = args.seconds.to_string();
    if let FioBesideLoop = contender {
        let _busy = servers::busy_loop()?;
        return run_once(args, row, &DISK.1);
    }
    if let Fio(place) = contender {
        let report = servers::fio(args, *place, row)?;
        return row.measure.read_from(&report, row.rw);
    }
    let server = servers::start(args, contender)?;
    let sockets = [server.socket.clone()];
    load(args, &sockets, &["--fill", "--bs", "128K", "--size", "512M"])?;
    let flags = [
        "--rw",
        row.rw,
        "--bs",
        row.bs,
        "--iodepth",
        row.depth,
        "--size",
        "512M",
        "--runtime",
        &seconds,
    ];
    let report = match contender {
        UnibodyFile(Place::Disk) => load_at_low_priority(args, &sockets, &flags)?,
        _ => load(args, &sockets, &flags)?,
    };
    row.measure.read_from(&report, row.rw)
}

/// The median, and the text "median [min - max]". Sorts the values.
pub(crate) fn median_and_range(values: &mut [f64]) -> (f64, String) {
    let median = median(values);
    let digits = usize::from(values[0] < 100.0) + usize::from(values[0] < 10.0);
    (median, range(values, digits))
}

/// Describes the machine on which the figures were measured.
fn machine() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let model = cpu
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "))
        .map_or("?", |m| m.1);
    let cores = cpu.lines().filter(|line| line.starts_with("processor")).count();
    let memory: u64 = read("/proc/meminfo")
        .split_whitespace()
        .nth(1)
        .and_then(|kb| kb.parse().ok())
        .unwrap_or(0);
    let kernel = read("/proc/sys/kernel/osrelease");
    format!(
        "{model}, {cores} cores, {} GiB, Linux {}",
        memory >> 20,
        kernel.trim()
    )
}

fn main() -> Result<()> {
    let mut args = Args::parse();
    if args.quick {
        (args.runs, args.seconds) = (1, 1.0);
    }
    std::fs::create_dir_all(&args.dir)?;
    let wanted = |name: &str| args.only.as_ref().is_none_or(|only| name.contains(only.as_str()));
    let mut table =
        String::from("| work | unit | Unibody | peer | ratio |\n| --- | --- | --- | --- | --- |\n");
    let mut results = Vec::new();
    print!("{}\n\n{table}", machine());
    let with_spdk = spdk::program().map_or_else(Vec::new, |_| spdk_rows());
    for row in ROWS.iter().chain(&with_spdk).filter(|row| wanted(&row.name)) {
        let (mut ours, mut peer, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..args.runs.max(1) {
            let [our, other] = run_pair(&args, row).with_context(|| row.name.to_string())?;
            ours.push(our);
            peer.push(other);
            ratios.push(our / other);
        }
        let (our_text, peer_text) = (median_and_range(&mut ours).1, median_and_range(&mut peer).1);
        let (ratio, ratio_text) = median_and_range(&mut ratios);
        let mut line = String::new();
        writeln!(
            line,
            "| {} | {} | {our_text} | {peer_text} ({}) | {ratio_text} |",
            row.name,
            row.measure.unit(),
            row.peer.name(),
        )?;
        print!("{line}");
        table.push_str(&line);
        results.push(json!({ "row": row.name, "unit": row.measure.unit(), "ours": ours, "peer": peer, "ratios": ratios, "ratio": ratio }));
    }
    if wanted("1,000 devices") {
        for line in devices::measure(&args)? {
            print!("{line}");
            table.push_str(&line);
            results.push(json!({ "row": line.trim() }));
        }
    }
    if let Some(out) = &args.out {
        write_results(out, &args, &table, &results)?;
    }
    Ok(())
}

fn write_results(out: &Path, args: &Args, table: &str, results: &[Value]) -> Result<()> {
    std::fs::create_dir_all(out)?;
    let date = Command::new("date").arg("+%Y-%m-%d").output()?;
    let date = String::from_utf8(date.stdout)?.trim().to_owned();
    let head = format!(
        "{date}; {}; {} runs of {} s, median [min - max]",
        machine(),
        args.runs,
        args.seconds
    );
    std::fs::write(out.join(format!("{date}.md")), format!("{head}\n\n{table}"))?;
    let whole = json!({ "date": date, "machine": machine(), "runs": args.runs, "seconds": args.seconds, "rows": results });
    std::fs::write(
        out.join(format!("{date}.json")),
        serde_json::to_string_pretty(&whole)?,
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_has_median_minimum_and_maximum() {
        let (median, text) = median_and_range(&mut [300.0, 100.0, 200.0]);
        assert_eq!((median, text.as_str()), (200.0, "200 [100 - 300]"));
    }
}
