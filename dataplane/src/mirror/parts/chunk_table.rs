//! The loaded chunks by number. `load` explains which chunks are loaded.

use super::chunk::Chunk;
use super::slab::{NIL, Slab};

/// The table of loaded chunks. Test builds count every access.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    /// Index of each chunk in `loaded`, or [`NIL`].
    places: Vec<u32>,
    loaded: Slab<Chunk>,
    /// The chunk number at each index of `loaded`, and the index that `next_loaded` visits next.
    numbers: Vec<u32>,
    next: u32,
    #[cfg(test)]
    pub(crate) looks: std::cell::Cell<u64>,
}

impl Chunks {
    #[inline]
    fn count(&self) {
        #[cfg(test)]
        self.looks.set(self.looks.get() + 1);
    }

    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    /// Sets the number of chunks.
    pub(crate) fn grow(&mut self, len: usize) {
        self.places.resize(len, NIL);
    }

    #[inline]
    pub(crate) fn is_loaded(&self, c: u32) -> bool {
        self.places[c as usize] != NIL
    }

    pub(crate) fn loaded(&self) -> u32 {
        self.loaded.live() as u32
    }

    pub(crate) fn load(&mut self, c: u32, chunk: Chunk) {
        self.count();
        let place = self.loaded.take();
        self.loaded[place] = chunk;
        self.numbers.resize(self.loaded.len() as usize, NIL);
        (self.numbers[place as usize], self.places[c as usize]) = (c, place);
    }

    pub(crate) fn unload(&mut self, c: u32) {
        let place = std::mem::replace(&mut self.places[c as usize], NIL);
        self.loaded.give(place);
    }

    /// Advances a round-robin cursor over `loaded` and returns the chunk there, if any.
    pub(crate) fn next_loaded(&mut self) -> Option<u32> {
        let place = self.next % self.loaded.len().max(1);
        self.next = place + 1;
        self.loaded.is_used(place).then(|| self.numbers[place as usize])
    }

    /// The chunk, if it is loaded.
    #[inline]
    pub(crate) fn get(&self, c: usize) -> Option<&Chunk> {
        let place = *self.places.get(c)?;
        (place != NIL).then(|| &self[c])
    }
}

impl std::ops::Index<usize> for Chunks {
    type Output = Chunk;
    #[inline(always)]
    fn index(&self, c: usize) -> &Chunk {
        self.count();
        &self.loaded[self.places[c]]
    }
}

impl std::ops::IndexMut<usize> for Chunks {
    #[inline]
    fn index_mut(&mut self, c: usize) -> &mut Chunk {
        self.count();
        &mut self.loaded[self.places[c]]
    }
}
