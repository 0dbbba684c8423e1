//! The status of one node: its disks, volumes and reactors.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::backlog::BacklogStatus;
use crate::counters::Counters;

/// The status of a disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiskStatus {
    /// Its name: the path, or `mem0`, `null0`, ...
    #[serde(default)]
    pub name: String,
    /// Its identity, hexadecimal.
    pub uuid: String,
    /// Its failure domain.
    pub domain: String,
    /// Its class: `nvme`, `ssd`, `hdd`, or what the operator has called it.
    #[serde(default)]
    pub class: String,
    /// `online`, `opening`, `leaving` (its last I/O has not ended), `failed`, `older` (it is an older copy of itself)
    /// or `missing` (volumes need it, and it was not found).
    #[serde(default)]
    pub state: String,
    /// Why it is not in service.
    #[serde(default)]
    pub reason: Option<String>,
    /// For how many seconds it has been out of service. A return of less than a minute does not end that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub out_seconds: Option<u64>,
    /// The positions of an older copy and of the disk itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub older: Option<OlderStatus>,
    /// What the device reports about itself, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<DiskHealth>,
    /// What `smartctl` says about a device whose health it cannot read, as behind a RAID controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_error: Option<String>,
    /// Its back end: `memory`, `null`, `file` or `block`.
    #[serde(default)]
    pub kind: String,
    /// Whether I/O bypasses the page cache (O_DIRECT).
    #[serde(default)]
    pub direct: bool,
    /// Whether completions are polled (IOPOLL) instead of signalled by interrupts.
    #[serde(default)]
    pub iopoll: bool,
    /// Whether it is encrypted. False until its node has opened it.
    #[serde(default)]
    pub encrypted: bool,
    /// Space for data, bytes.
    pub capacity: u64,
    /// Bytes by which its device has grown since it was formatted. They are not used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_by: Option<u64>,
    /// Free space, bytes. Unknown for a disk that is not in service.
    #[serde(default)]
    pub free: Option<u64>,
    /// Whether damage was found on it that is not repaired yet.
    #[serde(default)]
    pub suspect: bool,
    /// Number of regions (1 MiB) that are marked dirty.
    #[serde(default)]
    pub dirty_regions: u64,
    /// Number of regions that have to be compared with other replicas.
    #[serde(default)]
    pub in_doubt_regions: u64,
    /// Further counters by name.
    #[serde(default)]
    #[schema(value_type = std::collections::BTreeMap<String, u64>)]
    pub counters: Counters,
}

/// A warning if plain disks are in service beside encrypted ones.
pub fn plain_among_encrypted<'a>(disks: impl IntoIterator<Item = &'a DiskStatus>) -> Option<String> {
    let (encrypted, mut plain): (Vec<_>, Vec<_>) = disks.into_iter().partition(|disk| disk.encrypted);
    plain.retain(|disk| disk.state == "online" && !matches!(&*disk.kind, "memory" | "null"));
    let (first, others) = plain.split_first().filter(|_| !encrypted.is_empty())?;
    let which = match others.len() {
        0 => format!("disk {} is", first.name),
        more => format!("disk {} and {more} more are", first.name),
    };
    Some(format!(
        "{which} not encrypted, unlike the others, and any volume can get a plain copy there: replace each plain disk by one that is formatted with --encrypt"
    ))
}

/// The positions of an older copy and of the disk that it has replaced: the numbers of the newest checkpoint and
/// journal entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OlderStatus {
    /// The position of the older copy.
    #[schema(value_type = Vec<u64>)]
    pub found: (u64, u64),
    /// The last known position of the disk.
    #[schema(value_type = Vec<u64>)]
    pub recorded: (u64, u64),
}

/// A pass in which the owner of a volume hashes every block of every replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HashStatus {
    /// The number of the pass.
    pub pass: u32,
    /// Regions of 1 MiB that are not hashed yet.
    pub regions_left: u64,
    /// Bytes hashed, of all replicas.
    pub bytes: u64,
    /// Regions whose replicas differed, or had a bad block. They are repaired afterwards.
    pub regions_differing: u64,
    /// The first of them that was found.
    pub first_differing: Option<String>,
    /// The BLAKE3 hashes of all extents, combined.
    pub hash: String,
    /// Stripes that were read and encoded again.
    pub stripes: u64,
    /// Those whose parity differed, or that had a bad block.
    pub stripes_differing: u64,
}

/// The features of a vhost-user connection. Each has the bit that its specification gives it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NegotiatedStatus {
    /// Those of virtio-blk.
    pub virtio: u64,
    /// Those of the vhost-user protocol.
    pub protocol: u64,
}

