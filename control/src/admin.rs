//! The protocol of the control socket of a node by itself. Each line is a request, a JSON object, and is
//! answered by one line: `{"ok": ...}` or `{"error": "..."}`. A line longer than [`LINE_MAX`] ends the connection.
//!
//! The socket has mode 0600, so only the user who runs the node can open it.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::counters::Counters;

/// Longest line that either side accepts, in bytes.
pub const LINE_MAX: u64 = 64 << 20;
/// Size of the read buffer, in bytes. A socket's own buffer is about as large, so one read gets all of it.
const BUFFER: usize = 256 << 10;

/// A volume to be created or served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// Its name: letters, digits, `-`, `_` and `.`.
    pub name: String,
    /// Its size in bytes. Absent if the volume already exists.
    #[serde(default)]
    pub size: Option<u64>,
    /// Number of copies of each chunk, 1 to 3.
    #[serde(default)]
    pub mirror: Option<u32>,
    /// Number of chunks over which the stripe units are spread.
    #[serde(default)]
    pub stripe_width: Option<u32>,
    /// Stripe unit, bytes.
    #[serde(default)]
    pub stripe_unit: Option<u64>,
    /// The vhost-user socket at which it is served. If absent, it is not served.
    #[serde(default)]
    pub socket: Option<PathBuf>,
    /// Number of virtqueues that are offered to the guest.
    #[serde(default)]
    pub queues: Option<u16>,
    /// Whether writes are refused.
    #[serde(default)]
    pub read_only: bool,
}

/// A fault that is injected into a disk, for drills and tests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Fault {
    /// No fault.
    None,
    /// Reads fail.
    ReadErrors,
    /// Writes fail.
    WriteErrors,
    /// Flushes fail.
    FlushErrors,
    /// Writes fail because the disk is full.
    NoSpace,
    /// The next 50 reads return wrong data.
    Rot,
    /// Of each of the next 50 writes only the first 512 bytes are stored.
    TornWrites,
    /// The next 50 writes are not stored.
    LostWrites,
    /// Every I/O takes so many milliseconds longer.
    Delay(u64),
    /// No I/O completes.
    Stuck,
    /// Writes stay in a volatile cache until a flush. This lasts until the fault `none`.
    Cached,
    /// The volatile cache is lost, and every I/O fails until the disk is opened again.
    PowerLoss,
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Request {
    /// Get the status of the node: [`NodeStatus`].
    Status,
    /// Create a volume, and serve it if a socket is given.
    VolumeCreate(VolumeSpec),
    /// Serve an existing volume.
    VolumeServe(VolumeSpec),
    /// Enlarge a volume.
    VolumeResize {
        /// The volume.
        name: String,
        /// New size in bytes.
        size: u64,
    },
    /// Delete a volume and all of its data.
    VolumeDelete {
        /// The volume.
        name: String,
    },
    /// Change the number of copies of a volume. The answer is the names of the volumes that have changed.
    VolumeMirror {
        /// The volume.
        name: String,
        /// The new number.
        copies: crate::copies::Copies,
    },
    /// Do something about the verification of a volume. The answer is a [`VerifySummary`](crate::verify::VerifySummary).
    VolumeVerify {
        /// The volume.
        name: String,
        /// What to do. Without it, nothing is changed.
        #[serde(default)]
        action: Option<crate::verify::VerifyAction>,
    },
    /// Do something with snapshots or clones.
    Snapshots(crate::snapshots::SnapshotRequest),
    /// Do something with the repositories or schedules of backups.
    Backups {
        /// What to do.
        request: crate::backups::BackupRequest,
    },
    /// Add a disk. The answer is its [`DiskStatus`].
    DiskAdd {
        /// The disk, as for `--disk`.
        spec: String,
    },
    /// Take a disk out of service at once, as if it had failed. The answer is sent when the disk was closed and can be
    /// returned, or after a timeout if it hangs.
    DiskFail {
        /// Its name.
        disk: String,
        /// Take the disk out even if it has the only readable copy of some data.
        #[serde(default)]
        force: bool,
    },
    /// Put a failed disk back into service. It gets the data that it missed.
    DiskReturn {
        /// Its name.
        disk: String,
        /// Accept the old data of a disk that is an older copy of itself. The newer data is lost.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        older: bool,
    },
    /// Replace a failed disk with another one.
    DiskReplace {
        /// The failed disk's name.
        disk: String,
        /// The new disk, as for `--disk`.
        spec: String,
        /// The failed disk is gone for good: also give up data that has no other readable copy.
        #[serde(default)]
        lost: bool,
    },
    /// Inject a fault into a disk, or end all faults.
    DiskFault {
        /// Its name.
        disk: String,
        /// The fault.
        fault: Fault,
    },
}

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
    /// `online`, `opening`, `leaving` (its last I/O has not ended), `failed`, `older` (it is an older copy of itself)
    /// or `missing` (volumes need it, and it was not found).
    #[serde(default)]
    pub state: String,
    /// Why it is not in service.
    #[serde(default)]
    pub reason: Option<String>,
    /// The positions of an older copy and of the disk itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub older: Option<OlderStatus>,
    /// What the device reports about itself, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<crate::health::DiskHealth>,
    /// Its back end: `memory`, `null`, `file` or `block`.
    #[serde(default)]
    pub kind: String,
    /// Whether I/O bypasses the page cache (O_DIRECT).
    #[serde(default)]
    pub direct: bool,
    /// Whether completions are polled (IOPOLL) instead of signalled by interrupts.
    #[serde(default)]
    pub iopoll: bool,
    /// Space for data, bytes.
    pub capacity: u64,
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

