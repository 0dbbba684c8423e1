//! The specification of a VM, written in TOML. It does not depend on the VMM that runs the VM.
//!
//! Invariants: a [`VmSpec`] that [`VmSpec::parse`] has returned has passed [`VmSpec::check`], so the adapters need not check
//! names, sizes and counts again. An unknown key is an error, never ignored. Errors name the line, so the text is checked as
//! the user wrote it, never after it was generated again.
//!
//! With vhost-user the data plane answers the guest's GET_ID, not the VMM, so a volume's `serial` needs a cluster. Whether files
//! exist, and whether a VMM has the devices, is checked on the machine that starts the VM.
//!
//! A key that is added must not be written while it has its default value: nodes of earlier versions refuse unknown keys.

mod addresses;
mod boot;
mod first_boot;
mod machine;
mod memory;
mod network;
mod once;
mod pending;
mod revoked;
mod volume;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub use addresses::{IPS_MAX, StaticIp};
pub use boot::Boot;
pub use first_boot::{CloudInit, USER, USER_DATA_MAX};
pub(crate) use machine::Layout;
pub use machine::{Machine, Slot};
pub use memory::Memory;
pub use network::{NETWORKS_MAX, NetworkSpec, NicModel, PUBLISH_MAX, Publish};
pub use once::{Once, SetupStep};
pub use revoked::Revoked;
use serde::{Deserialize, Serialize};
pub use volume::{Bus, VolumeSpec};

use crate::VmmName;
use crate::lines::{line_of, stray_array};

/// Most virtual CPUs of a VM.
pub const VCPUS_MAX: u32 = 254;
/// Least memory of a VM in bytes (1 MiB).
pub const MEMORY_BYTES_MIN: u64 = 1 << 20;
/// Most memory of a VM in bytes (16 TiB).
pub const MEMORY_BYTES_MAX: u64 = 16 << 40;
/// Most volumes of one VM.
pub const VOLUMES_MAX: usize = 24;
/// Most queues of one volume.
pub const QUEUES_MAX: u16 = 64;
/// Most CD-ROM drives and SATA disks of one VM together: the ports of its SATA controller.
pub const CDROMS_MAX: usize = 6;
/// Longest name of a VM or a volume, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// Longest path of a Unix socket, in bytes: the kernel's limit without the final zero.
pub const SOCKET_PATH_BYTES_MAX: usize = 107;
/// Longest notes, in bytes.
pub const NOTES_BYTES_MAX: usize = 16 << 10;
/// Most tags of one VM.
pub const TAGS_MAX: usize = 32;
/// Longest tag, in characters.
pub const TAG_CHARS_MAX: usize = 64;
/// Longest kernel command line, in bytes.
pub const CMDLINE_BYTES_MAX: usize = 2048;

/// Why a specification was refused.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    /// The file cannot be read.
    #[error("cannot read the VM specification {path}; check the path and its permissions")]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The text is not TOML, or has other keys than a specification.
    #[error("the VM specification does not parse")]
    Syntax(#[from] toml::de::Error),
    /// A value is not valid.
    #[error("{}{field}: {problem}", .line.map(|line| format!("line {line}: ")).unwrap_or_default())]
    Invalid {
        /// The key, as in the file.
        field: String,
        /// The index of the volume or network with the key, counted from 0.
        number: Option<usize>,
        /// The line of the key, if the specification was read from a text.
        line: Option<usize>,
        /// What is wrong and what to write instead.
        problem: String,
    },
}

pub(crate) fn invalid(field: impl Into<String>, problem: impl Into<String>) -> SpecError {
    SpecError::Invalid {
        field: field.into(),
        number: None,
        line: None,
        problem: problem.into(),
    }
}

impl SpecError {
    /// Adds the index of the volume or network to the error.
    fn at_index(mut self, index: usize) -> Self {
        if let SpecError::Invalid { number, .. } = &mut self {
            *number = Some(index);
        }
        self
    }

    /// Adds the line of the key in `text` to the error.
    fn with_line(mut self, text: &str) -> Self {
        if let SpecError::Invalid {
            field, number, line, ..
        } = &mut self
        {
            *line = line_of(text, field, *number);
        }
        self
    }
}

