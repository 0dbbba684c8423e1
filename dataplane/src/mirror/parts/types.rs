//! The interface between a mirror and its driver: ids, operations, effects and the status.

use super::index::ChunkNo;
use crate::config::Proposal;
use crate::ids::{BLOCK, DiskUuid, Version};
use crate::memory::Payload;
use crate::replica::{Header, Request, Span, View};

#[cfg(doc)]
use crate::mirror::{Limits, Mirror};

/// Identifies an operation. The submitter chooses it: a dense index below [`Limits::ops`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u32);

/// A disk of this volume: index into the mirror's table, see [`Mirror::disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeDisk(pub u16);

/// A finding of [`Mirror::sample_waits`](crate::mirror::Mirror::sample_waits).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// An operation waits for a disk.
    Disk(VolumeDisk),
    /// It waits for something else.
    Other(crate::waits::Cause),
    /// Background work has a request at a disk.
    Background {
        /// The disk.
        disk: VolumeDisk,
        /// Whether the volume is restoring or moving copies.
        is_rebuild: bool,
    },
}

/// Identifies a request to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u32);

/// The kind of a guest operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Read whole blocks into the payload.
    Read,
    /// Write; the payload is private memory that covers all blocks touched.
    Write,
    /// Make a range read as zeros.
    Zero {
        /// The operation is a discard hint, so partial blocks are ignored. If false, the range must be whole blocks;
        /// the driver writes zeros for the rest.
        unmap: bool,
    },
    /// Give back the space of whole blocks. They read as zeros afterwards, unless a snapshot or a base holds their data:
    /// then they may also keep their content.
    Discard,
    /// Make everything acknowledged so far durable.
    Flush,
}

/// Why an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpError {
    /// No replica has a valid copy of a block of the range.
    Io,
    /// No replica has room.
    NoSpace,
    /// No replica could be reached, or no change committed, for [`Limits::io_timeout_ms`].
    TimedOut,
    /// The read is stuck at one disk, and other replicas have the data. Submit it again, with a new buffer unless the
    /// old one was released. [`Mirror::has_waited`] tells when to give up.
    Late,
    /// This owner no longer serves the volume: it was detached or fenced, or the replicas lost acknowledged writes.
    Gone,
    /// Outside the volume, unaligned or too long.
    Invalid,
}

/// An action for the driver. Effects must be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a request to a disk, after all earlier ones to that disk; answer with [`Mirror::replied`].
    Send {
        /// The destination.
        disk: VolumeDisk,
        /// The id to pass back with the reply.
        id: RequestId,
        /// The header to send with the request.
        header: Header,
        /// The request.
        request: Request,
    },
    /// Fill with zeros: blocks of a read that hold no data.
    ZeroFill {
        /// The memory to fill.
        data: Payload,
        /// Bytes.
        len: u32,
    },
    /// Copy decoded blocks into the memory of a read.
    Copy {
        /// Memory of the mirror, in one piece.
        from: Payload,
        /// The memory to fill.
        to: Payload,
        /// Bytes.
        len: u32,
    },
    /// Fill the rest of an unaligned write's private buffer from its edge blocks, then call [`Mirror::merged`] with the
    /// same edges. Emitted once for both edges, or once for each.
    Merge {
        /// The write.
        op: OpId,
        /// Content of the block the write begins in (and ends in, if it is the same one).
        head: Option<Payload>,
        /// Content of the block the write ends in.
        tail: Option<Payload>,
    },
    /// Answer the operation. Emitted exactly once per operation.
    Done {
        /// The operation.
        op: OpId,
        /// How it ended.
        result: Result<(), OpError>,
        /// The operation's memory and id are free again. If false, [`Effect::Release`] follows.
        released: bool,
    },
    /// No request carries the memory of this operation any more.
    Release {
        /// The operation.
        op: OpId,
    },
    /// Submit a proposal to the control state, and pass the outcome to [`Mirror::decided`].
    Propose(Proposal),
    /// The volume is served. Operations on chunks without a trusted replica wait, and so do flushes.
    Attached {
        /// Some chunk has no replica left from the recorded power cycles, so acknowledged, unflushed writes
        /// may be gone. If the guest was running then, the driver fails the device.
        power_lost: bool,
    },
    /// A disk is unresponsive. Disconnect it, then call [`Mirror::disk_down`] once it can no longer access memory of
    /// the mirror.
    Abandon {
        /// The disk.
        disk: VolumeDisk,
    },
    /// The generation is running out of versions. Obtain the next one for this owner and call [`Mirror::renewed`].
    /// Repeated periodically until then.
    NewGeneration,
    /// All writes up to a version of [`Mirror::cut`] are durable on all in-sync replicas. It may become a snapshot.
    Cut(Version),
    /// A block has no valid copy. Reports may repeat, and of many only some are made.
    Damaged(Damage),
    /// Another owner has the volume. All operations have failed; no more I/O.
    Fenced,
    /// The last replicas of a chunk lost acknowledged writes. All I/O fails until the volume is attached again.
    Failed,
    /// The mirror has ended after [`Mirror::detach`]: everything is answered and flushed.
    Detached,
}

