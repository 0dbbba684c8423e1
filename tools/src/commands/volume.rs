//! `unibody volume`: manages the volumes of a node or a cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::api::{Attached, NewVolume, OnNode, Resize};
use unibody_client::snapshots::{Action, Kind};
use unibody_client::socket::{Request, VolumeSpec, call};
use unibody_client::status::VolumeStatus;
use unibody_dataplane::frontend::QUEUES_MAX;

use crate::flags::node::{NodeArgs, Target, segment};
use crate::flags::whole_path;
use crate::image::{self, Format, Import};
use crate::output::{self, Out, parse_size};
use crate::snapshot;

/// How long a node may take to notice that nobody uses a volume any more.
const NOTICED: Duration = Duration::from_secs(10);
/// Bytes of a stripe unit if nothing else is said.
pub(crate) const STRIPE_UNIT: u64 = 256 << 10;

#[derive(Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume.
    Create(CreateArgs),
    /// List the volumes.
    List {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Serve a volume to a VMM and print its socket. A cluster attaches it to the chosen node; a node by itself serves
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
        /// New size, for example 20G, or +5G for so much more.
        #[arg(long, value_parser = parse_new_size)]
        size: NewSize,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Change the number of copies of a volume, an image or all volumes of a VM.
    Set(super::replicas::SetArgs),
    /// Compare every byte of all copies, and make them equal where they differ. Exits with 1 if any did.
    Verify(super::replicas::VerifyArgs),
    /// Make clones of a volume or an image. Nothing is copied, and each clone can be written at once.
    Clone {
        #[command(flatten)]
        clones: snapshot::clones::CloneArgs,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Write a volume into a disk image, or serve it to programs that speak NBD.
    Export(image::ExportArgs),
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
                let volume = statuses(target)?.into_iter().find(|volume| volume.name == name);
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
    /// On a node by itself: serve it at this vhost-user socket.
    #[arg(long)]
    socket: Option<PathBuf>,
    /// On a node by itself: number of virtqueues that are offered to the guest [default: 1].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(QUEUES_MAX)))]
    queues: Option<u16>,
    /// Refuse writes.
    #[arg(long, visible_alias = "readonly")]
    read_only: bool,
}

impl ServeArgs {
    /// The socket as an absolute path, since the node may run in another directory.
    fn socket(&self) -> Result<Option<PathBuf>> {
        self.socket.as_deref().map(whole_path).transpose()
    }

    fn refuse_in_cluster(&self) -> Result<()> {
        if self.socket.is_some() || self.queues.is_some() {
            bail!("a cluster chooses the socket and the number of queues: leave out --socket and --queues");
        }
        Ok(())
    }
}

#[derive(Args)]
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
    /// The image's format [default: what its name says].
    #[arg(long, value_enum, requires = "from")]
    format: Option<Format>,
    /// Number of copies of all data, 1 to 3.
    #[arg(long, default_value_t = 2)]
    mirror: u32,
    /// Number of chunks over which the data is striped [default: as many as there are disks, at most 16].
    #[arg(long)]
    stripe_width: Option<u32>,
    /// Size of the stripe unit.
    #[arg(long, value_parser = parse_size, default_value = "256K")]
    stripe_unit: u64,
    #[command(flatten)]
    serve: ServeArgs,
    /// In a cluster: the node that will use it. Its disks get one copy if they have room.
    #[arg(long, value_name = "NODE")]
    near: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(command: VolumeCommand, out: Out) -> Result<ExitCode> {
    match command {
        VolumeCommand::Create(args) => out.done("", &create_on(&args.node.target()?, args, out)?)?,
        VolumeCommand::Set(args) => super::replicas::set(args, out)?,
        VolumeCommand::Verify(args) => return super::replicas::verify(args, out),
        VolumeCommand::Export(args) => image::export(&args, out)?,
        VolumeCommand::List { node } => output::volumes(&node, out)?,
        VolumeCommand::Attach {
            name,
            on,
            serve,
            node,
        } => match node.target()? {
            Target::Alone(_) if on.is_some() => {
                bail!("--on names a node of a cluster, and this is a node by itself: leave it out")
            }
            Target::Alone(control) => {
                let socket = serve.socket()?;
                let socket = socket
                    .context("a node by itself needs a path for the volume's socket: add --socket PATH")?;
                let spec = VolumeSpec {
                    name,
                    size: None,
                    mirror: None,
                    stripe_width: None,
                    stripe_unit: None,
                    socket: Some(socket.clone()),
                    queues: serve.queues,
                    read_only: serve.read_only,
                };
                call(&control, &Request::VolumeServe(spec))?;
                out.done(&socket.display().to_string(), &json!({ "socket": socket }))?;
            }
            Target::Cluster(client) => {
                serve.refuse_in_cluster()?;
                if serve.read_only {
                    bail!(
                        "a cluster makes a volume read-only for a VM: use `unibody vm add-volume VM {name} --read-only`, or `readonly = true` in its definition. For other programs use `unibody volume export {name} --nbd SOCKET`"
                    );
                }
                let path = format!("/v1/volumes/{}/attach", segment(&name));
                let attached: Attached = client.post(&path, &OnNode { node: on })?;
                out.done(&attached.socket.display().to_string(), &json!(attached))?;
            }
        },
        VolumeCommand::Resize { name, size, node } => {
            let target = node.target()?;
            let size = size.of(&target, &name)?;
            match target {
                Target::Alone(control) => {
                    let name = name.clone();
                    warn(&call(&control, &Request::VolumeResize { name, size })?);
                }
                Target::Cluster(client) => {
                    let path = format!("/v1/volumes/{}/resize", segment(&name));
                    client.post::<()>(&path, &Resize { size })?;
                    output::warn_if_too_large(&client);
                }
            }
            out.done("", &json!({ "volume": name, "size": size }))?;
        }
        VolumeCommand::Clone { clones, node } => snapshot::clones::volume(&node.target()?, &clones, out)?,
        VolumeCommand::Delete {
            name,
            snapshots,
            node,
        } => {
            delete(&node.target()?, &name, snapshots)?;
            out.done("", &json!({ "volume": name, "deleted": true }))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn delete(target: &Target, name: &str, with_snapshots: bool) -> Result<()> {
    match target {
        _ if with_snapshots => snapshot::ask(target, Kind::Volume, name, Action::DeleteVolume)?,
        Target::Alone(control) => {
            let name = name.to_owned();
            call(control, &Request::VolumeDelete { name })?;
        }
        Target::Cluster(client) => client.delete(&format!("/v1/volumes/{}", segment(name)))?,
    }
    Ok(())
}

/// Prints the warning in an answer of a node by itself, if there is one.
fn warn(answer: &serde_json::Value) {
    if let Some(warning) = answer["warning"].as_str() {
        eprintln!("unibody: {warning}");
    }
}

/// The status of all volumes.
pub(crate) fn statuses(target: &Target) -> Result<Vec<VolumeStatus>> {
    Ok(match target {
        Target::Alone(control) => unibody_client::socket::status(control)?.volumes,
        Target::Cluster(client) => client
            .status()?
            .volumes
            .into_iter()
            .map(|volume| volume.volume)
            .collect(),
    })
}

impl CreateArgs {
    /// The arguments for a volume that is filled from a disk image.
    pub(crate) fn imported(
        name: &str,
        from: String,
        format: Option<Format>,
        mirror: u32,
        socket: Option<PathBuf>,
    ) -> Self {
        CreateArgs {
            name: name.to_owned(),
            size: None,
            from: Some(from),
            format,
            mirror,
            stripe_width: None,
            stripe_unit: STRIPE_UNIT,
            serve: ServeArgs {
                socket,
                queues: None,
                read_only: false,
            },
            near: None,
            node: NodeArgs::default(),
        }
    }
}

/// Creates a volume, and returns its description.
pub(crate) fn create_on(target: &Target, args: CreateArgs, out: Out) -> Result<serde_json::Value> {
    if args.from.is_some() && args.serve.read_only {
        bail!(
            "an image can not be written to a volume that refuses writes: leave out --read-only here, and give it to `unibody vm add-volume` (on a node by itself: to `unibody volume attach`)"
        );
    }
    if args.from.is_some() && matches!(target, Target::Alone(_)) && args.serve.socket.is_none() {
        bail!("a node by itself needs a path for the volume's socket: add --socket PATH");
    }
    match target {
        Target::Alone(_) if args.near.is_some() => {
            bail!("--near names a node of a cluster, and this is a node by itself: leave it out");
        }
        Target::Alone(_) => {}
        Target::Cluster(_) => args.serve.refuse_in_cluster()?,
    }
    // An image can be long on its way.
    if args.from.is_some() && statuses(target)?.iter().any(|volume| volume.name == args.name) {
        bail!("there is a volume {} already", args.name);
    }
    let import = args.from.as_deref();
    let import = import
        .map(|from| Import::open(from, args.format, args.size))
        .transpose()?;
    let size = import.as_ref().map(|import| import.size).or(args.size);
    let size = size.context("--size is needed")?;
    let created = json!({ "volume": args.name, "size": size, "mirror": args.mirror });
    match target {
        Target::Alone(control) => {
            let spec = VolumeSpec {
                name: args.name.clone(),
                size: Some(size),
                mirror: Some(args.mirror),
                stripe_width: args.stripe_width,
                stripe_unit: Some(args.stripe_unit),
                socket: args.serve.socket()?,
                queues: args.serve.queues,
                read_only: args.serve.read_only,
            };
            warn(&call(control, &Request::VolumeCreate(spec))?);
        }
        Target::Cluster(client) => {
            let new = NewVolume {
                name: args.name.clone(),
                size,
                mirror: args.mirror,
                stripe_unit: args.stripe_unit,
                stripe_width: args.stripe_width,
                read_only: args.serve.read_only,
                near: args.near,
            };
            client.post::<()>("/v1/volumes", &new)?;
            output::warn_if_too_large(client);
        }
    }
    if let Some(import) = import {
        fill(target, &args.name, import, out)?;
    }
    Ok(created)
}

/// Writes an image onto a new volume, or deletes that.
pub(crate) fn fill(target: &Target, name: &str, import: Import, out: Out) -> Result<()> {
    let written = image::socket(target, name).and_then(|socket| import.write(&socket, out));
    // Half an image is worse than none.
    written.map_err(|error| match delete_unused(target, name) {
        Ok(()) => error,
        Err(stays) => error.context(format!(
            "{name} is incomplete, and could not be deleted: {stays:#}"
        )),
    })
}

/// Deletes a volume that this program has just used: its node may notice the end of the connection a little later.
pub(crate) fn delete_unused(target: &Target, name: &str) -> Result<()> {
    delete_when_unused(target, name, false)
}

pub(crate) fn delete_when_unused(target: &Target, name: &str, with_snapshots: bool) -> Result<()> {
    let end = Instant::now() + NOTICED;
    loop {
        match delete(target, name, with_snapshots) {
            Err(_) if Instant::now() < end => std::thread::sleep(Duration::from_millis(100)),
            outcome => return outcome,
        }
    }
}
