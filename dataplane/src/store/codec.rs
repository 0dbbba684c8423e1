//! Encoding of the on-disk structures: superblock, checkpoint header, table entries and records. Journal blocks are in
//! `entries.rs`.
//!
//! Fields are little-endian at fixed offsets, and all padding is written as zero. `docs/formats/disk.md` is normative.
//! Decoding treats all input as untrusted: invalid input returns an error and never panics. This module has no I/O and
//! no policy.

use crate::checksum::{crc32c, crc32c_append};
use crate::ids::{
    BLOCK, BLOCKS_PER_EXTENT, BlockMask, ChunkKey, EXTENTS_PER_CHUNK, LayerId, Version, VolumeId,
};
use crate::replica::{ChunkRef, Crcs, ExtentImage};
use crate::stamp::Stamp;

/// The format of a new disk, and the version in checkpoints, journal blocks and marks.
pub const FORMAT_VERSION: u32 = 1;
/// The format of a disk that may have records above epoch zero.
pub const FORMAT_EPOCHS: u32 = 2;
/// The format of a disk that may have CRC-32U, carried writes and a log.
pub const FORMAT_LOG: u32 = 3;
/// The format of a disk that has a guarded replica or column.
pub const FORMAT_STRIPES: u32 = 4;
/// The format of a disk that has stamps.
pub const FORMAT_STAMPS: u32 = 5;
/// The format of a disk whose journal may free a slot before it is zeroed.
pub const FORMAT_MERGES: u32 = 6;
/// Bytes of an extent record.
pub const RECORD: usize = 128;
/// Records of a page.
pub const RECORDS_PER_PAGE: usize = BLOCK / RECORD;
/// Bytes of a chunk table entry.
pub const CHUNK_ENTRY: usize = 64;
/// Bytes of a volume table entry.
pub const VOLUME_ENTRY: usize = 16;

/// Maximum number of windows that are announced at a time.
pub const WINDOWS: usize = 4;
/// No window.
pub const NO_WINDOW: u32 = u32::MAX;
/// Value of `zeroed` when the free slots of all windows are zero.
pub const ALL_ZEROED: u32 = u32::MAX;

pub(super) const SUPER_MAGIC: u64 = u64::from_le_bytes(*b"UniBodyD");
const HEADER_MAGIC: u64 = u64::from_le_bytes(*b"UniBodyC");

pub(super) fn get_u16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}
pub(super) fn get_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}
pub(super) fn get_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
pub(super) fn get_u128(bytes: &[u8], at: usize) -> u128 {
    u128::from_le_bytes(bytes[at..at + 16].try_into().expect("sixteen bytes"))
}
pub(super) fn get_hash(bytes: &[u8], at: usize) -> [u8; 32] {
    bytes[at..at + 32].try_into().expect("thirty-two bytes")
}
pub(super) fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// The checksum seed of a disk, derived from its UUID. Structures from another disk, or from before this disk was
/// reformatted, therefore fail their checksum.
#[derive(Clone, Debug)]
pub struct Seed {
    key: [u8; 32],
    uuid_crc: u32,
}

impl Seed {
    /// The seed of the disk `uuid`.
    pub fn new(uuid: u128) -> Self {
        let bytes = uuid.to_le_bytes();
        let mut key = [0; 32];
        key[..16].copy_from_slice(&bytes);
        key[16..].copy_from_slice(b"unibody disk v1\0");
        Seed {
            key,
            uuid_crc: crc32c(&bytes),
        }
    }

    /// Keyed hash of at most a block, in which the 32 bytes at `hole` count as zero.
    pub(super) fn hash(&self, bytes: &[u8], hole: usize) -> [u8; 32] {
        // A copy costs less than hashing in three parts.
        let copy = &mut [0; BLOCK][..bytes.len()];
        copy.copy_from_slice(bytes);
        copy[hole..hole + 32].fill(0);
        self.hash_whole(copy)
    }

    /// Like `hash`, for bytes whose hole is already zero.
    pub(super) fn hash_whole(&self, bytes: &[u8]) -> [u8; 32] {
        *blake3::keyed_hash(&self.key, bytes).as_bytes()
    }

