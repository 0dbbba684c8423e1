//! The entries of a table that have changed since the log got them.

use std::collections::VecDeque;

/// A queue in which each entry stands at most once.
#[derive(Debug, Default)]
pub(super) struct Changed {
    queue: VecDeque<u32>,
    is_queued: Vec<bool>,
}

impl Changed {
    /// Makes room for a table of this size, so that [`Changed::note`] does not allocate.
    pub(super) fn grow(&mut self, entries: usize) {
        self.queue.reserve(entries - self.queue.len());
        self.is_queued.resize(entries, false);
    }

    #[inline]
    pub(super) fn note(&mut self, index: u32) {
        if !std::mem::replace(&mut self.is_queued[index as usize], true) {
            self.queue.push_back(index);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Takes the oldest entry. There must be one.
    pub(super) fn pop(&mut self) -> u32 {
        let index = self.queue.pop_front().expect("it was counted");
        self.is_queued[index as usize] = false;
        index
    }
}
