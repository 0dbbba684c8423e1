//! `unibody bench`: a polled vhost-user-blk load generator.
//!
//! * `details`: what a load has beyond a `Work`, from the flags or from a `job_file` with its `options` and `values`
//! * `measure` runs loads: `turns` begins and ends them, a `lane` makes their requests at `addresses`; `report` prints
//! * `volumes` finds them, and what their requests have waited for; `content` tells whether they may be overwritten

mod addresses;
mod content;
mod details;
pub(crate) mod job_file;
mod lane;
mod measure;
mod options;
pub(crate) mod report;
mod search;
mod steady;
mod turns;
mod values;
mod volumes;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use details::{Details, Kind};
use lane::Load;
use measure::{Plan, measure};
use options::Job;
use report::Report;
use serde_json::{Value, json};
use turns::Turns;
use unibody_client::text::size;
use unibody_client::waits::Explanation;
use unibody_jobs::load::work::{Length, Pattern, REQUEST_MAX, Size, Work};
use unibody_jobs::task::ClusterBench;
use volumes::Volumes;

use crate::flags::node::NodeArgs;
use crate::output::progress::Bar;
use crate::output::{Out, parse_size};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Rw {
    /// Random reads.
    Randread,
    /// Random writes.
    Randwrite,
    /// Random reads and writes, see --rwmix.
    Randrw,
    /// Sequential reads.
    Read,
    /// Sequential writes.
    Write,
    /// Random discards.
    Trim,
}

#[derive(Args)]
pub(crate) struct BenchArgs {
    /// The volumes, by name or by socket. One polling thread drives all of them.
    #[arg(required_unless_present = "cluster")]
    volumes: Vec<PathBuf>,
    /// Load every reactor of the cluster with a scratch volume, and report how busy each disk, link and core was. It takes only
    /// --runtime for each of its five loads, and --size for each volume [default: 2G].
    #[arg(long, conflicts_with_all = [
        "volumes", "job", "rw", "rwmix", "bs", "iodepth", "queues", "rate", "ramp", "offset", "fill", "verify", "verify_only", "seed",
        "core", "server_pid", "force",
    ])]
    cluster: bool,
    /// With --cluster: also write the result to this file, as a page.
    #[arg(long, value_name = "FILE", conflicts_with = "volumes")]
    html: Option<PathBuf>,
    /// Run the jobs of a fio job file, instead of the load that flags describe.
    #[arg(long, value_name = "FILE", conflicts_with_all = [
        "rw", "rwmix", "bs", "iodepth", "queues", "rate", "runtime", "ramp", "offset", "size", "fill", "verify", "verify_only",
    ])]
    job: Option<PathBuf>,
    /// The kind of load.
    #[arg(long, value_enum, default_value = "randread")]
    rw: Rw,
    /// Share of reads in a mixed load, percent.
    #[arg(long, default_value_t = 70, value_parser = clap::value_parser!(u8).range(0..=100))]
    rwmix: u8,
    /// Size of a request.
    #[arg(long, value_parser = request_size, default_value = "4K")]
    bs: u64,
    /// Number of requests in flight for each queue.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=128))]
    iodepth: u16,
    /// Number of virtqueues for each socket. The volume has to be served with at least as many.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    queues: u16,
    /// Limit for all requests together, requests per second. Latencies then count from when a request was due.
    /// With 0 the volumes are only held open.
    #[arg(long)]
    rate: Option<u64>,
    /// Seconds to measure. Ignored with --fill and --verify-only.
    #[arg(long, default_value_t = 5.0, value_parser = seconds, value_name = "TIME")]
    runtime: f64,
    /// Seconds to run before the measurement.
    #[arg(long, default_value_t = 0.5, value_parser = seconds, value_name = "TIME")]
    ramp: f64,
    /// Use only a part of the volume: its first byte.
    #[arg(long, value_parser = |text: &str| if text == "0" { Ok(0) } else { parse_size(text) }, default_value = "0")]
    offset: u64,
    /// Use only a part of the volume: its size [default: up to the end].
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Write the whole range once, then stop. It prepares a volume for --verify and --verify-only.
    #[arg(long)]
    fill: bool,
    /// Write recognisable blocks and check every block that is read. Blocks that --fill or --verify has not written
    /// count as errors.
    #[arg(long)]
    verify: bool,
    /// Read the whole range once and check every block.
    #[arg(long)]
    verify_only: bool,
    /// Overwrite a volume even if it has data that no benchmark has written.
    #[arg(long)]
    force: bool,
    /// Seed for random addresses. It is also in the blocks: check with the same seed that was used for writing.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run on this CPU core.
    #[arg(long)]
    core: Option<usize>,
    /// Process id of the server, to report its CPU time [default: the process that listens on the first socket].
    #[arg(long)]
    server_pid: Option<u32>,
    #[command(flatten)]
    node: NodeArgs,
}

