//! Zeroes the windows whose free slots may hold old data: after a lazy format, or after records were lost.
//!
//! Windows are zeroed in order, and none is announced before that, so no write races with the zeros. They become durable
//! with the window's announcement, or with the checkpoint that counts it.
//!
//! A window that writes need now is zeroed at once. All others are zeroed in small steps, one at a time: without a pause
//! while few zeroed slots are free, quickly while the disk has no requests, and otherwise slowly.
//!
//! A slot whose record is missing looks free, and may have the last copy of its data. So no step begins while a replica that was
//! suspect at the opening is suspect or given up.

use crate::disk::Io;
use crate::ids::EXTENT;
use crate::store::codec::ChunkState;
use crate::store::slots::{Slots, WINDOW};
use crate::store::tables::Chunk;
use crate::store::{Effect, Failure, Kind, Store, token};

/// Slots of a step: 1 MiB.
const STEP: u32 = 16;
/// Steps between two flushes. Otherwise zeros would fill the device's cache, and a guest's flush would wait for them.
const UNFLUSHED_MAX: u32 = 4;
/// Steps do not pause while fewer zeroed slots than this are free.
const AHEAD: u64 = 4 * WINDOW as u64;
/// Milliseconds for each step on a disk without requests.
const IDLE_STEP_MS: u64 = 8;
/// Milliseconds for each step on a disk with requests.
const BUSY_STEP_MS: u64 = 200;
/// The longest time between two ticks that earns steps.
const TICK_MAX_MS: u64 = 500;
/// A checkpoint records the progress after so many windows.
const UNRECORDED_MAX: u32 = 64;

/// The progress of zeroing.
#[derive(Debug)]
pub(super) struct Eraser {
    /// Number of leading windows whose free slots are zero. Only these may be announced.
    pub(super) zeroed: u32,
    /// Free slots of the other windows.
    pub(super) left: u64,
    /// I/Os in flight, all in the next window.
    pub(super) ios: u32,
    /// Free slots before this one are zero once these I/Os have ended.
    cursor: u32,
    /// The next window is needed now.
    is_awaited: bool,
    /// Set while there is background work.
    pace: Option<Pace>,
}

#[derive(Debug, Default)]
struct Pace {
    /// The time of the last tick, and the store's count of requests then.
    ticked_ms: u64,
    requests: u64,
    /// Steps that may begin before the next tick or request.
    credit: u64,
    /// When a step begins in any case.
    due_ms: u64,
    /// Steps begun since a flush ended.
    unflushed: u32,
    /// Zeroed windows that a checkpoint has.
    recorded: u32,
    /// The chunks that the steps wait for.
    damaged: Vec<usize>,
}

fn is_damaged(chunk: &Chunk) -> bool {
    chunk.entry.state == ChunkState::Live && chunk.entry.suspect | chunk.entry.given_up != 0
}

impl Eraser {
    pub(super) fn new(slots: &Slots, zeroed: u32) -> Self {
        Eraser {
            zeroed,
            left: (zeroed..slots.windows())
                .map(|window| u64::from(slots.free_in(window)))
                .sum(),
            ios: 0,
            cursor: 0,
            is_awaited: false,
            pace: None,
        }
    }

    /// Whether nothing is left. The remaining windows are full then, and count as zeroed.
    fn finish(&mut self, slots: &Slots) -> bool {
        if self.left == 0 {
            self.zeroed = self.zeroed.max(slots.windows());
        }
        self.left == 0
    }

    /// The runs of free slots in the next window that lie behind the cursor, as (first slot, count).
    fn runs<'a>(&self, slots: &'a Slots) -> impl Iterator<Item = (u32, u32)> + use<'a> {
        let cursor = self.cursor;
        let runs = slots.free_runs(self.zeroed);
        runs.filter(move |(first, count)| first + count > cursor)
            .map(move |(first, count)| (first.max(cursor), first + count - first.max(cursor)))
    }
}

impl Store {
    /// Zeroes all free slots that may hold old data in the background. Without this call, each window is zeroed when it is
    /// needed.
    pub fn erase_in_background(&mut self) {
        let (eraser, chunks) = (&mut self.windows.eraser, self.tables.in_use());
        eraser.pace = (!eraser.finish(&self.windows.slots)).then_some(Pace {
            recorded: eraser.zeroed,
            damaged: (0..chunks.len())
                .filter(|&place| is_damaged(&chunks[place]) && chunks[place].entry.suspect != 0)
                .collect(),
            ..Pace::default()
        });
    }

    /// Zeroes the rest of the next window at once.
    pub(super) fn zero_next(&mut self, out: &mut Vec<Effect>) {
        self.windows.eraser.is_awaited = true;
        if self.windows.eraser.ios == 0 {
            self.send_zeros(out);
        }
    }

