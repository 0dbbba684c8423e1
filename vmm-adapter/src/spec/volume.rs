//! The disks of a VM.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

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
        }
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