/// One virtual machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmSpec {
    /// The VM's name, and that of its runtime directory.
    pub name: String,
    /// Any text about the VM.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub notes: String,
    /// Words by which users find the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Whether the cluster refuses to delete the VM, and to restore a backup over it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// Virtual CPUs.
    #[serde(default = "one")]
    pub vcpus: u32,
    /// The processor model of QEMU that the guest sees. Without it, or with `host`, the guest sees the machine's own, and
    /// moves only between equal processors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<String>,
    /// Memory: a number of bytes with an optional suffix K, M, G or T (powers of 1024), as in `"512M"`.
    #[schema(value_type = String)]
    pub memory: Memory,
    /// How the guest is executed.
    #[serde(default)]
    pub accelerator: Accelerator,
    /// The VMM to start the VM under, unless the command names another. The caller chooses the adapter by it. The adapters
    /// ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vmm: Option<VmmName>,
    /// File to which the output of the guest's first serial port is appended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub serial_log: Option<PathBuf>,
    /// Whether another node of the cluster starts the VM when its node is lost.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub ha: bool,
    /// Whether the cluster leaves the VM stopped when its guest powers itself off, which only QEMU reports. Without this key, a new
    /// VM gets `true`, and any other keeps what it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stay_off: Option<bool>,
    /// The only nodes of the cluster on which the VM runs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// VMs with the same word run in different failure domains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apart: Option<String>,
    /// VMs with a lower number get room first, and start first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<u32>,
    /// Whether the cluster's balancer may move the VM.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub balance: bool,
    /// Whether the VM has a screen, a keyboard and a tablet, which are served by VNC. Cloud Hypervisor runs it without them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub display: bool,
    /// Whether the guest has a balloon device, by which it gives its free memory back to the machine. The balloon never inflates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub free_page_reporting: bool,
    /// Whether the guest has a port for the QEMU guest agent. Cloud Hypervisor runs it without one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub agent: bool,
    /// Whether the agent freezes the guest's file systems for snapshots and backups.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub freeze: bool,
    /// Whether Windows is frozen even if it counts that as a full backup, which breaks the chains of the guest's own backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub freeze_as_full_backup: bool,
    /// Whether the guest has a VM generation ID, which changes when it is restored or cloned. Cloud Hypervisor runs it without one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub generation_id: bool,
    /// Whether the guest has an empty CD-ROM drive while it has no `cdroms`. Cloud Hypervisor runs it without one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cdrom_drive: bool,
    /// Volumes of the cluster that the guest sees as CD-ROMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cdroms: Vec<String>,
    /// TCP ports of the guest that every node of the cluster forwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub publish: Vec<Publish>,
    /// What the VM boots.
    #[serde(default)]
    pub boot: Boot,
    /// The VM's identity, and where its devices are.
    #[serde(default, skip_serializing_if = "Machine::is_default")]
    pub machine: Machine,
    /// Settings that a cloud image reads at its first boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_init: Option<CloudInit>,
    /// The VM's disks, in the order in which the guest sees them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeSpec>,
    /// The VM's network interfaces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkSpec>,
}

fn yes() -> bool {
    true
}

fn one() -> u32 {
    1
}

/// How guest instructions are executed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Accelerator {
    /// KVM if the processor has virtualisation and `/dev/kvm` opens, otherwise emulation if the VMM has it.
    #[default]
    Auto,
    /// KVM. Without it the VM does not start.
    Kvm,
    /// QEMU's emulation, even if the machine has KVM.
    Tcg,
}

impl VmSpec {
    /// A VM without devices, which has the default of every other key.
    pub fn new(name: &str, memory: Memory) -> Self {
        let blank = toml::from_str("name = ''\nmemory = '1M'").expect("all other keys have defaults");
        VmSpec {
            name: name.to_owned(),
            memory,
            ..blank
        }
    }

    /// Reads and checks a specification. Relative paths in it are taken from the directory of the file.
    ///
    /// # Errors
    /// The file cannot be read, is not a specification, or has a value that is not valid.
    pub fn load(path: &Path) -> Result<Self, SpecError> {
        let read = |source| SpecError::Read {
            path: path.to_path_buf(),
            source,
        };
        let text = std::fs::read_to_string(path).map_err(read)?;
        let file = std::path::absolute(path).map_err(read)?;
        Self::parse_in(&text, file.parent().unwrap_or(Path::new("/")))
    }