    /// A hasher over the tables of a checkpoint.
    pub fn table_hasher(&self) -> blake3::Hasher {
        blake3::Hasher::new_keyed(&self.key)
    }

    /// The predecessor hash for the first block of a new journal chain.
    pub fn chain_start(&self, boot: u128, sequence: u64) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(b"chain");
        hasher.update(&boot.to_le_bytes());
        hasher.update(&sequence.to_le_bytes());
        *hasher.finalize().as_bytes()
    }

    /// The checksum of the disk's UUID, the slot's number and its record.
    #[inline]
    fn record_crc(&self, slot: u32, record: &[u8; RECORD]) -> u32 {
        let crc = crc32c_append(self.uuid_crc, &slot.to_le_bytes());
        crc32c_append(
            crc,
            record
                .first_chunk::<{ RECORD - 4 }>()
                .expect("shorter than a record"),
        )
    }
}

/// The superblock: the disk's identity and the layout of its areas. Offsets and sizes are in blocks of 4 KiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// The disk's format.
    pub format: u32,
    /// Identifies the disk until it is reformatted.
    pub uuid: u128,
    /// Blocks of the disk that the format uses; the copy of the superblock is the last of them.
    pub blocks: u64,
    /// Journal ring, blocks.
    pub journal_blocks: u64,
    /// Data extents, and as many records.
    pub slots: u64,
    /// Entries of the chunk table.
    pub chunk_capacity: u32,
    /// Entries of the volume table.
    pub volume_capacity: u32,
}

/// Why a superblock cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SuperError {
    /// All zero: a blank disk.
    Blank,
    /// Wrong magic number: the disk holds foreign data.
    Foreign,
    /// Written by Unibody in a newer format.
    Newer(u32),
    /// Written by Unibody, but the checksum or a field is wrong.
    Damaged,
}

impl Superblock {
    /// Encodes the superblock as a block.
    pub fn encode(&self) -> [u8; BLOCK] {
        let mut b = [0; BLOCK];
        put(&mut b, 0, &SUPER_MAGIC.to_le_bytes());
        put(&mut b, 8, &self.format.to_le_bytes());
        put(&mut b, 16, &self.uuid.to_le_bytes());
        put(&mut b, 32, &self.blocks.to_le_bytes());
        put(&mut b, 40, &self.journal_blocks.to_le_bytes());
        put(&mut b, 48, &self.slots.to_le_bytes());
        put(&mut b, 56, &self.chunk_capacity.to_le_bytes());
        put(&mut b, 60, &self.volume_capacity.to_le_bytes());
        let hash = blake3::hash(&b[..BLOCK - 32]);
        put(&mut b, BLOCK - 32, hash.as_bytes());
        b
    }

    /// Decodes a superblock.
    ///
    /// # Errors
    /// See [`SuperError`]. [`super::layout::Layout`] checks separately whether the areas fit the disk.
    pub fn decode(bytes: &[u8]) -> Result<Self, SuperError> {
        let magic = get_u64(bytes, 0);
        if magic != SUPER_MAGIC {
            let blank = bytes.iter().all(|&x| x == 0);
            return Err(if blank {
                SuperError::Blank
            } else {
                SuperError::Foreign
            });
        }
        let version = get_u32(bytes, 8);
        let intact = blake3::hash(&bytes[..BLOCK - 32]).as_bytes()[..] == bytes[BLOCK - 32..BLOCK];
        if intact && version > FORMAT_MERGES {
            return Err(SuperError::Newer(version));
        }
        if !intact || version < FORMAT_VERSION {
            return Err(SuperError::Damaged);
        }
        Ok(Superblock {
            format: version,
            uuid: get_u128(bytes, 16),
            blocks: get_u64(bytes, 32),
            journal_blocks: get_u64(bytes, 40),
            slots: get_u64(bytes, 48),
            chunk_capacity: get_u32(bytes, 56),
            volume_capacity: get_u32(bytes, 60),
        })
    }
}

/// Highest sequence of a checkpoint or journal block. No disk gets that far, so a structure with a higher one is
/// damaged.
pub(super) const SEQUENCE_MAX: u64 = 1 << 62;

/// Most runs of slots that a log takes.
pub const LOG_RUNS: usize = 256;

