//! `unibody volume`: manages the volumes of a node or a cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::tasks::{Importing, Work};
use unibody_client::{Client, Serving, Target};
use unibody_dataplane::frontend::QUEUES_MAX;
use unibody_jobs::Event;
use unibody_jobs::clones::Clones;
use unibody_jobs::image::{ExportVolume, Format, ServeNbd};
use unibody_jobs::task::Files;
use unibody_jobs::volumes::CreateVolume;

use super::layout::LayoutArgs;
use super::replicas;
use crate::commands::detach::DetachArgs;
use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{self, Out, parse_size};

#[derive(Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume.
    Create(CreateArgs),
    /// List the volumes.
    List {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Show a volume: its size, its copies, who uses it, and what is wrong with it.
    Show {
        /// Its name.
        name: String,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Serve a volume to a VMM and print its socket. A cluster attaches it to the chosen node; a standalone node serves
    /// it at --socket.
    Attach {
        /// Its name.
        name: String,
        /// In a cluster: the node that is to serve it [default: the one that serves it now].
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
        #[command(flatten)]
        serve: ServeArgs,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Grow a volume. A guest that uses it is notified.
    Resize {
        /// Its name.
        name: String,
        /// New size, for example 20G, or +5G to grow it by that amount.
        #[arg(long, value_parser = parse_new_size)]
        size: NewSize,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Rename a volume that no guest uses. Its VM, snapshots, clones, schedules and backups follow.
    Rename {
        /// Its name.
        name: String,
        /// Its new name.
        to: String,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Change the number of copies, the code or the class of a volume, an image or all volumes of a VM.
    Set(replicas::SetArgs),
    /// Limit the IOPS or bandwidth of a volume, also while it is in use.
    Limit {
        #[command(flatten)]
        limit: super::limit::LimitArgs,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Compare every byte of all copies, and make them equal where they differ. Exits with 1 if any did.
    Verify(replicas::VerifyArgs),
    /// Continue with older data where the newest is permanently lost. Shows what would be rolled back, and asks for confirmation.
    Salvage(super::salvage::SalvageArgs),
    /// Make clones of a volume or an image. Nothing is copied, and each clone can be written at once.
    Clone {
        #[command(flatten)]
        clones: CloneArgs,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Write a volume into a disk image, or serve it to NBD clients.
    Export(ExportArgs),
    /// Delete a volume and all of its data.
    Delete {
        /// Its name.
        name: String,
        /// Delete its snapshots too. Its clones stay as they are.
        #[arg(long)]
        snapshots: bool,
        #[command(flatten)]
        node: NodeArgs,
    },
}

/// The size that a volume is to get.
#[derive(Clone, Copy)]
pub(crate) enum NewSize {
    Exactly(u64),
    More(u64),
}

fn parse_new_size(text: &str) -> Result<NewSize, String> {
    match text.strip_prefix('+') {
        Some(more) => parse_size(more).map(NewSize::More),
        None => parse_size(text).map(NewSize::Exactly),
    }
}

impl NewSize {
    fn of(self, target: &Target, name: &str) -> Result<u64> {
        match self {
            NewSize::Exactly(size) => Ok(size),
            NewSize::More(more) => {
                let volume = target.volume(name)?;
                let volume = volume
                    .with_context(|| format!("there is no volume {name}: see `unibody volume list`"))?;
                Ok(volume.size.saturating_add(more))
            }
        }
    }
}

/// How a node by itself serves a volume. It remembers that over restarts.
#[derive(Args)]
pub(crate) struct ServeArgs {
    /// On a standalone node: serve it at this vhost-user socket.
    #[arg(long)]
    socket: Option<PathBuf>,
    /// On a standalone node: number of virtqueues that are offered to the guest [default: 1].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(QUEUES_MAX)))]
    queues: Option<u16>,
    /// Refuse writes.
    #[arg(long)]
    read_only: bool,
}

impl ServeArgs {
    fn serving(self) -> Serving {
        Serving {
            socket: self.socket,
            queues: self.queues,
        }
    }
}

#[derive(Args)]
#[command(mut_arg("detach", |flag| flag.requires("from")))]
pub(crate) struct CreateArgs {
    /// Its name.
    name: String,
    /// Size, for example 10G [default, with --from: that of the disk in the image].
    #[arg(long, value_parser = parse_size, required_unless_present = "from")]
    size: Option<u64>,
    /// Fill it with a disk image: a file, a block device, an http or https URL, or - for the standard input; gz, xz, zst and
    /// bz2 are unpacked. FILE.ova#2 is the second disk of an OVA.
    #[arg(long, value_name = "IMAGE")]
    from: Option<String>,
    /// The image's format [default: from the file extension].
    #[arg(long, value_parser = flags::format(), requires = "from")]
    format: Option<Format>,
    /// Import the image even if it seems to be cut off, in use, or older than a snapshot beside it.
    #[arg(long, requires = "from")]
    force: bool,
    /// Number of copies of all data, 1 to 3 [default: see `cluster show`].
    #[arg(long = "copies", value_name = "N")]
    mirror: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Number of chunks over which the data is striped [default: as many as there are disks, at most 16].
    #[arg(long)]
    stripe_width: Option<u32>,
    /// Size of the stripe unit.
    #[arg(long, value_parser = parse_size, default_value = "256K")]
    stripe_unit: u64,
    #[command(flatten)]
    serve: ServeArgs,
    /// In a cluster: the node that will use it. Its flash disks get one copy if they have room.
    #[arg(long, value_name = "NODE")]
    near: Option<String>,
    #[command(flatten)]
    detach: DetachArgs,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Args)]
pub(crate) struct ExportArgs {
    /// The volume.
    name: String,
    /// The file to write; - is the standard output. Its extension sets the format, unless --format is given.
    #[arg(required_unless_present = "nbd")]
    to: Option<String>,
    /// The format [default: from the file extension, else raw].
    #[arg(long, value_parser = flags::format())]
    format: Option<Format>,
    /// Overwrite an existing file.
    #[arg(long)]
    force: bool,
    /// Serve the volume on this socket for NBD clients, until the command is interrupted.
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["to", "format", "force"])]
    nbd: Option<PathBuf>,
    /// Read this snapshot of the volume. The volume may be in use.
    #[arg(long, conflicts_with = "writable")]
    snapshot: Option<String>,
    /// Let NBD clients write to the volume.
    #[arg(long, requires = "nbd")]
    writable: bool,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Args)]
pub(crate) struct CloneArgs {
    /// What to clone.
    name: String,
    /// The names of the clones. 'w{1..100}' stands for w1 to w100, and 'w{001..100}' for w001 to w100.
    #[arg(required = true)]
    clones: Vec<String>,
    /// Clone this snapshot, not the current state.
    #[arg(long)]
    snapshot: Option<String>,
}

impl From<CloneArgs> for Clones {
    fn from(args: CloneArgs) -> Self {
        Clones {
            name: args.name,
            clones: args.clones,
            snapshot: args.snapshot,
        }
    }
}

pub(crate) fn run(command: VolumeCommand, out: Out) -> Result<ExitCode> {
    match command {
        VolumeCommand::Create(args) => create(args, out)?,
        VolumeCommand::Limit { limit, node } => super::limit::of_volume(&node.target()?, limit, out)?,
        VolumeCommand::Set(args) => replicas::set(args, out)?,
        VolumeCommand::Verify(args) => return replicas::verify(args, out),
        VolumeCommand::Salvage(args) => super::salvage::run(args, out)?,
        VolumeCommand::Export(args) => export(args, out)?,
        VolumeCommand::List { node } => output::volumes(&node, out)?,
        VolumeCommand::Show { name, node } => output::volume(&node.target()?, &name, out)?,
        VolumeCommand::Attach {
            name,
            on,
            serve,
            node,
        } => {
            let (read_only, target) = (serve.read_only, node.target()?);
            target.check_finished(&name)?;
            let (node, socket) = target.attach(&name, on, &serve.serving(), read_only)?;
            let value = match node {
                Some(node) => json!({ "node": node, "socket": socket }),
                None => json!({ "socket": socket }),
            };
            out.done(&socket.display().to_string(), &value)?;
        }
        VolumeCommand::Resize { name, size, node } => {
            let target = node.target()?;
            let size = size.of(&target, &name)?;
            let warning = target.resize_volume(&name, size)?;
            output::warn(warning.or_else(|| target.space_warning()));
            out.done("", &json!({ "volume": name, "size": size }))?;
        }
        VolumeCommand::Rename { name, to, node } => {
            node.target()?.rename_volume(&name, &to)?;
            let text = format!("{to}: renamed");
            out.done(&text, &json!({ "volume": to, "was": name }))?;
        }
        VolumeCommand::Clone { clones, node } => {
            let clones = Clones::from(clones);
            let volumes = clones.of_volume(&node.target()?, &out.caller())?;
            out.done("", &json!({ "of": clones.name, "volumes": volumes }))?;
        }
        VolumeCommand::Delete {
            name,
            snapshots,
            node,
        } => {
            node.target()?.delete_volume(&name, snapshots)?;
            out.done("", &json!({ "volume": name, "deleted": true }))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn create(args: CreateArgs, out: Out) -> Result<()> {
    let job = CreateVolume {
        name: args.name,
        size: args.size,
        from: args.from,
        format: args.format,
        mirror: args.mirror,
        layout: args.layout.into(),
        stripe_width: args.stripe_width,
        stripe_unit: Some(args.stripe_unit),
        read_only: args.serve.read_only,
        serving: args.serve.serving(),
        near: args.near,
    };
    if job.from.is_some()
        && let Some(client) = args.detach.cluster(&args.node)?
    {
        return import_as_task(client, job, false, args.force, args.detach, out);
    }
    out.done(
        "",
        &json!(job.run(&args.node.target()?, &out.caller().forcing(args.force))?),
    )
}

/// Has a node import a volume or an image.
pub(super) fn import_as_task(
    mut client: Client,
    job: CreateVolume,
    image: bool,
    force: bool,
    detach: DetachArgs,
    out: Out,
) -> Result<()> {
    job.check(true, &Target::from(&client))?;
    let (begun, caller) = (Instant::now(), out.caller().forcing(force));
    let mut files = Files::new(&client, &json!([job, image, force]).to_string());
    let work = Work::Import(Importing {
        name: job.name,
        from: files.add(&job.from.unwrap_or_default(), job.format, &caller)?,
        format: job.format.map(Format::word),
        image,
        mirror: job.mirror,
        size: job.size,
        layout: job.layout,
        stripe_width: job.stripe_width,
        stripe_unit: job.stripe_unit,
        near: job.near,
        force,
    });
    let Some(created) = detach.run(&mut client, &work, &files, &caller, out)? else {
        return Ok(());
    };
    caller.report(Event::Imported {
        bytes: created["size"].as_u64().unwrap_or_default(),
        seconds: begun.elapsed().as_secs_f64(),
    });
    out.done("", &created)
}

fn export(args: ExportArgs, out: Out) -> Result<()> {
    let (target, caller, name, snapshot) = (args.node.target()?, out.caller(), args.name, args.snapshot);
    let far = DetachArgs::default().cluster(&args.node)?.is_some();
    if let Some(socket) = args.nbd {
        ensure!(
            !far,
            "--nbd works only on a node, without a named token: run it there, or export to a file"
        );
        let writable = args.writable;
        return ServeNbd {
            name,
            snapshot,
            socket,
            writable,
        }
        .run(&target, &caller);
    }
    let (to, format, force) = (args.to.unwrap_or_else(|| "-".into()), args.format, args.force);
    let exported = ExportVolume {
        name,
        snapshot,
        to,
        format,
        force,
        far,
    }
    .run(&target, &caller)?;
    exported.map_or(Ok(()), |exported| out.done("", &json!(exported)))
}