    /// Parses and checks a specification. Relative paths in it are taken from the directory `base`.
    ///
    /// # Errors
    /// The text is not a specification, or has a value that is not valid.
    pub fn parse_in(text: &str, base: &Path) -> Result<Self, SpecError> {
        let mut spec = Self::read(text)?;
        spec.resolve_paths(base);
        spec.check().map_err(|error| error.with_line(text))?;
        Ok(spec)
    }

    /// Parses and checks a specification. Its paths must be absolute.
    ///
    /// # Errors
    /// The text is not a specification, or has a value that is not valid.
    pub fn parse(text: &str) -> Result<Self, SpecError> {
        let spec = Self::read(text)?;
        spec.check().map_err(|error| error.with_line(text))?;
        Ok(spec)
    }

    /// Parses and checks the specification of a VM that is not yet placed on a node. Its volumes have no sockets, so the result
    /// has placeholders for them.
    ///
    /// # Errors
    /// The text is not a specification, has a value that is not valid, or names a socket.
    pub fn parse_unplaced(text: &str) -> Result<Self, SpecError> {
        let mut spec = Self::read(text)?;
        let placed = |volume: &VolumeSpec| !volume.socket.as_os_str().is_empty();
        if let Some(number) = spec.volumes.iter().position(placed) {
            let problem = "leave out the socket: the cluster chooses it when it places the VM";
            return Err(invalid("volumes.socket", problem)
                .at_index(number)
                .with_line(text));
        }
        if spec.machine.generation.is_some() {
            let problem = "the cluster chooses it; write `generation_id = true` instead";
            return Err(invalid("machine.generation", problem).with_line(text));
        }
        network::check_unplaced(&spec.networks).map_err(|error| error.with_line(text))?;
        spec.unplace();
        spec.check().map_err(|error| error.with_line(text))?;
        Ok(spec)
    }

    /// Replaces the sockets of the volumes by placeholders. These differ from each other, as sockets have to.
    pub fn unplace(&mut self) {
        for (number, volume) in self.volumes.iter_mut().enumerate() {
            volume.socket = PathBuf::from(format!("/{number}"));
        }
    }

    fn read(text: &str) -> Result<Self, SpecError> {
        // The parser would keep the line ends of Windows in a text of several lines.
        let spec = toml::from_str(&text.replace("\r\n", "\n"))?;
        match stray_array(text) {
            Some((field, line)) => Err(SpecError::Invalid {
                field,
                number: None,
                line: Some(line),
                problem: "is an array, but must be a table or a single value".into(),
            }),
            None => Ok(spec),
        }
    }

    /// Writes the specification as TOML. [`VmSpec::parse`] of it returns an equal specification.
    ///
    /// # Errors
    /// A path is not UTF-8.
    pub fn to_toml(&self) -> Result<String, SpecError> {
        toml::to_string(self).map_err(|problem| invalid("specification", problem.to_string()))
    }

    /// Makes relative paths absolute. They start at `base`.
    pub fn resolve_paths(&mut self, base: &Path) {
        let firmware = self.boot.firmware.iter_mut().flat_map(crate::Firmware::paths_mut);
        let boot = [
            &mut self.boot.kernel,
            &mut self.boot.initramfs,
            &mut self.serial_log,
        ]
        .into_iter()
        .flatten();
        let sockets = self.volumes.iter_mut().map(|v| &mut v.socket);
        // A socket that was not given stays empty.
        let sockets = sockets.filter(|socket| !socket.as_os_str().is_empty());
        for path in firmware.chain(boot).chain(sockets) {
            *path = base.join(&*path);
        }
    }

