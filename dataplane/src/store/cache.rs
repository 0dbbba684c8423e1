//! Pages of extent records in memory, within a fixed budget.
//!
//! A frame is free, loading, clean or dirty. Only clean frames that no checkpoint is writing are given to other pages;
//! the clock algorithm chooses which. A dirty frame becomes clean when a checkpoint has copied it. A frame also
//! stays until the log has its changed records.

use std::collections::VecDeque;

use super::codec::RECORDS_PER_PAGE;
use super::op_id::OpId;
use super::ops::List;

/// The smallest cache, frames.
pub(super) const FRAMES_MIN: usize = 8;
/// No frame.
const NO_FRAME: u32 = u32::MAX;

/// The state of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// The frame is unused.
    Nothing,
    /// A page that is being read.
    Loading,
    /// A loaded page.
    Page,
}

#[derive(Debug)]
struct Frame {
    page: u32,
    held: Held,
    dirty: bool,
    /// A checkpoint is writing a copy, which is not on the disk yet.
    writing: bool,
    recent: bool,
    /// The records that the log has not got yet.
    changed: u32,
    /// Operations that wait for the page to be loaded.
    waiters: List,
}

/// The result of a page lookup.
pub(super) enum Found {
    /// The page is in this frame.
    Here(u32),
    /// The page is being read into this frame: see [`Cache::waiters`].
    Loading(u32),
    Absent,
}

/// The cache. Frame `f` is page `f` of the store's arena.
#[derive(Debug)]
pub(super) struct Cache {
    frames: Vec<Frame>,
    of_page: Vec<u32>,
    /// The frames with changed records, oldest first.
    changed: VecDeque<u32>,
    /// The clean frames that a disk with a log keeps for the pages without one. Uniform writes make most pages dirty, so a cache
    /// that holds nearly all keeps few.
    reserve: usize,
    hand: usize,
    /// The operation that needs two pages at once, and these pages. They keep their frames.
    pinned: Option<(OpId, [u32; 2])>,
    /// The clock has found no frame, and none was released since.
    is_exhausted: bool,
    dirty: usize,
    loading: usize,
    hits: u64,
    misses: u64,
}