/// Where a disk's log is, and which of its blocks count (`log.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPlace {
    /// The blocks of a lap. No more count. The ring holds two laps, and is there twice.
    pub lap: u32,
    /// The sequence of the first block that counts.
    pub tail: u64,
    /// The sequence of the next block.
    pub head: u64,
    /// Its slots, each run as the first and their number. Unused runs are zero.
    pub runs: [(u32, u32); LOG_RUNS],
}

impl LogPlace {
    /// The number of its slots.
    pub fn slots(&self) -> u32 {
        self.lap / (BLOCKS_PER_EXTENT as u32 / 4)
    }

    /// The runs in use.
    pub fn used_runs(&self) -> impl Iterator<Item = std::ops::Range<u32>> {
        let used = self.runs.iter().take_while(|(_, count)| *count > 0);
        used.map(|&(first, count)| first..first.saturating_add(count))
    }
}

/// The header of a checkpoint area. It is written last: if it is intact, so are the tables, the record pages and the
/// tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointHeader {
    /// Counts checkpoints; of two intact headers the higher one is valid.
    pub sequence: u64,
    /// First journal block that must be replayed.
    pub tail: u64,
    /// The predecessor hash that the tail block must have.
    pub tail_hash: [u8; 32],
    /// The boot that writes this journal chain.
    pub boot: u128,
    /// Power cycle of that boot.
    pub power: u128,
    /// Entries (from the first) of the volume table that are written.
    pub volumes: u32,
    /// Entries (from the first) of the chunk table that are written.
    pub chunks: u32,
    /// The disk was closed cleanly: the journal is empty, and only chunks with unstable writes are dirty.
    pub clean: bool,
    /// Hash of the written table blocks.
    pub tables: [u8; 32],
    /// Windows that slots were taken from, see `window.rs`.
    pub windows: [u32; WINDOWS],
    /// Number of leading windows whose free slots are all zero. The others may hold old data, because records were
    /// lost or the format was lazy.
    pub zeroed: u32,
    /// No window from this one on has had a record. Older programs leave it out.
    pub reach: Option<u32>,
    /// The log. If there is one, it has the tables, and the area has none.
    pub log: Option<LogPlace>,
}

impl CheckpointHeader {
    /// Encodes the header for checkpoint area `area` (0 or 1).
    pub fn encode(&self, seed: &Seed, area: u32, bytes: &mut [u8]) {
        bytes[..BLOCK].fill(0);
        put(bytes, 0, &HEADER_MAGIC.to_le_bytes());
        put(bytes, 8, &FORMAT_VERSION.to_le_bytes());
        put(bytes, 12, &area.to_le_bytes());
        put(bytes, 16, &self.sequence.to_le_bytes());
        put(bytes, 24, &self.tail.to_le_bytes());
        put(bytes, 32, &self.tail_hash);
        put(bytes, 64, &self.boot.to_le_bytes());
        put(bytes, 80, &self.power.to_le_bytes());
        put(bytes, 96, &self.volumes.to_le_bytes());
        put(bytes, 100, &self.chunks.to_le_bytes());
        put(bytes, 104, &u32::from(self.clean).to_le_bytes());
        put(bytes, 112, &self.tables);
        for (n, window) in self.windows.iter().enumerate() {
            put(bytes, 144 + 4 * n, &window.to_le_bytes());
        }
        put(bytes, 160, &self.zeroed.to_le_bytes());
        put(bytes, 184, &self.reach.map_or(0, |reach| reach + 1).to_le_bytes());
        if let Some(log) = &self.log {
            put(bytes, 164, &log.lap.to_le_bytes());
            put(bytes, 168, &log.tail.to_le_bytes());
            put(bytes, 176, &log.head.to_le_bytes());
            for (n, (first, count)) in log.runs.iter().enumerate() {
                put(bytes, 192 + 8 * n, &first.to_le_bytes());
                put(bytes, 196 + 8 * n, &count.to_le_bytes());
            }
        }
        let hash = seed.hash(&bytes[..BLOCK], BLOCK - 32);
        put(bytes, BLOCK - 32, &hash);
    }

