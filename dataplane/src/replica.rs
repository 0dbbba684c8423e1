//! The messages between an owner and a replica, and what a replica has to guarantee.
//!
//! The same messages go to a store on this reactor, through a mailbox to one on another, and (in a cluster) over the
//! wire. Every request touches at most one extent, or one region for a digest; the mirror splits larger ones.
//! Maps and summaries are about a chunk.
//!
//! Obligations of a replica:
//! * A request of a generation below the one it was sealed with is refused (`Status::StaleGeneration`), and so is one
//!   of a higher generation for which no `Seal` came first.
//! * `Seal` is answered once the generation is durable and every operation of a lower generation has ended. It is
//!   refused if a new generation comes with an earlier stamp than the disk has. Below the volume's
//!   [`MinSeal`](crate::store::MinSeal) it gets `Status::NoChunk`, and the owner repeats it with a later configuration.
//! * A write or zero is answered once the device has both data and record. `Flush` is answered once all requests
//!   answered before it are durable.
//! * Operations on one extent take effect in the order they came; operations on different extents in any order.
//! * A request for a chunk or incarnation that the disk does not hold gets `Status::NoChunk`, never zeros.
//! * A region's dirty mark is cleared only when everything in the region is durable and no version written there is
//!   above the `stable` of the latest header. A write that only this replica has is found by its dirty mark alone.
//! * A change reaches one record of its extent, see [`history`](crate::history). A replica never merges or removes a
//!   record of an epoch above zero by itself, so all in-sync replicas have the same records.
//! * After a failed flush, journal write or data write, the replica answers all further requests with
//!   `Status::DiskFailed`.

use std::fmt;

use crate::checksum::Crc;
use crate::history::Epochs;
use crate::ids::{
    BLOCKS_PER_EXTENT, BlockMask, BootId, ChunkKey, DiskUuid, EXTENTS_PER_REGION, Generation, PowerId,
    REGIONS_PER_CHUNK, Version, VolumeId,
};
use crate::memory::Payload;

/// Checksums of the blocks of one extent; entry `i` belongs to block `i` of the extent.
///
/// Equal checksums are not equal bytes: a block that ends with its own CRC-32C keeps its CRC-32C when it changes.
pub type Crcs = [u32; BLOCKS_PER_EXTENT];

/// A checksum and its kind.
pub type Sum = (Crc, u32);

/// The part that all requests have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The volume whose owner sends the request.
    pub volume: VolumeId,
    /// The owner's generation.
    pub generation: Generation,
    /// Every write up to this version is either acknowledged and flushed on all in-sync replicas, or known to be on
    /// none. The value does not advance while any region is unsettled.
    ///
    /// A read for a clone has the volume's configuration number here, see [`Request::Guard`]. `Seal` and `Stamp` have
    /// its [stamp](crate::stamp).
    pub stable: Version,
}

/// One replica of a chunk on one disk. The incarnation keeps a message for an earlier replica from affecting the
/// current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkRef {
    /// Which chunk.
    pub key: ChunkKey,
    /// Configuration number at which the replica was given to this disk.
    pub incarnation: u32,
}

impl fmt::Display for ChunkRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume {} chunk {}", self.key.volume.0, self.key.chunk)
    }
}

/// Blocks of one extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The replica.
    pub chunk: ChunkRef,
    /// Index of the extent in its chunk, below `EXTENTS_PER_CHUNK`.
    pub extent: u16,
    /// First block in the extent.
    pub first: u8,
    /// Blocks, at least one; `first + count <= 16`.
    pub count: u8,
}

impl Span {
    /// The blocks as a mask.
    #[inline]
    pub fn mask(&self) -> BlockMask {
        crate::ids::block_mask(self.first, self.count)
    }
}

/// The content of an extent's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExtentImage {
    /// Version of the last write to the extent; zero if the extent is absent.
    pub version: Version,
    /// Blocks that hold data.
    pub valid: BlockMask,
    /// Blocks that are known to be zero (trimmed or written with zeroes), as against absent: never written in this epoch.
    pub zero: BlockMask,
    /// Blocks of which no valid copy was left anywhere. Reading them fails until they are overwritten.
    pub lost: BlockMask,
    /// Checksums of the valid blocks; zero elsewhere.
    pub crcs: Crcs,
    /// The valid blocks whose checksum is CRC-32U.
    pub crc_u: BlockMask,
}

impl ExtentImage {
    /// The blocks that are not absent.
    #[inline]
    pub fn known(&self) -> BlockMask {
        self.valid | self.zero | self.lost
    }

