//! What a task can do. Only the work of admins names a path on a node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibody_state::{Role, Secret, TaskOrder};
use utoipa::ToSchema;

use crate::backups::BackupOrder;
use crate::layout::{Code, NewLayout};

/// A file that the client uploads after it has submitted the task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Upload {
    /// Its name, which says its format and compression.
    pub file: String,
    /// Its size, bytes.
    pub size: u64,
    /// Any text by which the client knows the file again, when it resumes.
    #[serde(default)]
    pub fingerprint: String,
}

/// Where the content of a disk or CD-ROM comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// The image of the cluster with this name, which is cloned.
    Image(String),
    /// An http or https URL.
    Url(String),
    /// A file of the client.
    Upload(Upload),
}

/// A new VM with its volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmCreation {
    /// Its name.
    pub name: String,
    /// Its definition, as TOML. It has one disk, with the VM's name.
    pub definition: String,
    /// The content of that disk. Without it the disk is empty.
    pub image: Option<Source>,
    /// The format of that: `raw`, `qcow2`, `vmdk`, `vhd`, `vdi`, `vhdx` or `ova`. Without it, what its name says.
    pub format: Option<String>,
    /// The content of each CD-ROM of the definition.
    #[serde(default)]
    pub isos: Vec<Source>,
    /// The size of the disk, bytes. Without it, that of the image.
    pub disk: Option<u64>,
    /// The number of copies of its volumes.
    pub mirror: Option<u32>,
    /// The code and the classes of its disk.
    #[serde(default)]
    pub layout: NewLayout,
    /// A password for the login of `cloud_init`. The node hashes it before it stores the task.
    pub password: Option<Secret>,
    /// Whether to start it.
    #[serde(default)]
    pub start: bool,
    /// Take its images and user data even if they seem to be cut off or broken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A new volume or image with the content of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Importing {
    /// Its name.
    pub name: String,
    /// A URL or an upload.
    pub from: Source,
    /// As for a VM.
    pub format: Option<String>,
    /// Whether it becomes an image. An image takes only `mirror` of the following.
    #[serde(default)]
    pub image: bool,
    /// The number of copies.
    pub mirror: Option<u32>,
    /// Its size, bytes. Without it, that of the disk in the file.
    pub size: Option<u64>,
    /// Its code and classes.
    #[serde(default)]
    pub layout: NewLayout,
    /// Its stripe width.
    pub stripe_width: Option<u32>,
    /// Its stripe unit, bytes.
    pub stripe_unit: Option<u64>,
    /// The node that will use it.
    pub near: Option<String>,
    /// Take the file even if it seems to be cut off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// How the VM of another hypervisor becomes one of this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportChoices {
    /// Its name. Without it, the one it had.
    pub name: Option<String>,
    /// The network of the cluster, or `none`, for each of its networks. None may be left out. The key `*` stands for all others.
    #[serde(default)]
    pub networks: BTreeMap<String, String>,
    /// Let the cluster choose its MACs. Only admins can keep them.
    #[serde(default)]
    pub new_macs: bool,
    /// The number of copies of its volumes.
    pub mirror: Option<u32>,
    /// The code and the classes of its disks.
    #[serde(default)]
    pub layout: NewLayout,
}

/// A VM to import from an OVA. It is not started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmImporting {
    /// A URL or an upload.
    pub from: Source,
    /// What to change.
    #[serde(default)]
    pub choices: ImportChoices,
    /// Take its disks even if they seem to be cut off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// What to do with each of several VMs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VmVerb {
    /// Start it.
    Start,
    /// Shut it down.
    Stop,
    /// Restart it.
    Reboot,
    /// Take a snapshot.
    Snapshot,
    /// Set its schedule of snapshots.
    Schedule,
    /// Back it up.
    Backup,
    /// Delete it.
    Delete,
}

/// One action on several VMs. A failure with one does not keep it from the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EachVm {
    /// The VMs.
    pub vms: Vec<String>,
    /// The action.
    pub verb: VmVerb,
    /// For `snapshot`: its name.
    pub snapshot: Option<String>,
    /// For `schedule`: the snapshots to keep.
    pub schedule: Option<unibody_state::Schedule>,
    /// For `backup`: the location of the repository. Without it, the only one.
    pub repository: Option<String>,
    /// For `delete`: delete their volumes and snapshots too.
    #[serde(default)]
    pub volumes: bool,
}

