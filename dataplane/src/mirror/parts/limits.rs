//! The limits of a mirror: numbers, sizes and times.

use crate::ids::Version;

#[cfg(doc)]
use crate::mirror::Mirror;

/// Most pieces of one operation in flight: enough for 1 MiB at any block offset.
pub const WINDOW: u32 = 17;

/// Limits that the driver sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Most concurrent operations. Operation ids are below this value.
    pub ops: u32,
    /// Most pieces of unaligned writes that read their edges concurrently.
    pub edges: u16,
    /// Most concurrent resyncs, 1 to 64, unless an [`Allowance`](crate::mirror::Allowance) has more.
    pub sync: u16,
    /// An operation fails after this time without progress; zero: never. See [`Mirror::shorten_timeouts`].
    pub io_timeout_ms: u64,
    /// A disk is lost if it answers no request for this long. A disk that is known to be active gets ten times as long,
    /// see [`Mirror::at_work`].
    pub silent_ms: u64,
    /// How long an attach waits for missing replicas that are not indispensable.
    pub attach_wait_ms: u64,
    /// It waits at least this long for those whose disk can be reached. [`Mirror::hurry`] does not shorten that.
    pub seal_wait_ms: u64,
    /// How long acknowledged writes may stay unflushed.
    pub unstable_ms: u64,
    /// How many acknowledged bytes may stay unflushed.
    pub unstable_bytes: u64,
    /// Each region is verified once in this time, see `scrub`; zero: never.
    pub scrub_ms: u64,
    /// Rebuilds, merges and coding have this long, and the driver calls [`Mirror::catch_up`].
    pub deadline_ms: u64,
    /// Each owner compares the regions that are not in doubt once, spread over this time; zero: at once.
    pub compare_ms: u64,
    /// Number of chunks that each tick starts to prepare in the background; at least 1.
    pub prepare: u32,
    /// After this many versions the owner requests the next generation; after twice as many, writes wait for it.
    pub versions: u64,
    /// The time between the flush of a stripe and the shedding of its records. It outlasts the recording of a disk's position.
    pub ripen_ms: u64,
    /// The same between a discard and the removal of its record above epoch zero.
    pub keep_zeros_ms: u64,
    /// Blocks that cannot be decoded wait so long for a column that is away and being replaced.
    pub away_ms: u64,
    /// The same for blocks that cannot be copied to a new replica, while the old copy is away.
    pub old_copy_ms: u64,
    /// A region is cold after this time at the latest, whatever its volume asks for.
    pub cold_ms: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            ops: 256,
            edges: 128,
            sync: 4,
            io_timeout_ms: 120_000,
            silent_ms: 3_000,
            attach_wait_ms: 2_000,
            seal_wait_ms: 2_000,
            unstable_ms: 1_000,
            unstable_bytes: 64 << 20,
            scrub_ms: 0,
            deadline_ms: 24 * 3_600_000,
            compare_ms: 0,
            prepare: 1_024,
            ripen_ms: 5_000,
            keep_zeros_ms: 5_000,
            away_ms: 600_000,
            old_copy_ms: 0,
            cold_ms: u64::MAX,
            versions: 1 << (Version::COUNTER_BITS - 2),
        }
    }
}

/// From this fill on, in percent, a disk is short of space.
pub const SHORT_OF_SPACE: u64 = 75;
/// From this fill on, writes of coded volumes wait for the coding, and no band is lifted.
pub(crate) const FULL: u64 = 85;
/// From this fill on, hot regions are coded too.
pub(crate) const CROWDED: u64 = 95;
/// From this fill on, writes leave the free slots to the coding.
pub(crate) const RESERVED: u64 = 96;
/// From this fill on, the coding waits for its stripes to ripen.
pub(crate) const EXHAUSTED: u64 = 98;