    /// Checks every value.
    ///
    /// # Errors
    /// Returns the first value that is not valid, with its key.
    pub fn check(&self) -> Result<(), SpecError> {
        check_name("name", &self.name)?;
        if !(1..=VCPUS_MAX).contains(&self.vcpus) {
            return Err(invalid(
                "vcpus",
                format!("{} is out of range; give 1 to {VCPUS_MAX}", self.vcpus),
            ));
        }
        let bytes = self.memory.0;
        if !(MEMORY_BYTES_MIN..=MEMORY_BYTES_MAX).contains(&bytes) || !bytes.is_multiple_of(MEMORY_BYTES_MIN)
        {
            return Err(invalid(
                "memory",
                format!("{} is out of range; give whole MiB from 1M to 16T", self.memory),
            ));
        }
        for (field, names) in [
            ("cpu", self.cpu.as_slice()),
            ("apart", self.apart.as_slice()),
            ("nodes", &self.nodes),
        ] {
            for (number, name) in names.iter().enumerate() {
                check_name(field, name).map_err(|error| error.at_index(number))?;
            }
        }
        if let Some(path) = &self.serial_log {
            check_path("serial_log", path)?;
        }
        self.boot
            .check(!self.volumes.is_empty() || !self.cdroms.is_empty())?;
        self.machine.check()?;
        self.boot.check_order(&self.volumes)?;
        self.check_labels()?;
        if let Some(cloud_init) = &self.cloud_init {
            cloud_init.check()?;
        }
        check_count("volumes", self.volumes.len(), VOLUMES_MAX)?;
        check_count("cdroms", self.cdroms.len(), CDROMS_MAX)?;
        if self.sata_disks().count() + self.cdroms.len() > CDROMS_MAX {
            let problem = format!(
                "SATA disks and CD-ROMs share {CDROMS_MAX} ports; give some disks `bus = \"virtio\"`"
            );
            return Err(invalid("volumes.bus", problem));
        }
        let (mut names, mut sockets) = (BTreeSet::new(), BTreeSet::new());
        for (number, volume) in self.volumes.iter().enumerate() {
            let invalid = |field: &str, problem| Err(invalid(field, problem).at_index(number));
            volume.check().map_err(|error| error.at_index(number))?;
            if u32::from(volume.queues) > self.vcpus {
                // More queues are of no use, and Cloud Hypervisor refuses them, so the VM could not be swapped.
                return invalid(
                    "volumes.queues",
                    format!(
                        "{} are more than vcpus ({}); use at most one queue per virtual CPU",
                        volume.queues, self.vcpus
                    ),
                );
            }
            if !names.insert(&volume.name) {
                return invalid(
                    "volumes.name",
                    format!("two volumes are called {:?}; give each its own name", volume.name),
                );
            }
            if !sockets.insert(&volume.socket) {
                return invalid(
                    "volumes.socket",
                    format!(
                        "two volumes have the socket {}; a volume can be attached only once",
                        volume.socket.display()
                    ),
                );
            }
        }
        volume::check_serials(&self.volumes)?;
        let cdroms = self.cdroms.iter().map(|name| ("cdroms", name));
        let variables = self.boot.variables.iter().map(|name| ("boot.variables", name));
        let tpm = self.boot.tpm.iter().map(|name| ("boot.tpm", name));
        for (number, (field, name)) in cdroms.chain(variables).chain(tpm).enumerate() {
            check_name(field, name).map_err(|error| error.at_index(number))?;
            if !names.insert(name) {
                let problem = format!("the VM has volume {name} twice; a volume can be attached only once");
                return Err(invalid(field, problem).at_index(number));
            }
        }
        network::check(&self.networks, &self.publish)?;
        self.check_addresses()
    }

    fn check_labels(&self) -> Result<(), SpecError> {
        if self.notes.len() > NOTES_BYTES_MAX
            || self
                .notes
                .contains(|c: char| c.is_control() && !"\n\r\t".contains(c))
        {
            return Err(invalid(
                "notes",
                format!("must be text of at most {NOTES_BYTES_MAX} bytes, without control characters"),
            ));
        }
        check_count("tags", self.tags.len(), TAGS_MAX)?;
        match self.tags.iter().position(|tag| !is_tag(tag)) {
            Some(at) => {
                let problem = format!(
                    "{:?} is not a tag; use 1 to {TAG_CHARS_MAX} characters, without spaces and commas",
                    self.tags[at]
                );
                Err(invalid("tags", problem).at_index(at))
            }
            None => Ok(()),
        }
    }

    /// The disks to whose sockets the VMM connects.
    pub fn virtio_disks(&self) -> impl Iterator<Item = &VolumeSpec> {
        self.volumes.iter().filter(|volume| volume.bus == Bus::Virtio)
    }