/// The status of a volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeStatus {
    /// Its snapshots, clones and base. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub past: Option<crate::snapshots::VolumePast>,
    /// Name.
    pub name: String,
    /// Its number, which `disk verify` uses.
    #[serde(default)]
    pub number: u64,
    /// Bytes.
    pub size: u64,
    /// Number of copies.
    pub mirror: u32,
    /// Its limit, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<crate::replicas::Rates>,
    /// Its code and classes. Absent if it has neither.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<Box<crate::layout::LayoutStatus>>,
    /// Its space and its columns, if it is coded and served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coded: Option<Box<crate::layout::CodedStatus>>,
    /// Stripe unit, bytes.
    pub stripe_unit: u64,
    /// Stripe width, chunks.
    pub stripe_width: u32,
    /// The vhost-user socket at which it is served.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub socket: Option<PathBuf>,
    /// `healthy`, `degraded`, `healing`, `moving` (all copies are in sync, and some move to another disk),
    /// `unavailable` (some data cannot be read now), `attaching`, `fenced` (it has another owner), `failed` or
    /// `offline`.
    #[serde(default)]
    pub state: String,
    /// The base because of which a clone is `degraded` or `healing`. Its counts of copies are only about its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub degraded_base: Option<String>,
    /// Why the volume is not served although it should be. The node keeps trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// What the volume waits for, and the choices, if a part of it cannot be read. It may be in any `state` but a served one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
    /// What it has lost. Its `state` is only about the copies of the rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// The requests of its guest that cannot be served now. They go on by themselves when they can. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<WaitingStatus>,
    /// An import or a restore is still writing it, or was killed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
    /// Why it is partly a backup and partly what it had: a restore over its VM has not finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<String>,
    /// Number of its replicas. While some are moved, it is larger than the number of chunks times the copies.
    pub replicas: u64,
    /// Number of replicas that are in sync.
    pub in_sync: u64,
    /// Number of replicas that are being rebuilt.
    pub rebuilding: u64,
    /// Number of replicas that missed writes.
    pub stale: u64,
    /// Number of regions (1 MiB) that have to be compared or copied.
    #[serde(default)]
    pub regions_to_heal: u64,
    /// Seconds until these regions are healed, at the pace of the last 30 s. Absent if nothing was healed in that time.
    #[serde(default)]
    pub heal_seconds: Option<u64>,
    /// Chunks that should have more copies, but have one that is in sync and can be reached, and coded ones with no
    /// column to spare. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chunks_with_one_copy: Option<u64>,
    /// Its background work. Absent if there is none, apart from a scrub that is on time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backlog: Vec<BacklogStatus>,
    /// The hashing of all replicas, during a drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashes: Option<Box<HashStatus>>,
    /// The features that its VMM or other client has negotiated, while one is connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub negotiated: Option<NegotiatedStatus>,
    /// Further counters by name.
    #[serde(default)]
    #[schema(value_type = std::collections::BTreeMap<String, u64>)]
    pub counters: Counters,
}

impl VolumeStatus {
    /// Whether it has an owner that reaches all of its data.
    pub fn is_served(&self) -> bool {
        matches!(&*self.state, "healthy" | "degraded" | "healing" | "moving")
    }

    /// Its backlogs, each with its name.
    pub fn backlogs(&self) -> impl Iterator<Item = (&str, &BacklogStatus)> {
        self.backlog.iter().map(|one| (self.name.as_str(), one))
    }

    /// Whether it is an image.
    pub fn is_image(&self) -> bool {
        self.past.as_ref().is_some_and(|past| past.image)
    }

    /// Whether an operator can list snapshots of it. An image has one that is not listed.
    pub fn has_snapshots(&self) -> bool {
        self.past
            .as_ref()
            .is_some_and(|past| past.snapshots > 0 && !past.image)
    }

    /// Whether every replica is in sync and nothing is left to compare.
    pub fn is_healed(&self) -> bool {
        self.state == "healthy" && self.regions_to_heal == 0 && self.in_sync == self.replicas
    }
}

/// The status of a reactor.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReactorStatus {
    /// The CPU core on which it runs.
    pub core: usize,
    /// Counters by name.
    #[schema(value_type = std::collections::BTreeMap<String, u64>)]
    pub counters: Counters,
}

