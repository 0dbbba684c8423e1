//! Encoding of the blocks of journal and log, and of their entries. As in `codec.rs`, all input is untrusted.

use super::codec::{
    CHUNK_ENTRY, ChunkEntry, FORMAT_VERSION, RECORD, SEQUENCE_MAX, Seed, VOLUME_ENTRY, VolumeEntry, get_hash,
    get_u32, get_u64, get_u128, put,
};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT};

/// Bytes of a journal block's header.
pub const JOURNAL_HEADER: usize = 128;
/// Bytes of the longest entry.
pub const ENTRY_MAX: usize = ENTRY_HEADER + RECORD;
/// Changes of records that fill a journal block.
pub(crate) const RECORDS_PER_JOURNAL_BLOCK: usize = (BLOCK - JOURNAL_HEADER) / ENTRY_MAX;
/// Bytes of the entry for a chunk.
pub(super) const CHUNK_CHANGE: usize = ENTRY_HEADER + CHUNK_ENTRY;

/// Bytes of the entry for a carried block.
pub(super) const CARRIED_ENTRY: usize = ENTRY_HEADER;
/// What a block of the log has in place of its predecessor's hash.
pub(super) const LOG_PREVIOUS: [u8; 32] = [b'L'; 32];

const ENTRY_HEADER: usize = 16;
const JOURNAL_MAGIC: u64 = u64::from_le_bytes(*b"UniBodyJ");

/// Whether a block begins like one of the journal.
pub fn looks_like_header(block: &[u8]) -> bool {
    get_u64(block, 0) == JOURNAL_MAGIC
}

/// One change in the journal: always the whole new state, so that replaying it twice changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A slot's record, and the number of extents of its chunk from then on.
    Record {
        /// The slot.
        slot: u32,
        /// Index of its chunk in the chunk table.
        chunk: u32,
        /// Extents of that chunk after the change.
        extents: u32,
        /// The encoded record, as it is stored in its page.
        bytes: &'a [u8; RECORD],
    },
    /// A chunk table entry.
    Chunk {
        /// Its index.
        index: u32,
        /// Its new state.
        entry: ChunkEntry,
    },
    /// A volume table entry.
    Volume {
        /// Its index.
        index: u32,
        /// Its new state.
        entry: VolumeEntry,
    },
    /// Slots of this window may be taken from now on.
    Window {
        /// Index of the announced window that this one replaces.
        index: u32,
        /// The window.
        window: u32,
    },
    /// The next block of data that follows this journal block belongs into a slot.
    Carried {
        /// The slot.
        slot: u32,
        /// The block of the slot.
        block: u8,
        /// The CRC-32U of the data.
        crc: u32,
    },
}

impl Entry<'_> {
    /// The encoded size, in bytes.
    #[inline(always)]
    pub fn size(&self) -> usize {
        match self {
            Entry::Record { .. } => ENTRY_HEADER + RECORD,
            Entry::Chunk { .. } => CHUNK_CHANGE,
            Entry::Volume { .. } => ENTRY_HEADER + VOLUME_ENTRY,
            Entry::Window { .. } | Entry::Carried { .. } => ENTRY_HEADER,
        }
    }

    /// Encodes the entry at the start of `bytes`.
    #[inline(always)]
    pub fn encode(&self, bytes: &mut [u8]) {
        let (kind, index, chunk, extents) = match *self {
            Entry::Record {
                slot, chunk, extents, ..
            } => (1u32, slot, chunk, extents),
            Entry::Chunk { index, .. } => (2, index, 0, 0),
            Entry::Volume { index, .. } => (3, index, 0, 0),
            Entry::Window { index, window } => (4, index, window, 0),
            Entry::Carried { slot, block, crc } => (5, slot, block.into(), crc),
        };
        put(bytes, 0, &kind.to_le_bytes());
        put(bytes, 4, &index.to_le_bytes());
        put(bytes, 8, &chunk.to_le_bytes());
        put(bytes, 12, &extents.to_le_bytes());
        let body = &mut bytes[ENTRY_HEADER..];
        match self {
            Entry::Record { bytes, .. } => body[..RECORD].copy_from_slice(&bytes[..]),
            Entry::Chunk { entry, .. } => entry.encode(body),
            Entry::Volume { entry, .. } => entry.encode(body),
            Entry::Window { .. } | Entry::Carried { .. } => {}
        }
    }
}

