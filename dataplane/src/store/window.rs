//! Allocation windows. Slots are taken only from announced windows, which limits the free slots that may hold data
//! after a crash.
//!
//! The data and the record of a new extent are written in parallel. A crash may keep the data and lose the record. The
//! slot then looks free but is not zero, and the next extent in it could inherit the bytes. So slots are taken only
//! from a few windows (runs of slots) that were durably announced in the journal, and opening the disk zeroes all free
//! slots of these windows. A checkpoint header lists the windows as of its tail; replay finds later ones.
//!
//! A window is replaced when none of its slots is free and each that was taken has its record. So the window of a slot
//! is always announced when the slot's first record is journaled, however long that record had to wait.
//!
//! After a lazy format, or if records are missing on open, any free slot may hold data. Zeroing them all would take hours
//! on a large disk, so `window/erase.rs` does that while the disk is served.

mod erase;

use self::erase::Eraser;
use super::codec::{NO_WINDOW, WINDOWS};
use super::entries::{ENTRY_MAX, Entry};
use super::op_id::OpId;
use super::ops::OPS_MAX;
use super::slots::{Slots, WINDOW};
use super::tables::ABSENT;
use super::{Effect, Store};

/// Another window is announced when the announced ones have fewer free slots than this in total.
const LOW: u32 = WINDOW / 4;

/// The slots of a disk and the announced windows.
#[derive(Debug)]
pub(super) struct Windows {
    slots: Slots,
    #[cfg(test)]
    pub(super) has_reserve: bool,
    announced: [u32; WINDOWS],
    /// The journal must be durable up to here before slots of the window may be taken.
    need: [u64; WINDOWS],
    /// Index in `announced` of the window that slots are currently taken from.
    present: usize,
    /// The window at which the search for free slots resumes.
    hand: u32,
    /// Slots that were taken and have no record yet: at most one for each operation.
    taken: Vec<u32>,
    /// No window from this one on has had a record.
    reach: u32,
    eraser: Eraser,
}

/// The outcome of [`Store::take_slot`].
pub(super) enum Taken {
    Slot(u32),
    /// The disk is full.
    Full,
    /// A window was announced: wait until the journal is durable up to here.
    Wait(u64),
    /// The journal has no room, or no window is ready: wait for [`super::ops::Ops::journal_moved`].
    NoRoom,
}

impl Windows {
    /// No window is announced. The free slots of the first `zeroed` windows are zero.
    pub(super) fn new(slots: Slots, zeroed: u32, reach: u32) -> Self {
        Windows {
            #[cfg(test)]
            has_reserve: true,
            eraser: Eraser::new(&slots, zeroed),
            slots,
            announced: [NO_WINDOW; WINDOWS],
            need: [0; WINDOWS],
            present: 0,
            hand: 0,
            taken: Vec::with_capacity(OPS_MAX),
            reach,
        }
    }

    /// Free slots of the disk.
    pub(super) fn free(&self) -> u64 {
        self.slots.free()
    }

    /// The announced windows and the number of zeroed windows, for the checkpoint header.
    pub(super) fn state(&self) -> ([u32; WINDOWS], u32) {
        (self.announced, self.eraser.zeroed)
    }

    /// No window from this one on has had a record.
    pub(super) fn reach(&self) -> u32 {
        self.reach
    }

    /// Free slots that may hold old data.
    pub(super) fn unerased(&self) -> u64 {
        self.eraser.left
    }

    /// Withdraws all announcements when the disk is closed. All free slots are durably zero at that point.
    pub(super) fn withdraw(&mut self) {
        self.announced = [NO_WINDOW; WINDOWS];
    }

    /// A window is being zeroed.
    pub(super) fn is_zeroing(&self) -> bool {
        self.eraser.ios > 0
    }

    /// The slot was taken and has no record yet.
    pub(super) fn is_taken(&self, slot: u32) -> bool {
        self.taken.contains(&slot)
    }

    /// The slot is free, or only taken.
    pub(super) fn has_no_record(&self, slot: u32) -> bool {
        self.slots.is_free(slot) || self.is_taken(slot)
    }

    /// Notes that a taken slot has received its first record.
    pub(super) fn recorded(&mut self, slot: u32) {
        let at = self.taken.iter().position(|&taken| taken == slot);
        self.taken
            .swap_remove(at.expect("a slot without a record should be in `taken`"));
    }

    /// Releases a slot whose free is durable.
    pub(super) fn free_slot(&mut self, slot: u32) {
        self.slots.give(slot);
        self.eraser.left += u64::from(slot / WINDOW >= self.eraser.zeroed);
    }

