//! Background work: marking idle chunks clean, freeing extents without data and the extents of dropped chunks.
//!
//! Each call does a bounded amount of work. Ticks drive it. While extents remain to be freed, each completed free also
//! starts the next ones.

use super::codec::ChunkState;
use super::entries::ENTRY_MAX;
use super::ops::{QUICK_FREES_MAX, Step};
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Store, thin};
use crate::ids::{EXTENTS_PER_CHUNK, EXTENTS_PER_REGION, Version};
use crate::planted::{self, Bug};

/// Milliseconds without a write after which a chunk is marked clean.
pub(super) const CLEAN_AFTER_MS: u64 = 5000;
/// Milliseconds without a flush after which the store flushes for carried writes and marks of first writes. The rounds of
/// owners come sooner.
const FLUSH_AFTER_MS: u64 = 1500;
/// Chunks examined per call.
const EXAMINED_MAX: usize = 256;

/// The current time and the pending background work.
#[derive(Debug)]
pub(super) struct Background {
    now_ms: u64,
    /// A free completed or a chunk was dropped since the last [`Store::go_on_freeing`].
    has_work: bool,
    /// Live chunks of which extents were freed: there may be more to free.
    next: Vec<u32>,
}

impl Background {
    /// Set `has_work` if dropped chunks remain to be freed.
    pub(super) fn new(has_work: bool) -> Self {
        Background {
            now_ms: 0,
            has_work,
            next: Vec::with_capacity(QUICK_FREES_MAX),
        }
    }

    /// The time of the last tick.
    #[inline]
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Makes the next batch continue freeing. Called when a free completes or a chunk is dropped.
    pub(super) fn wake(&mut self) {
        self.has_work = true;
    }

    /// Queues a live chunk for further freeing, after some of its extents were freed.
    pub(super) fn go_on_with(&mut self, place: u32) {
        self.next.push(place);
    }
}

impl Store {
    /// Advances the time, from any monotonic clock, and does a bounded amount of cleaning and freeing. Call this about
    /// ten times a second, followed by [`Store::flush_batch`].
    pub fn tick(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        let now_ms = self.background.now_ms.max(now_ms);
        self.background.now_ms = now_ms;
        if self.failed.is_some() || self.closing {
            return;
        }
        self.thin.iter_mut().for_each(thin::Thin::relax);
        self.flusher.hurry_frees();
        // Clean marks that come once a second share their journal blocks.
        let cleaned_ms = if self.log.is_some() {
            now_ms / 1000 * 1000
        } else {
            now_ms
        };
        for _ in 0..EXAMINED_MAX.min(self.tables.watched()) {
            let Some(place) = self.tables.next_watched() else {
                break;
            };
            let stable = self.stable_of(place);
            let chunk = &mut self.tables.chunks[place as usize];
            let idle = chunk.entry.dirty != 0
                && chunk.writers == 0
                && !chunk.cleaning
                && (chunk.newest <= stable || planted::on(Bug::CleanAboveStable))
                && cleaned_ms >= chunk.written_ms + CLEAN_AFTER_MS;
            if idle {
                chunk.cleaning = self.flusher.clean(place, chunk.writes);
            }
            if chunk.entry.dirty != 0 || chunk.empties > 0 {
                self.tables.watch(place);
            }
            let chunk = &self.tables.chunks[place as usize];
            if chunk.empties > 0 && chunk.entry.state == ChunkState::Live {
                self.free_some(place, out);
                if self.failed.is_some() {
                    return;
                }
            }
        }
        let is_overdue = now_ms >= self.flusher.sent_ms + FLUSH_AFTER_MS;
        if is_overdue {
            self.carry.hurry();
        }
        self.flush_first_writes(is_overdue);
        self.journal_standings(out);
        self.tick_eraser(out);
        self.free_dropped(out);
        self.pump(out);
    }

