//! The log holds the changes that checkpoints have taken out of the journal, so that they need not write a page for each.
//!
//! It is a ring of blocks in ordinary slots, written twice. Its last *lap* of blocks counts. Each sequence has a fixed *share*
//! of the disk's metadata, and the shares of a lap cover all of it. A block begins with the table entries of its share,
//! and the checkpoint that writes it also writes the dirty pages of its share. So nothing before the last lap is needed, and the
//! tables have no other place.
//!
//! Every change goes through the log, even if its page is written at once: an older entry would be replayed over it.

use std::ops::Range;

use super::Store;
use super::codec::{ChunkState, LOG_RUNS, LogPlace, RECORD, RECORDS_PER_PAGE};
use super::entries::{BlockHeader, CHUNK_CHANGE, ENTRY_MAX, Entry, JOURNAL_HEADER, LOG_PREVIOUS};
use super::layout::{LOG_CHUNKS, LOG_VOLUMES};
use super::slots::Slots;
use crate::ids::BLOCK;
use crate::planted::{self, Bug};

/// The log of a disk, and what the running checkpoint has left to append.
#[derive(Debug)]
pub(super) struct Log {
    /// As the next header will name it.
    pub(super) place: LogPlace,
    /// The head when the checkpoint began.
    begun: u64,
    /// How many changed frames, chunks and volumes are left, from the front of their queues.
    frames: usize,
    chunks: usize,
    volumes: usize,
    /// The cache is short of frames, so pages are also written when their records are appended.
    is_crowded: bool,
}

impl Log {
    pub(super) fn new(place: LogPlace) -> Self {
        Log {
            place,
            begun: place.head,
            frames: 0,
            chunks: 0,
            volumes: 0,
            is_crowded: false,
        }
    }

    /// Whether the checkpoint has to append another block. After a whole lap, the shares have covered all changes.
    pub(super) fn has_more(&self) -> bool {
        self.frames + self.chunks + self.volumes > 0 && self.place.head - self.begun < self.place.lap.into()
    }
}

/// Finds slots for a new log among the longest free runs, as far back as possible. As many slots must stay free.
pub(super) fn find_place(slots: &Slots, lap: u32) -> Option<LogPlace> {
    let mut runs: Vec<Range<u32>> = Vec::new();
    for (first, count) in (0..slots.windows()).flat_map(|window| slots.free_runs(window)) {
        match runs.last_mut() {
            Some(last) if last.end == first => last.end += count,
            _ => runs.push(first..first + count),
        }
    }
    let mut place = LogPlace {
        lap,
        tail: 0,
        head: 0,
        runs: [(0, 0); LOG_RUNS],
    };
    let mut left = place.slots();
    let has_room = slots.free() >= 2 * u64::from(left);
    runs.sort_unstable_by_key(|run| std::cmp::Reverse((left.min(run.end - run.start), run.end)));
    for (taken, run) in place.runs.iter_mut().zip(runs) {
        let count = left.min(run.end - run.start);
        *taken = if count == 0 {
            (0, 0)
        } else {
            (run.end - count, count)
        };
        left -= count;
    }
    (has_room && left == 0).then_some(place)
}

/// The entries of a table that belong to a share of `size` entries, each with its index.
fn share_of<T>(table: &[T], share: usize, size: usize) -> impl Iterator<Item = (&T, u32)> {
    table
        .chunks(size)
        .nth(share)
        .unwrap_or_default()
        .iter()
        .zip((share * size) as u32..)
}

impl Store {
    /// Decides what a checkpoint appends. Returns how many dirty pages it writes besides those that the blocks ask for.
    pub(super) fn begin_log(&mut self, is_crowded: bool) -> usize {
        let dirty = self.cache.dirty();
        let Some(log) = &mut self.log else { return dirty };
        // With more pages than this, the journal would fill up before the checkpoint ends.
        let most = 2 * self.journal.ring() as usize;
        // Beginning anew keeps the log short for the next opening, but appends the whole tables.
        let tables = (self.tables.in_use().len() * CHUNK_CHANGE).div_ceil(BLOCK) as u64;
        let is_whole = is_crowded && dirty <= most && log.place.head - log.place.tail >= 4 * tables;
        if is_whole {
            log.place.tail = log.place.head;
            self.cache.forget_changes();
            self.tables.note_all();
        }
        (log.begun, log.is_crowded) = (log.place.head, is_crowded);
        log.frames = self.cache.changed_frames();
        log.chunks = self.tables.changed_chunks.len();
        log.volumes = self.tables.changed_volumes.len();
        match (is_whole, is_crowded) {
            (true, _) => dirty,
            // After an opening, the log may already have the records of most dirty pages.
            (_, true) => self.cache.excess().saturating_sub(log.frames).min(most),
            _ => 0,
        }
    }

