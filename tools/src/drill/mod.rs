//! `unibody drill`: rehearses a failure under a verified load, puts everything back, and certifies the outcome
//! (`docs/using/drills.md`).
//!
//! * `plan`: chooses what fails, and refuses a drill that cannot be done; `session`: the drill's record in the cluster, and the
//!   measurements over time
//! * `failure`: the drills of a disk, a node, the network and the power; `swap`: that of the VMM
//! * `bound`: the least time that a rebuild can take; `certificate`: the verdict; `page`: the same as HTML

mod bound;
mod certificate;
mod failure;
mod page;
mod plan;
mod session;
mod swap;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use certificate::INTERRUPTED;
use clap::{Args, ValueEnum};
use session::Session;

use crate::demo::nodes::Cluster;
use crate::flags::node::NodeArgs;
use crate::output::{Out, parse_size};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
enum Kind {
    /// A disk fails.
    Disk,
    /// All disks of a node fail.
    Node,
    /// A node loses power, with what its disk has not flushed. Only with --demo.
    Power,
    /// A node stops answering.
    Network,
    /// A VM is swapped from QEMU to Cloud Hypervisor and back.
    Vmm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Timing {
    /// The drill fails if latency, pause or speed miss their limits.
    Judge,
    /// They are only reported, as suits a machine that has other work.
    Report,
}

#[derive(Args)]
#[command(
    after_help = "Exit status: 0 all holds, 1 something does not, 2 refused, 3 interrupted or not judged."
)]
pub(crate) struct DrillArgs {
    /// What fails. On a running cluster it fails only for the drill's own volume and those of --volume.
    kind: Kind,
    /// Start three nodes on this machine for the drill, and make one of them fail for real.
    #[arg(long, conflicts_with_all = ["volumes", "api", "node_dir", "control"])]
    demo: bool,
    /// With --demo: the directory for disks and state [default: a new one, which is removed at the end].
    #[arg(long, requires = "demo")]
    dir: Option<PathBuf>,
    /// The disk or node that fails [default: the fullest one that is not on this node].
    #[arg(long, value_name = "NAME")]
    victim: Option<String>,
    /// A volume that takes part too, with its own guest as its load. It gets its disks back at the end.
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Go on even if those volumes are left with one copy during the drill.
    #[arg(long)]
    accept_one_copy: bool,
    /// A fio job file with one job. It sets the pattern, size, depth and rate of the requests [default: random reads and writes
    /// of 4 KiB, at half of the full rate].
    #[arg(long, value_name = "FILE")]
    load: Option<PathBuf>,
    /// The size of the drill's volume [default: a tenth of the free space, up to 16G; 1G with --demo].
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// The number of its copies.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=3))]
    mirror: u32,
    /// Seconds of load before the failure, and after it [default: 30; 5 with --demo].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: Option<u64>,
    /// The victim returns after so many seconds and gets what it missed, instead of being rebuilt elsewhere.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(0..=3600))]
    back: Option<u64>,
    /// Rest the load during the rebuild, and hold its speed against the bound of disks and links.
    #[arg(long, conflicts_with_all = ["back", "volumes"])]
    idle: bool,
    /// Whether times count for the verdict [default: judge; report with --demo].
    #[arg(long, value_enum)]
    timing: Option<Timing>,
    /// With `vmm`: the VMM to swap to. With `qemu` the VM is restarted instead.
    #[arg(long, default_value = "cloud-hypervisor", value_parser = ["cloud-hypervisor", "qemu"])]
    via: String,
    /// Also write the certificate as one HTML page, with curves.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

/// An error means that the drill was refused, and nothing has failed.
pub(crate) fn run(args: &DrillArgs, out: Out) -> Result<ExitCode> {
    let work = plan::work(args)?;
    if let Some(path) = &args.html {
        let opened = std::fs::File::options().create(true).append(true).open(path);
        opened.with_context(|| format!("{} can not be written", path.display()))?;
    }
    let place = args
        .demo
        .then(|| crate::demo::begin(args.dir.as_deref(), INTERRUPTED.into()))
        .transpose()?;
    let found = |(dir, _): &(PathBuf, _)| Cluster::found(dir, &crate::demo::all_cores(), &["--faults"]);
    let mut demo = place.as_ref().map(found).transpose()?;
    let client = match &demo {
        Some(demo) => demo.client.clone(),
        None => args.node.cluster()?,
    };
    let plan = plan::plan(args, work, &client.status()?)?;
    if args.kind == Kind::Vmm {
        swap::check(&client, &plan.here, &args.via)?;
    }
    let mut session = Session::begin(client, plan, out)?;
    let result = match args.kind {
        Kind::Vmm => swap::run(&mut session, &args.via),
        _ => failure::run(&mut session, demo.as_mut()),
    };
    let certificate = session.end(result);
    out.done(&certificate.text(), &serde_json::to_value(&certificate)?)?;
    if let Some(path) = &args.html
        && let Err(error) = std::fs::write(path, page::render(&certificate))
    {
        eprintln!("unibody: {} can not be written: {error}", path.display());
        return Ok(ExitCode::from(certificate.status().max(1)));
    }
    Ok(ExitCode::from(certificate.status()))
}
