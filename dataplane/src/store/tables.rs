//! The in-memory chunk and volume tables of a disk, their indexes, and each chunk's map from extents to slots.
//!
//! The tables are sized when the disk is opened, and those of a disk with a log double when they are full.
//! Memory is allocated when a chunk is created or dropped, and for its map when it gets its first extent.
//! No iteration depends on hash order. Separate lists track the chunks of each
//! volume, the chunks with pending background work, and the dropped chunks.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use super::changed::Changed;
use super::codec::{ChunkEntry, ChunkState, VolumeEntry};
use super::epochs::{Upper, Uppers};
use crate::ids::{
    BlockMask, ChunkKey, EXTENTS_PER_CHUNK, EXTENTS_PER_REGION, Generation, REGIONS_PER_CHUNK, Version,
    VolumeId,
};
use crate::replica::ChunkRef;

/// In a chunk's map: the extent has no slot.
pub(super) const ABSENT: u32 = u32::MAX;
/// In a chunk's map: the extent's record has no valid block, its slot may be freed.
pub(super) const EMPTY: u32 = 1 << 31;

/// The slot of each extent of a chunk.
pub(super) type Map = Box<[u32; EXTENTS_PER_CHUNK]>;

/// A chunk's table entry and its runtime state.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// The entry as it would be written to the disk.
    pub(super) entry: ChunkEntry,
    /// The slot of each extent's record of epoch zero. Allocated with the first.
    map: Option<Map>,
    /// The records of later epochs.
    pub(super) uppers: Uppers,
    /// Index in the volume's list of chunks.
    position: u32,
    /// The chunk is queued for background work.
    watched: bool,
    /// This chunk's contribution to the [`Totals`].
    counted: Totals,
    /// Regions whose dirty mark is durable: writes may go there.
    pub(super) marked: u64,
    /// Regions that the opening put in doubt although no write to them was torn: they were dirty at an orderly close, or
    /// clean on an older copy that was accepted.
    pub(super) untorn: u64,
    /// It was created in doubt, in this boot. So no write to it is torn.
    pub(super) is_new: bool,
    pub(super) recent: super::recent::Recent,
    /// Extents marked [`EMPTY`].
    pub(super) empties: u32,
    /// The last dirty mark is written once the journal is complete up to this sequence.
    pub(super) mark_need: u64,
    /// The number of flushes that had been sent when its last zeros were written, carried ones aside.
    pub(super) zeroed_in: u64,
    /// Regions that may have a record without data above epoch zero.
    pub(super) hollow: u64,
    /// The next extent to consider for freeing.
    pub(super) free_cursor: u16,
    /// Writes in flight.
    pub(super) writers: u32,
    /// Extents being freed.
    pub(super) freeing: u32,
    /// The current round of background freeing has freed an extent of this chunk.
    pub(super) freed: bool,
    /// Number of writes started. Used to detect writes during cleaning.
    pub(super) writes: u64,
    /// The newest version written since the chunk was last clean. It must be stable before the chunk is marked clean.
    /// Otherwise another replica could lack the write, and no owner would compare the two (decision 0010).
    pub(super) newest: Version,
    /// The highest version of its records when the disk was opened.
    pub(super) newest_found: Version,
    /// The same for records with data in regions that were neither dirty nor in doubt, and the region.
    pub(super) settled_found: (Version, u8),
    /// When the last write ended, as of the last tick.
    pub(super) written_ms: u64,
    /// The chunk waits for a flush before it is marked clean.
    pub(super) cleaning: bool,
}

impl Chunk {
    /// The slot of an extent, including its `EMPTY` flag, or [`ABSENT`].
    #[inline]
    pub(super) fn slot(&self, extent: u16) -> u32 {
        match &self.map {
            Some(map) => map[usize::from(extent)],
            None => ABSENT,
        }
    }

    #[inline]
    pub(super) fn set_slot(&mut self, extent: u16, slot: u32) {
        let map = self
            .map
            .get_or_insert_with(|| Box::new([ABSENT; EXTENTS_PER_CHUNK]));
        map[usize::from(extent)] = slot;
    }

