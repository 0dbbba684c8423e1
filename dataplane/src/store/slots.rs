//! Which slots are in use: a bitmap. Slots are taken from windows of it, see `window.rs`.

/// Slots of a window.
pub(super) const WINDOW: u32 = 1024;
const WORDS: usize = WINDOW as usize / 64;

/// The free and used slots of a disk.
#[derive(Debug)]
pub(super) struct Slots {
    words: Vec<u64>,
    free: u64,
}

impl Slots {
    /// All `count` slots free.
    pub(super) fn new(count: u64) -> Self {
        let mut words = vec![0u64; count.div_ceil(64) as usize];
        if !count.is_multiple_of(64) {
            *words.last_mut().expect("at least one slot") = u64::MAX << (count % 64);
        }
        Slots { words, free: count }
    }

    /// Takes a free slot of a window.
    #[inline]
    pub(super) fn take_in(&mut self, window: u32) -> Option<u32> {
        let first = window as usize * WORDS;
        let end = (first + WORDS).min(self.words.len());
        let word = (first..end).find(|&word| self.words[word] != u64::MAX)?;
        let slot = (word * 64) as u32 + (!self.words[word]).trailing_zeros();
        self.mark(slot);
        Some(slot)
    }

    /// Free slots of a window.
    pub(super) fn free_in(&self, window: u32) -> u32 {
        let first = window as usize * WORDS;
        let end = (first + WORDS).min(self.words.len());
        self.words[first..end].iter().map(|word| word.count_zeros()).sum()
    }

    /// The runs of free slots in a window, as (first slot, count).
    pub(super) fn free_runs(&self, window: u32) -> impl Iterator<Item = (u32, u32)> + '_ {
        let mut slot = window * WINDOW;
        let end = (slot + WINDOW).min(self.words.len() as u32 * 64);
        std::iter::from_fn(move || {
            while slot < end && !self.is_free(slot) {
                slot += 1;
            }
            let first = slot;
            while slot < end && self.is_free(slot) {
                slot += 1;
            }
            (slot > first).then_some((first, slot - first))
        })
    }

    /// Windows of the disk.
    pub(super) fn windows(&self) -> u32 {
        self.words.len().div_ceil(WORDS) as u32
    }

    /// The slot is free.
    pub(super) fn is_free(&self, slot: u32) -> bool {
        self.words[slot as usize / 64] >> (slot % 64) & 1 == 0
    }

    /// Marks a free slot as used.
    pub(super) fn mark(&mut self, slot: u32) {
        let (word, bit) = (slot as usize / 64, slot % 64);
        assert!(self.words[word] >> bit & 1 == 0, "slot {slot} taken twice");
        self.words[word] |= 1 << bit;
        self.free -= 1;
    }

    /// Marks a used slot as free.
    pub(super) fn give(&mut self, slot: u32) {
        let (word, bit) = (slot as usize / 64, slot % 64);
        assert!(self.words[word] >> bit & 1 == 1, "slot {slot} freed twice");
        self.words[word] &= !(1 << bit);
        self.free += 1;
    }

    /// Free slots.
    pub(super) fn free(&self) -> u64 {
        self.free
    }
}
