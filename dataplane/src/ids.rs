//! Sizes, limits, identifiers and versions of the data plane.
//!
//! Everything here is plain data. Numbers with different meanings have different types, so that a chunk cannot be
//! mistaken for an extent.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Unit of checksum and of atomicity, bytes.
pub const BLOCK: usize = 4096;
/// Unit of allocation on a disk, bytes.
pub const EXTENT: usize = 64 * 1024;
/// Blocks of an extent: one bit each in a `u16`.
pub const BLOCKS_PER_EXTENT: usize = EXTENT / BLOCK;
/// Unit of placement, bytes: a piece of a volume's striped address space, kept as several replicas.
pub const CHUNK: u64 = 64 * 1024 * 1024;
/// Extents of a chunk.
pub const EXTENTS_PER_CHUNK: usize = CHUNK as usize / EXTENT;
/// Unit of dirty marks, of reconciling and of rebuilding, bytes.
pub const REGION: usize = 1024 * 1024;
/// Extents of a region.
pub const EXTENTS_PER_REGION: usize = REGION / EXTENT;
/// Regions of a chunk: one bit each in a `u64`.
pub const REGIONS_PER_CHUNK: usize = CHUNK as usize / REGION;

/// Most disks of a node.
pub const DISKS_MAX: usize = 256;
/// Most volumes of a node.
pub const VOLUMES_MAX: usize = 16_384;

/// A virtual disk. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeId(pub u32);

/// One level of a volume's contents (the head, later snapshots). Unique in the cluster, never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LayerId(pub u32);

/// Numbers the terms of ownership of a volume. Each new owner gets a new generation from the control state, and one
/// owner can have several in a row. 24 bits are used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u32);

impl Generation {
    /// The highest generation: they are counted in 24 bits.
    pub const LAST: Generation = Generation((1 << 24) - 1);
}

/// Orders every write of a volume across its owners: `generation << 40 | counter`. Zero: never written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub u64);

impl Version {
    /// Bits of the counter. A new generation is taken before half of its range is used.
    pub const COUNTER_BITS: u32 = 40;
    /// Lower than the version of any write.
    pub const ZERO: Version = Version(0);

    /// The version of the `counter`-th write of a generation.
    pub fn new(generation: Generation, counter: u64) -> Self {
        assert!(counter < 1 << Self::COUNTER_BITS && generation.0 < 1 << 24);
        Version(u64::from(generation.0) << Self::COUNTER_BITS | counter)
    }

    /// The generation in which the version was issued.
    pub fn generation(self) -> Generation {
        Generation((self.0 >> Self::COUNTER_BITS) as u32)
    }

    /// The position of the write within its generation.
    pub fn counter(self) -> u64 {
        self.0 & ((1 << Self::COUNTER_BITS) - 1)
    }
}

/// Identifies a chunk of one layer of one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkKey {
    /// The volume.
    pub volume: VolumeId,
    /// The layer of that volume.
    pub layer: LayerId,
    /// Index of the chunk in the volume's striped address space.
    pub chunk: u32,
}

/// The permanent identity of a disk, chosen at random when it is formatted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskUuid(pub u128);

/// A disk of this node. Indexes are dense and are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskIndex(pub u16);

/// A volume of this node. Indexes are dense and are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeIndex(pub u16);

/// A node of the cluster. Drawn at random when its store is made, below 2^53, and never reused: a node that lost its
/// store is a new node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The id of a standalone node, which keeps its control state without a cluster.
    pub const LOCAL: NodeId = NodeId(0);
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:014x}", self.0)
    }
}

impl From<u64> for NodeId {
    fn from(node: u64) -> Self {
        NodeId(node)
    }
}

/// Identifies one opening of a disk; chosen at random each time. An unchanged id means that the process with the disk
/// still has all its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootId(pub u128);

/// One power cycle of a disk. While it stays the same, everything that the device completed is still there, flushed or
/// not, even if the process was killed and the boot id changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PowerId(pub u128);

macro_rules! hex_display {
    ($($t:ty),*) => {$(
        impl fmt::Display for $t {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }
    )*};
}
hex_display!(DiskUuid, BootId, PowerId);

/// A set of blocks of one extent: bit `i` is block `i`.
pub type BlockMask = u16;

/// The mask of `count` blocks from block `first`.
#[inline]
pub fn block_mask(first: u8, count: u8) -> BlockMask {
    debug_assert!(usize::from(first) + usize::from(count) <= BLOCKS_PER_EXTENT);
    (((1u32 << count) - 1) << first) as BlockMask
}

/// Calls `visit(first, count)` for each run of a mask.
#[inline]
pub fn mask_runs(mut mask: BlockMask, mut visit: impl FnMut(u8, u8)) {
    while mask != 0 {
        let first = mask.trailing_zeros();
        let count = (mask >> first).trailing_ones();
        visit(first as u8, count as u8);
        mask &= !block_mask(first as u8, count as u8);
    }
}