    /// The checksum of a block, with its kind.
    pub fn sum(&self, block: usize) -> Sum {
        (Crc::at(self.crc_u, block), self.crcs[block])
    }

    /// Sets the checksum of a block. That of a block without data is the default.
    pub fn set_sum(&mut self, block: usize, (kind, crc): Sum) {
        self.crc_u = self.crc_u & !(1 << block) | kind.mask() & 1 << block;
        self.crcs[block] = crc;
    }
}

/// One extent in a region's digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExtentDigest {
    /// The record.
    pub image: ExtentImage,
    /// Valid blocks that were read and did not match their checksum (only a verifying digest reads them), or whose
    /// state is unknown because the disk is suspect.
    pub bad: BlockMask,
    /// Checksums of what the device really returned for the blocks in `bad`, of the kinds in `image`; zero if it
    /// returned nothing.
    pub found: Crcs,
    /// Blocks in `bad` that the device could not read at all, of which nothing is known, or that have rotted in a
    /// region that is in doubt without a crash.
    pub unreadable: BlockMask,
    /// Valid blocks that have had only one write in this record. If that write is torn, the block is absent.
    pub first: BlockMask,
}

/// Copies checksums. A single one, the usual case, takes no call of `memcpy`.
#[inline]
pub(crate) fn copy_crcs(to: &mut [u32], from: &[u32]) {
    match (to, from) {
        ([to], [from]) => *to = *from,
        (to, from) => to.copy_from_slice(from),
    }
}

impl ExtentDigest {
    /// Whether the replica knows that it had a record here, and has lost it. All its blocks are reported as lost.
    pub fn is_missing(&self) -> bool {
        self.image.version == Version::ZERO && self.image.lost != 0
    }
}

/// The other epochs of a replica, as a digest reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Others {
    /// The highest epoch below the digest's that has a record in the region. For epoch zero, the highest of all.
    pub next: Version,
    /// The regions of the chunk that have records above epoch zero.
    pub regions: u64,
    /// Those of them in which each extent has at most one record, with data. Only in a digest of region zero and
    /// [`HEAD`](crate::history::HEAD).
    pub flat: u64,
    /// Most blocks that a [`Request::Merge`] may bring. Zero if the replica takes no such request.
    pub merge_max: u8,
}

/// The records that a read takes its blocks from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// All records.
    All,
    /// The record of one epoch.
    Epoch(Version),
    /// The records of these epochs.
    Own(Epochs),
    /// The same, for the owner of a clone. The replica need not be sealed. It refuses the read with
    /// [`Status::NoChunk`] while the region is in doubt.
    Base(Epochs),
}

impl View {
    /// Whether the records of an epoch are read.
    pub fn shows(&self, epoch: Version) -> bool {
        match self {
            View::All => true,
            View::Epoch(only) => epoch == *only,
            View::Own(epochs) | View::Base(epochs) => epochs.shows(epoch),
        }
    }
}

/// Whether a [`Request::Zero`] takes a slot if the extent has no record that may be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cover {
    /// Only if the replica has older data that must not show.
    Data,
    /// Always: a base may have data.
    Base,
    /// Not for older data: the request is a discard, and leaves absent blocks absent.
    Nothing,
    /// Always, but none of the reserve: the zeros hide a stripe, which may stay.
    Stripe,
}

