//! Messages between threads: commands to a reactor, requests and replies between reactors, and events of a reactor.
//!
//! Each reactor has one mailbox for [`Message`]s. An [`Event`] goes the other way, to the control threads.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::boot_time::BootTime;
use crate::config::{Base, Outcome, Proposal, VolumeConfig};
use crate::disk::Disk;
use crate::frontend::{Queue, Return};
use crate::ids::{BootId, DiskIndex, DiskUuid, Generation, NodeId, PowerId, Version, VolumeId, VolumeIndex};
use crate::memory::Arena;
use crate::mirror::{Correction, Damage, Divergence, Verification};
use crate::replica::{ChunkRef, Header, Reply, Request};
use crate::status::ShardStatus;
use crate::store::{Position, Store};
use crate::waits::{ReactorWaits, Waits};
use crate::wire::handshake::Peer;
use crate::wire::lane::Lane;

/// A message in a reactor's mailbox.
pub(crate) enum Message {
    /// A command from a control thread.
    Command(Box<Command>),
    /// A request of an owner on another reactor to a replica on this one.
    Request {
        tag: u64,
        disk: DiskIndex,
        boot: BootId,
        header: Header,
        request: Request,
    },
    /// The answer to a request of an owner on this reactor.
    Reply { tag: u64, reply: Reply },
}

/// A command from a control thread. Replies go to the enclosed senders; a stopped reactor drops them.
pub(crate) enum Command {
    /// See [`Plane::set_out_after`](crate::plane::Plane::set_out_after), milliseconds.
    OutAfter(u64),
    /// A disk has a volatile cache from now on.
    CacheAppeared(DiskIndex),
    AddDisk(DiskUp, DiskService, mpsc::Sender<io::Result<()>>),
    /// To every reactor: a disk of this node can be reached.
    DiskUp(DiskUp),
    /// To every reactor: a disk of this node cannot be reached any more.
    DiskDown(DiskIndex),
    /// Take the disk out of service as if it had failed.
    FailDisk(DiskIndex),
    /// Flush the disk, mark it clean and close it. `None`: it failed meanwhile.
    CloseDisk(DiskIndex, mpsc::Sender<Option<Position>>),
    /// Drop replicas that no longer belong to any volume.
    DropChunks(DiskIndex, Vec<ChunkRef>, Generation),
    /// Which replicas the control state counts as in sync.
    TellStanding(DiskIndex, Vec<(ChunkRef, u32)>),
    /// Dropped if the disk is no longer in this boot.
    Ledger(DiskUp, Box<LedgerRequest>),
    /// How many extents each replica takes.
    Extents(DiskIndex, mpsc::Sender<Vec<(ChunkRef, u32)>>),
    AddVolume(VolumeIndex, VolumeConfig, Vec<DiskUp>),
    Decided(VolumeIndex, Outcome),
    Reconfigured(VolumeIndex, VolumeConfig),
    Renewed(VolumeIndex, VolumeConfig),
    Bases(VolumeIndex, Vec<Base>),
    Cut(Vec<CutOrder>),
    /// Open the door of a cut. Answered, with the time, only if it had stayed closed.
    OpenDoor(VolumeIndex, VolumeId, Version, mpsc::Sender<Instant>),
    WithdrawCut(VolumeIndex, VolumeId, Version),
    /// Look at the store of a disk, if it is in service. That must take little time.
    Inspect(DiskIndex, Box<dyn FnOnce(&Store) + Send>),
    /// To every reactor: follow these passes, and report on the volumes that have one, or a divergence.
    Verify(Vec<Pass>, mpsc::Sender<Vec<Verified>>),
    Correct(VolumeIndex, VolumeId, Vec<Correction>),
    Disowned(VolumeIndex, VolumeConfig),
    Rehearse(VolumeIndex, Rehearsal),
    Hurry(VolumeIndex),
    /// To every reactor: until when the node has its lease.
    Lease(BootTime),
    /// Finish the operations in flight, flush, and remove the volume.
    RemoveVolume(VolumeIndex, Removal),
    StartQueue(QueueKey, VolumeIndex, Box<Queue>),
    StopQueue(QueueKey, Return),
    /// Create a link for requests to a node's disks.
    AddNode(NodeId, mpsc::Sender<io::Result<()>>),
    Dialed(OwnedFd, Peer, Lane),
    /// An accepted connection, with the result of [`Lane::asked`].
    Accepted(OwnedFd, Peer, Lane, u16),
    ForgetNode(NodeId),
    Disconnect(NodeId),
    Limit(VolumeIndex, crate::gate::Limit),
    Status(mpsc::Sender<ShardStatus>),
    StatusWithoutVolumes(mpsc::Sender<ShardStatus>),
    Waits(
        Vec<VolumeIndex>,
        mpsc::Sender<(ReactorWaits, Vec<(VolumeIndex, Waits)>)>,
    ),
    Stop,
}

/// A request of a control thread to a store.
pub(crate) struct LedgerRequest {
    pub(crate) header: Header,
    pub(crate) request: Request,
    /// The memory of its payload, which goes back with the reply.
    pub(crate) buffer: Arena,
    pub(crate) reply: mpsc::Sender<(Reply, Arena)>,
}