/// The status of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    /// What its clock shows, seconds since 1970. Absent after a jump, until the clock is trusted again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<u64>,
    /// Its disks.
    pub disks: Vec<DiskStatus>,
    /// Its volumes.
    pub volumes: Vec<VolumeStatus>,
    /// Its reactors.
    pub reactors: Vec<ReactorStatus>,
    /// Its part in a rebuild, as of up to five seconds ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<crate::rebuild::NodeRebuild>,
    /// VMs of the cluster that run on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// The errors of VMs that recently could not be started, by VM.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub vm_errors: std::collections::BTreeMap<String, String>,
    /// The present or last move off the node, by the name of its VM.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub departures: std::collections::BTreeMap<String, crate::moves::MoveProgress>,
    /// Those of `vms` that are paused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paused: Vec<String>,
    /// What else there is to say about `vms`.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub guests: std::collections::BTreeMap<String, crate::vm_control::GuestReport>,
    /// A checksum of its UEFI firmware for Secure Boot, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<u32>,
    /// Why the node cannot provide a network, by network.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub network_lacks: std::collections::BTreeMap<String, String>,
    /// Why the kernel drops what a VM sends, by VM.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub cut_off: std::collections::BTreeMap<String, String>,
    /// The largest MTU for guests that the node can tunnel without fragments, at most 1400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The VMs whose processes lack a part of the confinement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unconfined_vms: Vec<String>,
    /// Whether the node can encrypt tunnels.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_wireguard: bool,
    /// For a node by itself: what is not protected, and how to protect it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<String>,
    /// For a node by itself: the end of the recovery key that opens the ledgers. Absent until one was exported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<String>,
    /// Why a volume is held back after the control state was restored, by volume.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub held_back: std::collections::BTreeMap<String, String>,
    /// Problems of the node, and how to solve them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// Dead nodes: they do not answer, and their leases are over. Only the leader of a cluster reports them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<u64>)]
    pub gone: Vec<unibody_state::NodeId>,
}

/// The numbers of a guest's requests that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WaitingStatus {
    /// No disk with a copy has room for these.
    pub for_room: u32,
    /// No copy can be reached for these.
    pub for_copies: u32,
}

impl DiskStatus {
    /// Whether the device reports that it is failing.
    pub fn is_failing(&self) -> bool {
        self.health.as_ref().is_some_and(|health| !health.passed)
    }
}

/// Why a node is not a good place for a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lacks {
    /// What the VM needs and the node does not have. Each text says what to do.
    pub missing: Vec<String>,
    /// The last error, if the VM has recently failed to start on the node several times.
    pub failed: Option<String>,
}

/// The bit of an NVMe device's critical warning that says only that it is too hot or too cold.
pub const NVME_TEMPERATURE: u64 = 2;
/// What the other bits say.
const NVME_FAILURES: [(u64, &str); 5] = [
    (1, "few spare blocks are left"),
    (4, "its reliability is degraded"),
    (8, "it has become read-only"),
    (16, "the backup of its cache has failed"),
    (32, "its persistent memory is unreliable"),
];

/// What a device reports about itself. Values that it does not have are null.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskHealth {
    /// False if the device expects to fail.
    pub passed: bool,
    /// NVMe: the bits of its critical warning, if any is set. That for temperature (2) alone leaves `passed` true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub critical_warning: Option<u64>,
    /// Temperature, degrees Celsius.
    pub celsius: Option<u64>,
    /// Used part of the rated write endurance, percent. It can exceed 100.
    pub wear_percent: Option<u64>,
    /// NVMe: media errors. ATA: reallocated and pending sectors. SCSI: grown defects.
    pub media_errors: Option<u64>,
    /// When this was read, seconds since 1970. It stays while the device sleeps or does not answer.
    pub checked: u64,
}

impl DiskHealth {
    /// What the operator should do, if anything.
    pub fn warning(&self) -> Option<String> {
        let bits = self.critical_warning.unwrap_or_default();
        let reasons = NVME_FAILURES.iter().filter(|(bit, _)| bits & bit != 0);
        let reasons: String = reasons.map(|(_, why)| format!(", and {why}")).collect();
        match self.passed {
            false => Some(format!(
                "the device reports that it is failing{reasons}: replace it"
            )),
            true if bits & NVME_TEMPERATURE != 0 => {
                Some("the device reports that it is too hot or too cold: check its cooling".into())
            }
            true if self.wear_percent >= Some(100) => {
                Some("the device has used up its rated endurance: plan to replace it".into())
            }
            true => None,
        }
    }
}

impl std::fmt::Display for DiskHealth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.passed { "ok" } else { "FAILING" })?;
        let errors = self.media_errors.filter(|errors| *errors > 0);
        for (value, unit) in [
            (self.celsius, "°C"),
            (self.wear_percent, "% worn"),
            (errors, "media errors"),
        ] {
            if let Some(value) = value {
                write!(f, ", {value} {unit}")?;
            }
        }
        Ok(())
    }
}