/// An extent with a block that no replica can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Its first byte in the volume.
    pub offset: u64,
    /// If only snapshots show the block: the oldest and the newest version that does.
    pub snapshots: Option<(Version, Version)>,
}

/// Most regions at a time for background work other than rebuilds.
pub const RESYNCS_USUAL: u16 = 16;

/// How much background work a mirror may do: rebuilds, sweeps, and the hashing of replicas. Regions that operations wait for, and
/// repairs, are not limited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// Most regions at a time.
    pub resyncs: u16,
    /// No further region begins once so many bytes were moved.
    pub bytes: u64,
}

/// Background work that waits for an [`Allowance`], the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Backlog {
    /// The rebuild of a chunk that has one replica in sync.
    OneCopy,
    /// Another rebuild.
    Rebuild,
    /// A sweep or coding that something waits for.
    UrgentSweep,
    /// The freeing of records that no view shows, and the coding of cold regions.
    Sweep,
    /// The hashing of replicas.
    Hashing,
    /// The comparison of all bytes.
    Verifying,
}

impl Backlog {
    /// Whether it restores or moves copies.
    pub fn is_rebuild(self) -> bool {
        self <= Backlog::Rebuild
    }
}

/// A kind of background work that has a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chore {
    /// Copying to new replicas and columns.
    Rebuild,
    /// Freeing what deleted snapshots and discards have left.
    Merge,
    /// Coding cold regions.
    Code,
    /// Verifying all regions.
    Scrub,
}

impl Chore {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Chore; 4] = [Chore::Rebuild, Chore::Merge, Chore::Code, Chore::Scrub];
}

/// The backlog of a chore at the last tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChoreStatus {
    /// The regions that may need work.
    pub regions: u64,
    /// The time until its deadline.
    pub ms_left: u64,
    /// It should be done by now, so its rate is not limited.
    pub is_hurried: bool,
    /// It has missed its deadline.
    pub is_behind: bool,
}

/// A block of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockPlace {
    /// The chunk.
    pub chunk: u32,
    /// The index of the block in its chunk.
    pub block: u32,
    /// The epoch of the record.
    pub epoch: Version,
}

/// A block that differs between replicas although their records are equal, and no crash explains that. Nothing on the disks
/// says which is right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The block.
    pub place: BlockPlace,
    /// What each replica has, in the order of their numbers.
    pub copies: Vec<(DiskUuid, Box<[u8; BLOCK]>)>,
}

/// An order to put one copy of a divergence on all replicas. It is dropped if the block has other bytes by then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Correction {
    /// The block and its copies.
    pub divergence: Divergence,
    /// The index of the copy to keep.
    pub kept: usize,
}

/// Where the verification of a volume stands, see [`Mirror::verify`]. Counters count since `new`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verification {
    /// The number of the last pass that was ordered, or zero.
    pub pass: u32,
    /// The lowest region of the volume that this pass has not compared. `None`: it is complete.
    pub next: Option<u64>,
    /// Corrections that are not finished.
    pub corrections_left: u64,
    /// Corrections after which all replicas had the chosen bytes.
    pub corrected: u64,
}

/// The result so far of a pass that hashes every block of every replica, see [`Mirror::hash_replicas`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashPass {
    /// The number that the driver gave the pass.
    pub number: u32,
    /// Regions that are not hashed yet, and groups whose stripes are not proved.
    pub regions_left: u64,
    /// Bytes hashed, of all replicas.
    pub bytes: u64,
    /// Regions whose replicas differed, or had a bad block.
    pub regions_differing: u64,
    /// The first of them that was found: chunk and region.
    pub first_differing: Option<(u32, u8)>,
    /// The hash of the content: the XOR of the BLAKE3 hashes of all extents with data, each keyed by its place.
    pub hash: [u8; 32],
    /// Stripes that were read and encoded again.
    pub stripes: u64,
    /// Those of them that were incomplete, or had another parity.
    pub stripes_differing: u64,
}