/// A request. The sender keeps the `Payload` memory until the reply arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Refuse all generations below the header's from now on. Answer: `Reply::Sealed`.
    Seal,
    /// Create an empty replica. Idempotent for the same incarnation; an older incarnation is dropped first.
    CreateChunk(ChunkRef),
    /// The same, but a new replica begins with all regions in doubt, so that no clone reads it before it is rebuilt.
    CreateInDoubt(ChunkRef),
    /// Delete a replica of this or an older incarnation and free its space. Idempotent.
    DropChunk(ChunkRef),
    /// Store blocks. `crcs[i]` is the checksum of block `i` of the extent; `data` begins with block `span.first`.
    Write {
        /// The blocks.
        span: Span,
        /// The write's version.
        version: Version,
        /// The newest record from this epoch up to the version is changed. If there is none, one of this epoch is made.
        epoch: Version,
        /// Checksums, indexed by block of the extent.
        crcs: Crcs,
        /// Their kind.
        crc: Crc,
        /// `span.count` blocks.
        data: Payload,
    },
    /// Make blocks read as zeros and give back space where a whole extent is empty.
    Zero {
        /// The blocks.
        span: Span,
        /// The operation's version.
        version: Version,
        /// As for a write.
        epoch: Version,
        /// When a record is made.
        cover: Cover,
    },
    /// Read blocks into `data`. Blocks that are holes or bad have no defined content there, and are named in the answer.
    Read {
        /// The blocks.
        span: Span,
        /// Return the device's data even if its checksum is wrong. `Reply::Read::crcs` has the actual checksums.
        raw: bool,
        /// The records to read.
        view: View,
        /// Room for `span.count` blocks.
        data: Payload,
    },
    /// Make everything answered so far durable.
    Flush,
    /// Confirm that the replica is still sealed with the header's generation. An owner whose lease may have expired
    /// completes a read only after all required replicas have confirmed.
    Confirm,
    /// Return the digest of a region. With `verify`, or if the region is in doubt since an earlier boot, every valid block is read and
    /// checked.
    Digest {
        /// The replica.
        chunk: ChunkRef,
        /// Index of the region in its chunk.
        region: u8,
        /// Read all data, in doubt or not (scrub).
        verify: bool,
        /// The epoch of the records.
        epoch: Version,
    },
    /// Make an extent exactly `image`, whatever version it has (resync, repair, adoption). Blocks in `write` come with
    /// the request; other blocks valid in `image` are already there with the same checksum.
    Install {
        /// The replica.
        chunk: ChunkRef,
        /// Index of the extent in its chunk.
        extent: u16,
        /// The epoch of the record.
        epoch: Version,
        /// The replica is in sync: blocks that were absent get their data durably before the record has them.
        ordered: bool,
        /// Blocks that were bad in the replica's digest.
        bad: BlockMask,
        /// The new record; version zero removes it.
        image: ExtentImage,
        /// Blocks whose data is sent.
        write: BlockMask,
        /// A buffer for a whole extent, with block `i` at byte `i * 4096`. Only blocks in `write` count. If the others are zeros,
        /// a store may write it all.
        data: Payload,
    },
    /// Atomically replace the records of `epoch` and `older` with `image`, in `epoch` and in the slot of `older`. If the two epochs
    /// are equal, remove that record. That of `epoch` may be absent. The region must not be in doubt or given up. Idempotent.
    Merge {
        /// The replica.
        chunk: ChunkRef,
        /// Index of the extent in its chunk.
        extent: u16,
        /// The epoch of the record that stays.
        epoch: Version,
        /// The epoch of the record that goes. Its data must be durable.
        older: Version,
        /// The merged record, with a new version.
        image: ExtentImage,
        /// The valid blocks of the newer record, or none for a removal. Each must [fit the journal](crate::store::entries::looks_like_header).
        write: BlockMask,
        /// As for an install.
        data: Payload,
    },
    /// Clear the region's in-doubt state, after it was made equal on all in-sync replicas and flushed. The blocks of
    /// its extents that are not valid are durably zeroed before this change becomes durable.
    Settle {
        /// The replica.
        chunk: ChunkRef,
        /// Index of the region in its chunk.
        region: u8,
    },
    /// Mark the region's blocks without data as lost, because no in-sync replica knows their former content. Each stays
    /// lost until it is written or zeroed. Idempotent.
    GiveUp {
        /// The replica.
        chunk: ChunkRef,
        /// Index of the region in its chunk.
        region: u8,
        /// Remove the mark instead, so that blocks without data read as zeros again.
        undo: bool,
    },
    /// Name the regions that have records. No data is read. Answer: `Reply::Map`.
    Map(ChunkRef),
    /// Hash the records of each region. No data is read. Answer: `Reply::Summary`.
    Summary {
        /// The replica.
        chunk: ChunkRef,
        /// The first region.
        first: u8,
    },
    /// Durably refuse the reads of clones that know a configuration below this one: they may not know the columns. A replica is
    /// guarded before it sheds, and a column once it is built.
    Guard {
        /// The replica or column.
        chunk: ChunkRef,
        /// The configuration number.
        config: u32,
    },
    /// Tell how full the disk is. Answer: `Reply::Room`.
    Room,
    /// The same for a volume without a code, whose records are not counted.
    Space,
    /// Durably store the header's stamp, unless the disk has a later one.
    Stamp,
}

impl Request {
    /// Whether the request comes from the owner of a clone, which has no generation in this volume.
    #[inline]
    pub fn is_for_base(&self) -> bool {
        matches!(
            self,
            Request::Read {
                view: View::Base(_),
                ..
            }
        )
    }
}

/// Why a request was not carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The sender is no longer the owner, or has not sealed the disk.
    StaleGeneration,
    /// The replica is not here: the owner's map is old, or the disk lost it. A seal gets this if the owner's map is too old.
    NoChunk,
    /// No room; nothing was changed.
    NoSpace,
    /// The disk has failed, and answers every request like this.
    DiskFailed,
    /// The request breaks the rules of this module (a bug or a hostile peer); nothing was changed.
    Invalid,
}