    /// Zeroes a step of the next window that has free slots, or all of it if it is awaited.
    fn send_zeros(&mut self, out: &mut Vec<Effect>) {
        let (eraser, slots) = (&mut self.windows.eraser, &self.windows.slots);
        if eraser.finish(slots) {
            return;
        }
        while slots.free_in(eraser.zeroed) == 0 {
            eraser.zeroed += 1;
        }
        let (runs, longest) = if eraser.is_awaited {
            (usize::MAX, WINDOW)
        } else {
            (1, STEP)
        };
        for (first, count) in eraser.runs(slots).take(runs) {
            let count = count.min(longest);
            eraser.cursor = first + count;
            eraser.ios += 1;
            out.push(Effect::Io {
                token: token(Kind::Window, 0, 0, 0, 0),
                io: Io::WriteZeroes {
                    offset: self.layout.block_at(first, 0),
                    len: count * EXTENT as u32,
                },
            });
        }
        if eraser.runs(slots).next().is_none() {
            // Slots that are freed from now on are zero.
            eraser.cursor = (eraser.zeroed + 1) * WINDOW;
        }
    }

    /// An I/O that zeroes a window has ended.
    pub(in crate::store) fn window_completed(&mut self, ok: bool, out: &mut Vec<Effect>) {
        let (eraser, slots) = (&mut self.windows.eraser, &self.windows.slots);
        eraser.ios -= 1;
        if !ok {
            return self.fail(Failure::Data, out);
        }
        if eraser.ios > 0 || self.failed.is_some() {
            return;
        }
        let window = eraser.zeroed;
        if eraser.cursor == (window + 1) * WINDOW {
            eraser.left -= u64::from(slots.free_in(window));
            eraser.zeroed += 1;
            eraser.finish(slots);
            eraser.is_awaited = false;
            self.window_zeroed(window);
            self.ops.journal_moved();
        } else if eraser.is_awaited {
            self.send_zeros(out);
        }
        self.erase_step(out);
    }

    /// Grants the steps until the next tick, and records the progress.
    pub(in crate::store) fn tick_eraser(&mut self, out: &mut Vec<Effect>) {
        let eraser = &mut self.windows.eraser;
        let Some(pace) = eraser.pace.as_mut().filter(|_| self.failed.is_none()) else {
            return;
        };
        let is_mended = |place: &mut usize| !is_damaged(&self.tables.chunks[*place]);
        while pace.damaged.pop_if(is_mended).is_some() {}
        let (now_ms, requests) = (self.background.now_ms(), self.counters.requests());
        let idle_ms = if requests == pace.requests {
            now_ms - pace.ticked_ms
        } else {
            0
        };
        pace.credit = idle_ms.min(TICK_MAX_MS) / IDLE_STEP_MS;
        (pace.ticked_ms, pace.requests) = (now_ms, requests);
        if (eraser.left == 0 || eraser.zeroed - pace.recorded >= UNRECORDED_MAX) && self.checkpoint.idle() {
            pace.recorded = eraser.zeroed;
            if eraser.left == 0 {
                eraser.pace = None;
            }
            self.begin_checkpoint(self.cache.excess() > 0, out);
        }
        self.erase_step(out);
    }

    /// A flush has ended.
    #[inline]
    pub(in crate::store) fn eraser_flushed(&mut self, out: &mut Vec<Effect>) {
        if let Some(pace) = &mut self.windows.eraser.pace {
            pace.unflushed = 0;
            self.erase_step(out);
        }
    }

    /// Begins a step if one is due.
    #[cold]
    fn erase_step(&mut self, out: &mut Vec<Effect>) {
        let eraser = &mut self.windows.eraser;
        let Some(pace) = &mut eraser.pace else { return };
        if eraser.left == 0
            || eraser.ios > 0
            || !pace.damaged.is_empty()
            || self.flusher.is_flushing()
            || self.closing
            || self.failed.is_some()
        {
            return;
        }
        if pace.unflushed == UNFLUSHED_MAX {
            return self.flusher.flush_for_marks(0);
        }
        let now_ms = self.background.now_ms();
        let is_short = self.windows.slots.free() - eraser.left < AHEAD;
        let is_idle = pace.credit > 0 && pace.requests == self.counters.requests();
        if is_short || is_idle || now_ms >= pace.due_ms {
            pace.credit = pace.credit.saturating_sub(1);
            pace.due_ms = now_ms + BUSY_STEP_MS;
            pace.unflushed += 1;
            self.send_zeros(out);
        }
    }
}