    /// Takes a slot from a window whose announcement is covered by `durable`. The flag is true if another window should
    /// be announced.
    fn take(&mut self, durable: u64) -> Option<(u32, bool)> {
        for step in 0..WINDOWS {
            let n = (self.present + step) % WINDOWS;
            let window = self.announced[n];
            if window == NO_WINDOW || self.need[n] > durable {
                continue;
            }
            if let Some(slot) = self.slots.take_in(window) {
                self.taken.push(slot);
                let changed = n != self.present;
                self.present = n;
                return Some((slot, (changed || slot % (LOW / 2) == 0) && self.is_low()));
            }
        }
        None
    }

    fn windows(&self) -> impl Iterator<Item = (usize, u32)> {
        let all = self.announced.iter().copied().enumerate();
        all.filter(|&(_, window)| window != NO_WINDOW)
    }

    /// Whether the announced windows are low on free slots while other windows have some.
    fn is_low(&self) -> bool {
        let left: u32 = self.windows().map(|(_, window)| self.slots.free_in(window)).sum();
        left < LOW && u64::from(left) < self.slots.free()
    }

    /// The journal sequence that must be durable before a slot can be taken. `None` if no announced window has free
    /// slots.
    fn awaited(&self) -> Option<u64> {
        let mut windows = self.windows();
        let (n, _) = windows.find(|&(_, window)| self.slots.free_in(window) > 0)?;
        Some(self.need[n])
    }

    /// The index of an announced window that may be replaced.
    fn replaceable(&self) -> Option<usize> {
        (0..WINDOWS).find(|&n| {
            let window = self.announced[n];
            let awaits_record = || self.taken.iter().any(|slot| slot / WINDOW == window);
            window == NO_WINDOW || self.slots.free_in(window) == 0 && !awaits_record()
        })
    }

    /// The next window that is zeroed, has free slots and is not announced.
    fn next(&mut self) -> Option<u32> {
        let count = self.slots.windows().min(self.eraser.zeroed);
        for _ in 0..count {
            let window = self.hand % count;
            self.hand = window + 1;
            if !self.announced.contains(&window) && self.slots.free_in(window) > 0 {
                return Some(window);
            }
        }
        None
    }
}

impl Store {
    /// Takes a slot from a window. The caller owns the slot until [`Windows::recorded`] or [`Store::give_back`].
    #[cold]
    pub(super) fn take_slot(&mut self, id: OpId, out: &mut Vec<Effect>) -> Taken {
        if self.is_full_for(id) {
            return Taken::Full;
        }
        if let Some((slot, is_low)) = self.windows.take(self.journal.durable()) {
            if is_low {
                self.announce(out);
            }
            return Taken::Slot(slot);
        }
        match self.windows.awaited().or_else(|| self.announce(out)) {
            Some(need) => Taken::Wait(need),
            None => Taken::NoRoom,
        }
    }

    /// Releases a slot that was taken but never written. Wakes operations that may be waiting for its window to be
    /// replaced.
    pub(super) fn give_back(&mut self, id: OpId, slot: u32) {
        let op = &self.ops[id];
        self.tables.chunks[op.place as usize].set_slot_at(op.extent, op.epoch, ABSENT, 0);
        self.windows.recorded(slot);
        self.windows.free_slot(slot);
        self.ops.journal_moved();
    }

    /// Announces a window in place of an exhausted one. Returns the journal sequence that must become durable.
    fn announce(&mut self, out: &mut Vec<Effect>) -> Option<u64> {
        let index = self.windows.replaceable()?;
        if !self.make_room(ENTRY_MAX, out) {
            return None;
        }
        let Some(window) = self.windows.next() else {
            self.zero_next(out);
            return None;
        };
        let entry = Entry::Window {
            index: index as u32,
            window,
        };
        let need = self.journal.append(&mut self.arena, &entry);
        self.windows.announced[index] = window;
        self.windows.need[index] = need;
        self.windows.reach = self.windows.reach.max(window + 1);
        Some(need)
    }
}

#[cfg(test)]
impl Windows {
    /// Marks the free slots selected by `used` as used, and treats only the first `zeroed` windows as zeroed.
    pub(super) fn use_up(&mut self, zeroed: u32, used: impl Fn(u32) -> bool) {
        assert!(self.slots.windows() > 12);
        for window in 0..self.slots.windows() {
            let free: Vec<_> = self.slots.free_runs(window).collect();
            for slot in free.into_iter().flat_map(|(first, count)| first..first + count) {
                if used(slot) {
                    self.slots.mark(slot);
                }
            }
        }
        self.eraser = Eraser::new(&self.slots, zeroed);
    }
}