/// Clones of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmCloning {
    /// The VM.
    pub name: String,
    /// The names of the clones. `w{1..100}` stands for w1 to w100.
    pub clones: Vec<String>,
    /// The snapshot to clone. Without it, the present state.
    pub snapshot: Option<String>,
    /// Whether each gets a blank TPM or a copy. A VM with a TPM is not cloned without this choice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_tpm: Option<bool>,
    /// Their static addresses. The first clone gets these, and each further one the next. Without any they use DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Addressing>,
    /// Whether to start them.
    #[serde(default)]
    pub start: bool,
}

/// Static addresses for a VM. With `NETWORK=` in front, an entry is for the interface in that network. What is not given stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Addressing {
    /// Addresses as in `192.0.2.10/24`, by default for the first interface that is in no NAT network.
    pub ip: Vec<String>,
    /// Default gateways.
    pub gateway: Vec<String>,
    /// DNS servers and search domains.
    pub dns: Vec<String>,
}

/// A stopped VM to delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmDeletion {
    /// The VM.
    pub name: String,
    /// Delete its volumes too, except for images.
    #[serde(default)]
    pub volumes: bool,
    /// Delete their snapshots too.
    #[serde(default)]
    pub snapshots: bool,
}

/// A backup to make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackingUp {
    /// The location of a repository that the cluster knows. Without it, the only one.
    pub repository: Option<String>,
    /// The VM or volume.
    pub name: String,
    /// The name is that of a volume, even if there is a VM with this name.
    #[serde(default)]
    pub volume: bool,
    /// Read all data, not only what has changed.
    #[serde(default)]
    pub full: bool,
    /// Declare this copy the real one, as `unibody backup claim --force` does. Only an admin may.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub claim: bool,
}

/// Backups in a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupChoice {
    /// As for a backup to make.
    pub repository: Option<String>,
    /// `NAME` or `NAME@WHEN`. Without it, all.
    pub backup: Option<String>,
    /// The name is that of a volume, even if there is a VM with this name.
    #[serde(default)]
    pub volume: bool,
    /// For a verification: the part of the data to read, percent. Without it, all.
    pub sample: Option<u32>,
    /// For forgetting: also if only this backup shows that a VM has failed over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A backup to restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Restoring {
    /// As for a backup to make.
    pub repository: Option<String>,
    /// `NAME` or `NAME@WHEN`.
    pub backup: String,
    /// The name is that of a volume, even if there are backups of a VM with this name.
    #[serde(default)]
    pub volume: bool,
    /// The name of the new VM or volume. Without it, the one it had.
    pub name: Option<String>,
    /// Restore only this volume of a VM.
    pub only: Option<String>,
    /// The number of copies. Without it, as many as it had.
    pub mirror: Option<u32>,
    /// The code and the classes.
    #[serde(default)]
    pub layout: NewLayout,
    /// Restore what is intact of a damaged backup.
    #[serde(default)]
    pub salvage: bool,
    /// Write the backup over the volumes of the stopped VM, and create nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// With `replace`: also if the backup is of another branch, or may be of another VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A repository to open, or to make. The cluster then keeps its secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Connecting {
    /// Where it is, as restic writes that. A directory is one of the nodes.
    pub location: String,
    /// Its password. Without it, the one that the cluster has.
    pub password: Option<Secret>,
    /// For S3: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and the like.
    #[serde(default)]
    pub variables: BTreeMap<String, Secret>,
    /// For SFTP: a private key.
    pub ssh_key: Option<Secret>,
    /// For SFTP: the keys of the server.
    pub known_hosts: Option<String>,
}

/// A drill. The keys are the flags of `unibody drill`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Drilling {
    /// `disk`, `node`, `network`, `vmm` or `move`.
    pub kind: String,
    /// The disk or node that fails.
    pub victim: Option<String>,
    /// The volumes of users that take part.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// They may be left with one copy.
    #[serde(default)]
    pub accept_one_copy: bool,
    /// The size of the drill's volume, bytes.
    pub size: Option<u64>,
    /// The number of its copies.
    pub mirror: Option<u32>,
    /// Its code.
    pub code: Option<Code>,
    /// Seconds of load before the failure, and after it.
    pub seconds: Option<u64>,
    /// The victim returns after so many seconds.
    pub back: Option<u64>,
    /// The load rests during the rebuild.
    #[serde(default)]
    pub idle: bool,
    /// Whether times count for the verdict. Without it they do.
    pub judges_times: Option<bool>,
    /// For `vmm`: the VMM to swap to, or several to compare, separated by commas.
    pub via: Option<String>,
    /// For `move`: the only node that the VM visits.
    pub to: Option<String>,
    /// For `move`: the VMM.
    pub vmm: Option<String>,
    /// For `move`: the network in which a second guest calls the first.
    pub network: Option<String>,
}

