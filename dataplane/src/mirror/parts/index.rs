//! The indices of the mirror's tables. Each has a type of its own, so that one cannot be passed for another.

use std::marker::PhantomData;
use std::ops::{Deref, DerefMut, Index, IndexMut};

use crate::placement::Placement;

/// A number that indexes a table or is a member of a set.
pub(crate) trait Number: Copy {
    fn from_u32(number: u32) -> Self;

    fn to_u32(self) -> u32;

    #[inline(always)]
    fn to_usize(self) -> usize {
        self.to_u32() as usize
    }
}

impl Number for u32 {
    #[inline(always)]
    fn from_u32(number: u32) -> Self {
        number
    }

    #[inline(always)]
    fn to_u32(self) -> u32 {
        self
    }
}

macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident($visibility:vis $integer:ty);)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) struct $name($visibility $integer);

        impl Number for $name {
            #[inline(always)]
            fn from_u32(number: u32) -> Self {
                $name(number as $integer)
            }

            #[inline(always)]
            fn to_u32(self) -> u32 {
                self.0.into()
            }
        }
    )*};
}

numbers! {
    /// The place of a piece in its table. It names another piece once this one has ended.
    PieceId(u32);
    /// The number of a chunk in its volume.
    ChunkNo(pub(crate) u32);
    /// The place of a resync in its table.
    ResyncId(u16);
    /// The place of a visit or a mend in its table.
    JobId(u16);
}

impl PieceId {
    /// The end of a list of pieces.
    pub(crate) const NONE: PieceId = PieceId(u32::MAX);
}

impl ChunkNo {
    pub(crate) const FIRST: ChunkNo = ChunkNo(0);

    /// The number of the chunk after this one.
    #[inline]
    pub(crate) fn next(self) -> ChunkNo {
        ChunkNo(self.0 + 1)
    }
}

impl std::fmt::Display for ChunkNo {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(formatter)
    }
}

impl<R> Index<ChunkNo> for Placement<R> {
    type Output = [R];
    #[inline]
    fn index(&self, chunk_no: ChunkNo) -> &[R] {
        &self[chunk_no.to_usize()]
    }
}

/// A list that only `I` indexes.
#[derive(Debug)]
pub(crate) struct Table<I, T>(Vec<T>, PhantomData<I>);

impl<I, T> Default for Table<I, T> {
    fn default() -> Self {
        Table(Vec::new(), PhantomData)
    }
}

impl<I: Number, T> Table<I, T> {
    /// The indices of all entries. The table may change meanwhile, and entries that it gains are left out.
    pub(crate) fn ids(&self) -> impl Iterator<Item = I> + use<I, T> {
        (0..self.0.len() as u32).map(I::from_u32)
    }

    /// Adds an entry, and returns its index.
    pub(crate) fn push(&mut self, entry: T) -> I {
        self.0.push(entry);
        I::from_u32(self.0.len() as u32 - 1)
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Adds entries until there are so many.
    pub(crate) fn grow(&mut self, len: usize, new: impl FnMut() -> T) {
        self.0.resize_with(len.max(self.0.len()), new);
    }
}

impl<I: Number, T> Index<I> for Table<I, T> {
    type Output = T;
    #[inline(always)]
    fn index(&self, id: I) -> &T {
        &self.0[id.to_usize()]
    }
}

impl<I: Number, T> IndexMut<I> for Table<I, T> {
    #[inline(always)]
    fn index_mut(&mut self, id: I) -> &mut T {
        &mut self.0[id.to_usize()]
    }
}

impl<I, T> Deref for Table<I, T> {
    type Target = [T];
    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<I, T> DerefMut for Table<I, T> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.0
    }
}