/// Reads the size of a request. All requests in flight have to fit into memory.
fn request_size(text: &str) -> Result<u64, String> {
    match parse_size(text)? {
        bytes if bytes > REQUEST_MAX => Err(format!("a request can have {} at most", size(REQUEST_MAX))),
        bytes => Ok(bytes),
    }
}

/// Reads a time in seconds.
fn seconds(text: &str) -> Result<f64, String> {
    let with_unit = || crate::flags::time::any_seconds(text).ok().map(f64::from);
    let seconds = text.parse().ok().or_else(with_unit);
    let fits = seconds.filter(|seconds| (0.0..=1e9).contains(seconds));
    fits.ok_or_else(|| "a number of seconds is needed, 0 to 1000000000, or a time such as 10m".into())
}

impl BenchArgs {
    /// The load that the flags describe.
    fn work(&self) -> Work {
        let work = Work {
            read_percent: self.rwmix.into(),
            bs: self.bs,
            depth: self.iodepth.into(),
            rate: self.rate,
            offset: Size::Bytes(self.offset),
            size: self.size.map(Size::Bytes),
            seed: self.seed,
            ..Work::default()
        };
        if self.fill || self.verify_only {
            let pattern = if self.fill { Pattern::Write } else { Pattern::Read };
            return Work {
                pattern,
                is_verified: true,
                ..work
            };
        }
        Work {
            pattern: match self.rw {
                Rw::Randread | Rw::Read => Pattern::Read,
                Rw::Randwrite | Rw::Write => Pattern::Write,
                Rw::Randrw => Pattern::Mixed,
                Rw::Trim => Pattern::Trim,
            },
            is_random: !matches!(self.rw, Rw::Read | Rw::Write),
            length: Length::Time(Duration::from_secs_f64(self.runtime)),
            ramp: Duration::from_secs_f64(self.ramp),
            is_verified: self.verify,
            ..work
        }
    }

    fn plan<'a>(&self, volumes: &'a Volumes, loads: Vec<Load>) -> Plan<'a> {
        Plan {
            sockets: &volumes.sockets,
            loads,
            queues: self.job.is_none().then_some(self.queues),
            stamp: self.seed,
            ends_with_flush: self.fill,
            server_pid: self.server_pid,
        }
    }
}

/// The result of a job, with what its JSON says about the job.
struct Finished {
    name: String,
    group: usize,
    options: Value,
    report: Report,
    /// The number of its stage, and where the time of all jobs of that went.
    stage: usize,
    waits: Result<Explanation, String>,
}

/// The copies of the jobs of a stage.
fn copies(stage: &[Job]) -> impl Iterator<Item = (&Job, Load)> {
    stage.iter().flat_map(|job| {
        (0..job.copies.into()).map(move |copy| {
            let load = Load {
                work: job.work.clone(),
                details: Details {
                    copy,
                    ..job.details.clone()
                },
                name: job.name.clone(),
                group: job.group,
                is_merged: job.is_merged,
            };
            (job, load)
        })
    })
}

/// Whether a job was slower than it had to be.
fn is_too_slow(job: &Job, report: &Report) -> bool {
    Kind::of(job.work.pattern).iter().any(|&kind| {
        let bytes = [&report.read, &report.write, &report.trim][kind as usize].bytes;
        (bytes as f64) < job.details.rates_min[kind as usize] as f64 * report.elapsed.as_secs_f64()
    })
}