    /// Marks idle chunks clean after a flush has covered their writes, unless they were written again. The next write
    /// to a clean chunk waits for a new dirty mark.
    pub(super) fn cleaning_flushed(&mut self, out: &mut Vec<Effect>) {
        while let Some((place, writes)) = self.flusher.next_cleaned() {
            let chunk = &mut self.tables.chunks[place as usize];
            chunk.cleaning = false;
            let unchanged = chunk.writes == writes && chunk.writers == 0 && chunk.entry.dirty != 0;
            if unchanged && self.make_room(ENTRY_MAX, out) {
                self.keep_recent(place);
                let chunk = &mut self.tables.chunks[place as usize];
                chunk.entry.dirty = 0;
                chunk.newest = Version::ZERO;
                if !planted::on(Bug::CleanMarkRace) {
                    chunk.marked = 0;
                }
                self.journal_chunk(place);
                self.counters.cleaned += 1;
            }
        }
    }

    /// Starts freeing more extents, if a free has completed or a chunk was dropped.
    #[inline]
    pub(super) fn go_on_freeing(&mut self, out: &mut Vec<Effect>) {
        if std::mem::take(&mut self.background.has_work) {
            self.free_more(out);
            self.pump(out);
        }
    }

    fn free_more(&mut self, out: &mut Vec<Effect>) {
        self.free_dropped(out);
        while self.failed.is_none()
            && let Some(place) = self.background.next.pop()
        {
            if self.tables.chunks[place as usize].entry.state == ChunkState::Live {
                self.free_some(place, out);
            }
        }
    }

    /// Continues with the extents of dropped chunks.
    fn free_dropped(&mut self, out: &mut Vec<Effect>) {
        if self.ops.frees() > 0 {
            return;
        }
        let mut last = None;
        while let Some(next) = self.tables.next_dropping(last) {
            last = Some(next);
            let place = next.1;
            let chunk = &self.tables.chunks[place as usize];
            if chunk.freeing > 0 {
                continue;
            }
            if chunk.extents_found() > 0 {
                self.free_some(place, out);
            } else if chunk.writers == 0 && !chunk.cleaning && self.make_room(ENTRY_MAX, out) {
                self.tables.end_drop(place);
                self.journal_chunk(place);
            }
            if self.ops.frees() > 0 || self.failed.is_some() {
                break;
            }
        }
    }

    /// Starts freeing extents of a chunk, up to the limit of concurrent frees.
    fn free_some(&mut self, place: u32, out: &mut Vec<Effect>) {
        if self.tables.chunks[place as usize].freeing > 0 {
            return;
        }
        let dropping = self.tables.chunks[place as usize].entry.state == ChunkState::Dropping;
        for _ in 0..EXTENTS_PER_CHUNK {
            let chunk = &mut self.tables.chunks[place as usize];
            let extent = chunk.free_cursor;
            let slot = chunk.slot(extent);
            let given_up = chunk.entry.given_up >> (usize::from(extent) / EXTENTS_PER_REGION) & 1 == 1;
            let is_wanted = match dropping {
                true => slot != ABSENT || !chunk.uppers.of(extent).is_empty(),
                false => slot != ABSENT && slot & EMPTY != 0 && !given_up,
            };
            // A free behind a carried discard would ask for its flushes.
            if is_wanted && (dropping || !self.is_upgraded() || !self.ops.is_carrying(place, extent)) {
                let Some(id) = self.ops.take_free(self.is_zero_already(place, slot & !EMPTY)) else {
                    break;
                };
                self.tables.chunks[place as usize].freeing += 1;
                if self.ops.order(id, place, extent, u16::MAX, true) {
                    self.advance(id, out);
                    if self.failed.is_some() {
                        return;
                    }
                } else {
                    self.ops[id].step = Step::Ordered;
                }
            }
            let chunk = &mut self.tables.chunks[place as usize];
            chunk.free_cursor = (extent + 1) % EXTENTS_PER_CHUNK as u16;
        }
    }
}
