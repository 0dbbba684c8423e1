//! `unibody vm create`: makes the volumes and the definition of a VM, from a disk image or for an installer.

use std::path::Path;

use anyhow::{Result, bail};
use clap::Args;
use serde_json::json;
use unibody_client::Client;
use unibody_client::api::ClusterStatus;
use unibody_client::tasks::{Source, VmCreation, Work};
use unibody_jobs::Caller;
use unibody_jobs::image::Format;
use unibody_jobs::task::Files;
use unibody_jobs::vm::create::{CreateVm, names_image, volume_name};
use unibody_state::DEFAULT_NETWORK;
use unibody_vmm_adapter::spec::{
    Accelerator, Boot, Bus, CDROMS_MAX, Machine, Memory, NetworkSpec, NicModel, VmSpec, VolumeSpec,
};
use unibody_vmm_adapter::{Feature, VmmKind};

use super::settings::{Settings, new_cloud_init};
use crate::commands::detach::DetachArgs;
use crate::commands::layout::LayoutArgs;
use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{Out, parse_size};

const DEFAULTS: &str = "By default a VM has 1 CPU, 2G of memory, virtio devices, the network `default`, and the login `vm`. It restarts on \
    another node when its own is lost, under the first built-in VMM that can boot it. With --iso, --windows or --vmm it has a port for the \
    agent. With --windows --uefi it has 2 CPUs, 4G, a TPM and Secure Boot. A Windows installer without a second --iso for drivers gets SATA \
    and an e1000e.";
/// What Windows 11 demands.
const WINDOWS_DISK_BYTES: u64 = 64 << 30;

#[derive(Args)]
#[command(after_help = DEFAULTS)]
pub(crate) struct CreateArgs {
    /// Its name, and that of its disk.
    #[arg(value_parser = flags::name)]
    pub(crate) name: String,
    /// The image of its disk: one of `unibody image list`, which is cloned, or a file, an http or https URL, or - for the standard input.
    #[arg(long, help_heading = "Storage")]
    image: Option<String>,
    /// The image's format [default: from the file extension].
    #[arg(long, value_parser = flags::format(), requires = "image", help_heading = "Storage")]
    format: Option<Format>,
    /// The image of a CD-ROM, such as an installer: one of `unibody image list`, a file or a URL. Several can be given.
    #[arg(long, value_name = "IMAGE", help_heading = "Storage")]
    iso: Vec<String>,
    /// Size of its disk, for example 20G. Without --image the disk is empty [default: the size of the image, or 64G for Windows].
    #[arg(long = "disk-size", value_name = "SIZE", value_parser = parse_size, required_unless_present_any = ["image", "windows"], help_heading = "Storage")]
    disk: Option<u64>,
    /// Copies of its volumes, 1 to 3 [default: those of its image, or see `cluster show`].
    #[arg(long, value_name = "N", help_heading = "Storage")]
    copies: Option<u32>,
    #[command(flatten, next_help_heading = "Storage")]
    layout: LayoutArgs,
    /// Boot by UEFI, and not by a BIOS.
    #[arg(long, help_heading = "Hardware")]
    uefi: bool,
    /// The guest is Windows: give it a clock in local time, and the interfaces of Hyper-V.
    #[arg(long, help_heading = "Hardware")]
    windows: bool,
    #[command(flatten, next_help_heading = None)]
    settings: Settings,
    /// Take an image that seems to be cut off, in use, or older than a snapshot beside it, and user data that is no valid YAML.
    #[arg(long)]
    force: bool,
    /// Create it without starting it.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    detach: DetachArgs,
}

