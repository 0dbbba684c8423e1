//! `unibody vm`: manages VMs, on this machine or in a cluster. A cluster keeps the
//! definitions and chooses the nodes.

mod console;
mod create;
mod definition;
mod import;
mod media;
mod moves;
mod password;
mod peer;
mod remote;
mod set;
mod settings;
mod several;
mod shutdown;
mod state;
mod vmms;

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use create::{CreateArgs, create};
use serde_json::json;
use several::{Done, Selection};
use shutdown::GuestTimeout;
pub(super) use state::until_started;
use state::{process_text, until, until_under};
use unibody_client::tasks::VmDeletion;
use unibody_client::vm_control::VmVolume;
use unibody_client::{Client, Target, segment, text};
use unibody_control::Stream;
use unibody_control::vms::host;
use unibody_jobs::clones::Clones;
use unibody_jobs::vm::delete::{self, Deleted};
use unibody_jobs::vm::kills::Kills;
use unibody_state::is_name;
use unibody_vmm_adapter::{
    RuntimeRoot, Stopped, VmSpec, VmStatus, Vmm, VmmName, VolumeSpec, choose, find, swap,
};

use super::volume::CloneArgs;
use crate::daemon::worker;
use crate::flags::SECONDS_MAX;
use crate::flags::node::NodeArgs;
use crate::output;
use crate::output::Out;

/// Time for a VM to start.
const START: Duration = Duration::from_secs(60);
/// Time for a VM to be killed, and for its node to report that.
const KILL: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct VmArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: VmCommand,
}

