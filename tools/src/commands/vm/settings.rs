//! The flags that `vm create` and `vm set` share, and what they change in a VM's specification.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use clap::builder::BoolishValueParser;
use unibody_client::api::NetworkSummary;
use unibody_client::tasks::Addressing;
use unibody_jobs::Caller;
use unibody_jobs::vm::create::volume_name;
use unibody_jobs::vm::{addresses, keys, user_data};
use unibody_vmm_adapter::spec::{Accelerator, Bus, Memory, NETWORKS_MAX, NetworkSpec, NicModel, VmSpec};
use unibody_vmm_adapter::{CloudInit, USER, VmmName};

use super::password::password;
use crate::flags;

/// The value that empties a list.
const NONE: &str = "none";
const HARDWARE: &str = "Hardware";
const NETWORK: &str = "Network";
const LOGIN: &str = "Login, by cloud-init";

/// The flags for static addresses.
#[derive(Args, Clone)]
pub(super) struct AddressArgs {
    /// A static address in a bridged network, as in 192.0.2.10/24 or 2001:db8::10/64, or dhcp. It is for the first such network
    /// unless one is named, and replaces those of its IP version. Several can be given.
    #[arg(long, value_name = "[NETWORK=]ADDRESS", value_delimiter = ',', help_heading = NETWORK)]
    ip: Vec<String>,
    /// The default gateway, or none. IPv4 and IPv6 have one each.
    #[arg(long, value_name = "[NETWORK=]ADDRESS", value_delimiter = ',', help_heading = NETWORK)]
    gateway: Vec<String>,
    /// A DNS server or a search domain, or none. Several can be given.
    #[arg(long, value_name = "[NETWORK=]ADDRESS", value_delimiter = ',', help_heading = NETWORK)]
    dns: Vec<String>,
}

impl From<AddressArgs> for Addressing {
    fn from(AddressArgs { ip, gateway, dns }: AddressArgs) -> Self {
        Addressing { ip, gateway, dns }
    }
}

#[derive(Args)]
pub(super) struct Settings {
    /// Any text about it.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    notes: Option<String>,
    /// All its tags, with commas. An empty text removes them.
    #[arg(long, value_delimiter = ',')]
    tags: Option<Vec<String>>,
    /// Protect it from deletion, from restores, and from losing a disk.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    protect: Option<bool>,
    /// Start it on another node when its node is lost. Without that, its network is never cut off.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    ha: Option<bool>,
    /// Virtual CPUs.
    #[arg(long, value_parser = flags::vm_cpus(), help_heading = HARDWARE)]
    pub(super) cpus: Option<u32>,
    /// Memory, for example 4G.
    #[arg(long, value_name = "SIZE", value_parser = flags::vm_memory, help_heading = HARDWARE)]
    memory: Option<Memory>,
    /// What to boot first: cdrom, network, disk, or disk:VOLUME. Several can be given, with commas.
    #[arg(long, value_name = "DEVICES", value_delimiter = ',', help_heading = HARDWARE)]
    boot: Option<Vec<String>>,
    /// A TPM 2.0.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true, help_heading = HARDWARE)]
    tpm: Option<bool>,
    /// Boot only signed systems. It needs UEFI.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true, help_heading = HARDWARE)]
    secure_boot: Option<bool>,
    /// A port for the QEMU guest agent.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true, help_heading = HARDWARE)]
    agent: Option<bool>,
    /// Have the agent freeze its file systems for snapshots and backups.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true, help_heading = HARDWARE)]
    freeze: Option<bool>,
    /// The bus of all its disks.
    #[arg(long, value_name = "virtio|sata", value_parser = flags::variant::<Bus>, help_heading = HARDWARE)]
    pub(super) bus: Option<Bus>,
    /// auto, kvm, or tcg for QEMU's emulation.
    #[arg(long, value_parser = flags::variant::<Accelerator>, help_heading = HARDWARE)]
    pub(super) accelerator: Option<Accelerator>,
    /// One of `vm vmms`.
    #[arg(long, help_heading = HARDWARE)]
    pub(super) vmm: Option<VmmName>,
    /// The networks of the cluster that it is in, or none. Several can be given.
    #[arg(long, value_name = "NAME|none", help_heading = NETWORK)]
    network: Vec<String>,
    /// The tap devices that it is connected to, or none. They must exist on its node. Several can be given.
    #[arg(long, value_name = "NAME|none", help_heading = NETWORK)]
    tap: Vec<String>,
    /// The model of all its network interfaces.
    #[arg(long, value_name = "virtio|e1000e|vmxnet3", value_parser = flags::variant::<NicModel>, help_heading = NETWORK)]
    nic: Option<NicModel>,
    #[command(flatten)]
    addresses: AddressArgs,
    /// A whole network configuration for cloud-init in place of --ip, --gateway and --dns, or none. The guest names its interfaces
    /// by itself then, so find them with `match`.
    #[arg(long, value_name = "FILE|none", help_heading = NETWORK)]
    network_config: Option<PathBuf>,
    /// The TCP ports of every node that are forwarded to the guest, as in 2222:22, or none. Several can be given.
    #[arg(long, value_name = "NODE_PORT:GUEST_PORT", help_heading = NETWORK)]
    publish: Vec<String>,
    /// A file with public ssh keys for the login. Several can be given.
    #[arg(long, value_name = "FILE", help_heading = LOGIN)]
    ssh_key: Vec<PathBuf>,
    /// Set a login password: the first line of FILE. Without FILE the command asks for it.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-", help_heading = LOGIN)]
    pub(super) password: Option<PathBuf>,
    /// The user who may log in, and become root.
    #[arg(long, value_parser = flags::name, help_heading = LOGIN)]
    pub(super) user: Option<String>,
    /// The guest's host name.
    #[arg(long, value_parser = flags::name, help_heading = LOGIN)]
    hostname: Option<String>,
    /// User data for cloud-init: a script, a file that begins with #cloud-config, or a multipart MIME message.
    #[arg(long, value_name = "FILE", help_heading = LOGIN)]
    pub(super) user_data: Option<PathBuf>,
    /// Whether it gets settings for cloud-init. Turn it off for an image with its own users.
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true, help_heading = LOGIN)]
    cloud_init: Option<bool>,
}

