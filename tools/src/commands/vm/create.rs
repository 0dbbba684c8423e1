//! `unibody vm create`: makes the volumes and the definition of a VM, from a disk image or for an installer.

use std::io::{BufRead, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use clap::Args;
use clap::builder::BoolishValueParser;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;
use unibody_client::api::ClusterStatus;
use unibody_client::tasks::{Source, VmCreation, Work};
use unibody_client::text::read_file;
use unibody_client::{Client, guest_password};
use unibody_jobs::Caller;
use unibody_jobs::image::Format;
use unibody_jobs::task::Files;
use unibody_jobs::vm::create::{CreateVm, check_format, names_image, volume_name};
use unibody_jobs::vm::{keys, user_data};
use unibody_state::{DEFAULT_NETWORK, FORMAT_WITH_FILTERS, FORMAT_WITH_GUESTS};
use unibody_vmm_adapter::spec::{
    Accelerator, Boot, Bus, CDROMS_MAX, Machine, Memory, NETWORKS_MAX, NetworkSpec, NicModel, Publish,
    VmSpec, VolumeSpec,
};
use unibody_vmm_adapter::{CloudInit, Feature, VmmKind, VmmName};

use crate::commands::detach::DetachArgs;
use crate::commands::layout::LayoutArgs;
use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{Out, parse_size};

/// The value of `--network` for a VM without a network.
const NO_NETWORK: &str = "none";
/// What Windows 11 demands.
const WINDOWS_DISK_BYTES: u64 = 64 << 30;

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
    /// Size of its disk, for example 20G. Without --image the disk is empty [default: the size of the image, or 64G for Windows].
    #[arg(long, value_name = "SIZE", value_parser = parse_size, required_unless_present_any = ["image", "windows"])]
    disk: Option<u64>,
    /// Copies of its volumes, 1 to 3 [default: 2, or the cluster's code, or those of its image].
    #[arg(long)]
    mirror: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Virtual CPUs [default: 1, or 2 with --windows --uefi].
    #[arg(long, value_parser = flags::vm_cpus())]
    cpus: Option<u32>,
    /// Memory, for example 4G [default: 2G, or 4G with --windows --uefi].
    #[arg(long, value_parser = flags::vm_memory)]
    memory: Option<Memory>,
    /// The image has its own users: give it no cloud-init.
    #[arg(long, conflicts_with_all = ["ssh_key", "password", "user_data", "hostname"])]
    no_cloud_init: bool,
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
    /// Give it a TPM 2.0 [default: with --windows --uefi].
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    tpm: Option<bool>,
    /// Boot only signed systems [default: with --windows --uefi].
    #[arg(long, requires = "uefi", value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    secure_boot: Option<bool>,
    /// Give it a port for the QEMU guest agent [default: with --iso, --windows or --vmm qemu].
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    agent: Option<bool>,
    /// The bus of its disk [default: virtio, or sata for a Windows installer without a second --iso for drivers].
    #[arg(long, value_name = "virtio|sata", value_parser = flags::variant::<Bus>)]
    bus: Option<Bus>,
    /// The model of its network interfaces [default: virtio, or e1000e with a SATA disk].
    #[arg(long, value_name = "virtio|e1000e|vmxnet3", value_parser = flags::variant::<NicModel>)]
    nic: Option<NicModel>,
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
    #[arg(long, default_value = "auto", value_parser = flags::variant::<Accelerator>)]
    accelerator: Accelerator,
    /// Connect it to this tap device, which must exist on the node that runs it. Several can be given.
    #[arg(long)]
    tap: Vec<String>,
    /// One of `vm vmms` [default: the first built-in one that its node has and that can boot it].
    #[arg(long)]
    vmm: Option<VmmName>,
    /// Create it without starting it.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    detach: DetachArgs,
}