impl CreateArgs {
    /// The VM's specification. Its defaults are those that all nodes of a cluster with this format know.
    fn spec(&self, status: &ClusterStatus, caller: &Caller) -> Result<VmSpec> {
        let settings = &self.settings;
        let vmm_without = |feature| settings.vmm.as_ref().filter(|vmm| vmm.is_known_to_lack(feature));
        for (flag, feature, is_given) in [
            ("--iso", Feature::Cdrom, !self.iso.is_empty()),
            (
                "--accelerator tcg",
                Feature::Emulation,
                settings.accelerator == Some(Accelerator::Tcg),
            ),
        ] {
            if let Some(vmm) = vmm_without(feature).filter(|_| is_given) {
                bail!("{flag} needs {}: leave out --vmm {vmm}", VmmKind::with(feature));
            }
        }
        if self.iso.len() > CDROMS_MAX {
            bail!("--iso can be given {CDROMS_MAX} times at most");
        }
        let has_defaults = vmm_without(Feature::Agent).is_none();
        let is_windows = has_defaults && self.windows;
        // Windows 11 refuses to install with fewer than 2 CPUs or less than 4 GiB of memory.
        let is_windows_11 = is_windows && self.uefi;
        let (cpus, memory) = if is_windows_11 { (2, 4 << 30) } else { (1, 2 << 30) };
        let lacks_drivers = is_windows && self.image.is_none() && self.iso.len() == 1;
        let vcpus = settings.cpus.unwrap_or(cpus);
        let bus = settings
            .bus
            .unwrap_or(if lacks_drivers { Bus::Sata } else { Bus::Virtio });
        let nic = NetworkSpec {
            network: Some(DEFAULT_NETWORK.to_owned()),
            model: if bus == Bus::Sata {
                NicModel::E1000e
            } else {
                NicModel::Virtio
            },
            ..NetworkSpec::default()
        };
        let volume = VolumeSpec {
            queues: vcpus.clamp(1, 4) as u16,
            bus,
            ..VolumeSpec::new(&self.name)
        };
        let mut spec = VmSpec {
            vcpus,
            agent: has_defaults && (self.windows || !self.iso.is_empty() || settings.vmm.is_some()),
            generation_id: is_windows,
            cdrom_drive: has_defaults,
            // The installed system may need the BIOS or the display after its CD-ROMs are ejected.
            vmm: (!self.iso.is_empty()).then(|| VmmKind::with(Feature::Cdrom).name()),
            display: true,
            // Windows has no driver for free page reporting.
            free_page_reporting: !self.windows,
            cdroms: (1..=self.iso.len())
                .map(|number| volume_name(&self.name, &format!(".iso{number}")))
                .collect(),
            boot: Boot {
                uefi: self.uefi,
                variables: self.uefi.then(|| volume_name(&self.name, ".uefi")),
                secure: is_windows_11,
                tpm: is_windows_11.then(|| volume_name(&self.name, ".tpm")),
                ..Boot::default()
            },
            machine: Machine {
                windows: self.windows,
                ..Machine::default()
            },
            cloud_init: (self.image.is_some() || settings.needs_cloud_init()).then(new_cloud_init),
            volumes: vec![volume],
            networks: Vec::from_iter((!settings.names_links()).then_some(nic)),
            ..VmSpec::new(&self.name, Memory(memory))
        };
        settings.apply(&mut spec, &status.networks, caller)?;
        Ok(spec)
    }
}

/// Makes the volumes and the VM, or nothing, and starts the VM.
pub(crate) fn create(mut client: Client, node: &NodeArgs, args: &CreateArgs, out: Out) -> Result<()> {
    if args.image.is_some()
        && args.iso.is_empty()
        && !args.settings.has_login()
        && args.settings.cloud_init() != Some(false)
    {
        bail!(
            "nobody could log in: give --ssh-key ~/.ssh/id_ed25519.pub, --password, or --user-data, or --cloud-init off if the image has its own users"
        );
    }
    let sources = args
        .image
        .iter()
        .chain(&args.iso)
        .map(Path::new)
        .chain(args.settings.password.as_deref());
    if sources.filter(|source| *source == Path::new("-")).count() > 1 {
        bail!(
            "only one of --image, --iso and --password can read the standard input: give the others a file"
        );
    }
    // Before anybody is asked for a password.
    let status = client.status()?;
    let caller = out.caller().forcing(args.force);
    let job = CreateVm {
        spec: args.spec(&status, &caller)?,
        image: args.image.clone(),
        format: args.format,
        isos: args.iso.clone(),
        disk: args.disk.or(args.image.is_none().then_some(WINDOWS_DISK_BYTES)),
        mirror: args.copies,
        layout: args.layout.clone().into(),
    };
    if let Some(vmm) = args.settings.vmm.as_ref().filter(|vmm| vmm.built_in().is_none()) {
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
        let (work, files) = as_task(job, !args.no_start, args.force, &client, &status, &caller)?;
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
    force: bool,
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
    let mut files = Files::new(client, &json!([job, start, force]).to_string());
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
        force,
    };
    Ok((Work::CreateVm(Box::new(new)), files))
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
            .spec(&ClusterStatus::default(), &Caller::default())
    }

    #[test]
    fn an_installer_gets_cdroms_a_display_and_no_seed() {
        let spec = spec("win1 --iso server2022.iso --iso virtio-win.iso --disk-size 60G --uefi").unwrap();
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
            let nics = spec(&format!("a --disk-size 1G{flags}"))
                .ok()?
                .networks
                .into_iter();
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
            "--ip 192.0.2.5",
            "--gateway 192.0.2.1",
            "--dns 1.2.3",
            "--network-config /dev/null",
            "--ssh-key /dev/zero",
            "--user-data /dev/zero",
            "--password /dev/zero",
        ] {
            let checked = spec(&format!("a --disk-size 1G {flags}")).and_then(|spec| check(&spec.to_toml()?));
            let error = format!("{:#}", checked.unwrap_err());
            assert!(
                error.contains(flags.split(' ').next().unwrap()) && !error.contains("line"),
                "{error}"
            );
        }
    }

    #[test]
    fn flags_that_need_qemu_are_refused_for_cloud_hypervisor() {
        let line = "a --disk-size 1G --vmm cloud-hypervisor";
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
}