/// A cut for a snapshot. If the volume cannot be cut, or ends, the senders are dropped.
pub(crate) struct CutOrder {
    pub(crate) index: VolumeIndex,
    /// The index may have been given to another volume since the order was made.
    pub(crate) volume: VolumeId,
    pub(crate) door: bool,
    /// Gets the version and the time of the cut.
    pub(crate) made: mpsc::Sender<(Version, Instant)>,
    pub(crate) stable: mpsc::Sender<()>,
}

/// A pass that compares all bytes of a volume's replicas, see [`Mirror::verify`](crate::mirror::Mirror::verify).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pass {
    /// The volume.
    pub volume: VolumeId,
    /// The number of the pass, and the region at which it goes on. `None` only asks for a report.
    pub from: Option<(u32, u64)>,
}

/// What the owner of a volume has verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The volume's number on this node.
    pub index: VolumeIndex,
    /// The volume.
    pub volume: VolumeId,
    /// Where it stands.
    pub verification: Verification,
    /// The blocks that wait for a correction.
    pub divergences: Vec<Divergence>,
}

/// What a drill does to one volume. The default is nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rehearsal {
    /// The disks that the volume is isolated from.
    pub isolated: Vec<DiskUuid>,
    /// They stop answering, instead of failing.
    pub is_silent: bool,
    /// The isolations end after this time, unless they are renewed.
    pub lasts: Duration,
    /// See [`Mirror::hash_replicas`](crate::mirror::Mirror::hash_replicas).
    pub hash_pass: Option<u32>,
}

/// The back end that serves a disk's requests on its reactor.
pub enum DiskService {
    /// An opened store and the device under it.
    Store(Box<Store>, Box<dyn Disk>),
    /// A null disk: it completes every request at once and stores nothing.
    Null,
}

/// A disk of this node that can be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUp {
    /// Its number on this node.
    pub index: DiskIndex,
    /// Which disk it is.
    pub uuid: DiskUuid,
    /// Its present boot.
    pub boot: BootId,
    /// Its present power cycle.
    pub power: PowerId,
    /// I/O on it ends within the call that submits it, so that none can be left outstanding.
    pub inline: bool,
    /// This is a null disk, so write data need not be copied.
    pub null: bool,
    /// It is a hard disk.
    pub seeks: bool,
}

/// Identifies a guest's queue while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueKey {
    /// The device, unique in this process.
    pub device: u32,
    /// The queue's index in the device.
    pub index: u16,
}

/// The notifications for the two stages of a volume's removal.
pub(crate) struct Removal {
    /// Fires when all operations are answered and flushed.
    pub(crate) ended: Option<Notice>,
    /// Fires when no disk uses the volume's memory any more.
    pub(crate) gone: mpsc::Sender<()>,
}

/// Calls its function when it is dropped. So it is also called when the reactor ends, which drops its volumes.
pub(crate) struct Notice(Option<Box<dyn FnOnce() + Send>>);

impl Notice {
    pub(crate) fn new(tell: impl FnOnce() + Send + 'static) -> Self {
        Notice(Some(Box::new(tell)))
    }
}

impl Drop for Notice {
    fn drop(&mut self) {
        if let Some(tell) = self.0.take() {
            tell();
        }
    }
}

/// What a reactor reports to the control threads. At most one proposal of a volume and one failure of a disk are
/// outstanding, so the channel holds a bounded number of events.
#[derive(Debug)]
pub enum Event {
    /// A volume's owner proposes a change.
    Proposal(VolumeIndex, VolumeId, Proposal),
    /// Writes that a disk had completed may be lost, so it must not be trusted when it comes back. Its
    /// [`Event::DiskFailed`] follows.
    Distrusted(DiskIndex),
    /// A disk is out of service: its store is gone and the device is closed.
    DiskFailed {
        /// The disk.
        disk: DiskIndex,
        /// Why it failed.
        reason: String,
    },
    /// A volume is being served.
    Attached {
        /// The volume.
        volume: VolumeIndex,
        /// A power loss may have destroyed acknowledged, unflushed writes. A guest that was not restarted must not
        /// continue.
        power_lost: bool,
    },
    /// A disk has not answered a volume for too long.
    Silent(DiskIndex),
    /// A quarter of a generation's versions are used. The owner needs the next generation, through
    /// [`Plane::renewed`](crate::plane::Plane::renewed). The event is repeated until then.
    NewGeneration(VolumeIndex),
    /// A reactor needs a connection to a node ([`Plane::dialed`](crate::plane::Plane::dialed) takes one), because its link
    /// is new or was just disconnected. Sent once per connection. The control thread retries failed attempts itself,
    /// and backs off if connections keep ending.
    Dial {
        /// To which node.
        node: NodeId,
        /// For which link.
        lane: Lane,
        /// Why the last connection ended.
        reason: String,
    },
    /// A block of a volume has no valid copy.
    Damaged(VolumeIndex, Damage),
    /// Another owner has the volume: all its I/O fails now.
    Fenced(VolumeIndex),
    /// The last replicas of a chunk lost acknowledged writes: all I/O fails until the volume is attached anew.
    Failed(VolumeIndex),
}
