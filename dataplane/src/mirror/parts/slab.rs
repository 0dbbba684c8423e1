//! A table with a free list. An item keeps its index for as long as it is in use.

use super::index::Number;

#[derive(Debug)]
pub(crate) struct Slab<I, T> {
    items: Vec<T>,
    used: Vec<bool>,
    free: Vec<I>,
}

impl<I, T> Default for Slab<I, T> {
    fn default() -> Self {
        Slab {
            items: Vec::new(),
            used: Vec::new(),
            free: Vec::new(),
        }
    }
}

impl<I: Number, T: Default> Slab<I, T> {
    /// Allocates an entry and returns its index. A reused entry keeps its previous content.
    #[inline]
    pub(crate) fn take(&mut self) -> I {
        let id = self.free.pop().unwrap_or_else(|| {
            self.items.push(T::default());
            self.used.push(false);
            I::from_u32(self.items.len() as u32 - 1)
        });
        self.used[id.to_usize()] = true;
        id
    }

    #[inline]
    pub(crate) fn give(&mut self, id: I) {
        assert!(self.used[id.to_usize()], "slab entry freed twice");
        self.used[id.to_usize()] = false;
        self.free.push(id);
    }

    #[inline]
    pub(crate) fn is_used(&self, id: I) -> bool {
        self.used.get(id.to_usize()).copied().unwrap_or(false)
    }

    pub(crate) fn live(&self) -> usize {
        self.items.len() - self.free.len()
    }

    /// One more than the highest index ever used.
    pub(crate) fn len(&self) -> u32 {
        self.items.len() as u32
    }

    /// The indices that were ever used. The table may change meanwhile, and indices that it gains are left out.
    #[inline]
    pub(crate) fn ids(&self) -> impl Iterator<Item = I> + use<I, T> {
        (0..self.len()).map(I::from_u32)
    }
}

impl<I: Number, T> std::ops::Index<I> for Slab<I, T> {
    type Output = T;
    #[inline]
    fn index(&self, id: I) -> &T {
        &self.items[id.to_usize()]
    }
}

impl<I: Number, T> std::ops::IndexMut<I> for Slab<I, T> {
    #[inline]
    fn index_mut(&mut self, id: I) -> &mut T {
        &mut self.items[id.to_usize()]
    }
}
