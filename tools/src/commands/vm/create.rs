//! `unibody vm create`: makes the volumes and the definition of a VM, from a disk image or for an installer.

use std::io::{BufRead, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;
use unibody_client::api::ClusterStatus;
use unibody_client::tasks::{Source, VmCreation, Work};
use unibody_client::text::read_file;
use unibody_client::{Client, guest_password};
use unibody_jobs::Caller;
use unibody_jobs::image::Format;
use unibody_jobs::task::Files;
use unibody_jobs::vm::create::{CreateVm, check_format, names_image};
use unibody_jobs::vm::{keys, user_data};
use unibody_state::{DEFAULT_NETWORK, FORMAT_WITH_FILTERS};
use unibody_vmm_adapter::spec::{
    Accelerator, Boot, CDROMS_MAX, Machine, Memory, NAME_BYTES_MAX, NETWORKS_MAX, NetworkSpec, Publish,
    VmSpec, VolumeSpec,
};
use unibody_vmm_adapter::{CloudInit, VmmKind};

use crate::commands::detach::DetachArgs;
use crate::commands::layout::LayoutArgs;
use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{Out, parse_size};

/// The value of `--network` for a VM without a network.
const NO_NETWORK: &str = "none";

#[derive(Args)]
pub(crate) struct CreateArgs {
    /// Its name, and that of its disk.
    #[arg(value_parser = flags::name)]
    pub(crate) name: String,
    /// The image of its disk: one of `unibody image list`, which is cloned, or a file, an http or https URL, or - for the standard input.
    #[arg(long)]
    image: Option<String>,
    /// The image's format [default: from the file extension].
    #[arg(long, value_parser = flags::format(), requires = "image")]
    format: Option<Format>,
    /// The image of a CD-ROM, such as an installer: one of `unibody image list`, a file or a URL. Several can be given.
    #[arg(long, value_name = "IMAGE")]
    iso: Vec<String>,
    /// Size of its disk, for example 20G. Without --image the disk is empty [default: the size of the image].
    #[arg(long, value_name = "SIZE", value_parser = parse_size, required_unless_present = "image")]
    disk: Option<u64>,
    /// Copies of its volumes, 1 to 3 [default: 2, or the cluster's code, or those of its image].
    #[arg(long)]
    mirror: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Virtual CPUs.
    #[arg(long, default_value_t = 1, value_parser = flags::vm_cpus())]
    cpus: u32,
    /// Memory, for example 4G.
    #[arg(long, default_value = "2G", value_parser = flags::vm_memory)]
    memory: Memory,
    /// A file with public ssh keys for the login. Several can be given.
    #[arg(long, value_name = "FILE")]
    ssh_key: Vec<PathBuf>,
    /// Set a login password: the first line of FILE. Without FILE the command asks for it.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    password: Option<PathBuf>,
    /// The user who may log in, and become root.
    #[arg(long, default_value = unibody_vmm_adapter::USER, value_parser = flags::name)]
    user: String,
    /// The guest's host name [default: the VM's name].
    #[arg(long, value_parser = flags::name)]
    hostname: Option<String>,
    /// User data for cloud-init: a script, a file that begins with #cloud-config, or a multipart MIME message.
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Boot by UEFI.
    #[arg(long)]
    uefi: bool,
    /// The guest is Windows: give it a clock in local time, and the interfaces of Hyper-V.
    #[arg(long)]
    windows: bool,
    /// Connect it to this network of the cluster, or to none. Several can be given [default: default, unless there is --tap].
    #[arg(long, value_name = "NAME|none")]
    network: Vec<String>,
    /// Forward a TCP port of every node to the guest, as in 2222:22. Several can be given.
    #[arg(long, value_name = "NODE_PORT:GUEST_PORT")]
    publish: Vec<Publish>,
    /// Do not start it on another node when its node is lost. Its network is then never cut off.
    #[arg(long)]
    no_ha: bool,
    /// auto, kvm, or tcg for QEMU's emulation.
    #[arg(long, default_value = "auto", value_parser = accelerator)]
    accelerator: Accelerator,
    /// Connect it to this tap device, which must exist on the node that runs it. Several can be given.
    #[arg(long)]
    tap: Vec<String>,
    /// cloud-hypervisor or qemu [default: the first of these that its node has and that can boot it].
    #[arg(long)]
    vmm: Option<VmmKind>,
    /// Create it without starting it.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    detach: DetachArgs,
}

fn accelerator(text: &str) -> Result<Accelerator, serde_json::Error> {
    serde_json::from_value(text.into())
}

impl CreateArgs {
    fn has_login(&self) -> bool {
        !self.ssh_key.is_empty() || self.password.is_some() || self.user_data.is_some()
    }

    /// The name of another volume of the VM. A long name of a VM is shortened to make room for the ending.
    fn volume_name(&self, ending: &str) -> String {
        let name: String = self.name.chars().take(NAME_BYTES_MAX - ending.len()).collect();
        name + ending
    }

    fn networks(&self) -> Result<Vec<NetworkSpec>> {
        let names = match &self.network[..] {
            [] if self.tap.is_empty() => vec![DEFAULT_NETWORK.to_owned()],
            [only] if only == NO_NETWORK => Vec::new(),
            names if names.iter().any(|name| name == NO_NETWORK) => {
                bail!("--network none contradicts the other --network: leave one of them out")
            }
            names => names.to_vec(),
        };
        let networks = names.into_iter().map(|name| NetworkSpec {
            network: Some(name),
            ..NetworkSpec::default()
        });
        let taps = self.tap.iter().map(|tap| NetworkSpec {
            tap: tap.clone(),
            ..NetworkSpec::default()
        });
        Ok(networks.chain(taps).collect())
    }

    /// The VM's specification.
    fn spec(&self, caller: &Caller) -> Result<VmSpec> {
        let needs_qemu = !self.iso.is_empty() || self.accelerator == Accelerator::Tcg;
        if needs_qemu && self.vmm == Some(VmmKind::CloudHypervisor) {
            bail!("--iso and --accelerator tcg need QEMU: leave out --vmm cloud-hypervisor");
        }
        if self.iso.len() > CDROMS_MAX {
            bail!("--iso can be given {CDROMS_MAX} times at most");
        }
        let networks = self.networks()?;
        if networks.len() > NETWORKS_MAX {
            bail!("--network and --tap can be given {NETWORKS_MAX} times in all");
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let user_data = self
            .user_data
            .as_deref()
            .map(|path| user_data::read(path, caller))
            .transpose()?;
        let mut ssh_keys = Vec::new();
        for path in &self.ssh_key {
            ssh_keys.extend(keys::read(path).context("--ssh-key")?);
        }
        let password = self
            .password
            .as_deref()
            .map(|path| password(path, caller))
            .transpose()
            .context("--password")?;
        let cloud_init = CloudInit {
            // The id does not include the VM's name: together they could exceed the length limit.
            instance: format!("{:x}", now.as_nanos()),
            hostname: self.hostname.clone(),
            user: Some(self.user.clone()),
            ssh_keys,
            password,
            user_data,
        };
        let volume = VolumeSpec {
            name: self.name.clone(),
            socket: PathBuf::new(),
            queues: u16::try_from(self.cpus.min(4)).unwrap_or(1).max(1),
            readonly: false,
        };
        Ok(VmSpec {
            name: self.name.clone(),
            vcpus: self.cpus,
            memory: self.memory,
            accelerator: self.accelerator,
            // The installed system may need the BIOS or the display after its CD-ROMs are ejected.
            vmm: self.vmm.or((!self.iso.is_empty()).then_some(VmmKind::Qemu)),
            serial_log: None,
            ha: !self.no_ha,
            display: true,
            // Windows has no driver for it.
            free_page_reporting: !self.windows,
            cdroms: (1..=self.iso.len())
                .map(|number| self.volume_name(&format!(".iso{number}")))
                .collect(),
            publish: self.publish.clone(),
            boot: Boot {
                uefi: self.uefi,
                variables: self.uefi.then(|| self.volume_name(".uefi")),
                ..Boot::default()
            },
            machine: Machine {
                windows: self.windows,
                ..Machine::default()
            },
            cloud_init: (self.image.is_some() || self.has_login() || self.hostname.is_some())
                .then_some(cloud_init),
            volumes: vec![volume],
            networks,
            cpu: None,
            nodes: Vec::new(),
            apart: None,
            order: None,
            balance: true,
        })
    }
}

/// Makes the volumes and the VM, or nothing, and starts the VM.
pub(crate) fn create(mut client: Client, node: &NodeArgs, args: &CreateArgs, out: Out) -> Result<()> {
    if args.image.is_some() && args.iso.is_empty() && !args.has_login() {
        bail!("nobody could log in: give --ssh-key ~/.ssh/id_ed25519.pub, --password, or --user-data");
    }
    let sources = args
        .image
        .iter()
        .chain(&args.iso)
        .map(Path::new)
        .chain(args.password.as_deref());
    if sources.filter(|source| *source == Path::new("-")).count() > 1 {
        bail!(
            "only one of --image, --iso and --password can read the standard input: give the others a file"
        );
    }
    // Before anybody is asked for a password.
    let status = client.status()?;
    check_format(&status)?;
    let caller = out.caller();
    let mut spec = args.spec(&caller)?;
    spec.free_page_reporting &= status.format >= FORMAT_WITH_FILTERS;
    let job = CreateVm {
        spec,
        image: args.image.clone(),
        format: args.format,
        isos: args.iso.clone(),
        disk: args.disk,
        mirror: args.mirror,
        layout: args.layout.clone().into(),
    };
    // Clones can be made from any machine, so they need not wait for the turn of a task.
    let imports = args
        .image
        .iter()
        .chain(&args.iso)
        .any(|name| !names_image(&status, name));
    if (imports || args.detach.is_bound(&client)) && args.detach.cluster(node)?.is_some() {
        let (work, files) = as_task(job, !args.no_start, &client, &status, &caller)?;
        if args
            .detach
            .run(&mut client, &work, &files, &caller, out)?
            .is_none()
        {
            return Ok(());
        }
    } else {
        job.run(&(&client).into(), &caller)?;
        if !args.no_start {
            client.start_vm(&args.name, None)?;
        }
    }
    match args.no_start {
        true => out.done("", &json!({ "vm": args.name })),
        false => super::state::report_start(&client, &args.name, out),
    }
}

fn as_task(
    mut job: CreateVm,
    start: bool,
    client: &Client,
    status: &ClusterStatus,
    caller: &Caller,
) -> Result<(Work, Files)> {
    let definition = job.check(status)?;
    // These differ in each run of the same command, which is to resume its upload.
    if let Some(cloud_init) = &mut job.spec.cloud_init {
        cloud_init.instance.clear();
        cloud_init.password.iter_mut().for_each(String::clear);
    }
    let mut files = Files::new(client, &json!([job, start]).to_string());
    let mut source = |name: String, format| match names_image(status, &name) {
        true => Ok(Source::Image(name)),
        false => files.add(&name, format, caller),
    };
    let new = VmCreation {
        name: job.spec.name,
        definition,
        image: job.image.map(|image| source(image, job.format)).transpose()?,
        format: job.format.map(Format::word),
        isos: job
            .isos
            .into_iter()
            .map(|iso| source(iso, Some(Format::Raw)))
            .collect::<Result<_>>()?,
        disk: job.disk,
        mirror: job.mirror,
        layout: job.layout,
        password: None,
        start,
    };
    Ok((Work::CreateVm(Box::new(new)), files))
}

/// The hash of a password that is asked for, or read from a file.
fn password(path: &Path, caller: &Caller) -> Result<String> {
    let text = match path == Path::new("-") {
        true => ask("Password for the guest: ", caller)?,
        false => read_file(path)?,
    };
    guest_password::hash(text.lines().next().unwrap_or_default())
}

/// Reads a line from the standard input. On a terminal it shows the prompt and turns echo off.
fn ask(prompt: &str, caller: &Caller) -> Result<String> {
    let input = std::io::stdin();
    let mut text = String::new();
    if !input.is_terminal() {
        input
            .lock()
            .take(2 * guest_password::BYTES_MAX as u64)
            .read_line(&mut text)?;
        return Ok(text);
    }
    // Signals are caught so that echo is turned on again after Ctrl-C.
    caller.needs_cleanup();
    let shown = tcgetattr(&input)?;
    let mut hidden = shown.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    let mut screen = std::io::stderr();
    write!(screen, "{prompt}").and_then(|()| screen.flush()).ok();
    tcsetattr(&input, OptionalActions::Now, &hidden)?;
    let read = caller
        .await_input(&input)
        .and_then(|()| Ok(input.lock().read_line(&mut text)?));
    tcsetattr(&input, OptionalActions::Now, &shown)?;
    writeln!(screen).ok();
    read?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use unibody_jobs::vm::create::check;

    use super::*;

    fn spec(line: &str) -> Result<VmSpec> {
        #[derive(clap::Parser)]
        struct Command {
            #[command(flatten)]
            args: CreateArgs,
        }
        let words = ["create"].into_iter().chain(line.split(' '));
        <Command as clap::Parser>::try_parse_from(words)?
            .args
            .spec(&Caller::default())
    }

    #[test]
    fn an_installer_gets_cdroms_a_display_and_no_seed() {
        let spec = spec("win1 --iso server2022.iso --iso virtio-win.iso --disk 60G --uefi").unwrap();
        let volumes: Vec<_> = spec.volume_names().collect();
        assert_eq!(volumes, ["win1", "win1.iso1", "win1.iso2", "win1.uefi"]);
        assert!(spec.display && spec.ha && spec.cloud_init.is_none());
        assert_eq!(
            spec.vmm,
            Some(VmmKind::Qemu),
            "also after the CD-ROMs are ejected"
        );
    }

    #[test]
    fn the_default_network_is_used_unless_another_connection_is_named() {
        let links = |flags: &str| {
            let nics = spec(&format!("a --disk 1G{flags}")).ok()?.networks.into_iter();
            Some(
                nics.map(|nic| nic.network.unwrap_or(nic.tap))
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        assert_eq!(links("").unwrap(), "default");
        assert_eq!(links(" --network none").unwrap(), "");
        assert_eq!(links(" --tap t").unwrap(), "t");
        assert_eq!(links(" --network lan --network default").unwrap(), "lan default");
        assert_eq!(links(" --network lan --network none"), None);
    }

    #[test]
    fn an_error_names_the_flag() {
        for flags in [
            "--cpus 0",
            "--memory 512",
            "--hostname a/b",
            "--user a:b",
            "--tap a/b",
            "--network a/b",
            "--publish 80 --publish 80:81",
            "--ssh-key /dev/zero",
            "--user-data /dev/zero",
            "--password /dev/zero",
        ] {
            let checked = spec(&format!("a --disk 1G {flags}")).and_then(|spec| check(&spec.to_toml()?));
            let error = format!("{:#}", checked.unwrap_err());
            assert!(
                error.contains(flags.split(' ').next().unwrap()) && !error.contains("line"),
                "{error}"
            );
        }
    }

    #[test]
    fn flags_that_need_qemu_are_refused_for_cloud_hypervisor() {
        let line = "a --disk 1G --vmm cloud-hypervisor";
        spec(line).unwrap();
        for flag in ["--iso a.iso", "--accelerator tcg"] {
            assert!(spec(&format!("{line} {flag}")).is_err(), "{flag}");
        }
    }

    #[test]
    fn an_oversized_definition_is_refused_before_the_import() {
        let name = "n".repeat(NAME_BYTES_MAX);
        let mut spec = spec(&format!("{name} --image a.raw --uefi --iso a.iso")).unwrap();
        check(&spec.to_toml().unwrap()).unwrap();
        let cloud_init = spec.cloud_init.as_mut().unwrap();
        cloud_init.ssh_keys = vec![format!("ssh-rsa {}", "A".repeat(1100)); 64];
        assert!(check(&spec.to_toml().unwrap()).is_err());
    }

    #[test]
    fn a_password_is_kept_as_a_hash() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("password");
        std::fs::write(&file, "correct horse\n").unwrap();
        let hash = password(&file, &Caller::default()).unwrap();
        assert!(
            hash.starts_with("$6$") && hash != password(&file, &Caller::default()).unwrap(),
            "it has a salt"
        );
        std::fs::write(&file, "\nx").unwrap();
        assert!(password(&file, &Caller::default()).is_err());
    }
}