    /// Like [`Chunk::slot`], for the record of any epoch. Only those of epoch zero are ever `EMPTY`.
    #[inline]
    pub(super) fn slot_at(&self, extent: u16, epoch: Version) -> u32 {
        if epoch == Version::ZERO {
            return self.slot(extent);
        }
        self.uppers.get(extent, epoch).map_or(ABSENT, |upper| upper.slot)
    }

    /// Like [`Chunk::set_slot`], for the record of any epoch, which knows these blocks.
    #[inline]
    pub(super) fn set_slot_at(&mut self, extent: u16, epoch: Version, slot: u32, known: BlockMask) {
        if epoch == Version::ZERO {
            self.set_slot(extent, slot);
        } else if slot == ABSENT {
            self.uppers.remove(extent, epoch);
        } else {
            self.uppers.set(Upper {
                epoch,
                slot,
                extent,
                known,
            });
        }
    }

    /// The epoch of the record that a write changes, see [`Request::Write`](crate::replica::Request::Write). The version
    /// is a limit because a link may deliver a write again, after writes of a later epoch.
    #[inline]
    pub(super) fn target(&self, extent: u16, epoch: Version, version: Version) -> Version {
        if !self.uppers.is_used() {
            return epoch;
        }
        let newest = self.uppers.up_to(extent, version).last();
        newest.map_or(epoch, |upper| upper.epoch.max(epoch))
    }

    pub(super) fn note_hollow(&mut self, extent: u16) {
        self.hollow |= 1 << (usize::from(extent) / EXTENTS_PER_REGION);
    }

    /// See [`Others::flat`](crate::replica::Others::flat).
    pub(super) fn flat_regions(&self) -> u64 {
        let is_flat = |&region: &usize| {
            let uppers = self.uppers.in_region(region);
            uppers.is_sorted_by(|a, b| a.extent < b.extent)
                && uppers.iter().all(|upper| self.slot(upper.extent) == ABSENT)
        };
        (0..REGIONS_PER_CHUNK)
            .filter(is_flat)
            .fold(0, |flat, region| flat | 1 << region)
            & self.uppers.regions()
            & !self.hollow
    }

    /// All slots of epoch zero.
    pub(super) fn map(&self) -> Option<&Map> {
        self.map.as_ref()
    }

    /// Counts the records. The chunk's entry holds the expected number.
    pub(super) fn extents_found(&self) -> u32 {
        let slots = self.map.iter().flat_map(|map| map.iter());
        (slots.filter(|&&slot| slot != ABSENT).count() + self.uppers.len()) as u32
    }
}

/// A volume's table entry and its runtime state.
#[derive(Debug)]
pub(super) struct Volume {
    pub(super) entry: VolumeEntry,
    /// The highest stable version that a request had.
    pub(super) stable: Version,
    /// The number of requests from its owners in this boot, without seals.
    pub(super) requests: u64,
    /// Table indexes of the volume's chunks, including those being dropped.
    chunks: Vec<u32>,
    /// The number of its last seal, counted over the whole disk.
    turn: u64,
}

impl Volume {
    fn new(entry: VolumeEntry) -> Self {
        Volume {
            entry,
            stable: Version::ZERO,
            chunks: Vec::new(),
            turn: 0,
            requests: 0,
        }
    }
}

/// Counts over the chunk table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    /// Chunks in use.
    pub(super) chunks: u64,
    /// Regions marked dirty.
    pub(super) dirty: u64,
    /// Regions in doubt.
    pub(super) in_doubt: u64,
    /// Chunks in which damage was found and not settled.
    pub(super) suspect: u64,
}

impl Totals {
    fn of(entry: &ChunkEntry) -> Self {
        if entry.state == ChunkState::Free {
            return Totals::default();
        }
        Totals {
            chunks: 1,
            dirty: u64::from(entry.dirty.count_ones()),
            in_doubt: u64::from(entry.in_doubt.count_ones()),
            suspect: u64::from(entry.suspect != 0),
        }
    }