/// Runs the stages of a job file in turn. Also returns the global options.
fn run_file(args: &BenchArgs, path: &Path, out: Out) -> Result<(Vec<Finished>, Value)> {
    let (file, mut finished) = (job_file::read(path)?, Vec::<Finished>::new());
    file.tell_differences();
    let stages = || file.jobs.chunk_by(|one, next| one.stage == next.stage);
    let writes = |job: &Job| job.work.pattern != Pattern::Read && !job.details.is_null;
    let volumes = Volumes::find(
        &args.volumes,
        &args.node,
        file.jobs.iter().any(writes),
        args.force,
    )?;
    let plan = |stage| args.plan(&volumes, copies(stage).map(|(_, load)| load).collect());
    for stage in stages().skip(1) {
        measure::check(&plan(stage)).with_context(|| format!("nothing was run: job {}", stage[0].name))?;
    }
    let (start, mut has_ended) = (Instant::now(), false);
    for (number, stage) in stages().enumerate() {
        let mut turns = Turns::new(start);
        let (reports, waits) = volumes.explain(|| match has_ended {
            true => Ok(copies(stage).map(|_| Report::default()).collect()),
            false => measure(&plan(stage), &mut turns, Bar::new(&stage[0].name, out))
                .with_context(|| format!("job {}", stage[0].name)),
        })?;
        has_ended |= turns.has_ended_all;
        for ((job, _), mut report) in copies(stage).zip(reports) {
            if is_too_slow(job, &report) {
                eprintln!("unibody: job {} was slower than its rate_min", job.name);
                report.errors += 1;
            }
            match finished
                .last_mut()
                .filter(|last| last.group == job.group && job.is_merged)
            {
                Some(last) => last.report.merge(&report),
                None => finished.push(Finished {
                    name: job.name.clone(),
                    group: job.group,
                    options: json!(job.options),
                    report,
                    stage: number,
                    waits: waits.clone(),
                }),
            }
        }
    }
    Ok((finished, json!(file.global)))
}

/// `unibody bench --cluster`.
fn run_cluster(args: &BenchArgs, out: Out) -> Result<()> {
    let client = args.node.cluster()?;
    let not_written = |path: &Path| format!("{} can not be written", path.display());
    if let Some(path) = &args.html {
        let opened = std::fs::File::options().create(true).append(true).open(path);
        opened.with_context(|| not_written(path))?;
    }
    let job = ClusterBench {
        size: args.size,
        runtime: Duration::from_secs_f64(args.runtime),
    };
    let report = job.run(&client, &out.caller())?;
    out.done(&report.text(), &json!(report))?;
    (args.html.iter())
        .try_for_each(|path| std::fs::write(path, report.html()).with_context(|| not_written(path)))
}

/// `unibody bench`. The JSON has the form of fio's.
pub(crate) fn run(args: BenchArgs, out: Out) -> Result<()> {
    if args.cluster {
        return run_cluster(&args, out);
    }
    if let Some(core) = args.core {
        unibody_dataplane::reactor::pin::pin_current(core)
            .with_context(|| format!("CPU core {core} can not be used"))?;
    }
    let (finished, global) = match &args.job {
        Some(path) => run_file(&args, path, out)?,
        None => {
            if args.rate == Some(0) && (args.fill || args.verify_only) {
                bail!("at --rate 0 no request is made, so --fill and --verify-only would never end");
            }
            let load = Load {
                work: args.work(),
                ..Load::default()
            };
            let volumes = Volumes::find(
                &args.volumes,
                &args.node,
                load.work.pattern != Pattern::Read,
                args.force,
            )?;
            let plan = args.plan(&volumes, vec![load]);
            let (mut reports, waits) = volumes
                .explain(|| measure(&plan, &mut Turns::new(Instant::now()), Bar::new("bench", out)))?;
            (
                vec![Finished {
                    name: "bench".into(),
                    group: 0,
                    options: json!({}),
                    report: reports.remove(0),
                    stage: 0,
                    waits,
                }],
                json!({}),
            )
        }
    };
    if out.json {
        let jobs: Vec<_> = finished
            .iter()
            .map(|job| {
                let mut json = job.report.json(&job.name, job.group, &job.options);
                json["waits"] = json!(job.waits.as_ref().ok());
                json
            })
            .collect();
        let version = env!("CARGO_PKG_VERSION");
        // Scripts tell from fio's version which keys there are.
        let all = json!({ "fio version": format!("fio-3 (unibody {version})"), "unibody version": version, "global options": global, "jobs": jobs });
        println!("{}", serde_json::to_string_pretty(&all)?);
    } else {
        for stage in finished.chunk_by(|one, next| one.stage == next.stage) {
            for job in stage {
                if args.job.is_some() {
                    println!("{}:", job.name);
                }
                job.report.print();
            }
            match &stage[0].waits {
                Ok(waits) => println!("{}", waits.lines().join("\n")),
                Err(why) => crate::output::warn([why]),
            }
        }
    }
    match finished.iter().map(|job| job.report.errors).sum() {
        0u64 => Ok(()),
        errors => bail!("{errors} requests failed"),
    }
}
