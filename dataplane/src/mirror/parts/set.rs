//! Sets of chunk numbers that are visited in order.

use std::marker::PhantomData;

use super::index::{ChunkNo, Number};

/// A set of chunk numbers: a bit for each, and a second level with a bit for each word that is not empty. The coding
/// keeps the numbers of columns in it, which are chunks to a store.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkSet<N = ChunkNo> {
    bits: Vec<u64>,
    any: Vec<u64>,
    len: u32,
    members: PhantomData<N>,
}

impl<N: Number> ChunkSet<N> {
    /// Returns true if `number` was not in the set.
    pub(crate) fn insert(&mut self, number: N) -> bool {
        let (word, bit) = (number.to_usize() / 64, 1 << (number.to_u32() % 64));
        if word >= self.bits.len() {
            self.bits.resize(word + 1, 0);
            self.any.resize(word / 64 + 1, 0);
        }
        let new = self.bits[word] & bit == 0;
        self.bits[word] |= bit;
        self.any[word / 64] |= 1 << (word % 64);
        self.len += u32::from(new);
        new
    }

    /// Returns true if `number` was in the set.
    pub(crate) fn remove(&mut self, number: N) -> bool {
        let (word, bit) = (number.to_usize() / 64, 1 << (number.to_u32() % 64));
        if !self.contains(number) {
            return false;
        }
        self.bits[word] &= !bit;
        if self.bits[word] == 0 {
            self.any[word / 64] &= !(1 << (word % 64));
        }
        self.len -= 1;
        true
    }

    pub(crate) fn contains(&self, number: N) -> bool {
        self.bits
            .get(number.to_usize() / 64)
            .is_some_and(|word| word >> (number.to_u32() % 64) & 1 != 0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// The lowest member that is at least `from`.
    pub(crate) fn next(&self, from: N) -> Option<N> {
        let from = from.to_u32();
        let word = from as usize / 64;
        let rest = self.bits.get(word)? >> (from % 64);
        if rest != 0 {
            return Some(N::from_u32(from + rest.trailing_zeros()));
        }
        let word = word + 1;
        let mut group = word / 64;
        let mut words = self.any.get(group)? & !0 << (word % 64);
        while words == 0 {
            group += 1;
            words = *self.any.get(group)?;
        }
        let word = group * 64 + words.trailing_zeros() as usize;
        Some(N::from_u32(word as u32 * 64 + self.bits[word].trailing_zeros()))
    }

    /// The lowest member.
    pub(crate) fn first(&self) -> Option<N> {
        self.next(N::from_u32(0))
    }

    /// Like `next`, but wraps around.
    pub(crate) fn next_around(&self, from: N) -> Option<N> {
        self.next(from).or_else(|| self.first())
    }

    /// Removes and returns the lowest member.
    pub(crate) fn pop(&mut self) -> Option<N> {
        let number = self.first()?;
        self.remove(number);
        Some(number)
    }

    /// The numbers that are not in the other set.
    pub(crate) fn without<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = N> + 'a {
        (0..).zip(&self.bits).flat_map(|(word, bits)| {
            let mut left = bits & !other.bits.get(word).copied().unwrap_or(0);
            std::iter::from_fn(move || {
                let bit = left.trailing_zeros();
                left &= left.wrapping_sub(1);
                (bit < u64::BITS).then_some(N::from_u32(word as u32 * u64::BITS + bit))
            })
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = N> + '_ {
        std::iter::successors(self.first(), |&number| {
            self.next(N::from_u32(number.to_u32() + 1))
        })
    }
}

/// A set of chunks that is visited round-robin.
#[derive(Debug, Default)]
pub(crate) struct Turns<N = ChunkNo> {
    chunks: ChunkSet<N>,
    /// The cursor: the first member at or after this number is visited next.
    next: N,
}

impl<N: Number> Turns<N> {
    pub(crate) fn next(&self) -> Option<N> {
        self.chunks.next_around(self.next)
    }

    /// Moves the cursor.
    pub(crate) fn go_to(&mut self, number: N) {
        self.next = number;
    }

    pub(crate) fn place(&self) -> N {
        self.next
    }

    pub(crate) fn insert(&mut self, number: N) {
        self.chunks.insert(number);
    }

    pub(crate) fn remove(&mut self, number: N) {
        self.chunks.remove(number);
    }

    pub(crate) fn contains(&self, number: N) -> bool {
        self.chunks.contains(number)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::ChunkSet;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn matches_a_btree_set(steps in prop::collection::vec((any::<bool>(), 0u32..20_000, 0u32..20_000), 1..200)) {
            let (mut set, mut model) = (ChunkSet::default(), BTreeSet::new());
            for (insert, c, from) in steps {
                if insert {
                    prop_assert_eq!(set.insert(c), model.insert(c));
                } else {
                    // Prefer a number that is in the set.
                    let c = model.range(c..).next().copied().unwrap_or(c);
                    prop_assert_eq!(set.remove(c), model.remove(&c));
                }
                prop_assert_eq!(set.next(from), model.range(from..).next().copied());
                prop_assert_eq!(set.len() as usize, model.len());
            }
            prop_assert!(set.iter().eq(model.iter().copied()));
            prop_assert_eq!(set.pop(), model.pop_first());
        }
    }
}
