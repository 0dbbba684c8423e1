//! The layout of a disk's areas.
//!
//! `superblock | checkpoint A | checkpoint B | journal | records | data | mark | superblock copy`, in blocks of 4 KiB,
//! the data aligned to extents. Computed from the superblock alone, and checked before anything is sized by it.

use std::ops::Range;

use super::codec::{CHUNK_ENTRY, LogPlace, RECORDS_PER_PAGE, SEQUENCE_MAX, Superblock, VOLUME_ENTRY};
use crate::disk::{BlockIo, IoError};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, CHUNK, EXTENT};

/// Smallest disk, bytes.
pub const DISK_MIN: u64 = 4 * 1024 * 1024;
/// Fewest journal blocks.
pub const JOURNAL_BLOCKS_MIN: u64 = 16;
/// Maximum number of journal blocks.
pub const JOURNAL_BLOCKS_MAX: u64 = 1 << 20;
/// Fewest chunk table entries.
pub const CHUNKS_MIN: u64 = 64;
/// Maximum number of slots. A slot number shares a `u32` with the `EMPTY` flag.
pub const SLOTS_MAX: u64 = (1 << 31) - 2;

/// The areas of a disk. Offsets are bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The superblock that defines this layout.
    pub superblock: Superblock,
    /// Start of the checkpoint areas A and B.
    pub checkpoints: [u64; 2],
    /// Blocks of the volume table in each.
    pub volume_blocks: u64,
    /// Blocks of the chunk table in each.
    pub chunk_blocks: u64,
    /// Start of the journal.
    pub journal: u64,
    /// Start of the records.
    pub records: u64,
    /// Pages of records.
    pub record_pages: u64,
    /// Start of the data.
    pub data: u64,
    /// Start of the loss mark, see `loss_mark.rs`.
    pub mark: u64,
    /// Start of the superblock's copy.
    pub copy: u64,
}

/// Table entries per block.
pub const CHUNKS_PER_BLOCK: usize = BLOCK / CHUNK_ENTRY;
/// Table entries per block.
pub const VOLUMES_PER_BLOCK: usize = BLOCK / VOLUME_ENTRY;

/// The size of the chunk table for `data_bytes` of data. Volumes are thin, so the table has more entries than full
/// chunks would fit.
pub fn chunk_capacity(data_bytes: u64) -> u64 {
    (data_bytes.div_ceil(CHUNK) * 4).max(CHUNKS_MIN)
}

/// Entries of the chunk table in the share of one block of the log.
pub(super) const LOG_CHUNKS: usize = 32;
/// Entries of the volume table, which has one more than the chunk table.
pub(super) const LOG_VOLUMES: usize = LOG_CHUNKS + 1;
/// Most replicas on any disk: a seal's answer names them all.
const REPLICAS_MAX: u64 = 1 << 23;

impl Layout {
    /// A lap of this disk's log, in blocks: a quarter of its records.
    pub fn log_lap(&self) -> u32 {
        (self.superblock.slots * EXTENT as u64).div_ceil(CHUNK) as u32 * 8
    }

    /// The record pages in the shares of at most a lap of log blocks: those before the end of the lap, and those after it.
    pub(super) fn pages_of_shares(&self, log: &LogPlace, blocks: Range<u64>) -> [Range<u32>; 2] {
        let lap = u64::from(log.lap);
        let first = blocks.start % lap;
        let end = first + (blocks.end - blocks.start);
        let page = |share: u64| (share * self.record_pages / lap) as u32;
        [page(first)..page(end.min(lap)), 0..page(end.saturating_sub(lap))]
    }

    /// The size of the chunk table. A log makes it 64 times as large.
    pub fn replicas_max(&self, has_log: bool) -> u64 {
        match has_log {
            true => REPLICAS_MAX.min(u64::from(self.log_lap()) * LOG_CHUNKS as u64),
            false => self.superblock.chunk_capacity.into(),
        }
    }

    /// Whether a header's log can be that of this disk.
    pub(super) fn fits(&self, log: &LogPlace) -> bool {
        let mut runs: Vec<_> = log.used_runs().collect();
        runs.sort_unstable_by_key(|run| run.start);
        log.lap == self.log_lap()
            && log.head <= SEQUENCE_MAX
            && log
                .head
                .checked_sub(log.tail)
                .is_some_and(|used| used <= log.lap.into())
            && runs.is_sorted_by(|a, b| a.end <= b.start)
            && runs.iter().all(|run| u64::from(run.end) <= self.superblock.slots)
            && runs.iter().map(ExactSizeIterator::len).sum::<usize>() == log.slots() as usize
    }

