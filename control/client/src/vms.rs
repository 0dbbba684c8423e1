//! The JSON and the calls for importing, renaming and restoring VMs, and for their CD-ROMs.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Client;
use crate::cluster::path;
use crate::layout::NewLayout;
use crate::replicas::Rates;
use crate::vm_limit::VmLimits;

/// What the import of a VM makes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportPlan {
    /// The name of the VM.
    pub vm: String,
    /// Its definition, as TOML.
    pub definition: String,
    /// The networks that it had.
    pub networks: Vec<String>,
    /// What it had, and does not get.
    pub dropped: Vec<String>,
    /// What to check or to do before its first start.
    pub warnings: Vec<String>,
    /// Its disks, in the order of its volumes.
    pub disks: Vec<ImportedDisk>,
    /// The limits on CPU and network that it keeps.
    pub limit: VmLimits,
    /// In a dry run: why the import would be refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<String>,
}

/// A disk of an imported VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportedDisk {
    /// What the description calls it, such as `scsi0`.
    pub key: String,
    /// The file with its data. An empty disk has none.
    pub file: Option<String>,
    /// The volume that it becomes.
    pub volume: String,
    /// The size of that in bytes, once it is known.
    pub size: Option<u64>,
    /// Whether it is the first disk that the firmware tries.
    pub boots: bool,
    /// The limits that it keeps.
    pub limit: Rates,
}

/// A VM that is to be imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportCheck {
    /// Its definition, as TOML.
    pub definition: String,
    /// The number of copies of its disks.
    pub copies: Option<u32>,
    /// Their code and classes.
    #[serde(default)]
    pub layout: NewLayout,
}

/// An image for the CD-ROM drive of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Insertion {
    /// The image. Any number of VMs can have it.
    pub image: String,
    /// Keep the present CD-ROMs. Otherwise the last one is ejected.
    #[serde(default)]
    pub add: bool,
}

/// An image in a CD-ROM drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Inserted {
    /// The VM's temporary clone of the image. It is deleted after it was ejected.
    pub volume: String,
    /// The VM runs without a free drive, and gets the image at its next start.
    pub pending: bool,
}

/// Another name for a VM or a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Renaming {
    /// The name.
    pub to: String,
}

/// The beginning or the end of a restore over a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreStep {
    /// A random number, the same for both.
    pub generation: u64,
    /// At the beginning: the snapshot of what the VM had.
    pub snapshot: Option<String>,
    /// At the beginning: the volumes that will be written.
    pub volumes: Vec<String>,
}

impl Client {
    /// Why the cluster would refuse the user this VM or the layout of its disks, if it would.
    pub fn import_refusal(&self, vm: &ImportCheck) -> Result<Option<String>> {
        self.post("/v1/imports/check", vm)
    }

    /// Puts an image into the CD-ROM drive of a VM.
    pub fn insert(&self, name: &str, new: &Insertion) -> Result<Inserted> {
        self.post(&path("vms", name, "/insert"), new)
    }

    /// Renames a stopped VM.
    pub fn rename_vm(&self, name: &str, to: String) -> Result<()> {
        self.post(&path("vms", name, "/rename"), &Renaming { to })
    }

    /// Begins or ends a restore over a VM.
    pub fn mark_restore(&self, name: &str, step: &RestoreStep) -> Result<()> {
        self.put(&path("vms", name, "/restoring"), step)
    }
}
