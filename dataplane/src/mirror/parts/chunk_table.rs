//! The loaded chunks by number. `load` explains which chunks are loaded.

use super::chunk::Chunk;
use super::index::{ChunkNo, Number, Table};
use super::slab::Slab;

/// The place of a chunk that is not loaded.
const NIL: u32 = u32::MAX;

/// The table of loaded chunks. Test builds count every access.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    /// Index of each chunk in `loaded`, or [`NIL`].
    places: Table<ChunkNo, u32>,
    loaded: Slab<u32, Chunk>,
    /// The chunk number at each index of `loaded`, and the index that `next_loaded` visits next.
    numbers: Vec<ChunkNo>,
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

    /// The numbers of all chunks, loaded or not.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ChunkNo> + use<> {
        self.places.ids()
    }

    /// Sets the number of chunks.
    pub(crate) fn grow(&mut self, len: usize) {
        self.places.grow(len, || NIL);
    }

    #[inline]
    pub(crate) fn is_loaded(&self, chunk_no: ChunkNo) -> bool {
        self.places[chunk_no] != NIL
    }

    pub(crate) fn loaded(&self) -> u32 {
        self.loaded.live() as u32
    }

    pub(crate) fn load(&mut self, chunk_no: ChunkNo, chunk: Chunk) {
        self.count();
        let place = self.loaded.take();
        self.loaded[place] = chunk;
        self.numbers.resize(self.loaded.len() as usize, chunk_no);
        (self.numbers[place as usize], self.places[chunk_no]) = (chunk_no, place);
    }

    pub(crate) fn unload(&mut self, chunk_no: ChunkNo) {
        let place = std::mem::replace(&mut self.places[chunk_no], NIL);
        self.loaded.give(place);
    }

    /// Advances a round-robin cursor over `loaded` and returns the chunk there, if any.
    pub(crate) fn next_loaded(&mut self) -> Option<ChunkNo> {
        let place = self.next % self.loaded.len().max(1);
        self.next = place + 1;
        self.loaded.is_used(place).then(|| self.numbers[place as usize])
    }

    /// The chunk, if it is loaded.
    #[inline]
    pub(crate) fn get(&self, chunk_no: ChunkNo) -> Option<&Chunk> {
        let place = *self.places.get(chunk_no.to_usize())?;
        (place != NIL).then(|| &self[chunk_no])
    }
}

impl std::ops::Index<ChunkNo> for Chunks {
    type Output = Chunk;
    #[inline(always)]
    fn index(&self, chunk_no: ChunkNo) -> &Chunk {
        self.count();
        &self.loaded[self.places[chunk_no]]
    }
}

impl std::ops::IndexMut<ChunkNo> for Chunks {
    #[inline]
    fn index_mut(&mut self, chunk_no: ChunkNo) -> &mut Chunk {
        self.count();
        &mut self.loaded[self.places[chunk_no]]
    }
}