/// The positions of an older copy and of the disk that it has replaced: the numbers of the newest checkpoint and
/// journal entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OlderStatus {
    /// The position of the older copy.
    pub found: (u64, u64),
    /// The last known position of the disk.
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
}

/// The status of a volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeStatus {
    /// Its snapshots, clones and base. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub past: Option<crate::snapshots::VolumePast>,
    /// Name.
    pub name: String,
    /// Its number, which `disk check` uses.
    #[serde(default)]
    pub number: u64,
    /// Bytes.
    pub size: u64,
    /// Number of copies.
    pub mirror: u32,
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
    /// Why the volume is not served although it should be. The node keeps trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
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
    /// Chunks that should have more copies, but have one that is in sync and can be reached. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chunks_with_one_copy: Option<u64>,
    /// The hashing of all replicas, during a drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashes: Option<Box<HashStatus>>,
    /// Further counters by name.
    #[serde(default)]
    #[schema(value_type = std::collections::BTreeMap<String, u64>)]
    pub counters: Counters,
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
    /// Its disks.
    pub disks: Vec<DiskStatus>,
    /// Its volumes.
    pub volumes: Vec<VolumeStatus>,
    /// Its reactors.
    pub reactors: Vec<ReactorStatus>,
    /// VMs of the cluster that run on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// The errors of VMs that recently could not be started, by VM.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub vm_errors: std::collections::BTreeMap<String, String>,
    /// Those of `vms` that are paused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paused: Vec<String>,
    /// Why the node can not provide a network, by network.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub network_lacks: std::collections::BTreeMap<String, String>,
    /// Why the kernel drops what a VM sends, by VM.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub cut_off: std::collections::BTreeMap<String, String>,
    /// The largest MTU for guests that the node can tunnel without fragments, at most 1400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// Problems of the node, and how to solve them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// Dead nodes: they do not answer, and their leases are over. Only the leader of a cluster reports them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<u64>)]
    pub gone: Vec<unibody_state::NodeId>,
}

/// Why a node is not a good place for a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lacks {
    /// What the VM needs and the node does not have. Each text says what to do.
    pub missing: Vec<String>,
    /// The last error, if the VM has recently failed to start on the node several times.
    pub failed: Option<String>,
}

/// The answer to a request. Nodes send an [`Answer`]; clients decode the type that they expect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response<T = Answer> {
    /// The request was carried out. This is its result, or null.
    Ok(T),
    /// The request was refused or has failed, for this reason.
    Error(String),
}

/// A result as a node sends it. A status can have thousands of volumes, so it is serialised without an intermediate
/// JSON value.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Answer {
    /// The answer to [`Request::Status`].
    Status(Box<NodeStatus>),
    /// Any other result.
    Value(serde_json::Value),
}

impl From<serde_json::Value> for Answer {
    fn from(value: serde_json::Value) -> Self {
        Answer::Value(value)
    }
}

impl From<NodeStatus> for Answer {
    fn from(status: NodeStatus) -> Self {
        Answer::Status(Box::new(status))
    }
}

/// Why a call to a node failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No node listens at the socket.
    #[error("no node answers at {path}: start one with `unibody serve`, or name its socket with --control")]
    NoNode {
        /// The socket.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The connection was lost.
    #[error(
        "the node at {path} did not answer: check its output, and run `unibody status` to see what was done"
    )]
    Lost {
        /// The socket.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The answer cannot be decoded.
    #[error(
        "the answer of the node at {path} cannot be read: do the node and this program have the same version?"
    )]
    Garbled {
        /// The socket.
        path: PathBuf,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// The request cannot be encoded as JSON.
    #[error("the request has a path that is not UTF-8: rename the file or directory")]
    NotUtf8(#[source] serde_json::Error),
    /// The node has refused the request.
    #[error("{0}")]
    Refused(String),
}

/// Sends one request to the node at `socket` and waits up to ten minutes for its result.
///
/// # Errors
/// If no node listens there, the connection is lost, or the node refuses the request.
pub fn call(socket: &Path, request: &Request) -> Result<serde_json::Value, CallError> {
    send(socket, request)
}

/// Gets the status of the node at `socket`.
///
/// # Errors
/// See [`call`].
pub fn status(socket: &Path) -> Result<NodeStatus, CallError> {
    send(socket, &Request::Status)
}

fn send<T: DeserializeOwned>(socket: &Path, request: &Request) -> Result<T, CallError> {
    let path = socket.to_path_buf();
    let mut line = serde_json::to_vec(request).map_err(CallError::NotUtf8)?;
    let stream = UnixStream::connect(socket).map_err(|source| CallError::NoNode {
        path: path.clone(),
        source,
    })?;
    let lost = |source| CallError::Lost {
        path: path.clone(),
        source,
    };
    stream
        .set_read_timeout(Some(Duration::from_secs(600)))
        .map_err(lost)?;
    line.push(b'\n');
    (&stream).write_all(&line).map_err(lost)?;
    let mut answer = Vec::new();
    BufReader::with_capacity(BUFFER, stream.take(LINE_MAX))
        .read_until(b'\n', &mut answer)
        .map_err(lost)?;
    if answer.is_empty() {
        return Err(lost(std::io::ErrorKind::UnexpectedEof.into()));
    }
    match serde_json::from_slice(&answer).map_err(|source| CallError::Garbled { path, source })? {
        Response::Ok(value) => Ok(value),
        Response::Error(message) => Err(CallError::Refused(message)),
    }
}