fn words(words: &[String]) -> Vec<String> {
    let words = words.iter().map(|word| word.trim().to_owned());
    words.filter(|word| !word.is_empty()).collect()
}

/// The values of a flag that replace a list. `None` if it was not given.
fn list<'a>(flag: &str, values: &'a [String]) -> Result<Option<&'a [String]>> {
    match values {
        [] => Ok(None),
        [only] if only == NONE => Ok(Some(&[])),
        _ if values.iter().any(|value| value == NONE) => {
            bail!("{flag} none contradicts the other {flag}: leave one of them out")
        }
        _ => Ok(Some(values)),
    }
}

/// Replaces the interfaces that `link` names. One that stays keeps its place and its settings. One that moves to another link
/// keeps all but its addresses.
fn connect(
    nics: &mut Vec<NetworkSpec>,
    wanted: &[String],
    link: fn(&NetworkSpec) -> Option<&String>,
    new: fn(String) -> NetworkSpec,
    model: NicModel,
) {
    let mut left = wanted.to_vec();
    let mut take = |name| left.iter().position(|one| one == name).map(|at| left.remove(at));
    let stays = Vec::from_iter(
        nics.iter()
            .map(|nic| link(nic).is_none_or(|name| take(name).is_some())),
    );
    let mut left = left.into_iter().map(new);
    let old = std::mem::take(nics).into_iter().zip(stays);
    nics.extend(old.filter_map(|(nic, stays)| match stays {
        true => Some(nic),
        false => Some(NetworkSpec {
            model: nic.model,
            mac: nic.mac,
            vhost: nic.vhost,
            allow: nic.allow,
            ..left.next()?
        }),
    }));
    nics.extend(left.map(|nic| NetworkSpec { model, ..nic }));
}

impl Settings {
    /// Whether it has anything for cloud-init.
    pub(super) fn needs_cloud_init(&self) -> bool {
        self.has_login() || self.hostname.is_some() || self.has_addresses()
    }

    pub(super) fn has_login(&self) -> bool {
        !self.ssh_key.is_empty() || self.password.is_some() || self.user_data.is_some()
    }

    /// Whether it says what the VM is connected to.
    pub(super) fn names_links(&self) -> bool {
        !self.network.is_empty() || !self.tap.is_empty()
    }

    /// Whether cloud-init is turned on or off explicitly.
    pub(super) fn cloud_init(&self) -> Option<bool> {
        self.cloud_init
    }

    /// Whether static addresses or a network configuration are given.
    fn has_addresses(&self) -> bool {
        let is_given = |word: &String| word != "dhcp" && word != NONE;
        self.addresses.ip.iter().chain(&self.addresses.dns).any(is_given)
            || self
                .network_config
                .as_ref()
                .is_some_and(|path| path.as_os_str() != NONE)
    }

    /// Makes the changes. Volumes for a TPM are only named.
    pub(super) fn apply(
        &self,
        spec: &mut VmSpec,
        networks: &[NetworkSummary],
        caller: &Caller,
    ) -> Result<()> {
        spec.notes = self.notes.clone().unwrap_or(std::mem::take(&mut spec.notes));
        spec.tags = self.tags.as_deref().map_or(std::mem::take(&mut spec.tags), words);
        spec.protected = self.protect.unwrap_or(spec.protected);
        spec.ha = self.ha.unwrap_or(spec.ha);
        self.set_hardware(spec)?;
        self.set_login(spec, caller)?;
        self.set_network(spec, networks)
    }