/// The load on one node, while the other tasks of `tasks` load theirs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Benching {
    /// The node.
    pub node: String,
    /// The ids of the tasks of all nodes. The first of them measures the cluster.
    pub tasks: Vec<String>,
    /// The size of the scratch volume for each reactor, bytes.
    pub size: u64,
    /// Their number of copies.
    pub mirror: u32,
    /// How long each load is measured, milliseconds.
    pub runtime_ms: u64,
}

/// A blank device to format and to add. One that has any data is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskAdding {
    /// The node.
    pub node: String,
    /// The path of the device on that node.
    pub path: String,
    /// Create a file of this size there instead, bytes.
    pub size: Option<u64>,
    /// Encrypt the disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypt: bool,
}

/// What a task does. Its result is what the command prints with `--json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Work {
    /// `unibody vm create`.
    CreateVm(Box<VmCreation>),
    /// `unibody volume create --from` and `unibody image create`.
    Import(Importing),
    /// `unibody vm clone`.
    CloneVm(VmCloning),
    /// `unibody vm delete`.
    DeleteVm(VmDeletion),
    /// `unibody backup create`.
    Backup(BackingUp),
    /// A run of `unibody backup schedule`. Only nodes submit it.
    ScheduledBackup(BackupOrder),
    /// `unibody backup restore`.
    Restore(Restoring),
    /// `unibody backup verify`.
    VerifyBackups(BackupChoice),
    /// `unibody backup delete`, or without a backup `unibody backup prune`. For admins.
    ForgetBackup(BackupChoice),
    /// `unibody backup connect`. For admins.
    ConnectRepository(Connecting),
    /// `unibody drill`. Its result has `certificate`, `text`, `html` and the exit `status`. For admins.
    Drill(Drilling),
    /// The part of one node in `unibody bench --cluster`. For admins.
    Bench(Benching),
    /// `unibody disk add --format-first`. For admins.
    AddDisk(DiskAdding),
    /// `unibody standby`. For admins.
    Standby(crate::standby::StandbyWork),
    /// `unibody vm import`.
    ImportVm(VmImporting),
    /// The same command for several VMs.
    EachVm(EachVm),
}

impl Work {
    /// The order for a task that the cluster submits itself, and repeats if its node is lost.
    pub fn automatic(&self, kind: &str, subject: String, title: String, time: u64) -> TaskOrder {
        TaskOrder {
            // The second part lists the volumes that the task deletes.
            work: Secret(serde_json::json!([self, []]).to_string()),
            kind: kind.into(),
            subject,
            title,
            user: String::new(),
            role: Role::Admin,
            time,
            upload: 0,
            repeats: true,
        }
    }

    /// The work of an open task, and the numbers of the volumes that it deletes. `None` also if a later version has submitted it.
    pub fn of(task: &unibody_state::Task) -> Option<(Work, Vec<u32>)> {
        serde_json::from_str(&task.order.work.0).ok()
    }

    /// The least role that may ask for it.
    pub fn role(&self) -> Role {
        match self {
            Work::Backup(BackingUp { claim: true, .. }) => Role::Admin,
            Work::CreateVm(_)
            | Work::Import(_)
            | Work::ImportVm(_)
            | Work::EachVm(_)
            | Work::CloneVm(_)
            | Work::DeleteVm(_)
            | Work::Backup(_)
            | Work::Restore(_)
            | Work::VerifyBackups(_) => Role::Operator,
            Work::ScheduledBackup(_)
            | Work::ForgetBackup(_)
            | Work::ConnectRepository(_)
            | Work::Drill(_)
            | Work::Bench(_)
            | Work::Standby(_)
            | Work::AddDisk(_) => Role::Admin,
        }
    }

    /// Its sources: that of the disk, then those of the CD-ROMs.
    pub fn sources(&self) -> Vec<&Source> {
        match self {
            Work::CreateVm(new) => new.image.iter().chain(&new.isos).collect(),
            Work::Import(new) => vec![&new.from],
            Work::ImportVm(new) => vec![&new.from],
            _ => Vec::new(),
        }
    }

    /// Its files. The upload is their bytes in this order, without gaps.
    pub fn uploads(&self) -> Vec<&Upload> {
        self.sources()
            .into_iter()
            .filter_map(|source| match source {
                Source::Upload(file) => Some(file),
                _ => None,
            })
            .collect()
    }
}
