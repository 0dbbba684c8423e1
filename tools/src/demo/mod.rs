//! `unibody demo`: shows on this machine, in a minute or two, how storage and VMs survive failures.
//!
//! It runs the same program as a user would, with disk files in a directory of its own. It fails if anything is not as
//! it should be.
//!
//! * `cluster`: three nodes. Nodes are killed under load, and a VM restarts on another node.
//! * `alone`: a node by itself. Disks fail and are replaced under load.
//! * `web`: three nodes and some VMs, which keep running for the web console.
//! * `nodes`: the three nodes, which drills use too.
//! * `disaster`: the drills of a rescue and of a second site; `sequence`: their load.
//! * `process`: starts the processes, and ends all of them.

mod alone;
mod cluster;
pub(crate) mod disaster;
pub(crate) mod nodes;
mod process;
mod sequence;
mod web;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use unibody_jobs::load::work::{Pattern, Size, Work};
use unibody_vmm_adapter::{RuntimeRoot, VmmKind, guest};

/// Time for each step.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Args)]
pub(crate) struct DemoArgs {
    /// Show a standalone node whose disks fail, instead of a cluster whose nodes fail.
    #[arg(long)]
    alone: bool,
    /// Leave three nodes with a few VMs running until Ctrl-C, and print a link to their web console.
    #[arg(long, conflicts_with = "alone")]
    web: bool,
    /// Directory for disks and state [default: a new one, which is removed at the end].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// CPU cores for the nodes, in turn [default: all].
    #[arg(long, value_delimiter = ',')]
    cores: Vec<usize>,
}

/// All cores of the machine.
pub(crate) fn all_cores() -> Vec<usize> {
    (0..std::thread::available_parallelism().map_or(1, std::num::NonZero::get)).collect()
}

/// Creates the directory for disks and state. If none is given, a new one is removed at the end. All processes are ended then,
/// or at a signal, which ends this one with the status `interrupted`.
pub(crate) fn begin(dir: Option<&Path>, interrupted: i32) -> Result<(PathBuf, process::Tidy)> {
    let (dir, fresh) = match dir {
        Some(dir) => (std::path::absolute(dir)?, false),
        None => {
            let name = format!("unibody-demo-{}", std::process::id());
            (std::env::temp_dir().join(name), true)
        }
    };
    std::fs::create_dir_all(&dir)
        .with_context(|| format!("the directory {} can not be created", dir.display()))?;
    let tidy = process::begin(fresh.then_some(&*dir), interrupted)?;
    Ok((dir, tidy))
}

/// Random writes, and reads that are checked at once, on a part of the volume that can be verified in a moment.
fn load() -> Work {
    Work {
        pattern: Pattern::Mixed,
        is_random: true,
        depth: 16,
        size: Some(Size::Bytes(96 << 20)),
        ..Work::default()
    }
}

pub(crate) fn run(args: DemoArgs) -> Result<()> {
    let cores = if args.cores.is_empty() {
        all_cores()
    } else {
        args.cores
    };
    let (dir, _tidy) = begin(args.dir.as_deref(), 130)?;
    std::fs::write(dir.join("guest"), guest::KERNEL)?;
    let story = Story(Instant::now());
    match args.alone {
        true => alone::play(&dir, cores[0], &story),
        false if args.web => web::play(&dir, &cores, &story),
        false => cluster::play(&dir, &cores, &story),
    }
}

/// Prints each step with its time.
struct Story(Instant);

impl Story {
    fn say(&self, text: impl std::fmt::Display) {
        crate::output::tell(format_args!("[{:6.2} s] {text}", self.0.elapsed().as_secs_f64()));
    }
}

/// Repeats a check until it returns something. Returns that, and how many seconds it took.
fn wait<T>(what: &str, mut look: impl FnMut() -> Result<Option<T>>) -> Result<(f64, T)> {
    let start = Instant::now();
    loop {
        if let Some(found) = look()? {
            return Ok((start.elapsed().as_secs_f64(), found));
        }
        ensure!(
            start.elapsed() < TIMEOUT,
            "{what}: not within {} s",
            TIMEOUT.as_secs()
        );
        std::thread::sleep(PAUSE);
    }
}

/// Why this machine cannot run the demo's guest.
fn why_no_vms(dir: &Path) -> Option<String> {
    if guest::KERNEL.is_empty() {
        return Some("the demo's guest was not built, because gcc or ld was missing".into());
    }
    let probe = |kind: VmmKind| {
        Some(
            kind.adapter(RuntimeRoot::new(dir.join("none")))
                .probe()
                .err()?
                .to_string(),
        )
    };
    Some(
        VmmKind::ALL
            .into_iter()
            .map(probe)
            .collect::<Option<Vec<_>>>()?
            .join("; "),
    )
}

/// The result that the guest writes to its serial port.
fn guest_says(serial: &Path) -> Result<String> {
    let (_, said) = wait("the guest reports a result", || Ok(guest::verdict(serial)))?;
    said.map_err(|said| anyhow::anyhow!("the guest reports: {said}"))
}

/// Checks a disk that no node is using.
fn check_disk(path: &Path) -> Result<()> {
    let report = unibody_control::disks::check_disk(path, &mut |_, _| {})?;
    if report.findings_total > 0 {
        let first = &report.findings[0];
        bail!(
            "{}: {} findings, the first: {first}",
            path.display(),
            report.findings_total
        );
    }
    Ok(())
}
