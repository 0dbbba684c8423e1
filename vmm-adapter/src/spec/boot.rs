//! What a VM boots, and with which firmware.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{CMDLINE_BYTES_MAX, SpecError, VolumeSpec, check_path, invalid};
use crate::{Firmware, VmmKind};

/// What a VM boots: a kernel, or else its first volume by means of a firmware.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Boot {
    /// Kernel image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub kernel: Option<PathBuf>,
    /// Initial RAM file system for the kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub initramfs: Option<PathBuf>,
    /// Command line for the kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cmdline: Option<String>,
    /// Boot the first volume with the UEFI firmware that is installed on the machine. Otherwise the VMM's BIOS boots it, if the
    /// VMM has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uefi: bool,
    /// The volume of the cluster that keeps the UEFI variables. Without it they stay on the machine that set them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<String>,
    /// Boot only signed systems. The volume in `variables` must be new, or have been used with this before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secure: bool,
    /// The volume of the cluster that keeps the state of the VM's TPM 2.0. Without it the VM has no TPM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<String>,
    /// What the firmware tries first: `disk`, `disk:VOLUME`, `cdrom` or `network`. The other disks follow, and then the CD-ROMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub order: Vec<String>,
    /// Firmware images. Each VMM needs its own build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
}

impl Boot {
    /// Whether the kernel is the program's own small guest.
    pub(crate) fn is_built_in(&self) -> bool {
        self.kernel.as_deref() == Some(Path::new(crate::guest::BUILT_IN))
    }

    /// The image in `firmware` for a kind of VMM.
    pub(crate) fn firmware_for(&self, kind: Option<VmmKind>) -> Option<&PathBuf> {
        let mut images = self.firmware.iter().flat_map(Firmware::images);
        images.find_map(|(of, path)| (Some(of) == kind).then_some(path))
    }

    /// The position in `order` of a device of this kind and name.
    pub(crate) fn rank(&self, kind: &str, name: &str) -> Option<usize> {
        self.order
            .iter()
            .position(|entry| entry == kind || entry.split_once(':') == Some((kind, name)))
    }

    pub(super) fn check_order(&self, volumes: &[VolumeSpec]) -> Result<(), SpecError> {
        for (at, entry) in self.order.iter().enumerate() {
            let is_known = match entry.strip_prefix("disk:") {
                Some(name) => volumes.iter().any(|volume| volume.name == name),
                None => matches!(&**entry, "disk" | "cdrom" | "network"),
            };
            if !is_known || self.order[..at].contains(entry) {
                let problem = format!(
                    "{entry:?} is unknown or repeated; write disk, cdrom, network, or disk:VOLUME with a disk of the VM"
                );
                return Err(invalid("boot.order", problem).at_index(at));
            }
        }
        Ok(())
    }

    pub(super) fn check(&self, has_volume: bool) -> Result<(), SpecError> {
        if self.secure && self.variables.is_none() {
            return Err(invalid(
                "boot.secure",
                "needs `uefi = true`, and a new volume of 4M in `variables`; add them",
            ));
        }
        if self.variables.is_some() && !self.uefi {
            return Err(invalid("boot.variables", "needs `uefi = true`; add it"));
        }
        if self.uefi && (self.kernel.is_some() || self.firmware.is_some()) {
            return Err(invalid(
                "boot.uefi",
                "can not be combined with `kernel` or `firmware`; leave one of them out",
            ));
        }
        match (&self.kernel, &self.firmware) {
            (None, None) if !has_volume => {
                return Err(invalid("boot", "nothing to boot; give a volume, or `kernel`"));
            }
            (None, None) if self.initramfs.is_some() || self.cmdline.is_some() => {
                return Err(invalid("boot", "`initramfs` and `cmdline` need `kernel`; add it"));
            }
            (Some(_), Some(_)) => {
                return Err(invalid(
                    "boot",
                    "has both `kernel` and `firmware`; leave one of them out",
                ));
            }
            (None, Some(_)) if self.initramfs.is_some() || self.cmdline.is_some() => {
                return Err(invalid(
                    "boot",
                    "`initramfs` and `cmdline` need `kernel`; leave them out with `firmware`",
                ));
            }
            (None, Some(firmware)) if firmware.images().next().is_none() => {
                let kinds = VmmKind::ALL.map(|kind| format!("`{kind}`")).join(", ");
                return Err(invalid(
                    "boot.firmware",
                    format!("no image; give {kinds} or both"),
                ));
            }
            _ => {}
        }
        for (field, path) in [("boot.kernel", &self.kernel), ("boot.initramfs", &self.initramfs)] {
            path.iter().try_for_each(|path| check_path(field, path))?;
        }
        for (kind, path) in self.firmware.iter().flat_map(Firmware::images) {
            check_path(&format!("boot.firmware.{kind}"), path)?;
        }
        match &self.cmdline {
            Some(text) if text.len() > CMDLINE_BYTES_MAX || text.contains(['\0', '\n']) => Err(invalid(
                "boot.cmdline",
                format!("must be one line of at most {CMDLINE_BYTES_MAX} bytes"),
            )),
            _ => Ok(()),
        }
    }
}