    /// Decodes the header of checkpoint area `area`. Returns `None` if it is invalid.
    pub fn decode(seed: &Seed, area: u32, bytes: &[u8]) -> Option<Self> {
        let good = get_u64(bytes, 0) == HEADER_MAGIC
            && get_u32(bytes, 8) == FORMAT_VERSION
            && get_u32(bytes, 12) == area
            && get_u64(bytes, 16) <= SEQUENCE_MAX
            && get_u64(bytes, 24) <= SEQUENCE_MAX
            && seed.hash(&bytes[..BLOCK], BLOCK - 32)[..] == bytes[BLOCK - 32..BLOCK];
        good.then(|| CheckpointHeader {
            sequence: get_u64(bytes, 16),
            tail: get_u64(bytes, 24),
            tail_hash: get_hash(bytes, 32),
            boot: get_u128(bytes, 64),
            power: get_u128(bytes, 80),
            volumes: get_u32(bytes, 96),
            chunks: get_u32(bytes, 100),
            clean: get_u32(bytes, 104) != 0,
            tables: get_hash(bytes, 112),
            windows: std::array::from_fn(|n| get_u32(bytes, 144 + 4 * n)),
            zeroed: get_u32(bytes, 160),
            reach: get_u32(bytes, 184).checked_sub(1),
            log: (get_u32(bytes, 164) != 0).then(|| LogPlace {
                lap: get_u32(bytes, 164),
                tail: get_u64(bytes, 168),
                head: get_u64(bytes, 176),
                runs: std::array::from_fn(|n| (get_u32(bytes, 192 + 8 * n), get_u32(bytes, 196 + 8 * n))),
            }),
        })
    }
}

/// The state of a chunk table entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChunkState {
    /// Unused.
    #[default]
    Free,
    /// A replica that is served.
    Live,
    /// Dropped: its extents are being freed.
    Dropping,
}

/// A chunk table entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkEntry {
    /// The entry's state.
    pub state: ChunkState,
    /// The replica.
    pub chunk: ChunkRef,
    /// Regions that may hold writes that are not durable.
    pub dirty: u64,
    /// Regions whose blocks must be verified before they are used.
    pub in_doubt: u64,
    /// Its records, of all epochs.
    pub extents: u32,
    /// Regions in doubt since damage was found: a missing block is unknown there, and not a hole.
    pub suspect: u64,
    /// Regions in which a missing block is lost: no replica has it.
    pub given_up: u64,
    /// The last configuration of its volume in which the control state counted the replica as in sync. Zero: it is not
    /// in sync, and may lack writes that others have.
    pub standing: Option<u32>,
    /// See [`Request::Guard`](crate::replica::Request::Guard). Zero if it has none.
    pub guard: u32,
}

impl Default for ChunkEntry {
    fn default() -> Self {
        ChunkEntry {
            state: ChunkState::Free,
            chunk: ChunkRef {
                key: ChunkKey {
                    volume: VolumeId(0),
                    layer: LayerId(0),
                    chunk: 0,
                },
                incarnation: 0,
            },
            dirty: 0,
            in_doubt: 0,
            extents: 0,
            suspect: 0,
            given_up: 0,
            standing: None,
            guard: 0,
        }
    }
}

impl ChunkEntry {
    /// Encodes the entry into 64 bytes.
    pub fn encode(&self, bytes: &mut [u8]) {
        bytes[..CHUNK_ENTRY].fill(0);
        let state = match self.state {
            ChunkState::Free => return,
            ChunkState::Live => 1u16,
            ChunkState::Dropping => 2,
        };
        put(bytes, 0, &state.to_le_bytes());
        put(bytes, 4, &self.chunk.key.volume.0.to_le_bytes());
        put(bytes, 8, &self.chunk.key.layer.0.to_le_bytes());
        put(bytes, 12, &self.chunk.key.chunk.to_le_bytes());
        put(bytes, 16, &self.chunk.incarnation.to_le_bytes());
        put(bytes, 20, &self.extents.to_le_bytes());
        put(bytes, 24, &self.dirty.to_le_bytes());
        put(bytes, 32, &self.in_doubt.to_le_bytes());
        put(bytes, 40, &self.suspect.to_le_bytes());
        put(bytes, 48, &self.given_up.to_le_bytes());
        let standing = self.standing.map_or(0, |config| config.saturating_add(1));
        put(bytes, 56, &standing.to_le_bytes());
        put(bytes, 60, &self.guard.to_le_bytes());
    }