#[derive(Subcommand)]
enum VmCommand {
    /// Create a VM from a disk image or for an installer, and start it.
    Create(Box<CreateArgs>),
    /// Import a VM from VMware, VirtualBox or Proxmox, with its disks and settings. It is not started.
    Import(Box<import::ImportArgs>),
    /// Put an ISO image into the CD-ROM drive of a VM, in place of the last one.
    Insert(media::InsertArgs),
    /// Eject all CD-ROMs of a VM.
    Eject {
        /// Its name.
        name: String,
    },
    /// Rename a stopped VM. Its volumes keep their names, and it keeps its backups.
    Rename {
        /// Its name.
        name: String,
        /// The new name.
        #[arg(value_parser = crate::flags::name)]
        to: String,
    },
    /// Make clones of a VM, each with its own disks and addresses. Nothing is copied, and the VM may be running.
    ///
    /// With --ip the first clone gets that address, and each further one the next. They keep the gateway and the DNS servers.
    Clone {
        #[command(flatten)]
        clones: CloneArgs,
        /// Start the clones.
        #[arg(long)]
        start: bool,
        /// Give each a blank TPM, as for a template. Disks whose keys are in the TPM then need their recovery keys.
        #[arg(long)]
        new_tpm: bool,
        /// Give each a copy of the TPM, with all its keys. A VM with a TPM needs this or --new-tpm.
        #[arg(long, conflicts_with = "new_tpm")]
        copy_tpm: bool,
        #[command(flatten)]
        addresses: settings::AddressArgs,
    },
    /// Live-migrate a VM to another node, with a short pause. If the migration fails, the VM keeps running on the source.
    Migrate(moves::MoveArgs),
    /// Limit the CPU and network of a VM, or the IOPS and bandwidth of each volume that it has now.
    Limit(super::limit::VmLimitArgs),
    /// Log in to a guest with ssh, through any node.
    Ssh(remote::SshArgs),
    /// Serve the screen of a VM at a local port, for a VNC viewer.
    Vnc(remote::VncArgs),
    /// Connect the standard input and output to a TCP port of a guest.
    Connect(remote::ConnectArgs),
    /// Connect to the guest's serial console (its first serial port). Ctrl-] disconnects.
    Console {
        /// Name of the VM.
        name: String,
    },
    /// Start VMs. A cluster keeps them running until they are stopped: if their node fails, another one starts them.
    #[command(mut_arg("names", |names| names.value_name("NAME|FILE").help("VMs of a cluster, or files with specifications (TOML). They are started in this order")))]
    Start {
        #[command(flatten)]
        vms: Selection,
        /// One of `vm vmms` [default: as in its specification, otherwise the first built-in one that can run it].
        #[arg(long)]
        vmm: Option<VmmName>,
        /// In a cluster: the node that is to run it [default: one that has room].
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
        /// In a cluster: do not ask if the new definition removes volumes from the VM.
        #[arg(long)]
        force: bool,
    },
    /// Define a VM of a cluster, or change its definition, without starting it.
    Define {
        /// A file with its specification (TOML), without sockets of volumes.
        spec: PathBuf,
        /// One of `vm vmms` [default: as in its specification, otherwise the first built-in one that can run it].
        #[arg(long)]
        vmm: Option<VmmName>,
        /// Do not ask if the new definition removes volumes from the VM.
        #[arg(long)]
        force: bool,
    },
    /// Show the definition of a VM.
    Show {
        /// Its name.
        name: String,
        /// Print it as the file that `vm define` reads.
        #[arg(long)]
        toml: bool,
    },
    /// Change the definition of a cluster's VM in the editor that VISUAL or EDITOR names.
    Edit {
        /// Its name.
        name: String,
    },
    /// Change anything that `vm create` takes. A running VM gets new hardware at its next start.
    Set(Box<set::SetArgs>),
    /// Delete stopped VMs of a cluster. Their volumes stay, unless --volumes is given.
    Delete {
        /// The VMs.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<OsString>,
        /// Delete their disks, CD-ROMs, UEFI variables and TPM too, with all their data.
        #[arg(long)]
        volumes: bool,
        /// Delete their snapshots too.
        #[arg(long, requires = "volumes")]
        snapshots: bool,
    },
    /// Shut VMs down, and start them again with their current definitions.
    Reboot {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        guest: GuestTimeout,
    },
    /// Shut VMs down. Their guests are asked until they do so.
    Stop {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        guest: GuestTimeout,
    },
    /// Kill VMs immediately, without shutting down their guests.
    Kill {
        #[command(flatten)]
        vms: Selection,
    },
    /// Show the state of a VM.
    Status {
        /// Its name.
        name: String,
    },
    /// List the VMs of this machine, or of the cluster.
    List {
        /// In a cluster: only the VMs with this tag.
        #[arg(long)]
        tag: Option<String>,
    },
    /// Stop the virtual CPUs of a VM.
    Pause {
        /// Its name.
        name: String,
    },
    /// Resume a paused VM.
    Resume {
        /// Its name.
        name: String,
    },
    /// Add a volume to a running VM. In a cluster also to its definition, so that the VM has it after its next start.
    AddVolume {
        /// Its name.
        name: String,
        /// The volume. On a standalone node: a name for it in the VM.
        volume: String,
        /// On a standalone node: the volume's socket.
        socket: Option<PathBuf>,
        /// Number of virtqueues [default: as many as the VM's other volumes have].
        #[arg(long)]
        queues: Option<u16>,
        /// Refuse writes of the guest.
        #[arg(long = "read-only")]
        readonly: bool,
    },
    /// Remove a disk or a CD-ROM from a running VM. In a cluster also from its definition.
    RemoveVolume {
        /// Its name.
        name: String,
        /// The volume.
        volume: String,
        /// The time that the guest has to release it.
        #[arg(long, default_value = "60s", value_parser = crate::flags::time::seconds_in(0..=SECONDS_MAX), value_name = "TIME")]
        timeout: u64,
    },
    /// Run a VM under another VMM: shut it down, and start it again with the same volumes. Says first what it will lack there.
    Swap {
        /// Its name.
        name: String,
        /// One of `vm vmms`.
        #[arg(long = "vmm", value_name = "VMM")]
        to: VmmName,
        #[command(flatten)]
        guest: GuestTimeout,
    },
    /// List the VMMs with their versions, features and confinement. Root adds one by a file in /etc/unibody/vmms.
    Vmms {
        /// In a cluster: the only node whose VMMs are listed [default: all; with --json the node that the command talks to].
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
    },
    /// A child process of a node.
    #[command(subcommand, hide = true)]
    Worker(worker::Task),
}

/// Opens a stream to a VM. `endpoint` is `console`, `vnc` or `port/N`.
fn stream(client: &Client, vm: &str, endpoint: &str) -> Result<Stream> {
    let (credentials, address, security) = client.connection();
    let path = format!("/v1/vms/{}/{endpoint}", segment(vm));
    Stream::open(credentials, address, security, &path).map_err(|error| {
        error
            .downcast::<unibody_client::api::Problem>()
            .map_or_else(Into::into, Into::into)
    })
}