    fn set_hardware(&self, spec: &mut VmSpec) -> Result<()> {
        spec.vcpus = self.cpus.unwrap_or(spec.vcpus);
        spec.memory = self.memory.unwrap_or(spec.memory);
        spec.agent = self.agent.unwrap_or(spec.agent);
        spec.freeze = self.freeze.unwrap_or(spec.freeze);
        spec.accelerator = self.accelerator.unwrap_or(spec.accelerator);
        spec.vmm = self.vmm.clone().or(spec.vmm.take());
        let boot = &mut spec.boot;
        boot.secure = self.secure_boot.unwrap_or(boot.secure);
        ensure!(
            boot.uefi || self.secure_boot != Some(true),
            "--secure-boot needs UEFI: add --uefi"
        );
        if let Some(is_on) = self.tpm {
            boot.tpm = is_on.then(|| boot.tpm.take().unwrap_or(volume_name(&spec.name, ".tpm")));
        }
        if let Some(order) = &self.boot {
            // An imported VM may boot from its second disk, also after a boot from a CD-ROM.
            let is_named = |entry: &String| entry.starts_with("disk:");
            let mut kept = std::mem::replace(&mut boot.order, words(order));
            kept.retain(|entry| is_named(entry) && !order.iter().any(is_named));
            let at = boot.order.iter().take_while(|entry| *entry != "disk").count();
            boot.order.splice(at..at, kept);
            // A trailing `disk` is the default, and Cloud Hypervisor supports only the default boot order.
            boot.order.pop_if(|last| last == "disk");
        }
        for volume in &mut spec.volumes {
            volume.bus = self.bus.unwrap_or(volume.bus);
            // A volume has at most one queue for each virtual CPU.
            volume.queues = volume.queues.min(spec.vcpus.try_into()?);
        }
        Ok(())
    }

    fn set_login(&self, spec: &mut VmSpec, caller: &Caller) -> Result<()> {
        if self.cloud_init() == Some(false) {
            ensure!(
                !self.needs_cloud_init(),
                "cloud-init sets the login, the host name and the addresses: leave them out, or leave cloud-init on"
            );
            spec.cloud_init = None;
        } else if self.cloud_init() == Some(true) {
            spec.cloud_init.get_or_insert_with(new_cloud_init);
        }
        let Some(cloud_init) = &mut spec.cloud_init else {
            ensure!(
                !self.needs_cloud_init(),
                "this VM has no cloud-init: make the change inside the guest, or add --cloud-init on, which lets cloud-init set it up anew"
            );
            return Ok(());
        };
        if let Some(path) = &self.user_data {
            cloud_init.user_data = Some(user_data::read(path, caller)?);
        }
        if !self.ssh_key.is_empty() {
            let files = self.ssh_key.iter().map(|path| keys::read(path));
            cloud_init.ssh_keys = files.collect::<Result<Vec<_>>>().context("--ssh-key")?.concat();
        }
        if let Some(path) = &self.password {
            cloud_init.password = Some(password(path, caller).context("--password")?);
        }
        cloud_init.user = self.user.clone().or(cloud_init.user.take());
        cloud_init.hostname = self.hostname.clone().or(cloud_init.hostname.take());
        Ok(())
    }

    fn set_network(&self, spec: &mut VmSpec, networks: &[NetworkSummary]) -> Result<()> {
        let is_sata = spec.sata_disks().next().is_some();
        let usual = if is_sata {
            NicModel::E1000e
        } else {
            NicModel::Virtio
        };
        let (model, nics) = (
            spec.networks.first().map_or(usual, |nic| nic.model),
            &mut spec.networks,
        );
        if let Some(names) = list("--network", &self.network)? {
            let new = |name| NetworkSpec {
                network: Some(name),
                ..NetworkSpec::default()
            };
            connect(nics, names, |nic| nic.network.as_ref(), new, model);
        }
        if let Some(names) = list("--tap", &self.tap)? {
            let new = |tap| NetworkSpec {
                tap,
                ..NetworkSpec::default()
            };
            connect(
                nics,
                names,
                |nic| nic.network.is_none().then_some(&nic.tap),
                new,
                model,
            );
        }
        ensure!(
            nics.len() <= NETWORKS_MAX,
            "--network and --tap can be given {NETWORKS_MAX} times in all"
        );
        nics.iter_mut()
            .for_each(|nic| nic.model = self.nic.unwrap_or(nic.model));
        if let Some(ports) = list("--publish", &self.publish)? {
            let ports = ports.iter().map(|text| text.parse().map_err(anyhow::Error::msg));
            spec.publish = ports.collect::<Result<_>>().context("--publish")?;
        }
        if let Some(path) = &self.network_config {
            let text = (path.as_os_str() != NONE)
                .then(|| addresses::read_configuration(path))
                .transpose()?;
            let cloud_init = spec.cloud_init.as_mut();
            let cloud_init = cloud_init.context(
                "--network-config is for cloud-init, and this VM has none: set the network inside the guest",
            )?;
            if text.is_some() {
                spec.networks.iter_mut().for_each(NetworkSpec::use_dhcp);
            }
            cloud_init.network_config = text;
        }
        addresses::assign(spec, &self.addresses.clone().into(), 0, networks)
    }
}

/// The settings of a guest that has had no cloud-init so far.
pub(super) fn new_cloud_init() -> CloudInit {
    CloudInit {
        instance: CloudInit::new_instance(),
        user: Some(USER.to_owned()),
        ..CloudInit::default()
    }
}