/// The header of a journal block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockHeader {
    /// Bytes used, header included.
    pub used: u32,
    /// Entries.
    pub count: u32,
    /// Place in the chain; the block lies at `sequence % ring`.
    pub sequence: u64,
    /// All blocks before this one were known flushed when this block was written.
    pub flushed: u64,
    /// Boot that wrote it.
    pub boot: u128,
    /// Hash of the block before.
    pub previous: [u8; 32],
    /// The data that the blocks before this one carry is durable in its slots.
    pub home: u64,
}

impl BlockHeader {
    /// Finishes a block whose entries start at [`JOURNAL_HEADER`] in `bytes`: writes the header and zeroes the unused rest.
    /// Returns the block's hash.
    pub fn seal(&self, seed: &Seed, bytes: &mut [u8]) -> [u8; 32] {
        bytes[..JOURNAL_HEADER].fill(0);
        put(bytes, 0, &JOURNAL_MAGIC.to_le_bytes());
        put(bytes, 8, &FORMAT_VERSION.to_le_bytes());
        put(bytes, 12, &self.used.to_le_bytes());
        put(bytes, 16, &self.count.to_le_bytes());
        put(bytes, 24, &self.sequence.to_le_bytes());
        put(bytes, 32, &self.flushed.to_le_bytes());
        put(bytes, 40, &self.boot.to_le_bytes());
        put(bytes, 56, &self.previous);
        put(bytes, 88, &self.home.to_le_bytes());
        bytes[self.used as usize..BLOCK].fill(0);
        let hash = seed.hash_whole(&bytes[..self.used as usize]);
        put(bytes, 96, &hash);
        hash
    }

    /// Reads and checks a block; also returns its hash.
    pub fn open(seed: &Seed, bytes: &[u8]) -> Option<(Self, [u8; 32])> {
        let used = get_u32(bytes, 12);
        let good = get_u64(bytes, 0) == JOURNAL_MAGIC
            && get_u32(bytes, 8) == FORMAT_VERSION
            && (JOURNAL_HEADER..=BLOCK).contains(&(used as usize))
            && get_u64(bytes, 24) <= SEQUENCE_MAX;
        if !good {
            return None;
        }
        let hash = get_hash(bytes, 96);
        if seed.hash(&bytes[..used as usize], 96) != hash {
            return None;
        }
        let header = BlockHeader {
            used,
            count: get_u32(bytes, 16),
            sequence: get_u64(bytes, 24),
            flushed: get_u64(bytes, 32),
            boot: get_u128(bytes, 40),
            previous: get_hash(bytes, 56),
            home: get_u64(bytes, 88),
        };
        Some((header, hash))
    }

    /// The sequence in a block that is not verified.
    pub(super) fn claimed_sequence(bytes: &[u8]) -> u64 {
        get_u64(bytes, 24)
    }

    /// Calls `visit` for each entry of a verified block. Returns false if the entries are malformed.
    pub fn entries<'a>(&self, bytes: &'a [u8], mut visit: impl FnMut(Entry<'a>)) -> bool {
        let mut rest = &bytes[JOURNAL_HEADER..self.used as usize];
        for _ in 0..self.count {
            if rest.len() < ENTRY_HEADER {
                return false;
            }
            let (kind, index) = (get_u32(rest, 0), get_u32(rest, 4));
            let (chunk, extents) = (get_u32(rest, 8), get_u32(rest, 12));
            let body = &rest[ENTRY_HEADER..];
            let (entry, size) = match kind {
                1 if body.len() >= RECORD => {
                    let bytes = body[..RECORD].try_into().expect("length checked");
                    (
                        Some(Entry::Record {
                            slot: index,
                            chunk,
                            extents,
                            bytes,
                        }),
                        RECORD,
                    )
                }
                2 if body.len() >= CHUNK_ENTRY => (
                    ChunkEntry::decode(body).map(|entry| Entry::Chunk { index, entry }),
                    CHUNK_ENTRY,
                ),
                3 if body.len() >= VOLUME_ENTRY => (
                    VolumeEntry::decode(body).map(|entry| Entry::Volume { index, entry }),
                    VOLUME_ENTRY,
                ),
                4 => (Some(Entry::Window { index, window: chunk }), 0),
                5 if (chunk as usize) < BLOCKS_PER_EXTENT => {
                    let (slot, block, crc) = (index, chunk as u8, extents);
                    (Some(Entry::Carried { slot, block, crc }), 0)
                }
                _ => return false,
            };
            let Some(entry) = entry else { return false };
            visit(entry);
            rest = &body[size..];
        }
        rest.is_empty()
    }
}