    /// Fills a page of the arena with the next block of the log. Adds the frames that have to be written to `home`, and
    /// returns the offsets of the block's two copies.
    pub(super) fn append_log(&mut self, page: usize, home: &mut Vec<u32>) -> [u64; 2] {
        let log = self.log.as_mut().expect("only a disk with a log appends");
        let (sequence, lap) = (log.place.head, u64::from(log.place.lap));
        let share = (sequence % lap) as usize;
        let (mut block, mut used, mut count) = ([0; BLOCK], JOURNAL_HEADER, 0);
        // Returns whether there is room for any further entry.
        let mut push = |entry: Entry<'_>| {
            entry.encode(&mut block[used..]);
            (used, count) = (used + entry.size(), count + 1);
            used + ENTRY_MAX <= BLOCK
        };
        let tables = &mut self.tables;
        let chunks = share_of(tables.in_use(), share, LOG_CHUNKS);
        for (chunk, index) in chunks.filter(|(chunk, _)| chunk.entry.state != ChunkState::Free) {
            if !planted::on(Bug::ShareWithoutChunks) {
                push(Entry::Chunk {
                    index,
                    entry: chunk.entry,
                });
            }
        }
        for (volume, index) in share_of(tables.volumes_in_use(), share, LOG_VOLUMES) {
            push(Entry::Volume {
                index,
                entry: volume.entry,
            });
        }
        let mut has_room = true;
        while has_room && log.frames > 0 {
            let (frame, record, is_last) = self.cache.next_change();
            let bytes = &self.arena.bytes(frame as usize, 1)[record * RECORD..][..RECORD];
            let slot = self.cache.page(frame) * RECORDS_PER_PAGE as u32 + record as u32;
            has_room = push(Entry::Record {
                slot,
                chunk: 0,
                extents: 0,
                bytes: bytes.try_into().expect("a record"),
            });
            log.frames -= usize::from(is_last);
            home.extend((is_last && log.is_crowded && self.cache.is_frame_dirty(frame)).then_some(frame));
        }
        while has_room && log.chunks > 0 {
            let index = tables.changed_chunks.pop();
            has_room = push(Entry::Chunk {
                index,
                entry: tables.chunks[index as usize].entry,
            });
            log.chunks -= 1;
        }
        while has_room && log.volumes > 0 {
            let index = tables.changed_volumes.pop();
            has_room = push(Entry::Volume {
                index,
                entry: tables.volumes[index as usize].entry,
            });
            log.volumes -= 1;
        }
        let header = BlockHeader {
            used: used as u32,
            count,
            sequence,
            previous: LOG_PREVIOUS,
            ..BlockHeader::default()
        };
        header.seal(&self.seed, &mut block);
        self.arena.bytes_mut(page, 1).copy_from_slice(&block);
        let [pages, _] = self.layout.pages_of_shares(&log.place, sequence..sequence + 1);
        let is_dirty = |page| {
            self.cache
                .peek(page)
                .is_some_and(|frame| self.cache.is_frame_dirty(frame))
        };
        if pages.clone().any(is_dirty) && !planted::on(Bug::ShareWithoutPages) {
            // With the clean pages, the runs are longer. But one without records may have no room in a thin file.
            for page in pages {
                if let Some(frame) = self.cache.peek_loaded(page)
                    && (self.cache.is_frame_dirty(frame)
                        || self.cache.excess() == 0 && *self.arena.bytes(frame as usize, 1) != [0; BLOCK])
                {
                    self.cache.mark_dirty(frame);
                    home.push(frame);
                }
            }
        }
        log.place.head += 1;
        log.place.tail = log.place.tail.max(log.place.head.saturating_sub(lap));
        self.counters.log_blocks += 1;
        [0, 1].map(|copy| self.layout.log_at(&log.place, copy, sequence).0)
    }
}