/// The answer of a disk to a seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    /// The disk that answers.
    pub disk: DiskUuid,
    /// Its present boot.
    pub boot: BootId,
    /// Its present power cycle.
    pub power: PowerId,
    /// The highest stable version of the volume that it has heard in this boot. Zero from a node that does not tell it.
    pub stable: Version,
    /// The replicas of the volume that it holds.
    pub chunks: Vec<Held>,
    /// The ages of those that have not changed since the disk was opened. No link carries them.
    pub ages: Vec<Age>,
}

/// How far a replica had come when its disk was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Age {
    /// The replica.
    pub chunk: ChunkRef,
    /// As in [`Held`].
    pub doubtful: u64,
    /// The highest version of its records.
    pub newest: Version,
    /// The highest version of a record with data in a region that is not doubtful, and that region. It was durable on all in-sync replicas.
    pub settled: (Version, u8),
}

/// A replica that a sealed disk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The replica.
    pub chunk: ChunkRef,
    /// Regions that are dirty or in doubt.
    pub doubtful: u64,
    /// Corruption of the journal or the records destroyed records in some of these regions, see [`Reply::Digest`].
    pub suspect: bool,
}

/// The records of a replica's regions, from the first one that was asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The region after the last one. A summary ends early if it would take long, but has at least one.
    pub end: u8,
    /// The regions that need a digest whatever their hash is: they are in doubt, given up, or have zeros that a sweep may free.
    pub unsure: u64,
    /// For each region, a BLAKE3 hash of its records in all epochs, with their versions. Zeros if it has none.
    pub hashes: [[u8; 32]; REGIONS_PER_CHUNK],
}

impl Default for Summary {
    fn default() -> Self {
        Summary {
            end: 0,
            unsure: 0,
            hashes: [[0; 32]; REGIONS_PER_CHUNK],
        }
    }
}

/// Whether an extent with these valid blocks is copied as a whole, with zeros in its holes. One large transfer costs a device less
/// than three small ones.
pub(crate) fn is_scattered(valid: BlockMask) -> bool {
    (valid & !(valid << 1)).count_ones() > 2
}

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Done (`CreateChunk`, `DropChunk`, `Write`, `Zero`, `Install`, `Merge`, `Settle`, `GiveUp`, `Guard`, `Stamp`, `Flush`, `Confirm`).
    Done,
    /// To a `Write` with CRC-32U: done, and a flush would add nothing, because the device has no volatile cache. To a `Zero`:
    /// it has changed nothing.
    Durable,
    /// To `Seal`.
    Sealed(Box<Sealed>),
    /// To `Read`. All masks are within the span asked for.
    Read {
        /// Blocks without data here: they read as zeros.
        holes: BlockMask,
        /// The subset of `holes` that no record knows. Reported only for [`View::Own`] and [`View::Base`].
        absent: BlockMask,
        /// Blocks without trustworthy data: checksum mismatch, media error, recorded lost, or unknown on a suspect
        /// disk.
        bad: BlockMask,
        /// The subset of `bad` that is recorded as lost. No other replica has these blocks either.
        lost: BlockMask,
        /// Checksums of the data that was read, indexed by block of the extent.
        crcs: Crcs,
        /// The blocks for which that is CRC-32U.
        crc_u: BlockMask,
        /// From a column: the version of its record. Otherwise zero.
        stripe: Version,
    },
    /// To `Digest`.
    Digest {
        /// The replica had the region in doubt.
        in_doubt: bool,
        /// The region is given up, see [`Request::GiveUp`].
        given_up: bool,
        /// Records of the region may be missing or older than its data, and the region was not settled since. Its holes
        /// may have held data, so the replica is not used as a source while an undamaged in-sync replica exists.
        suspect: bool,
        /// The other epochs.
        others: Others,
        /// The extents of the region in order.
        extents: Box<[ExtentDigest; EXTENTS_PER_REGION]>,
    },
    /// To `Map`.
    Map {
        /// The regions that have records, or may have lost some.
        records: u64,
        /// Those in doubt.
        in_doubt: u64,
        /// The number of records. Zero from a node that does not tell it.
        extents: u32,
    },
    /// To `Summary`.
    Summary(Box<Summary>),
    /// To `Room`.
    Room {
        /// The free slots.
        free: u32,
        /// All slots.
        slots: u32,
        /// The volume's records: in replicas, in data columns and in parity columns.
        records: [u32; 3],
    },
    /// The request was not carried out.
    Refused(Status),
}
