//! The disks of a VM.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use unibody_dataplane::frontend::{SERIAL_BYTES, serial_of};

use super::{QUEUES_MAX, SpecError, check_name, check_socket, invalid};

fn is_unset(path: &Path) -> bool {
    path.as_os_str().is_empty()
}

fn one_queue() -> u16 {
    1
}

/// One disk of a VM: a vhost-user-blk socket that a data plane serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// The volume's name, unique in the VM.
    pub name: String,
    /// Absolute path of the vhost-user-blk socket. A cluster fills it in when it has placed the VM on a node.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[schema(ignore, value_type = String)]
    pub socket: PathBuf,
    /// Number of request queues: at most as many as the data plane offers, and as the VM has virtual CPUs.
    #[serde(default = "one_queue")]
    pub queues: u16,
    /// Whether the volume is read-only. The data plane has to enforce this, because a VMM cannot. So the VM does not start if the
    /// data plane serves the volume writable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(alias = "read_only", alias = "read-only")]
    pub readonly: bool,
    /// How the guest reaches the disk.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub bus: Bus,
    /// The serial number by which the guest finds the disk, if that is not made of the volume's name. A cluster writes it when
    /// the volume gets another name, and keeps it if a new definition leaves it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
}

/// The controller of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Bus {
    /// virtio-blk, straight to the data plane.
    #[default]
    Virtio,
    /// An emulated AHCI controller, for a guest without drivers for virtio.
    Sata,
}

impl VolumeSpec {
    /// A writable virtio disk with one queue, and without a socket.
    pub fn new(name: &str) -> Self {
        VolumeSpec {
            name: name.to_owned(),
            socket: PathBuf::new(),
            queues: 1,
            readonly: false,
            bus: Bus::Virtio,
            serial: None,
        }
    }

    fn usual_serial(&self) -> String {
        match self.bus {
            Bus::Virtio => serial_of(&self.name),
            // The names of a VM's disks differ at their ends.
            Bus::Sata => self.name[self.name.len().saturating_sub(SERIAL_BYTES)..].to_owned(),
        }
    }

    /// The serial number that the guest sees.
    pub fn serial(&self) -> String {
        self.serial.clone().unwrap_or_else(|| self.usual_serial())
    }

    /// Sets the serial number. The key stays unset for the usual one.
    pub fn set_serial(&mut self, serial: String) {
        self.serial = (serial != self.usual_serial()).then_some(serial);
    }

    /// Checks every value of one volume.
    ///
    /// # Errors
    /// Returns the first value that is not valid, with its key.
    pub fn check(&self) -> Result<(), SpecError> {
        check_name("volumes.name", &self.name)?;
        if self.socket.as_os_str().is_empty() {
            let problem = format!(
                "volume {} has no socket; give the one on which `unibody serve` serves it, or, if it is a volume of a \
                 cluster, name one of the cluster's nodes",
                self.name
            );
            return Err(invalid("volumes.socket", problem));
        }
        check_socket("volumes.socket", &self.socket)?;
        let is_plain = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
        if let Some(serial) = &self.serial
            && !((1..=SERIAL_BYTES).contains(&serial.len()) && serial.bytes().all(is_plain))
        {
            let problem = format!("{serial:?} is not valid; use 1 to {SERIAL_BYTES} of a-z A-Z 0-9 - _ .");
            return Err(invalid("volumes.serial", problem));
        }
        if self.readonly && self.bus == Bus::Sata {
            return Err(invalid(
                "volumes.bus",
                "a SATA disk cannot be read-only; use virtio, or a CD-ROM",
            ));
        }
        if !(1..=QUEUES_MAX).contains(&self.queues) {
            return Err(invalid(
                "volumes.queues",
                format!("{} is out of range; give 1 to {QUEUES_MAX}", self.queues),
            ));
        }
        Ok(())
    }
}

/// Refuses a serial number that two disks have. Stored definitions without the key stay valid.
pub(super) fn check_serials(volumes: &[VolumeSpec]) -> Result<(), SpecError> {
    for (number, volume) in volumes
        .iter()
        .enumerate()
        .filter(|(_, volume)| volume.serial.is_some())
    {
        let (name, serial) = (&volume.name, volume.serial());
        if let Some(other) = volumes
            .iter()
            .find(|other| other.name != *name && other.serial() == serial)
        {
            let problem = format!(
                "the guest knows volume {name} by the serial number {serial}, and could mistake volume {0} for it; rename {0}, or \
                 give one of them another `serial`",
                other.name
            );
            return Err(invalid("volumes.serial", problem).at_index(number));
        }
    }
    Ok(())
}
