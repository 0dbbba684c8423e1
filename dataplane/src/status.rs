//! The status of a reactor and of what it owns, for monitoring.

use crate::disk::DiskInfo;
use crate::ids::{DiskIndex, NodeId, VolumeIndex};
use crate::mirror::MirrorStatus;
use crate::store::StoreStats;
use crate::wire::LinkCounts;
use crate::wire::lane::Lane;

/// The status of one reactor.
#[derive(Debug, Default)]
pub struct ShardStatus {
    /// The reactor.
    pub reactor: ReactorStats,
    /// Its disks.
    pub disks: Vec<(DiskIndex, StoreStats, DeviceWork)>,
    /// Information about the devices of these disks.
    pub devices: Vec<(DiskIndex, DiskInfo)>,
    /// Its volumes.
    pub volumes: Vec<(VolumeIndex, MirrorStatus)>,
    /// Its ends of links.
    pub links: Vec<LinkStatus>,
    /// Whether guests hold its background work down.
    pub is_yielding: bool,
}

/// Counters of one reactor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReactorStats {
    /// The core it is pinned to.
    pub core: usize,
    /// Turns of the loop.
    pub turns: u64,
    /// Of these, turns that found work.
    pub busy_turns: u64,
    /// Their time, microseconds.
    pub busy_us: u64,
    /// Times it slept.
    pub sleeps: u64,
    /// Calls of `io_uring_enter`.
    pub enters: u64,
    /// Ticks delivered to volumes. Only active volumes and those with a due timer get them.
    pub ticks: u64,
    /// Requests taken from guests.
    pub requests: u64,
    /// Reads that went straight to a disk.
    pub direct_reads: u64,
    /// Requests to its disks that came through its mailbox.
    pub mailed: u64,
    /// Requests answered with an error.
    pub errors: u64,
    /// Bytes copied from guest memory into private memory (once per write).
    pub copied_in: u64,
    /// Bytes copied from private memory into guest memory (reads from disks that answer late, and unaligned ones).
    pub copied_out: u64,
    /// Times a request had to wait for an operation slot or a buffer.
    pub waits: u64,
    /// Guest queues polled now.
    pub queues_polled: u64,
    /// Guest queues that wait for a kick.
    pub queues_idle: u64,
    /// Large buffers (64 KiB) lent to requests in flight. Excludes buffers that a hung disk still holds for finished
    /// requests.
    pub buffers_lent: u64,
}

/// The I/O count and busy time of a device, since the disk was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceWork {
    /// I/Os completed.
    pub ios: u64,
    /// The operations of the device that they took. Joined I/Os share one.
    pub operations: u64,
    /// Microseconds with at least one I/O in flight. Divided by `ios`, this bounds the service time per I/O regardless
    /// of queue depth, so a busy disk does not appear slow.
    pub busy_us: u64,
}

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    /// The node at the other end.
    pub node: NodeId,
    /// Its reactor is on this node if `asks` is set, otherwise on the peer.
    pub lane: Lane,
    /// This end is the client, which sends the requests.
    pub asks: bool,
    /// There is a connection.
    pub connected: bool,
    /// Outstanding requests.
    pub pending: usize,
    /// The sum of their times, microseconds: at a client until their answers came, and at a server until their disks answered. The
    /// difference between both ends is the time on the link.
    pub pending_us: u64,
    /// Counters.
    pub counts: LinkCounts,
}