    /// Decodes an entry from 64 bytes. Returns `None` if they are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let state = match get_u16(bytes, 0) {
            0 => return (bytes[..CHUNK_ENTRY] == [0; CHUNK_ENTRY]).then(ChunkEntry::default),
            1 => ChunkState::Live,
            2 => ChunkState::Dropping,
            _ => return None,
        };
        Some(ChunkEntry {
            state,
            chunk: ChunkRef {
                key: ChunkKey {
                    volume: VolumeId(get_u32(bytes, 4)),
                    layer: LayerId(get_u32(bytes, 8)),
                    chunk: get_u32(bytes, 12),
                },
                incarnation: get_u32(bytes, 16),
            },
            extents: get_u32(bytes, 20),
            dirty: get_u64(bytes, 24),
            in_doubt: get_u64(bytes, 32),
            suspect: get_u64(bytes, 40),
            given_up: get_u64(bytes, 48),
            standing: get_u32(bytes, 56).checked_sub(1),
            guard: get_u32(bytes, 60),
        })
    }
}

/// A volume table entry: the generation a volume is sealed with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeEntry {
    /// In use.
    pub used: bool,
    /// The volume.
    pub volume: VolumeId,
    /// Requests of lower generations are refused.
    pub sealed: u32,
    /// The latest stamp that an owner has sent.
    pub stamp: Stamp,
}

impl VolumeEntry {
    /// An unused entry.
    pub const FREE: VolumeEntry = VolumeEntry {
        used: false,
        volume: VolumeId(0),
        sealed: 0,
        stamp: Stamp { config: 0, digest: 0 },
    };

    /// Encodes the entry into 16 bytes.
    pub fn encode(&self, bytes: &mut [u8]) {
        bytes[..VOLUME_ENTRY].fill(0);
        if self.used {
            put(bytes, 0, &(self.stamp.digest | 1).to_le_bytes());
            put(bytes, 4, &self.volume.0.to_le_bytes());
            put(bytes, 8, &self.sealed.to_le_bytes());
            put(bytes, 12, &self.stamp.config.to_le_bytes());
        }
    }

    /// Decodes an entry from 16 bytes. Returns `None` if they are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let stamp = match (get_u32(bytes, 0), get_u32(bytes, 12)) {
            (0, _) => return Some(VolumeEntry::FREE),
            (1, 0) => Stamp::default(),
            (digest, config @ 1..) if digest & 1 == 1 => Stamp { config, digest },
            _ => return None,
        };
        Some(VolumeEntry {
            used: true,
            volume: VolumeId(get_u32(bytes, 4)),
            sealed: get_u32(bytes, 8),
            stamp,
        })
    }
}

/// The decoded record of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    /// The slot is free (all bytes zero).
    Free,
    /// The slot holds an extent.
    Extent(ExtentRecord),
    /// The slot's record was found damaged; the slot is never used again.
    Quarantined,
}

/// The record of an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtentRecord {
    /// The replica it belongs to.
    pub chunk: ChunkRef,
    /// Which extent of the chunk.
    pub extent: u16,
    /// Its contents.
    pub image: ExtentImage,
    /// The epoch that it belongs to.
    pub epoch: Version,
    /// The epoch of the extent's next newer record; zero if there is none. It reveals the loss of that record.
    pub above: Version,
    /// Valid blocks that have had only one write in this record, see `first_writes.rs`.
    pub first: BlockMask,
}

impl ExtentRecord {
    /// A record that knows no block.
    pub fn new(chunk: ChunkRef, extent: u16, epoch: Version) -> Self {
        ExtentRecord {
            chunk,
            extent,
            image: ExtentImage::default(),
            epoch,
            above: Version::ZERO,
            first: 0,
        }
    }
}

/// The record's checksum or a field is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordDamaged;

/// Whether the masks of a record are disjoint.
pub fn masks_agree(valid: BlockMask, zero: BlockMask, lost: BlockMask) -> bool {
    valid & zero == 0 && valid & lost == 0 && zero & lost == 0
}