    /// The first byte of a copy of the log's block with this sequence, and how many blocks lie in a row from there.
    pub fn log_at(&self, log: &LogPlace, copy: u64, sequence: u64) -> (u64, u64) {
        let ring = 2 * u64::from(log.lap);
        let mut block = copy * ring + sequence % ring;
        for run in log.used_runs() {
            let blocks = (run.len() * BLOCKS_PER_EXTENT) as u64;
            if block < blocks {
                return (
                    self.block_at(run.start, 0) + block * BLOCK as u64,
                    (blocks - block).min(ring - sequence % ring),
                );
            }
            block -= blocks;
        }
        unreachable!("the runs of a log hold both copies")
    }

    /// The largest layout that fits a disk of `bytes` with the journal asked for.
    pub fn plan(uuid: u128, bytes: u64, journal_bytes: Option<u64>) -> Option<Self> {
        if bytes < DISK_MIN {
            return None;
        }
        let blocks = bytes / BLOCK as u64;
        let journal_bytes = journal_bytes.unwrap_or((bytes / 64).clamp(1 << 20, 64 << 20));
        let journal_blocks = journal_bytes / BLOCK as u64;
        let mut slots = (bytes / EXTENT as u64).min(SLOTS_MAX);
        loop {
            let chunks = chunk_capacity(slots * EXTENT as u64);
            let superblock = Superblock {
                format: super::codec::FORMAT_VERSION,
                uuid,
                blocks,
                journal_blocks,
                slots,
                chunk_capacity: chunks as u32,
                volume_capacity: chunks as u32 + 1,
            };
            let layout = Self::places(superblock)?;
            let end = layout.data + slots * EXTENT as u64;
            if end <= layout.mark {
                return Self::new(superblock);
            }
            let over = (end - layout.mark).div_ceil(EXTENT as u64);
            // Removing `over` slots is always enough. The tables may shrink too, which leaves a few blocks unused.
            slots = slots.checked_sub(over)?;
            if slots == 0 {
                return None;
            }
        }
    }

    /// The layout that a superblock describes, or `None` if it is invalid.
    pub fn new(superblock: Superblock) -> Option<Self> {
        let chunks = u64::from(superblock.chunk_capacity);
        let possible = superblock.slots >= 1
            && superblock.slots <= SLOTS_MAX
            && (JOURNAL_BLOCKS_MIN..=JOURNAL_BLOCKS_MAX).contains(&superblock.journal_blocks)
            && superblock.blocks <= u64::MAX / BLOCK as u64
            && chunks >= 1
            && chunks <= chunk_capacity(superblock.slots * EXTENT as u64)
            && u64::from(superblock.volume_capacity) == chunks + 1;
        if !possible {
            return None;
        }
        let layout = Self::places(superblock)?;
        (layout.data.checked_add(superblock.slots * EXTENT as u64)? <= layout.mark).then_some(layout)
    }

    fn places(superblock: Superblock) -> Option<Self> {
        let block = BLOCK as u64;
        let volume_blocks = u64::from(superblock.volume_capacity).div_ceil(VOLUMES_PER_BLOCK as u64);
        let chunk_blocks = u64::from(superblock.chunk_capacity).div_ceil(CHUNKS_PER_BLOCK as u64);
        let area = (1 + volume_blocks + chunk_blocks) * block;
        let checkpoints = [block, block + area];
        let journal = block + 2 * area;
        let records = journal.checked_add(superblock.journal_blocks.checked_mul(block)?)?;
        let record_pages = superblock.slots.div_ceil(RECORDS_PER_PAGE as u64);
        let data = (records.checked_add(record_pages * block)?).next_multiple_of(EXTENT as u64);
        let copy = superblock.blocks.checked_sub(1)?.checked_mul(block)?;
        let mark = copy.checked_sub(block)?;
        Some(Layout {
            superblock,
            checkpoints,
            volume_blocks,
            chunk_blocks,
            journal,
            records,
            record_pages,
            data,
            mark,
            copy,
        })
    }

    /// Allocates the space of everything but data and records.
    pub(super) fn reserve(&self, io: &mut dyn BlockIo) -> Result<(), IoError> {
        io.allocate(0, self.records)?;
        io.allocate(self.mark, 2 * BLOCK as u64)
    }

    /// First byte of block `block` of slot `slot`.
    #[inline]
    pub fn block_at(&self, slot: u32, block: u8) -> u64 {
        debug_assert!(usize::from(block) < BLOCKS_PER_EXTENT);
        self.data + u64::from(slot) * EXTENT as u64 + u64::from(block) * BLOCK as u64
    }

    /// The slots of the record page that starts at slot `first`. The last page may have fewer; its rest is ignored.
    pub fn slots_of(&self, first: u32) -> Range<u32> {
        first..(u64::from(first) + RECORDS_PER_PAGE as u64).min(self.superblock.slots) as u32
    }

    /// First byte of a page of records.
    #[inline]
    pub fn page_at(&self, page: u32) -> u64 {
        self.records + u64::from(page) * BLOCK as u64
    }

    /// First byte of the journal block with this sequence.
    #[inline]
    pub fn journal_at(&self, sequence: u64) -> u64 {
        self.journal + sequence % self.superblock.journal_blocks * BLOCK as u64
    }
}
