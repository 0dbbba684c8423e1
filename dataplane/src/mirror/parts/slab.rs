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
        let i = self.free.pop().unwrap_or_else(|| {
            self.items.push(T::default());
            self.used.push(false);
            I::from_u32(self.items.len() as u32 - 1)
        });
        self.used[i.to_usize()] = true;
        i
    }

    #[inline]
    pub(crate) fn give(&mut self, i: I) {
        assert!(self.used[i.to_usize()], "slab entry freed twice");
        self.used[i.to_usize()] = false;
        self.free.push(i);
    }

    #[inline]
    pub(crate) fn is_used(&self, i: I) -> bool {
        self.used.get(i.to_usize()).copied().unwrap_or(false)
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
    fn index(&self, i: I) -> &T {
        &self.items[i.to_usize()]
    }
}

impl<I: Number, T> std::ops::IndexMut<I> for Slab<I, T> {
    #[inline]
    fn index_mut(&mut self, i: I) -> &mut T {
        &mut self.items[i.to_usize()]
    }
}