impl Record {
    /// Encodes the record of `slot` into 128 bytes.
    #[inline(always)]
    pub fn encode(&self, seed: &Seed, slot: u32, bytes: &mut [u8]) {
        let bytes: &mut [u8; RECORD] = (&mut bytes[..RECORD])
            .try_into()
            .expect("the slice should have a record's length");
        *bytes = [0; RECORD];
        match self {
            Record::Free => return,
            Record::Quarantined => put(bytes, 0, &2u16.to_le_bytes()),
            Record::Extent(r) => {
                put(bytes, 0, &1u16.to_le_bytes());
                put(bytes, 2, &r.image.valid.to_le_bytes());
                put(bytes, 4, &r.image.zero.to_le_bytes());
                put(bytes, 6, &r.image.lost.to_le_bytes());
                put(bytes, 8, &r.image.version.0.to_le_bytes());
                put(bytes, 16, &r.chunk.key.volume.0.to_le_bytes());
                put(bytes, 20, &r.chunk.key.layer.0.to_le_bytes());
                put(bytes, 24, &r.chunk.key.chunk.to_le_bytes());
                put(bytes, 28, &r.chunk.incarnation.to_le_bytes());
                put(bytes, 32, &r.extent.to_le_bytes());
                put(bytes, 34, &r.first.to_le_bytes());
                put(bytes, 38, &r.image.crc_u.to_le_bytes());
                put(bytes, 40, &r.epoch.0.to_le_bytes());
                put(bytes, 48, &r.above.0.to_le_bytes());
                for (i, crc) in r.image.crcs.iter().enumerate() {
                    put(bytes, 60 + 4 * i, &crc.to_le_bytes());
                }
            }
        }
        let crc = seed.record_crc(slot, bytes);
        put(bytes, 124, &crc.to_le_bytes());
    }

    /// Decodes the record of `slot` from 128 bytes.
    ///
    /// # Errors
    /// The checksum or a field is wrong: the record is corrupt, or belongs to another location.
    #[inline]
    pub fn decode(seed: &Seed, slot: u32, bytes: &[u8]) -> Result<Self, RecordDamaged> {
        let bytes: &[u8; RECORD] = bytes[..RECORD]
            .try_into()
            .expect("the slice should have a record's length");
        // A comparison of arrays is vectorised, and a loop that ends early is not. Opening a disk checks every record.
        if *bytes == [0; RECORD] {
            return Ok(Record::Free);
        }
        if seed.record_crc(slot, bytes) != get_u32(bytes, 124) {
            return Err(RecordDamaged);
        }
        Self::decode_trusted(bytes).ok_or(RecordDamaged)
    }

    /// Decodes without verifying the checksum. Use this for pages that were verified when they were loaded.
    #[inline(always)]
    pub fn decode_trusted(bytes: &[u8; RECORD]) -> Option<Self> {
        match get_u16(bytes, 0) {
            0 => return Some(Record::Free),
            1 => {}
            2 => return Some(Record::Quarantined),
            _ => return None,
        }
        let (valid, zero, lost) = (get_u16(bytes, 2), get_u16(bytes, 4), get_u16(bytes, 6));
        let extent = get_u16(bytes, 32);
        if !masks_agree(valid, zero, lost) || usize::from(extent) >= EXTENTS_PER_CHUNK {
            return None;
        }
        let mut crcs: Crcs = [0; BLOCKS_PER_EXTENT];
        for (i, crc) in crcs.iter_mut().enumerate() {
            *crc = get_u32(bytes, 60 + 4 * i);
        }
        Some(Record::Extent(ExtentRecord {
            chunk: ChunkRef {
                key: ChunkKey {
                    volume: VolumeId(get_u32(bytes, 16)),
                    layer: LayerId(get_u32(bytes, 20)),
                    chunk: get_u32(bytes, 24),
                },
                incarnation: get_u32(bytes, 28),
            },
            extent,
            epoch: Version(get_u64(bytes, 40)),
            above: Version(get_u64(bytes, 48)),
            first: get_u16(bytes, 34),
            image: ExtentImage {
                version: Version(get_u64(bytes, 8)),
                valid,
                zero,
                lost,
                crcs,
                crc_u: get_u16(bytes, 38),
            },
        }))
    }
}