fn read_spec(path: &Path) -> Result<VmSpec> {
    let text = text::read_file(path)?;
    let file = std::path::absolute(path)?;
    VmSpec::parse_in(&text, file.parent().unwrap_or(Path::new("/")))
        .with_context(|| format!("{} is not a VM's specification", path.display()))
}

/// The VMM of a VM of this machine that does not belong to a cluster.
fn vmm_of(root: &RuntimeRoot, name: &str) -> Result<Box<dyn Vmm>> {
    match find(root, name)? {
        Some(vmm) => Ok(vmm),
        None => bail!(
            "no VM {name} runs on this machine outside of a cluster (according to {}): see `unibody vm list`. For the VMs of a \
             cluster, name one of its nodes with --node-dir or --api",
            root.path().display()
        ),
    }
}

/// Runs a command in the cluster that [`NodeArgs`] names, or on this machine.
pub(crate) fn run(args: VmArgs, out: Out) -> Result<ExitCode> {
    let VmArgs { node, command } = args;
    if let VmCommand::Worker(task) = command {
        return worker::run(task).map(|()| ExitCode::SUCCESS);
    }
    match node.target()? {
        Target::Cluster(client) => in_cluster(client, &node, command, out),
        Target::Alone(_) => here(&RuntimeRoot::from_env(), command, out),
    }
}

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
fn here(root: &RuntimeRoot, command: VmCommand, out: Out) -> Result<ExitCode> {
    match command {
        VmCommand::Start { on: Some(_), .. }
        | VmCommand::Vmms { on: Some(_) }
        | VmCommand::List { tag: Some(_) }
        | VmCommand::Create(_)
        | VmCommand::Import(_)
        | VmCommand::Insert(_)
        | VmCommand::Eject { .. }
        | VmCommand::Rename { .. }
        | VmCommand::Clone { .. }
        | VmCommand::Ssh(_)
        | VmCommand::Migrate(_)
        | VmCommand::Limit(_)
        | VmCommand::Connect(_)
        | VmCommand::Define { .. }
        | VmCommand::Edit { .. }
        | VmCommand::Set(_)
        | VmCommand::Delete { .. } => {
            bail!("this command needs a cluster: name one of its nodes with --node-dir or --api")
        }
        VmCommand::Worker(task) => worker::run(task)?,
        VmCommand::Start { vms, vmm, .. } => {
            return vms.each(None, out, |file| {
                start(root, read_spec(file.as_ref())?, vmm.clone())
            });
        }
        VmCommand::Show { name, toml } => {
            let vmm = Some(vmm_of(root, &name)?.name());
            let spec = root.spec(&name)?;
            definition::show(&VmSpec { vmm, ..spec }, &[], toml, out)?;
        }
        VmCommand::Stop { vms, guest } => {
            return vms.each(None, out, |name| {
                let name = name.to_string_lossy().into_owned();
                let stopped = vmm_of(root, &name)?.stop(&name, guest.timeout())?;
                let killed = stopped == Stopped::Killed;
                let text = match killed {
                    true => format!("{name}: {}", guest.outcome(killed, true)),
                    false => format!("{name}: {}", json!(stopped).as_str().unwrap_or_default()),
                };
                Ok((text, json!({ "vm": name, "stopped": stopped, "killed": killed })))
            });
        }
        VmCommand::Reboot { vms, guest } => {
            return vms.each(None, out, |name| {
                let name = name.to_string_lossy().into_owned();
                let (vmm, spec) = (vmm_of(root, &name)?, root.spec(&name)?);
                let next = vmm.profile().clone().adapter(root.for_start(&spec));
                let (stopped, started) = swap(&spec, &*vmm, &*next, guest.timeout())?;
                output::warn(&started.notices);
                let killed = stopped == Stopped::Killed;
                let text = format!("{name}: {}, then started again", guest.outcome(killed, true));
                Ok((text, json!({ "vm": name, "killed": killed, "started": started })))
            });
        }
        VmCommand::Kill { vms } => {
            return vms.each(None, out, |name| {
                let name = name.to_string_lossy().into_owned();
                vmm_of(root, &name)?.kill(&name)?;
                Ok((String::new(), json!({ "vm": name, "stopped": "killed" })))
            });
        }
        VmCommand::Status { name } => {
            let vmm = vmm_of(root, &name)?;
            let mut process = host::process(&*vmm, &name)?;
            let mut text = process_text(&name, &process);
            if let Some(lacks) = host::lacks_under(&*vmm, &root.spec(&name)?) {
                text += &format!("\n{lacks}");
                process["notices"] = json!([lacks]);
            }
            if let Some(lost) = host::lost_disks(&*vmm, &name) {
                text += &format!("\n{lost}: restart it with `unibody vm reboot {name} --timeout 0`");
                process["error"] = lost.into();
            }
            out.done(&text, &process)?;
        }
        VmCommand::Console { name } => console::here(root, &name)?,
        VmCommand::Vnc(args) => remote::vnc_here(root, &args, out)?,
        VmCommand::List { tag: None } => list(root, out)?,
        VmCommand::Pause { name } => {
            vmm_of(root, &name)?.pause(&name)?;
            out.done("", &json!({ "vm": name, "paused": true }))?;
        }
        VmCommand::Resume { name } => {
            vmm_of(root, &name)?.resume(&name)?;
            out.done("", &json!({ "vm": name, "paused": false }))?;
        }
        VmCommand::AddVolume { socket: None, .. } => bail!(
            "on a standalone node the volume's socket is needed: `unibody vm add-volume NAME VOLUME SOCKET`"
        ),
        VmCommand::AddVolume {
            name,
            volume,
            socket: Some(socket),
            queues,
            readonly,
        } => {
            let vmm = vmm_of(root, &name)?;
            let spec = VolumeSpec {
                socket: std::path::absolute(&socket)?,
                queues: unibody_client::definition::queues(queues, &root.spec(&name)?),
                readonly,
                ..VolumeSpec::new(&volume)
            };
            let has_user = root
                .running(&name)?
                .is_some_and(|state| state.confinement.user.is_some());
            if has_user && !root.entrust(&name, &spec) {
                bail!(
                    "VM {name} would lose {} at a restart of its server: serve it as root, with this version of the program",
                    socket.display()
                );
            }
            vmm.add_volume(&name, &spec)?;
            out.done("", &json!({ "vm": name, "added": spec.name }))?;
        }
        VmCommand::RemoveVolume {
            name,
            volume,
            timeout,
        } => {
            vmm_of(root, &name)?.remove_volume(&name, &volume, Duration::from_secs(timeout).into())?;
            out.done("", &json!({ "vm": name, "removed": volume }))?;
        }
        VmCommand::Swap { name, to, guest } => {
            let from = vmm_of(root, &name)?;
            if from.name() == to {
                bail!("{name} runs under {to} already");
            }
            // The present specification: volumes may have been added and removed since the start.
            let spec = root.spec(&name)?;
            let to_vmm = root.for_start(&spec).vmm(&to)?;
            output::warn(host::lacks_under(&*to_vmm, &spec).as_slice());
            let (stopped, started) = swap(&spec, &*from, &*to_vmm, guest.timeout())?;
            output::warn(&started.notices);
            let outcome = guest.outcome(stopped == Stopped::Killed, true);
            out.done(
                &format!("{name}: {outcome}, then started under {to}"),
                &json!({ "vm": name, "vmm": to, "stopped": stopped, "started": started }),
            )?;
        }
        VmCommand::Vmms { on: None } => vmms::here(&host::vmms(root), out)?,
    }
    Ok(ExitCode::SUCCESS)
}

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
fn in_cluster(client: Client, node: &NodeArgs, command: VmCommand, out: Out) -> Result<ExitCode> {
    match command {
        VmCommand::Create(args) => create(client.clone(), node, &args, out)?,
        VmCommand::Worker(task) => worker::run(task)?,
        VmCommand::Import(args) => import::run(client.clone(), node, *args, out)?,
        VmCommand::Insert(args) => media::insert(&client, args, out)?,
        VmCommand::Eject { name } => media::eject(&client, &name, out)?,
        VmCommand::Rename { name, to } => {
            client.rename_vm(&name, to.clone())?;
            let text = format!("{to}: renamed. It keeps its backups, which are listed under the name {name}");
            out.done(&text, &json!({ "vm": to, "was": name }))?;
        }
        VmCommand::Clone {
            clones,
            start,
            new_tpm,
            copy_tpm,
            addresses,
        } => {
            let new_tpm = (new_tpm || copy_tpm).then_some(new_tpm);
            let clones = Clones::from(clones);
            let vms = clones.of_vm(new_tpm, &addresses.into(), &(&client).into(), &out.caller())?;
            for vm in vms.iter().filter(|_| start) {
                client.start_vm(vm, None)?;
            }
            out.done("", &json!({ "of": clones.name, "vms": vms }))?;
        }
        VmCommand::Show { name, toml } => {
            let detail = client.vm(&name)?;
            definition::show(
                &unibody_client::definition::spec_of(&detail.definition)?,
                &detail.summary.pending,
                toml,
                out,
            )?;
        }
        VmCommand::Limit(args) => super::limit::of_vm(client, args, out)?,
        VmCommand::Migrate(args) => moves::run(&client, args, out)?,
        VmCommand::Edit { name } => definition::edit(&client, &name, out)?,
        VmCommand::Set(args) => set::run(&client, &args, out)?,
        VmCommand::Define { spec, vmm, force } => {
            let name = definition::define(&client, &spec, vmm, force)?;
            out.done("", &json!({ "vm": name }))?;
        }
        VmCommand::Start { vms, vmm, on, force } => {
            return vms.each(Some(&client), out, |given| {
                let spec = Path::new(given);
                let name = match spec.is_file() && !is_known(&client, spec)? {
                    true => definition::define(&client, spec, vmm.clone(), force)?,
                    false if vmm.is_some() => {
                        bail!("--vmm needs the file with the specification, not the name of a VM")
                    }
                    false => spec.to_string_lossy().into_owned(),
                };
                client.start_vm(&name, on.clone())?;
                state::started(&client, &name)
            });
        }
        VmCommand::Stop { vms, guest } => {
            let stop = |name: &OsStr| guest.stop(&client, &name.to_string_lossy());
            return vms.reversed().each(Some(&client), out, stop);
        }
        VmCommand::Reboot { vms, guest } => {
            let reboot = |name: &OsStr| guest.reboot(&client, &name.to_string_lossy());
            return vms.each(Some(&client), out, reboot);
        }
        VmCommand::Kill { vms } => {
            return vms.each(Some(&client), out, |name| {
                let name = name.to_string_lossy().into_owned();
                client.kill_vm(&name)?;
                until(&client, &name, "stopped", KILL)?;
                Ok((String::new(), json!({ "vm": name, "stopped": "killed" })))
            });
        }
        VmCommand::Delete {
            names,
            volumes,
            snapshots,
        } => {
            return Selection::from(names).each(Some(&client), out, |name| {
                let name = name.to_string_lossy().into_owned();
                delete(
                    &client,
                    &VmDeletion {
                        name,
                        volumes,
                        snapshots,
                    },
                )
            });
        }
        VmCommand::Console { name } => console::in_cluster(&client, &name)?,
        VmCommand::Ssh(args) => remote::ssh(&client, node, &args)?,
        VmCommand::Vnc(args) => remote::vnc(&client, &args, out)?,
        VmCommand::Connect(args) => remote::connect(&client, &args)?,
        VmCommand::List { tag } => output::vms(&several::tagged(&client, tag.as_ref())?, out)?,
        VmCommand::Status { name } => {
            let detail = client.vm(&name)?;
            out.done(&state::text(&detail), &json!(detail))?;
        }
        VmCommand::Pause { name } => {
            client.pause_vm(&name, true)?;
            out.done("", &json!({ "vm": name, "paused": true }))?;
        }
        VmCommand::Resume { name } => {
            client.pause_vm(&name, false)?;
            out.done("", &json!({ "vm": name, "paused": false }))?;
        }
        VmCommand::AddVolume { socket: Some(_), .. } => {
            bail!("a cluster finds the volume's socket itself: leave it out")
        }
        VmCommand::AddVolume {
            name,
            volume,
            socket: None,
            queues,
            readonly,
        } => {
            let add = VmVolume {
                volume,
                readonly,
                queues,
            };
            client.add_volume(&name, &add)?;
            out.done("", &json!({ "vm": name, "added": add.volume }))?;
        }
        VmCommand::RemoveVolume {
            name,
            volume,
            timeout,
        } => {
            client.remove_volume(&name, volume.clone(), timeout)?;
            out.done("", &json!({ "vm": name, "removed": volume }))?;
        }
        VmCommand::Swap { name, to, guest } => {
            output::warn(vmms::will_lack(&client, &name, &to)?.as_slice());
            let (kills, can_ask) = (Kills::watch(&client, &name)?, vmms::has_button(&client, &name));
            client.swap_vm(&name, to.to_string(), guest.how())?;
            let killed = kills.was_killed();
            if killed {
                eprintln!("unibody: VM {name} was {}", guest.outcome(killed, can_ask));
            }
            let detail = until_under(&client, &name, &to)?;
            let text = match &detail.summary.node {
                Some(node) => format!("{name}: runs under {to} on {node}"),
                None => format!("{name}: will run under {to}"),
            };
            out.done(
                &text,
                &json!({ "vm": name, "vmm": to, "node": detail.summary.node, "killed": killed }),
            )?;
        }
        VmCommand::Vmms { on } => vmms::in_cluster(&client, on.as_deref(), out)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether a word is the name of a defined VM. Then the VM is meant, even if there is a file of that name.
fn is_known(client: &Client, word: &Path) -> Result<bool> {
    let Some(name) = word.to_str().filter(|word| is_name(word)) else {
        return Ok(false);
    };
    let known = client.status()?.vms.iter().any(|vm| vm.name == name);
    if known {
        eprintln!("unibody: {name} is treated as the name of a defined VM; write ./{name} for the file");
    }
    Ok(known)
}

fn delete(client: &Client, job: &VmDeletion) -> Result<Done> {
    let (name, Deleted { deleted, kept }) = (&job.name, delete::run(job, &client.into())?);
    let text = match kept[..] {
        [] => String::new(),
        _ if client.status()?.standbys.iter().any(|one| one.name == *name) => {
            format!(
                "{name}: deleted; its standby stays, with its volumes, until `unibody standby delete {name} --volumes`"
            )
        }
        _ => format!(
            "{name}: deleted; its volumes stay until `unibody volume delete`: {}",
            kept.join(", ")
        ),
    };
    Ok((
        text,
        json!({ "vm": name, "deleted": true, "volumes_deleted": deleted, "volumes_kept": kept }),
    ))
}

fn start(root: &RuntimeRoot, mut spec: VmSpec, vmm: Option<VmmName>) -> Result<Done> {
    // The kept specification does not name the VMM, since the VM can be swapped to another.
    let named = spec.vmm.take();
    if let Some(key) = spec.cluster_key() {
        bail!("`{key}` works only in a cluster: leave it out, or name a node with --node-dir or --api");
    }
    if find(root, &spec.name)?.is_some() {
        bail!("{} is running already", spec.name);
    }
    let root = &root.for_start(&spec);
    let (adapter, notice) = match vmm.or(named) {
        Some(name) => (root.vmm(&name)?, None),
        None => choose(root, &spec, host::needs_bios)
            .context("no VMM can be used: see `unibody vm vmms`, and install one")?,
    };
    definition::warn_of_first_boot(&spec);
    let mut started = adapter.start(&spec)?;
    started
        .notices
        .extend(notice.into_iter().chain(host::lacks_under(&*adapter, &spec)));
    output::warn(&started.notices);
    let (name, kind) = (&spec.name, adapter.name());
    let text = format!("{name}: started under {kind} ({:?})", started.accel);
    Ok((text, json!({ "vm": name, "vmm": kind, "started": started })))
}

fn list(root: &RuntimeRoot, out: Out) -> Result<()> {
    let mut all = Vec::new();
    for name in root.names()? {
        if let Some(vmm) = find(root, &name)? {
            all.push((vmm.name(), vmm.status(&name)?));
        }
    }
    let value = |(kind, status): &(VmmName, VmStatus)| json!({ "vmm": kind, "status": status });
    let text: Vec<_> = all
        .iter()
        .map(|(kind, status)| format!("{}  {kind}  {:?}", status.name, status.phase))
        .collect();
    out.done(&text.join("\n"), &all.iter().map(value).collect())
}
