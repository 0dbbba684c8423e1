//! `unibody disk`: formats and checks disks offline, and manages the disks of running nodes.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::local_request::Fault;
use unibody_client::tasks::{Device, DiskAdding, Work};
use unibody_client::text::size;
use unibody_control::disks::Encryption;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::store::Verdict;
use unibody_jobs::task::Files;

use crate::commands::detach::DetachArgs;
use crate::flags::node::NodeArgs;
use crate::output;
use crate::output::progress::Bar;
use crate::output::{Out, disk_findings, parse_size};

#[derive(Subcommand)]
pub(crate) enum DiskCommand {
    /// Format files or block devices as disks, side by side. One that has any data is refused, unless --force is given.
    Format(super::format::FormatArgs),
    /// Verify all data on a disk that no node is using. Exit status: 0 clean, 1 damaged, 2 unusable.
    Verify {
        /// The file or block device.
        path: PathBuf,
    },
    /// List the disks of the node or the cluster.
    List {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// List the block devices of a cluster's node, and which of them are blank.
    Devices {
        /// The node [default: the node that the command talks to].
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Add a disk to a node.
    Add(AddArgs),
    /// Change the class of a disk. It stays in service, and the data of volumes that name another class moves away.
    Set {
        /// Its identity or its name in `disk list`.
        disk: String,
        /// nvme, ssd, hdd, or a name of your own. From now on it overrides `,class=` after the disk's path.
        #[arg(long, value_name = "CLASS")]
        class: String,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Take a disk out of service at once, as if it had failed.
    Fail {
        /// Its name in `disk list`.
        disk: String,
        /// Take it out even if it has the only copy of some data that can be read now.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        at: DiskNode,
    },
    /// Put a failed disk back into service. It gets the data that it missed. In a cluster, this also keeps a disk that
    /// is being removed.
    Return {
        /// Its name in `disk list`.
        disk: String,
        /// Accept the old data of a disk that is an older copy of itself, because the newer data is permanently lost. This
        /// accepts all other older copies too. All later writes are lost.
        #[arg(long)]
        older: bool,
        #[command(flatten)]
        at: DiskNode,
    },
    /// Replace a failed disk by another one, which gets all of its data from the other copies. Not for clusters: use
    /// `add`, then `remove`.
    Replace {
        /// The failed disk's name in `disk list`.
        disk: String,
        /// The new disk, as for `add`.
        spec: String,
        /// Give up the data on the failed disk, also where no other copy can be read now. Use only if the disk can never be
        /// read again.
        #[arg(long)]
        lost: bool,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Remove a disk from a cluster permanently. Its data moves to other disks first. Refused if the only copy of some
    /// data that can be read would be lost.
    Remove {
        /// Its identity or its name in `disk list`.
        disk: String,
        /// Give up the data on the disk. Use only if it can never be read again: data without another copy is lost.
        #[arg(long)]
        lost: bool,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Inject a fault into a disk, for drills. The node must have been started with --faults. Each fault replaces the
    /// one before.
    Fault {
        /// Its name in `disk list`.
        disk: String,
        /// none, read-errors, write-errors, flush-errors, no-space, stuck (no answers), delay=MS; rot, torn-writes or
        /// lost-writes (for the next 50 requests); cached (writes stay in a volatile cache until a flush) or power-loss
        /// (that cache is lost, and the disk fails).
        #[arg(value_parser = parse_fault)]
        fault: Fault,
        #[command(flatten)]
        at: DiskNode,
    },
}

#[derive(Args)]
#[command(mut_arg("detach", |flag| flag.requires("format")))]
pub(crate) struct AddArgs {
    /// A formatted file or block device (`./d2.img`, `/dev/sdb,domain=b`), or `mem:2G` for a disk in memory.
    spec: String,
    /// In a cluster: the node that gets it [default: the node that the command talks to].
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    /// Format it first, on its node. Refused if it has any data.
    #[arg(long = "format-first")]
    format: bool,
    /// With --format-first: create a file of this size.
    #[arg(long, value_parser = parse_size, requires = "format")]
    size: Option<u64>,
    /// With --format-first: encrypt it even if no other disk is encrypted, and no recovery key was exported.
    #[arg(long, requires = "format")]
    encrypt: bool,
    #[command(flatten)]
    detach: DetachArgs,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Args)]
pub(crate) struct DiskNode {
    /// In a cluster: the node of the disk [default: found by the disk's name].
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

fn parse_fault(text: &str) -> Result<Fault, String> {
    Ok(match text {
        "none" => Fault::None,
        "read-errors" => Fault::ReadErrors,
        "write-errors" => Fault::WriteErrors,
        "flush-errors" => Fault::FlushErrors,
        "no-space" => Fault::NoSpace,
        "rot" => Fault::Rot,
        "torn-writes" => Fault::TornWrites,
        "lost-writes" => Fault::LostWrites,
        "stuck" => Fault::Stuck,
        "cached" => Fault::Cached,
        "power-loss" => Fault::PowerLoss,
        _ => match text.strip_prefix("delay=").map(str::parse) {
            Some(Ok(ms)) => Fault::Delay(ms),
            _ => {
                return Err(
                    "use none, read-errors, write-errors, flush-errors, no-space, rot, torn-writes, lost-writes, stuck, cached, \
                     power-loss or delay=MILLISECONDS"
                        .into(),
                );
            }
        },
    })
}

pub(crate) fn run(command: DiskCommand, out: Out) -> Result<ExitCode> {
    match command {
        DiskCommand::Format(args) => super::format::run(&args, out)?,
        DiskCommand::Verify { path } => return check(&path, out),
        DiskCommand::List { node } => output::disks(&node, out)?,
        DiskCommand::Devices { on, node } => devices(&node, on, out)?,
        DiskCommand::Add(args) => add(args, out)?,
        DiskCommand::Set { disk, class, node } => {
            node.target()?.set_disk_class(&disk, class.clone())?;
            out.done("", &json!({ "disk": disk, "class": class }))?;
        }
        DiskCommand::Fail { disk, force, at } => {
            at.node.target()?.fail_disk(at.on.as_deref(), &disk, force)?;
            out.done("", &json!({ "disk": disk, "failed": true }))?;
        }
        DiskCommand::Return { disk, older, at } => {
            at.node.target()?.return_disk(at.on.as_deref(), &disk, older)?;
            out.done("", &json!({ "disk": disk, "returned": true }))?;
        }
        DiskCommand::Replace {
            disk,
            spec,
            lost,
            node,
        } => {
            let spec = super::node::absolute(&spec)?;
            let target = node.target()?;
            target.replace_disk(&disk, spec.clone(), lost)?;
            let lines = if lost {
                super::salvage::after_loss(&target).collect()
            } else {
                Vec::new()
            };
            out.done(&lines.join("\n"), &json!({ "disk": disk, "replaced_by": spec }))?;
        }
        DiskCommand::Remove { disk, lost, node } if !lost => {
            node.cluster()?.remove_disk(&disk)?;
            let text = format!(
                "{disk} is being emptied, then it is removed. Until then `unibody disk return {disk} --on NODE` keeps it"
            );
            out.done(&text, &json!({ "disk": disk, "leaving": true }))?;
        }
        DiskCommand::Remove { disk, node, .. } => {
            let given_up = node.cluster()?.give_up_disk(&disk)?;
            let line = |(volume, chunks): (&String, &u64)| {
                format!("volume {volume}: {chunks} chunks have no copy that can be read now")
            };
            let lines: Vec<_> = given_up
                .unreadable
                .iter()
                .map(line)
                .chain(super::salvage::after_loss(&node.target()?))
                .collect();
            let told = json!({ "disk": disk, "leaving": true, "unreadable": given_up.unreadable });
            out.done(&lines.join("\n"), &told)?;
        }
        DiskCommand::Fault { disk, fault, at } => {
            let what = json!({ "disk": disk, "fault": fault });
            at.node.target()?.set_fault(at.on.as_deref(), &disk, fault)?;
            out.done("", &what)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn devices(node: &NodeArgs, on: Option<String>, out: Out) -> Result<()> {
    let client = node.cluster()?;
    let devices = client.devices(&on.map_or_else(|| client.status().map(|status| status.node), Ok)?)?;
    let row = |device: &Device| {
        let content = match &device.disk {
            Some(disk) => format!("disk {disk}"),
            None => if device.blank { "blank" } else { "other data" }.into(),
        };
        let [model, serial] =
            [&device.model, &device.serial].map(|text| text.as_deref().unwrap_or("-").to_owned());
        vec![device.path.clone(), size(device.size), model, serial, content]
    };
    let headings = ["DEVICE", "SIZE", "MODEL", "SERIAL", "CONTENT"];
    out.done(
        &output::list(&headings, devices.iter().map(row), "no block devices"),
        &json!(devices),
    )
}

/// Formats the disk that `disk add` names, unless it has any data.
pub(super) fn format_blank(
    spec: &str,
    size: Option<u64>,
    encrypt: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    let Backend::Path(path) = spec.parse::<DiskSpec>()?.backend else {
        bail!("only a file or a device is formatted: leave out --format-first");
    };
    ensure!(
        crate::flags::whole_disk_path(&path)? == path,
        "give the absolute path that {spec} has on its node"
    );
    let encryption = if encrypt {
        Encryption::On
    } else {
        Encryption::AsItsNode
    };
    let formatted =
        unibody_control::disks::format_with_progress(&path, size, None, false, encryption, progress);
    formatted
        .map(drop)
        .with_context(|| format!("{} was not formatted", path.display()))
}

fn add(args: AddArgs, out: Out) -> Result<()> {
    let (spec, target) = (super::node::absolute(&args.spec)?, args.node.target()?);
    if args.format {
        if !target.is_alone() || args.on.is_some() || args.detach.detach {
            // Only the node knows for sure which machine it is on: an address of this one may be a tunnel.
            let mut client = target.cluster()?.clone();
            let node = args
                .on
                .map_or_else(|| client.status().map(|status| status.node), Ok)?;
            let path = if args.node.far().is_some() {
                args.spec
            } else {
                spec
            };
            let work = Work::AddDisk(DiskAdding {
                node,
                path,
                size: args.size,
                encrypt: args.encrypt,
            });
            let added = args
                .detach
                .run(&mut client, &work, &Files::default(), &out.caller(), out)?;
            return added.map_or(Ok(()), |added| out.done("", &added));
        }
        // Nothing is formatted for a node that does not answer.
        target.volumes()?;
        let mut bar = Bar::new("format", out);
        let formatted = format_blank(&spec, args.size, args.encrypt, &mut |done, total| {
            bar.show(done, total)
        });
        bar.end();
        formatted?;
    }
    let added = target.add_disk(args.on.as_deref(), spec)?;
    out.done("", &added)
}

fn check(path: &std::path::Path, out: Out) -> Result<ExitCode> {
    let mut bar = Bar::new(&format!("checking {}", path.display()), out);
    let report = unibody_control::disks::check_disk(path, &mut |done, total| bar.show(done, total));
    bar.end();
    let report = match report {
        Ok(report) => report,
        // For a script, an unusable disk is a result like the others.
        Err(error) if out.json => {
            let error = format!("{:#}", anyhow::Error::from(error));
            out.done("", &json!({ "verdict": "unusable", "error": error }))?;
            return Ok(ExitCode::from(2));
        }
        Err(error) => return Err(error.into()),
    };
    let (verdict, status) = match report.verdict {
        Verdict::Clean => ("clean", 0),
        Verdict::Damaged => ("damaged", 1),
        Verdict::Unusable => ("unusable", 2),
    };
    let mut lines: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    let findings: Vec<_> = report.findings.iter().map(disk_findings::json).collect();
    let value = json!({
        "disk": report.uuid.map(|uuid| uuid.to_string()),
        "verdict": verdict,
        "closed": report.closed,
        "findings": findings,
        "findings_total": report.findings_total,
        "journal_blocks": report.journal_blocks,
        "chunks": report.chunks,
        "extents": report.extents,
        "blocks": report.blocks,
        "blocks_in_doubt": report.in_doubt,
        "slots_quarantined": report.quarantined,
    });
    let unlisted = report.findings_total - report.findings.len() as u64;
    if unlisted > 0 {
        lines.push(format!("and {unlisted} more"));
    }
    lines.push(format!(
        "{}: {verdict}; {} chunks, {} extents, {} blocks checked{}",
        path.display(),
        report.chunks,
        report.extents,
        report.blocks,
        match report.verdict {
            Verdict::Clean | Verdict::Damaged if !report.closed =>
                "; it was not closed cleanly, and will be recovered when a node opens it",
            _ => "",
        },
    ));
    out.done(&lines.join("\n"), &value)?;
    Ok(ExitCode::from(status))
}
