//! A store's counters and statistics.

use super::{Failure, Position, Store};
use crate::ids::EXTENT;

/// Plain counters, since the disk was opened.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) zeroes: u64,
    pub(super) flushes: u64,
    pub(super) installs: u64,
    pub(super) digests: u64,
    pub(super) summaries: u64,
    pub(super) bytes_fetched: u64,
    pub(super) bytes_installed: u64,
    pub(super) refused: u64,
    pub(super) data_writes: u64,
    pub(super) journal_blocks: u64,
    pub(super) device_flushes: u64,
    pub(super) checkpoints: u64,
    pub(super) pages_home: u64,
    pub(super) marks: u64,
    pub(super) carried: u64,
    pub(super) log_blocks: u64,
    pub(super) cleaned: u64,
    pub(super) freed: u64,
    pub(super) mismatches: u64,
    pub(super) read_errors: u64,
    pub(super) missing: u64,
}

impl Counters {
    /// Grows with each request that uses the device.
    pub(super) fn requests(&self) -> u64 {
        self.reads + self.writes + self.zeroes + self.flushes + self.installs + self.digests
    }
}

/// The state of a store. Counters count since the disk was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes that extents can take.
    pub capacity_bytes: u64,
    /// Bytes of slots that are free.
    pub free_bytes: u64,
    /// Bytes of free slots that may still hold old data.
    pub unerased_bytes: u64,
    /// Replicas held, dropped ones that are being freed included.
    pub chunks: u64,
    /// Regions marked dirty.
    pub dirty_regions: u64,
    /// Regions in doubt.
    pub in_doubt_regions: u64,
    /// Chunks in which damage was found and not settled.
    pub suspect_chunks: u64,
    /// Slots whose record was damaged; never used again.
    pub quarantined_slots: u64,
    /// Why the disk has failed, if it has.
    pub failed: Option<Failure>,
    /// The disk's durable position.
    pub position: Position,
    /// Requests in flight or waiting.
    pub in_flight: u64,
    /// Reads carried out.
    pub reads: u64,
    /// Writes carried out.
    pub writes: u64,
    /// Zeroings carried out.
    pub zeroes: u64,
    /// Flushes asked for.
    pub flushes: u64,
    /// Installs carried out.
    pub installs: u64,
    /// Digests made.
    pub digests: u64,
    /// Summaries made.
    pub summaries: u64,
    /// Bytes of data that were read for background work.
    pub bytes_fetched: u64,
    /// Bytes of data that installs have written.
    pub bytes_installed: u64,
    /// Requests refused.
    pub refused: u64,
    /// Data writes sent to the device.
    pub data_writes: u64,
    /// Journal blocks sent to the device.
    pub journal_blocks: u64,
    /// Flushes sent to the device.
    pub device_flushes: u64,
    /// Checkpoints completed.
    pub checkpoints: u64,
    /// Record pages written by checkpoints.
    pub pages_home: u64,
    /// Writes whose data went through the journal.
    pub carried: u64,
    /// Blocks appended to the log.
    pub log_blocks: u64,
    /// Dirty marks journaled.
    pub marks: u64,
    /// Chunks marked clean.
    pub cleaned: u64,
    /// Slots freed.
    pub freed: u64,
    /// Blocks read whose checksum was wrong.
    pub mismatches: u64,
    /// Blocks the device could not read.
    pub read_errors: u64,
    /// Extents that were missing when the disk was opened. Their data is lost unless another replica has it.
    pub missing_extents: u64,
    /// Record pages found in memory.
    pub cache_hits: u64,
    /// Record pages read.
    pub cache_misses: u64,
    /// Journal ring in use, blocks.
    pub journal_used: u64,
    /// Journal ring, blocks.
    pub journal_size: u64,
}

impl StoreStats {
    /// Names and values, for monitoring.
    pub fn counters(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("under_way", self.in_flight),
            ("reads", self.reads),
            ("writes", self.writes),
            ("zeroes", self.zeroes),
            ("flushes", self.flushes),
            ("installs", self.installs),
            ("digests", self.digests),
            ("summaries", self.summaries),
            ("bytes_fetched", self.bytes_fetched),
            ("bytes_installed", self.bytes_installed),
            ("refused", self.refused),
            ("data_writes", self.data_writes),
            ("journal_blocks", self.journal_blocks),
            ("device_flushes", self.device_flushes),
            ("checkpoints", self.checkpoints),
            ("pages_home", self.pages_home),
            ("carried", self.carried),
            ("log_blocks", self.log_blocks),
            ("marks", self.marks),
            ("cleaned", self.cleaned),
            ("freed", self.freed),
            ("mismatches", self.mismatches),
            ("read_errors", self.read_errors),
            ("missing_extents", self.missing_extents),
            ("cache_hits", self.cache_hits),
            ("cache_misses", self.cache_misses),
            ("journal_used", self.journal_used),
            ("journal_size", self.journal_size),
            ("chunks", self.chunks),
            ("suspect_chunks", self.suspect_chunks),
            ("quarantined_slots", self.quarantined_slots),
            ("unerased_bytes", self.unerased_bytes),
        ]
    }
}

impl Store {
    /// How full the disk is, in percent.
    pub fn fill(&self) -> u64 {
        100 - self.windows.free() * 100 / self.slots()
    }

    /// The slots that are not the log's.
    pub(super) fn slots(&self) -> u64 {
        self.layout.superblock.slots - self.log.as_ref().map_or(0, |log| log.place.slots().into())
    }

    /// The state of the store, for monitoring.
    pub fn stats(&self) -> StoreStats {
        let c = &self.counters;
        let totals = self.tables.totals();
        let (cache_hits, cache_misses) = self.cache.hits_and_misses();
        StoreStats {
            chunks: totals.chunks,
            dirty_regions: totals.dirty,
            in_doubt_regions: totals.in_doubt,
            suspect_chunks: totals.suspect,
            capacity_bytes: self.slots() * EXTENT as u64,
            free_bytes: self.windows.free() * EXTENT as u64,
            unerased_bytes: self.windows.unerased() * EXTENT as u64,
            quarantined_slots: self.quarantined.len() as u64,
            failed: self.failed,
            position: self.position(),
            in_flight: (self.ops.in_flight().saturating_sub(self.carry.len()) + self.backlog.len()) as u64,
            reads: c.reads,
            writes: c.writes,
            zeroes: c.zeroes,
            flushes: c.flushes,
            installs: c.installs,
            digests: c.digests,
            summaries: c.summaries,
            bytes_fetched: c.bytes_fetched,
            bytes_installed: c.bytes_installed,
            refused: c.refused,
            data_writes: c.data_writes,
            journal_blocks: c.journal_blocks,
            device_flushes: c.device_flushes,
            checkpoints: c.checkpoints,
            pages_home: c.pages_home,
            carried: c.carried,
            log_blocks: c.log_blocks,
            marks: c.marks,
            cleaned: c.cleaned,
            freed: c.freed,
            mismatches: c.mismatches,
            read_errors: c.read_errors,
            missing_extents: c.missing,
            cache_hits,
            cache_misses,
            journal_used: self.journal.ring_used(),
            journal_size: self.journal.ring(),
        }
    }
}