impl Cache {
    pub(super) fn new(frames: usize, pages: u64) -> Self {
        let frame = || Frame {
            page: 0,
            held: Held::Nothing,
            dirty: false,
            writing: false,
            recent: false,
            changed: 0,
            waiters: List::EMPTY,
        };
        Cache {
            frames: (0..frames).map(|_| frame()).collect(),
            of_page: vec![NO_FRAME; pages as usize],
            changed: VecDeque::with_capacity(frames),
            reserve: match (pages as usize).saturating_sub(frames) {
                0 => 0,
                uncached => uncached.clamp(frames / 32, frames / 4),
            },
            hand: 0,
            pinned: None,
            is_exhausted: false,
            dirty: 0,
            loading: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// Looks a page up for an operation.
    #[inline]
    pub(super) fn find(&mut self, page: u32) -> Found {
        let f = self.of_page[page as usize];
        if f == NO_FRAME {
            return Found::Absent;
        }
        let frame = &mut self.frames[f as usize];
        frame.recent = true;
        if frame.held != Held::Page {
            return Found::Loading(f);
        }
        self.hits += 1;
        Found::Here(f)
    }

    /// The frame of a page, if it has one, loaded or not. This does not count as a use of the page.
    #[inline]
    pub(super) fn peek(&self, page: u32) -> Option<u32> {
        let f = self.of_page[page as usize];
        (f != NO_FRAME).then_some(f)
    }

    /// The same, for a page that is loaded.
    pub(super) fn peek_loaded(&self, page: u32) -> Option<u32> {
        self.peek(page)
            .filter(|&f| self.frames[f as usize].held == Held::Page)
    }

    /// Assigns a frame to a page that is to be loaded. `None`: all frames are dirty or loading.
    pub(super) fn assign(&mut self, page: u32) -> Option<u32> {
        // An exhausted clock skips two rounds that would find nothing. Its hand ends where they would have left it.
        let rounds = if self.is_exhausted { 0 } else { 2 };
        for _ in 0..rounds * self.frames.len() + 1 {
            let f = self.hand;
            self.hand = (self.hand + 1) % self.frames.len();
            let frame = &mut self.frames[f];
            match frame.held {
                Held::Loading => continue,
                Held::Page if frame.dirty || frame.writing || frame.changed != 0 => continue,
                Held::Page if self.pinned.is_some_and(|(_, pages)| pages.contains(&frame.page)) => continue,
                Held::Page if frame.recent => {
                    frame.recent = false;
                    continue;
                }
                Held::Page => self.of_page[frame.page as usize] = NO_FRAME,
                Held::Nothing => {}
            }
            frame.page = page;
            frame.held = Held::Loading;
            frame.recent = true;
            self.of_page[page as usize] = f as u32;
            self.loading += 1;
            self.misses += 1;
            return Some(f as u32);
        }
        self.is_exhausted = true;
        None
    }

    /// Keeps two pages for an operation. Returns false if another one has pinned some.
    pub(super) fn pin(&mut self, op: OpId, pages: [u32; 2]) -> bool {
        self.pinned.get_or_insert((op, pages)).0 == op
    }

    /// Returns whether the operation had pinned pages.
    pub(super) fn unpin(&mut self, op: OpId) -> bool {
        let had = self.pinned.take_if(|(by, _)| *by == op).is_some();
        self.is_exhausted &= !had;
        had
    }

    /// The operations that wait for a frame's page to be loaded.
    #[inline]
    pub(super) fn waiters(&mut self, frame_no: u32) -> &mut List {
        &mut self.frames[frame_no as usize].waiters
    }

    /// The read of a frame's page has ended. Returns the page and the operations that waited for it. If the read failed
    /// or the page's checksums are wrong, the caller fails the disk, and the frame is not used any more.
    pub(super) fn loaded(&mut self, frame_no: u32) -> (u32, List) {
        (self.loading, self.is_exhausted) = (self.loading - 1, false);
        let frame = &mut self.frames[frame_no as usize];
        frame.held = Held::Page;
        (frame.page, std::mem::replace(&mut frame.waiters, List::EMPTY))
    }

    /// Pages are being read.
    pub(super) fn is_loading(&self) -> bool {
        self.loading > 0
    }

    /// Marks a frame dirty.
    #[inline]
    pub(super) fn mark_dirty(&mut self, frame_no: u32) {
        let frame = &mut self.frames[frame_no as usize];
        if !frame.dirty {
            frame.dirty = true;
            self.dirty += 1;
        }
    }

    /// Records that a checkpoint has copied the frame's page and is writing the copy.
    pub(super) fn begin_write(&mut self, frame_no: u32) {
        let frame = &mut self.frames[frame_no as usize];
        assert!(frame.dirty && !frame.writing);
        frame.dirty = false;
        frame.writing = true;
        self.dirty -= 1;
    }

    /// Records that the copy was written and read back.
    pub(super) fn end_write(&mut self, frame_no: u32) {
        (self.frames[frame_no as usize].writing, self.is_exhausted) = (false, false);
    }

    /// The page that a frame holds.
    pub(super) fn page(&self, frame_no: u32) -> u32 {
        self.frames[frame_no as usize].page
    }

    /// The number of frames.
    pub(super) fn frames(&self) -> usize {
        self.frames.len()
    }

    /// The number of dirty frames.
    #[inline]
    pub(super) fn dirty(&self) -> usize {
        self.dirty
    }

    pub(super) fn is_frame_dirty(&self, frame_no: u32) -> bool {
        self.frames[frame_no as usize].dirty
    }

    /// Whether fewer frames are clean than the reserve.
    #[inline]
    pub(super) fn is_scarce(&self) -> bool {
        self.dirty + self.reserve > self.frames.len()
    }

    /// How many frames a checkpoint should clean. It aims at twice the reserve, so that the next one is not due at once.
    #[inline]
    pub(super) fn excess(&self) -> usize {
        (self.dirty + 2 * self.reserve).saturating_sub(self.frames.len())
    }

    /// Notes that the log has to get the record of a slot.
    #[inline]
    pub(super) fn note_change(&mut self, frame_no: u32, slot: u32) {
        let changed = &mut self.frames[frame_no as usize].changed;
        if *changed == 0 {
            self.changed.push_back(frame_no);
        }
        *changed |= 1 << (slot as usize % RECORDS_PER_PAGE);
    }

    /// The number of frames with changed records.
    pub(super) fn changed_frames(&self) -> usize {
        self.changed.len()
    }

    /// Takes a changed record of the oldest such frame. Returns the frame, the record's index, and whether it was the last.
    pub(super) fn next_change(&mut self) -> (u32, usize, bool) {
        let f = self.changed[0];
        let changed = &mut self.frames[f as usize].changed;
        let record = changed.trailing_zeros() as usize;
        *changed &= *changed - 1;
        let is_last = *changed == 0;
        if is_last {
            self.changed.pop_front();
            self.is_exhausted = false;
        }
        (f, record, is_last)
    }

    /// Forgets the changed records: all dirty pages are about to be written.
    pub(super) fn forget_changes(&mut self) {
        self.is_exhausted = false;
        self.changed
            .drain(..)
            .for_each(|f| self.frames[f as usize].changed = 0);
    }

    /// Gives the next frame to a page that an opening has read. Returns `None` if not more than `spare` frames are left.
    pub(super) fn fill(&mut self, page: u32, spare: usize) -> Option<u32> {
        let f = self.hand;
        if f + spare >= self.frames.len() || self.frames[f].held != Held::Nothing {
            return None;
        }
        self.hand = (f + 1) % self.frames.len();
        (self.frames[f].page, self.frames[f].held) = (page, Held::Page);
        self.of_page[page as usize] = f as u32;
        Some(f as u32)
    }

    pub(super) fn dirty_frames(&self) -> impl Iterator<Item = u32> {
        (0..self.frames.len() as u32).filter(|&f| self.is_frame_dirty(f))
    }

    /// How often a page was in memory, and how often it was read.
    pub(super) fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits, self.misses)
    }

    /// Forgets all waiters: the disk has failed.
    pub(super) fn forget_waiting(&mut self) {
        self.frames
            .iter_mut()
            .for_each(|frame| frame.waiters = List::EMPTY);
    }
}