/// The status of a volume's coded layer. Counters count since `new`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CodingStatus {
    /// Columns that can be read, or are new.
    pub whole: u32,
    /// Columns whose disks are away, or that have no location.
    pub away: u32,
    /// Columns that have to be built.
    pub unbuilt: u32,
    /// Groups with stripes that have exactly k columns left.
    pub exposed: u32,
    /// Those that have fewer.
    pub unavailable: u32,
    /// Regions of columns still to build.
    pub rows_to_build: u32,
    /// Regions that are going to be visited, hot ones too.
    pub regions_waiting: u64,
    /// The owner has looked at all replicas and columns, so the figures above are complete.
    pub is_surveyed: bool,
    /// Some regions wait only for their turn.
    pub is_working: bool,
    /// A disk with replicas is so full that no band is lifted.
    pub is_full: bool,
    /// Whether the last stripe to write has found a disk too full.
    pub lacks_room: bool,
    /// The records on all disks: in replicas, in data columns and in parity columns.
    pub records: [u64; 3],
    /// An estimate of how many of the first lie above stripes.
    pub overwritten: u64,
    /// Stripes that were written or rewritten.
    pub stripes_written: u64,
    /// Records that have left the mirror.
    pub extents_shed: u64,
    /// Extents that were copied from stripes into the mirror.
    pub extents_lifted: u64,
    /// Blocks that reads have decoded.
    pub blocks_decoded: u64,
    /// Records of columns that were written with lost blocks. That is harmless if the mirror hides their stripe.
    pub stripes_undecodable: u64,
    /// Stripes whose checksums contradicted their parity in a scrub.
    pub stripes_wrong: u64,
}

/// The lifecycle phase of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Not attached yet.
    New,
    /// Replicas are being sealed; operations wait.
    Attaching,
    /// Serving.
    Serving,
    /// Ending: no new operations.
    Draining,
    /// Ended.
    Detached,
    /// Another owner took over.
    Fenced,
    /// Acknowledged writes are gone.
    Failed,
}

/// The status of a mirror for people and metrics. Counters count since `new`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MirrorStatus {
    /// The lifecycle phase.
    pub phase: Phase,
    /// Replicas in sync and reachable.
    pub in_sync: u32,
    /// Replicas in sync as committed, but lost.
    pub lost: u32,
    /// Stale replicas.
    pub stale: u32,
    /// Rebuilding replicas.
    pub rebuilding: u32,
    /// Chunks without a reachable in-sync replica, and those that wait for a decision on one.
    pub unavailable: u32,
    /// Chunks that are not ready, including unavailable ones. The rest are prepared on first access or in the
    /// background.
    pub unready: u32,
    /// Some chunk has fewer in-sync replicas than it should have.
    pub degraded: bool,
    /// Chunks that should have more replicas, but have only one that is in sync and reachable.
    pub exposed: u32,
    /// The coded layer. It also counts in `unavailable`, `degraded`, `exposed` and `regions_to_rebuild`.
    pub coding: CodingStatus,
    /// The backlog of each of [`Chore::ALL`].
    pub chores: [ChoreStatus; Chore::ALL.len()],
    /// The last pass that hashes the replicas.
    pub hashes: Option<HashPass>,
    /// Regions to be compared before their first I/O.
    pub regions_unsettled: u64,
    /// Regions of rebuilding replicas still to copy.
    pub regions_to_rebuild: u64,
    /// An estimate of the space that their data takes.
    pub bytes_to_rebuild: u64,
    /// Regions with a block that cannot be copied for now.
    pub regions_unreadable: u64,
    /// Bytes sent to replicas to make them equal.
    pub bytes_synced: u64,
    /// Bad blocks that reads found and retried on another replica.
    pub read_repairs: u64,
    /// Regions that were read and compared on all replicas, by the scrub or after a read found a bad block.
    pub regions_verified: u64,
    /// Blocks of in-sync replicas that were found bad or different, and written anew.
    pub blocks_repaired: u64,
    /// Generations that were taken under a running guest.
    pub renewals: u64,
    /// Blocks whose raw content was adopted and copied to all replicas after all of them lost power.
    pub blocks_adopted: u64,
    /// Blocks recorded lost.
    pub blocks_lost: u64,
    /// Address in the volume (chunk, block in chunk) of the last block adopted or lost.
    pub last_damaged: Option<(u32, u32)>,
    /// Discards of whole extents that may have left data which a later discard would free.
    pub discards_ignored: u64,
    /// Operations that failed because no valid copy existed.
    pub errors_io: u64,
    /// Operations that failed for lack of space.
    pub errors_no_space: u64,
    /// Operations that timed out.
    pub errors_timeout: u64,
    /// Replies that match no request, or have the wrong type for it.
    pub answers_odd: u64,
    /// All writes up to this version are flushed on all in-sync replicas.
    pub stable: Version,
    /// Operations in flight.
    pub ops: u32,
}

/// What to ask a store for a direct read.
#[derive(Clone, Copy, Debug)]
pub struct DirectRead<'a> {
    /// The disk of the replica.
    pub disk: VolumeDisk,
    /// The owner.
    pub header: Header,
    /// The blocks.
    pub span: Span,
    /// The records that the read sees.
    pub view: &'a View,
}

/// A direct read in flight.
#[derive(Clone, Copy, Debug)]
pub struct DirectFlight {
    /// The disk that it reads.
    pub disk: VolumeDisk,
    pub(crate) chunk: ChunkNo,
    pub(crate) at: u64,
}
