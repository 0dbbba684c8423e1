//! `unibody drill`: rehearses a failure, and prints its certificate.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::TypedValueParser;
use clap::{Args, ValueEnum};
use serde_json::Value;
use unibody_client::layout::{Code, Scheme};
use unibody_client::tasks::{self, Drilling};
use unibody_jobs::drill::{Drill, INTERRUPTED, Kind, Machines, VIA_DEFAULT, check_work};
use unibody_jobs::load::work::Work;
use unibody_jobs::task::Files;

use crate::bench::job_file;
use crate::commands::detach::DetachArgs;
use crate::demo::disaster::{self, Disaster};
use crate::demo::nodes::Cluster;
use crate::flags::node::NodeArgs;
use crate::output::{self, Out, parse_size};
use crate::{demo, flags, signals};

#[derive(Clone, Copy, serde::Deserialize)]
#[serde(untagged)]
enum Rehearsed {
    Failure(Kind),
    Disaster(Disaster),
}

fn kind() -> impl TypedValueParser<Value = Rehearsed> {
    flags::one_of(&[
        ("disk", "A disk fails"),
        ("node", "All disks of a node fail"),
        (
            "power",
            "A node loses power, and its unflushed writes. Only with --demo",
        ),
        ("network", "A node stops answering"),
        ("vmm", "A VM is swapped between VMMs, which are compared"),
        ("migrate", "A VM is live-migrated to each other node and back"),
        (
            "rescue",
            "All nodes lose their directories, and are rescued. Only with --demo",
        ),
        (
            "site",
            "A VM fails over to a second cluster and back. Only with --demo",
        ),
    ])
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Timing {
    /// The drill fails if latency, pause or speed miss their limits.
    Judge,
    /// Timings are only reported. Use this on a machine with other load.
    Report,
}

#[derive(Args)]
#[command(
    after_help = "Exit status: 0 all checks pass, 1 a check fails, 2 refused, 3 interrupted or not judged."
)]
pub(crate) struct DrillArgs {
    /// What fails. On a running cluster it fails only for the drill's own volume and those of --volume.
    #[arg(value_parser = kind())]
    kind: Rehearsed,
    /// Start three nodes on this machine for the drill, and make one of them fail for real.
    #[arg(long, conflicts_with_all = ["volumes", "api", "node_dir", "control", "detach"])]
    demo: bool,
    /// With --demo: the directory for disks and state [default: a new one, which is removed at the end].
    #[arg(long, requires = "demo")]
    dir: Option<PathBuf>,
    /// The disk or node that fails [default: the fullest one that is not on this node].
    #[arg(long, value_name = "NAME")]
    victim: Option<String>,
    /// With `migrate`: the only node that the VM visits.
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// With `migrate`: the network in which a second guest calls the first, or `none` [default: default; none with --demo].
    #[arg(long, value_name = "NAME|none", conflicts_with = "demo")]
    network: Option<String>,
    /// With `migrate`: the VMM [default: the node chooses].
    #[arg(long, value_name = "VMM")]
    vmm: Option<String>,
    /// A volume that takes part too, with its own guest as its load. It gets its disks back at the end.
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Continue even if those volumes are left with one copy during the drill.
    #[arg(long)]
    accept_one_copy: bool,
    /// A fio job file with one job. It sets the pattern, size, depth and rate of the requests [default: random reads and writes
    /// of 4 KiB, at half of the full rate].
    #[arg(long = "job", value_name = "FILE")]
    load: Option<PathBuf>,
    /// The size of the drill's volume [default: a tenth of the free space, up to 16G; 1G with --demo].
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// The number of its copies.
    #[arg(long = "copies", default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=3), value_name = "N")]
    mirror: u32,
    /// Its erasure code: 2+1, 4+1 or 4+2. With --demo there is one node more than the code needs.
    #[arg(long, conflicts_with = "mirror")]
    code: Option<Scheme>,
    /// The time of load before the failure, and after it [default: 30s; 5s with --demo].
    #[arg(long = "runtime", value_parser = crate::flags::time::seconds_in(1..=3600), value_name = "TIME")]
    seconds: Option<u64>,
    /// The victim returns after this time and gets what it missed, instead of being rebuilt elsewhere.
    #[arg(long, value_parser = crate::flags::time::seconds_in(0..=3600), value_name = "TIME")]
    back: Option<u64>,
    /// Pause the load during the rebuild, and compare the rebuild speed with the limit of disks and links.
    #[arg(long, conflicts_with_all = ["back", "volumes"])]
    idle: bool,
    /// Whether timings affect the verdict [default: judge; report with --demo].
    #[arg(long, value_enum)]
    timing: Option<Timing>,
    /// With `vmm`: the VMMs to compare, by the names that `unibody vm vmms` lists. A single one is compared with QEMU.
    #[arg(long, value_name = "NAME,...", default_value = VIA_DEFAULT)]
    via: String,
    /// With `vmm`: boot this Linux kernel, and measure with this machine's fio [default: a built-in guest with one request in
    /// flight].
    #[arg(long, value_name = "FILE", conflicts_with = "detach")]
    kernel: Option<PathBuf>,
    /// Also write the certificate as one HTML page, with charts.
    #[arg(long, value_name = "FILE", conflicts_with = "detach")]
    html: Option<PathBuf>,
    #[command(flatten)]
    detach: DetachArgs,
    #[command(flatten)]
    node: NodeArgs,
}