impl CreateArgs {
    fn has_login(&self) -> bool {
        !self.ssh_key.is_empty() || self.password.is_some() || self.user_data.is_some()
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

    /// The VM's specification. Its defaults are those that all nodes of a cluster with this format know.
    fn spec(&self, format: u32, caller: &Caller) -> Result<VmSpec> {
        let vmm_without = |feature| self.vmm.as_ref().filter(|vmm| vmm.is_known_to_lack(feature));
        for (flag, feature, is_given) in [
            ("--iso", Feature::Cdrom, !self.iso.is_empty()),
            (
                "--accelerator tcg",
                Feature::Emulation,
                self.accelerator == Accelerator::Tcg,
            ),
        ] {
            if let Some(vmm) = vmm_without(feature).filter(|_| is_given) {
                bail!("{flag} needs {}: leave out --vmm {vmm}", VmmKind::with(feature));
            }
        }
        if self.iso.len() > CDROMS_MAX {
            bail!("--iso can be given {CDROMS_MAX} times at most");
        }
        let mut networks = self.networks()?;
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
        let has_defaults = format >= FORMAT_WITH_GUESTS && vmm_without(Feature::Agent).is_none();
        let is_windows = has_defaults && self.windows;
        // Windows 11 refuses to install with fewer than 2 CPUs or less than 4 GiB of memory.
        let is_windows_11 = is_windows && self.uefi;
        let (cpus, memory) = if is_windows_11 { (2, 4 << 30) } else { (1, 2 << 30) };
        let lacks_drivers = is_windows && self.image.is_none() && self.iso.len() == 1;
        let (vcpus, bus) = (
            self.cpus.unwrap_or(cpus),
            self.bus
                .unwrap_or(if lacks_drivers { Bus::Sata } else { Bus::Virtio }),
        );
        for nic in &mut networks {
            nic.model = self.nic.unwrap_or(if bus == Bus::Sata {
                NicModel::E1000e
            } else {
                NicModel::Virtio
            });
        }
        let volume = VolumeSpec {
            queues: vcpus.clamp(1, 4) as u16,
            bus,
            ..VolumeSpec::new(&self.name)
        };
        Ok(VmSpec {
            vcpus,
            agent: self
                .agent
                .unwrap_or(has_defaults && (self.windows || !self.iso.is_empty() || self.vmm.is_some())),
            generation_id: is_windows,
            cdrom_drive: has_defaults,
            accelerator: self.accelerator,
            // The installed system may need the BIOS or the display after its CD-ROMs are ejected.
            vmm: (self.vmm.clone()).or((!self.iso.is_empty()).then(|| VmmKind::with(Feature::Cdrom).name())),
            ha: !self.no_ha,
            display: true,
            // Windows has no driver for free page reporting.
            free_page_reporting: !self.windows && format >= FORMAT_WITH_FILTERS,
            cdroms: (1..=self.iso.len())
                .map(|number| volume_name(&self.name, &format!(".iso{number}")))
                .collect(),
            publish: self.publish.clone(),
            boot: Boot {
                uefi: self.uefi,
                variables: self.uefi.then(|| volume_name(&self.name, ".uefi")),
                secure: self.secure_boot.unwrap_or(is_windows_11),
                tpm: self
                    .tpm
                    .unwrap_or(is_windows_11)
                    .then(|| volume_name(&self.name, ".tpm")),
                ..Boot::default()
            },
            machine: Machine {
                windows: self.windows,
                ..Machine::default()
            },
            cloud_init: (self.image.is_some() && !self.no_cloud_init
                || self.has_login()
                || self.hostname.is_some())
            .then_some(cloud_init),
            volumes: vec![volume],
            networks,
            ..VmSpec::new(&self.name, self.memory.unwrap_or(Memory(memory)))
        })
    }
}

/// Makes the volumes and the VM, or nothing, and starts the VM.
pub(crate) fn create(mut client: Client, node: &NodeArgs, args: &CreateArgs, out: Out) -> Result<()> {
    if args.image.is_some() && args.iso.is_empty() && !args.has_login() && !args.no_cloud_init {
        bail!(
            "nobody could log in: give --ssh-key ~/.ssh/id_ed25519.pub, --password, or --user-data, or --no-cloud-init if the image has its own users"
        );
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
    let job = CreateVm {
        spec: args.spec(status.format, &caller)?,
        image: args.image.clone(),
        format: args.format,
        isos: args.iso.clone(),
        disk: args.disk.or(args.image.is_none().then_some(WINDOWS_DISK_BYTES)),
        mirror: args.mirror,
        layout: args.layout.clone().into(),
    };
    if let Some(vmm) = args.vmm.as_ref().filter(|vmm| vmm.built_in().is_none()) {
        job.spec
            .check_features(vmm, &super::vmms::features(&client, vmm)?)?;
    }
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
    // The instance id and the password hash differ in each run. Clear them so that a repeated command resumes its upload.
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
            .spec(FORMAT_WITH_GUESTS, &Caller::default())
    }

    #[test]
    fn an_installer_gets_cdroms_a_display_and_no_seed() {
        let spec = spec("win1 --iso server2022.iso --iso virtio-win.iso --disk 60G --uefi").unwrap();
        let volumes: Vec<_> = spec.volume_names().collect();
        assert_eq!(volumes, ["win1", "win1.iso1", "win1.iso2", "win1.uefi"]);
        assert!(spec.display && spec.ha && spec.cloud_init.is_none());
        assert_eq!(
            spec.vmm,
            Some(VmmKind::Qemu.name()),
            "also after the CD-ROMs are ejected"
        );
    }

    #[test]
    fn windows_by_uefi_gets_what_its_installer_insists_on() {
        let vm = spec("w --iso w.iso --windows --uefi").unwrap();
        assert_eq!(
            (vm.vcpus, vm.memory.0, vm.boot.secure, vm.boot.tpm.as_deref()),
            (2, 4 << 30, true, Some("w.tpm"))
        );
        assert_eq!(
            (vm.volumes[0].bus, vm.networks[0].model),
            (Bus::Sata, NicModel::E1000e)
        );
        let vm = spec("w --iso w.iso --iso drivers.iso --windows --uefi --tpm off").unwrap();
        assert_eq!((vm.volumes[0].bus, vm.boot.tpm), (Bus::Virtio, None));
        let (vm, kind) = (spec("a --image a.raw --uefi").unwrap(), VmmKind::CloudHypervisor);
        vm.check_features(&kind.name(), kind.features()).unwrap();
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
        let name = "n".repeat(unibody_state::NAME_BYTES_MAX);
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