    fn change(&mut self, old: Totals, new: Totals) {
        self.chunks = self.chunks + new.chunks - old.chunks;
        self.dirty = self.dirty + new.dirty - old.dirty;
        self.in_doubt = self.in_doubt + new.in_doubt - old.in_doubt;
        self.suspect = self.suspect + new.suspect - old.suspect;
    }
}

/// The chunk table and the volume table of a disk.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) chunks: Vec<Chunk>,
    pub(super) volumes: Vec<Volume>,
    pub(super) changed_chunks: Changed,
    pub(super) changed_volumes: Changed,
    /// The limit of the chunk table.
    pub(super) most: usize,
    chunk_index: Index,
    volume_index: Index,
    free_chunks: Vec<u32>,
    free_volumes: Vec<u32>,
    /// One past the last chunk in use. The table is sized for the worst case, so iteration stops here.
    end: u32,
    /// One past the last volume in use.
    volumes_end: u32,
    /// Seals so far.
    turns: u64,
    /// Chunks whose volume has no entry. This happens if the disk has lost its tables.
    strangers: Vec<u32>,
    /// The queue of chunks with pending background work.
    watched: VecDeque<u32>,
    dropping: BTreeSet<(ChunkRef, u32)>,
    totals: Totals,
}

fn chunk_hash(key: ChunkKey) -> u64 {
    let a = u64::from(key.volume.0) << 32 | u64::from(key.chunk);
    (a ^ u64::from(key.layer.0).rotate_left(20)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn volume_hash(volume: VolumeId) -> u64 {
    u64::from(volume.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Tables {
    /// Tables with these entries; no chunk has a map yet.
    pub(super) fn new(chunks: Vec<ChunkEntry>, volumes: Vec<VolumeEntry>) -> Self {
        let mut tables = Tables {
            changed_chunks: Changed::default(),
            changed_volumes: Changed::default(),
            most: chunks.len(),
            chunk_index: Index::new(0),
            volume_index: Index::new(0),
            free_chunks: Vec::new(),
            free_volumes: Vec::new(),
            end: chunks
                .iter()
                .rposition(|entry| entry.state != ChunkState::Free)
                .map_or(0, |i| i as u32 + 1),
            volumes_end: volumes
                .iter()
                .rposition(|entry| entry.used)
                .map_or(0, |i| i as u32 + 1),
            turns: 0,
            strangers: Vec::new(),
            watched: VecDeque::new(),
            dropping: BTreeSet::new(),
            totals: Totals::default(),
            chunks: chunks
                .into_iter()
                .map(|entry| Chunk {
                    entry,
                    ..Chunk::default()
                })
                .collect(),
            volumes: volumes.into_iter().map(Volume::new).collect(),
        };
        tables.grow(tables.chunks.len().max(tables.volumes.len() - 1));
        for i in (0..tables.end).rev() {
            let entry = tables.chunks[i as usize].entry;
            if entry.state == ChunkState::Dropping {
                tables.dropping.insert((entry.chunk, i));
            }
            if entry.state != ChunkState::Free {
                tables.join(i);
            }
        }
        tables
    }

    /// Gives the chunk table this size and the volume table one entry more, and builds their indexes.
    fn grow(&mut self, size: usize) {
        self.chunks.resize_with(size, Chunk::default);
        self.volumes
            .resize_with(size + 1, || Volume::new(VolumeEntry::FREE));
        self.changed_chunks.grow(size);
        self.changed_volumes.grow(size + 1);
        self.watched.reserve(size - self.watched.len());
        (self.chunk_index, self.volume_index) = (Index::new(size), Index::new(size + 1));
        (self.free_chunks, self.free_volumes) = (Vec::with_capacity(size), Vec::with_capacity(size + 1));
        for (i, Volume { entry, .. }) in self.volumes.iter().enumerate().rev() {
            match entry.used {
                true => self.volume_index.insert(volume_hash(entry.volume), i as u32),
                false => self.free_volumes.push(i as u32),
            }
        }
        for (i, Chunk { entry, .. }) in self.chunks.iter().enumerate().rev() {
            match entry.state {
                ChunkState::Free => self.free_chunks.push(i as u32),
                ChunkState::Live => self.chunk_index.insert(chunk_hash(entry.chunk.key), i as u32),
                ChunkState::Dropping => {}
            }
        }
    }

    /// Notes all entries in use as changed, for a log that begins anew.
    pub(super) fn note_all(&mut self) {
        (0..self.end).for_each(|i| self.changed_chunks.note(i));
        (0..self.volumes_end).for_each(|v| self.changed_volumes.note(v));
    }

    /// Recomputes the derived state after the entries were changed on open.
    pub(super) fn counted(mut self) -> Self {
        for i in 0..self.end {
            self.recount(i);
            if self.chunks[i as usize].empties > 0 {
                self.watch(i);
            }
        }
        self
    }

    /// Updates the totals after a chunk's entry has changed.
    #[inline]
    pub(super) fn recount(&mut self, place: u32) {
        let chunk = &mut self.chunks[place as usize];
        let now = Totals::of(&chunk.entry);
        let old = std::mem::replace(&mut chunk.counted, now);
        self.totals.change(old, now);
    }

    pub(super) fn totals(&self) -> Totals {
        debug_assert_eq!(
            self.totals,
            self.in_use().iter().fold(Totals::default(), |mut all, chunk| {
                all.change(Totals::default(), Totals::of(&chunk.entry));
                all
            })
        );
        self.totals
    }

    /// The list that a volume's chunks are in.
    fn list(&mut self, volume: VolumeId) -> &mut Vec<u32> {
        match self.volume(volume) {
            Some(v) => &mut self.volumes[v as usize].chunks,
            None => &mut self.strangers,
        }
    }

    fn join(&mut self, place: u32) {
        let list = self.list(self.chunks[place as usize].entry.chunk.key.volume);
        list.push(place);
        let position = list.len() as u32 - 1;
        self.chunks[place as usize].position = position;
    }

    fn leave(&mut self, place: u32) {
        let chunk = &self.chunks[place as usize];
        let position = chunk.position;
        let list = self.list(chunk.entry.chunk.key.volume);
        let left = list.swap_remove(position as usize);
        debug_assert_eq!(left, place);
        if let Some(&moved) = list.get(position as usize) {
            self.chunks[moved as usize].position = position;
        }
    }

    /// The chunks of a volume that has an entry, those being dropped too, in the order of the table.
    pub(super) fn chunks_of(&self, volume: VolumeId) -> Vec<u32> {
        let v = self.volume(volume);
        let mut chunks = v.map_or(Vec::new(), |v| self.volumes[v as usize].chunks.clone());
        chunks.sort_unstable();
        chunks
    }

    /// Queues the chunk for background work.
    #[inline]
    pub(super) fn watch(&mut self, place: u32) {
        if !std::mem::replace(&mut self.chunks[place as usize].watched, true) {
            self.watched.push_back(place);
        }
    }

    /// The number of chunks queued for background work.
    pub(super) fn watched(&self) -> usize {
        self.watched.len()
    }

    /// Dequeues the next chunk for background work.
    pub(super) fn next_watched(&mut self) -> Option<u32> {
        let i = self.watched.pop_front()?;
        self.chunks[i as usize].watched = false;
        Some(i)
    }

    /// The next chunk after `last` that is being dropped.
    pub(super) fn next_dropping(&self, last: Option<(ChunkRef, u32)>) -> Option<(ChunkRef, u32)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.dropping.range((from, Bound::Unbounded)).next().copied()
    }

    /// The table index of a replica that is being dropped.
    pub(super) fn dropped(&self, chunk: ChunkRef) -> Option<u32> {
        let mut found = self.dropping.range((chunk, 0)..=(chunk, u32::MAX));
        found.next().map(|&(_, i)| i)
    }

    /// The table index of a replica, whether live or being dropped.
    pub(super) fn replica(&self, chunk: ChunkRef) -> Option<u32> {
        self.chunk(chunk.key)
            .filter(|&i| self.chunks[i as usize].entry.chunk == chunk)
            .or_else(|| self.dropped(chunk))
    }

    /// The live chunk with this key, in whatever incarnation.
    #[inline]
    pub(super) fn chunk(&self, key: ChunkKey) -> Option<u32> {
        self.chunk_index.find(chunk_hash(key), |i| {
            self.chunks[i as usize].entry.chunk.key == key
        })
    }

    /// The volume's entry.
    #[inline]
    pub(super) fn volume(&self, volume: VolumeId) -> Option<u32> {
        self.volume_index.find(volume_hash(volume), |i| {
            self.volumes[i as usize].entry.volume == volume
        })
    }

    /// The chunk table up to the last used entry, including free entries in between.
    #[inline]
    pub(super) fn in_use(&self) -> &[Chunk] {
        &self.chunks[..self.end as usize]
    }

    /// The volume table up to the last used entry.
    pub(super) fn volumes_in_use(&self) -> &[Volume] {
        &self.volumes[..self.volumes_end as usize]
    }

    /// A new live chunk; `None` when the table is full.
    pub(super) fn create(&mut self, chunk: ChunkRef) -> Option<u32> {
        if self.free_chunks.is_empty() && self.has_room() {
            self.grow(self.most.min(2 * self.chunks.len()));
        }
        let i = self.free_chunks.pop()?;
        self.end = self.end.max(i + 1);
        let entry = ChunkEntry {
            state: ChunkState::Live,
            chunk,
            ..ChunkEntry::default()
        };
        self.renew(i, entry);
        self.chunk_index.insert(chunk_hash(chunk.key), i);
        self.join(i);
        Some(i)
    }

    /// Replaces the entry at index `place`. Keeps the index's queue membership and its contribution to the totals.
    fn renew(&mut self, place: u32, entry: ChunkEntry) {
        let chunk = &mut self.chunks[place as usize];
        *chunk = Chunk {
            entry,
            watched: chunk.watched,
            counted: chunk.counted,
            ..Chunk::default()
        };
    }

    /// Room for one more chunk.
    pub(super) fn has_room(&self) -> bool {
        !self.free_chunks.is_empty() || self.chunks.len() < self.most
    }

    /// The chunk is no longer served; its extents are to be freed.
    pub(super) fn begin_drop(&mut self, place: u32) {
        let chunk = &mut self.chunks[place as usize];
        chunk.entry.state = ChunkState::Dropping;
        self.dropping.insert((chunk.entry.chunk, place));
        let key = chunk.entry.chunk.key;
        self.chunk_index.remove(chunk_hash(key), place, |j| {
            chunk_hash(self.chunks[j as usize].entry.chunk.key)
        });
    }

    /// Frees the entry of a dropped chunk after its last extent was freed.
    pub(super) fn end_drop(&mut self, place: u32) {
        self.leave(place);
        self.dropping
            .remove(&(self.chunks[place as usize].entry.chunk, place));
        self.renew(place, ChunkEntry::default());
        self.recount(place);
        self.free_chunks.push(place);
        while self
            .in_use()
            .last()
            .is_some_and(|c| c.entry.state == ChunkState::Free)
        {
            self.end -= 1;
        }
    }

    /// Finds or creates the entry of a volume that is being sealed. If the table is full, evicts a volume without
    /// chunks here: preferably a deleted one, otherwise the least recently sealed, since recently sealed volumes may be
    /// about to create their first chunk. A candidate always exists, because there are more volume entries than chunk
    /// entries.
    pub(super) fn volume_or_new(&mut self, volume: VolumeId) -> u32 {
        self.turns += 1;
        if let Some(v) = self.volume(volume) {
            self.volumes[v as usize].turn = self.turns;
            return v;
        }
        let v = self.free_volumes.pop().unwrap_or_else(|| {
            let v = (0..self.volumes.len())
                .filter(|&v| self.volumes[v].chunks.is_empty())
                .min_by_key(|&v| {
                    let there = &self.volumes[v];
                    (there.entry.sealed < Generation::LAST.0, there.turn)
                })
                .expect("some volume should have no chunks") as u32;
            let old = self.volumes[v as usize].entry.volume;
            self.volume_index.remove(volume_hash(old), v, |j| {
                volume_hash(self.volumes[j as usize].entry.volume)
            });
            v
        });
        self.volumes_end = self.volumes_end.max(v + 1);
        self.volumes[v as usize] = Volume {
            entry: VolumeEntry {
                used: true,
                volume,
                ..VolumeEntry::FREE
            },
            stable: Version::ZERO,
            chunks: Vec::new(),
            turn: self.turns,
            requests: 0,
        };
        self.volume_index.insert(volume_hash(volume), v);
        // After a loss of the tables, chunks of this volume may already exist without a volume entry.
        for i in std::mem::take(&mut self.strangers) {
            self.join(i);
        }
        v
    }
}

/// Open addressing over entry numbers; the entries themselves are in the tables.
#[derive(Debug)]
struct Index {
    places: Vec<u32>,
    shift: u32,
}

const VACANT: u32 = u32::MAX;

impl Index {
    fn new(entries: usize) -> Self {
        let bits = (entries * 2).next_power_of_two().trailing_zeros().max(1);
        Index {
            places: vec![VACANT; 1 << bits],
            shift: 64 - bits,
        }
    }

    #[inline]
    fn find(&self, hash: u64, is: impl Fn(u32) -> bool) -> Option<u32> {
        let mut at = (hash >> self.shift) as usize;
        loop {
            let found = self.places[at];
            if found == VACANT {
                return None;
            }
            if is(found) {
                return Some(found);
            }
            at = (at + 1) & (self.places.len() - 1);
        }
    }

    fn insert(&mut self, hash: u64, entry: u32) {
        let mut at = (hash >> self.shift) as usize;
        while self.places[at] != VACANT {
            at = (at + 1) & (self.places.len() - 1);
        }
        self.places[at] = entry;
    }

    fn remove(&mut self, hash: u64, entry: u32, hash_of: impl Fn(u32) -> u64) {
        let mask = self.places.len() - 1;
        let mut hole = (hash >> self.shift) as usize;
        while self.places[hole] != entry {
            assert!(
                self.places[hole] != VACANT,
                "entry {entry} should be in the index"
            );
            hole = (hole + 1) & mask;
        }
        // Backward-shift deletion: move later entries of the cluster into the hole, but never before their home bucket.
        let mut at = hole;
        loop {
            at = (at + 1) & mask;
            let moved = self.places[at];
            if moved == VACANT {
                break;
            }
            let home = (hash_of(moved) >> self.shift) as usize;
            if (at.wrapping_sub(home) & mask) >= (at.wrapping_sub(hole) & mask) {
                self.places[hole] = moved;
                hole = at;
            }
        }
        self.places[hole] = VACANT;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::LayerId;

    #[test]
    fn iteration_stops_after_the_last_used_chunk() {
        let mut tables = Tables::new(vec![ChunkEntry::default(); 1000], vec![VolumeEntry::FREE; 1001]);
        assert!(tables.in_use().is_empty() && tables.volumes_in_use().is_empty());
        let key = |chunk| ChunkKey {
            volume: VolumeId(1),
            layer: LayerId(1),
            chunk,
        };
        for chunk in 0..4 {
            let there = ChunkRef {
                key: key(chunk),
                incarnation: 1,
            };
            assert_eq!(tables.create(there), Some(chunk));
        }
        for (drop, left) in [(1, 4), (3, 3), (2, 1), (0, 0)] {
            tables.begin_drop(drop);
            tables.end_drop(drop);
            assert_eq!(tables.in_use().len(), left);
        }
        tables.volume_or_new(VolumeId(9));
        assert_eq!(tables.volumes_in_use().len(), 1);
    }
}