/// The load in a job file.
fn work(path: &Path) -> Result<Work> {
    let (file, path) = (job_file::read(path)?, path.display().to_string());
    let [job] = &file.jobs[..] else {
        bail!("{path} has {} jobs: a drill takes one", file.jobs.len())
    };
    let Some(mut work) = job.plain_work() else {
        bail!(
            "the job in {path} has options that a drill does not support: use only rw, rwmixread, bs, iodepth, rate_iops and fsync"
        )
    };
    work.depth *= usize::from(job.copies);
    work.rate = work.rate.map(|rate| rate * u64::from(job.copies));
    check_work(&work, &path).map(|()| work)
}

pub(crate) fn run(args: DrillArgs, out: Out) -> Result<ExitCode> {
    let kind = match args.kind {
        Rehearsed::Failure(kind) => kind,
        Rehearsed::Disaster(disaster) => return run_disaster(disaster, &args, out),
    };
    let default = (kind == Kind::Move && !args.demo).then(|| "default".to_owned());
    let drill = Drill {
        kind,
        victim: args.victim,
        volumes: args.volumes,
        accept_one_copy: args.accept_one_copy,
        work: args.load.as_deref().map(work).transpose()?,
        size: args.size,
        mirror: args.code.map_or(args.mirror, Scheme::copies),
        code: args.code,
        seconds: args.seconds,
        back: args.back,
        idle: args.idle,
        judges_times: args.timing.map(|timing| timing == Timing::Judge),
        via: args.via,
        kernel: args.kernel,
        to: args.to,
        vmm: args.vmm,
        network: args.network.or(default).filter(|name| name != "none"),
    };
    drill.check(args.demo)?;
    if let Some(path) = &args.html {
        let opened = std::fs::File::options().create(true).append(true).open(path);
        opened.with_context(|| format!("{} can not be written", path.display()))?;
    }
    let caller = out.caller_with(signals::catch_for_drill);
    if !args.demo
        && let Some(mut client) = args.detach.cluster(&args.node)?
    {
        let result = args
            .detach
            .run(&mut client, &as_task(drill)?, &Files::default(), &caller, out)?;
        return result.map_or(Ok(ExitCode::SUCCESS), |result| {
            report(&result, args.html.as_deref(), out)
        });
    }
    let place = args
        .demo
        .then(|| demo::begin(args.dir.as_deref(), INTERRUPTED.into()))
        .transpose()?;
    let count = args
        .code
        .map_or(demo::nodes::NODES, |scheme| scheme.width() as usize + 1);
    let options: &[_] = match drill.kernel {
        Some(_) => &["--faults", "--memory", "1G"],
        None => &["--faults"],
    };
    let found = |(dir, _): &(PathBuf, _)| Cluster::found(dir, count, &demo::all_cores(), options);
    let mut demo = place.as_ref().map(found).transpose()?;
    let client = match &demo {
        Some(demo) => demo.client.clone(),
        None => args.node.cluster()?,
    };
    let machines = demo.as_mut().map(|demo| demo as &mut dyn Machines);
    report(
        &drill.run(&client, machines, &caller)?.in_all_forms(),
        args.html.as_deref(),
        out,
    )
}

fn run_disaster(disaster: Disaster, args: &DrillArgs, out: Out) -> Result<ExitCode> {
    ensure!(
        args.demo,
        "this drill destroys a cluster, so it starts its own: add --demo. `unibody standby test` tries a real standby"
    );
    let has_flags = [&args.victim, &args.to, &args.vmm] != [&None; 3]
        || [&args.load, &args.html, &args.kernel] != [&None; 3]
        || [args.size, args.seconds, args.back] != [None; 3]
        || args.code.is_some()
        || args.mirror != 2
        || args.idle;
    ensure!(!has_flags, "this drill takes only --demo and --dir");
    let (dir, _tidy) = demo::begin(args.dir.as_deref(), INTERRUPTED.into())?;
    disaster::run(disaster, &dir, out)
}

fn as_task(drill: Drill) -> Result<tasks::Work> {
    ensure!(
        drill.work.is_none(),
        "a drill that runs as a task has the default load: leave out --job, or run it on a node without --detach"
    );
    ensure!(
        drill.kernel.is_none(),
        "a drill that runs as a task has the built-in guest: leave out --kernel, or run it on a node"
    );
    Ok(tasks::Work::Drill(Drilling {
        kind: output::word(drill.kind),
        victim: drill.victim,
        volumes: drill.volumes,
        accept_one_copy: drill.accept_one_copy,
        size: drill.size,
        mirror: Some(drill.mirror),
        code: drill.code.map(|scheme| Code(Some(scheme))),
        seconds: drill.seconds,
        back: drill.back,
        idle: drill.idle,
        judges_times: drill.judges_times,
        via: Some(drill.via),
        to: drill.to,
        vmm: drill.vmm,
        network: drill.network,
    }))
}

/// Prints a certificate, given in all its forms. Returns the exit status.
pub(super) fn report(forms: &Value, html: Option<&Path>, out: Out) -> Result<ExitCode> {
    let status = forms["status"]
        .as_u64()
        .context("the certificate is gone: the cluster keeps the last five")? as u8;
    out.done(forms["text"].as_str().unwrap_or_default(), &forms["certificate"])?;
    if let Some(path) = html
        && let Err(error) = std::fs::write(path, forms["html"].as_str().unwrap_or_default())
    {
        eprintln!("unibody: {} can not be written: {error}", path.display());
        return Ok(ExitCode::from(status.max(1)));
    }
    Ok(ExitCode::from(status))
}
