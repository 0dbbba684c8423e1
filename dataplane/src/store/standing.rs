//! The standing of a replica: whether the control state counts it as in sync. The disk stores it for the case that the
//! control state is restored from a backup.
//!
//! The standing does not affect requests. A change is journaled soon, and is durable at the latest with the next seal:
//! a replica must be recorded as stale before a new owner's requests are served.

use std::collections::BTreeSet;

use super::codec::{ChunkEntry, ChunkState};
use super::entries::ENTRY_MAX;
use super::{Effect, Store};
use crate::ids::ChunkKey;
use crate::replica::ChunkRef;

/// Changes of standing that are not journaled yet.
#[derive(Debug, Default)]
pub(super) struct Standings {
    /// Chunks whose [`ChunkEntry::standing`] changed.
    changed: Vec<u32>,
    /// Replicas that do not exist here yet, and will start as not in sync unless an update arrives first.
    ahead: BTreeSet<ChunkRef>,
}

impl Standings {
    /// The initial standing of a replica that is being created.
    pub(super) fn of_new(&mut self, chunk: &ChunkRef) -> Option<u32> {
        self.ahead.remove(chunk).then_some(0)
    }
}

impl Store {
    /// Records for each replica the configuration in which the control state counts it as in sync. Zero means not in
    /// sync.
    pub fn tell_standing(&mut self, replicas: impl IntoIterator<Item = (ChunkRef, u32)>) {
        for (chunk, config) in replicas {
            let place = self.tables.chunk(chunk.key);
            let is_it = |place: &u32| self.tables.chunks[*place as usize].entry.chunk == chunk;
            match place.filter(is_it) {
                Some(place) => {
                    let entry = &mut self.tables.chunks[place as usize].entry;
                    if entry.standing.replace(config) != Some(config) {
                        self.standings.changed.push(place);
                        self.tables.changed_chunks.note(place);
                    }
                }
                _ if config > 0 => {
                    self.standings.ahead.remove(&chunk);
                }
                _ if self.standings.ahead.len() < self.tables.most => {
                    self.standings.ahead.insert(chunk);
                }
                _ => {}
            }
        }
    }

    /// Journals the pending changes of standing. Returns false if the journal is full.
    pub(super) fn journal_standings(&mut self, out: &mut Vec<Effect>) -> bool {
        while let Some(&place) = self.standings.changed.last() {
            if !self.make_room(ENTRY_MAX, out) {
                return false;
            }
            self.standings.changed.pop();
            self.journal_chunk(place);
        }
        true
    }

    /// The live replicas that have a guard, with its configuration. Stripes may hold their data.
    pub fn guarded(&self) -> impl Iterator<Item = (ChunkKey, u32)> {
        let entries = self.tables.in_use().iter().map(|chunk| &chunk.entry);
        entries
            .filter(|entry| {
                entry.state == ChunkState::Live
                    && entry.guard > 0
                    && !crate::code::is_column(entry.chunk.key.layer)
            })
            .map(|entry| (entry.chunk.key, entry.guard))
    }

    /// The live replicas and columns, each with the generation of the last owner whose writes it had when the disk was opened.
    pub fn last_writers(&self) -> impl Iterator<Item = (ChunkKey, u32)> {
        let chunks = self.tables.in_use().iter();
        chunks
            .filter(|chunk| chunk.entry.state == ChunkState::Live)
            .map(|chunk| (chunk.entry.chunk.key, chunk.newest_found.generation().0))
    }

    /// The live replicas, each with its last known standing. That of a column is its guard: zero until it is built.
    pub fn replicas(&self) -> impl Iterator<Item = (ChunkRef, Option<u32>)> {
        let live = |entry: &&ChunkEntry| entry.state == ChunkState::Live;
        let entries = self.tables.in_use().iter().map(|chunk| &chunk.entry).filter(live);
        entries.map(|entry| match crate::code::is_column(entry.chunk.key.layer) {
            true => (entry.chunk, Some(entry.guard)),
            false => (entry.chunk, entry.standing),
        })
    }
}
