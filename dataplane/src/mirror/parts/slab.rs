//! A table with a free list. An item keeps its index for as long as it is in use.

/// No index.
pub(crate) const NIL: u32 = u32::MAX;

#[derive(Debug)]
pub(crate) struct Slab<T> {
    items: Vec<T>,
    used: Vec<bool>,
    free: Vec<u32>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Slab {
            items: Vec::new(),
            used: Vec::new(),
            free: Vec::new(),
        }
    }
}

impl<T: Default> Slab<T> {
    /// Allocates an entry and returns its index. A reused entry keeps its previous content.
    #[inline]
    pub(crate) fn take(&mut self) -> u32 {
        let i = self.free.pop().unwrap_or_else(|| {
            self.items.push(T::default());
            self.used.push(false);
            self.items.len() as u32 - 1
        });
        self.used[i as usize] = true;
        i
    }

    #[inline]
    pub(crate) fn give(&mut self, i: u32) {
        assert!(self.used[i as usize], "slab entry freed twice");
        self.used[i as usize] = false;
        self.free.push(i);
    }

    #[inline]
    pub(crate) fn is_used(&self, i: u32) -> bool {
        self.used.get(i as usize).copied().unwrap_or(false)
    }

    pub(crate) fn live(&self) -> usize {
        self.items.len() - self.free.len()
    }

    /// One more than the highest index ever used.
    pub(crate) fn len(&self) -> u32 {
        self.items.len() as u32
    }
}

impl<T> std::ops::Index<u32> for Slab<T> {
    type Output = T;
    #[inline]
    fn index(&self, i: u32) -> &T {
        &self.items[i as usize]
    }
}

impl<T> std::ops::IndexMut<u32> for Slab<T> {
    #[inline]
    fn index_mut(&mut self, i: u32) -> &mut T {
        &mut self.items[i as usize]
    }
}