    /// The disks that the caller of the start serves by NBD, in the order of their ports.
    pub fn sata_disks(&self) -> impl Iterator<Item = &VolumeSpec> {
        self.volumes.iter().filter(|volume| volume.bus == Bus::Sata)
    }

    /// The processor model, unless the guest sees the machine's own. Under KVM `max` means that, too.
    pub fn cpu_model(&self) -> Option<&str> {
        self.cpu
            .as_deref()
            .filter(|model| !matches!(*model, "host" | "max"))
    }

    /// The names of all volumes: the disks, the CD-ROMs, and those with the UEFI variables and the TPM.
    pub fn volume_names(&self) -> impl Iterator<Item = &String> {
        let disks = self.volumes.iter().map(|volume| &volume.name);
        disks
            .chain(&self.cdroms)
            .chain(&self.boot.variables)
            .chain(&self.boot.tpm)
    }

    /// The first key in use that works only in a cluster.
    pub fn cluster_key(&self) -> Option<&'static str> {
        let keys = [
            ("cdroms", !self.cdroms.is_empty()),
            ("boot.variables", self.boot.variables.is_some()),
            ("boot.tpm", self.boot.tpm.is_some()),
            ("volumes.bus", self.sata_disks().next().is_some()),
            (
                "volumes.serial",
                self.volumes.iter().any(|volume| volume.serial.is_some()),
            ),
            ("generation_id", self.generation_id),
            ("publish", !self.publish.is_empty()),
            (
                "networks.network",
                self.networks.iter().any(|nic| nic.network.is_some()),
            ),
        ];
        keys.into_iter().find_map(|(key, is_used)| is_used.then_some(key))
    }
}

/// Whether a text can be a tag.
pub fn is_tag(text: &str) -> bool {
    (1..=TAG_CHARS_MAX).contains(&text.chars().count())
        && !text.contains(|c: char| c.is_control() || c.is_whitespace() || c == ',')
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn check_count(field: &str, count: usize, most: usize) -> Result<(), SpecError> {
    match count <= most {
        true => Ok(()),
        false => Err(invalid(field, format!("{count} are too many; at most {most}"))),
    }
}

/// Checks a name. It is used as a directory name, as a device id and in a command line, so only characters that are ordinary in all
/// of these are allowed.
pub(crate) fn check_name(field: &str, name: &str) -> Result<(), SpecError> {
    let good = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
    let starts_well = name.bytes().next().is_some_and(|c| c.is_ascii_alphanumeric());
    if !starts_well || name.len() > NAME_BYTES_MAX || !name.bytes().all(good) {
        return Err(invalid(
            field,
            format!(
                "{name:?} is not a valid name; use 1 to {NAME_BYTES_MAX} of a-z A-Z 0-9 - _ . with a letter or digit first"
            ),
        ));
    }
    Ok(())
}

fn check_path(field: &str, path: &Path) -> Result<(), SpecError> {
    match path.to_str() {
        None => Err(invalid(
            field,
            format!("the path {} is not UTF-8; rename it", path.display()),
        )),
        Some(text) if text.contains(['\0', '\n']) => Err(invalid(
            field,
            "the path contains a line break or a zero byte; rename it",
        )),
        Some(_) if !path.is_absolute() => Err(invalid(
            field,
            format!("{} is relative; give an absolute path", path.display()),
        )),
        Some(_) => Ok(()),
    }
}

/// Checks the path of a Unix socket.
pub(crate) fn check_socket(field: &str, path: &Path) -> Result<(), SpecError> {
    check_path(field, path)?;
    if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
        return Err(invalid(
            field,
            format!(
                "{} is longer than {SOCKET_PATH_BYTES_MAX} bytes, the limit for a socket; use a shorter path",
                path.display()
            ),
        ));
    }
    Ok(())
}

/// A valid specification must be the same after it was written and read again.
pub(crate) fn fuzz(text: &str) {
    // Only checked for panics: this accepts only specifications without sockets.
    VmSpec::parse_unplaced(text).ok();
    if let Ok(spec) = VmSpec::parse(text) {
        let again = spec.to_toml().and_then(|text| VmSpec::parse(&text));
        assert!(
            again.is_ok_and(|again| again == spec),
            "a specification has changed when it was written and read again"
        );
    }
}

#[cfg(test)]
mod tests;
