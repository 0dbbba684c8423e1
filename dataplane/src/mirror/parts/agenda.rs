//! Work lists of chunks, so that no event has to scan all chunks.
//!
//! A chunk that changes becomes *due* (`touch`; `refresh` calls it). Before the event ends, `attend` processes each due
//! chunk once. It trusts, creates or prepares the replicas as far as possible, and records in the lists below which
//! proposals and resyncs the chunk needs. A blocked chunk is listed under the event that it waits for, and becomes due
//! again on that event: the return of its disk (`Disk::replicas`), a flush of the disk (`Disk::unflushed`), the end of
//! an old request, or a deadline.
//!
//! The lists hold chunk numbers, never actions: the action is derived from the chunk's state when it is processed.
//! Builds with debug assertions check all chunks after each event (`audit`) and abort if a chunk with pending work is
//! in no list.

use std::collections::{BTreeMap, BTreeSet};

use super::chunk::ChangeKind;
use super::index::ChunkNo;
use super::set::{ChunkSet, Turns};

/// Limit of replicas that are created at the same time. Replicas that an operation waits for do not count.
pub(crate) const CREATING_MAX: u32 = 64;

/// Chunks, grouped by the event that they wait for.
#[derive(Debug, Default)]
pub(crate) struct Agenda {
    /// Chunks that changed and are not processed yet.
    pub(crate) due: ChunkSet,
    /// Chunks that need a proposal, by kind of change and disk.
    pub(crate) changes: BTreeMap<(ChangeKind, u16), ChunkSet>,
    /// Chunks that wait until fewer than [`CREATING_MAX`] replicas are being created.
    pub(crate) to_make: ChunkSet,
    /// Number of replicas that are being created.
    pub(crate) creating: u32,
    /// Chunks not prepared since the volume was attached, see `attach`. They are in no other list.
    pub(crate) unprepared: ChunkSet,
    /// During attach: chunks that wait for missing replicas, or for the decision to continue without them.
    pub(crate) undecided: ChunkSet,
    /// Chunks with a refused request or proposal that is retried later.
    pub(crate) put_off: Turns,
    /// Chunks with a replica that can be recreated only after old requests to it have ended.
    pub(crate) blocked: ChunkSet,
    /// Chunks that wait for a deadline, as (deadline, chunk).
    pub(crate) later: BTreeSet<(u64, ChunkNo)>,
    /// A chunk changed since `recheck_all` last ran. `changed_in_use` is the same for chunks with operations in flight.
    pub(crate) changed: bool,
    pub(crate) changed_in_use: bool,
    #[cfg(debug_assertions)]
    pub(crate) audits: u64,
}

impl Agenda {
    /// The earliest deadline of any chunk.
    pub(crate) fn next_time(&self) -> u64 {
        self.later.first().map_or(u64::MAX, |&(at, _)| at)
    }
}
