//! A sorted map that is cheap to copy and to change afterwards: its rows are in blocks, and copies share every block
//! that neither has changed.

use std::borrow::Borrow;
use std::fmt::Debug;
use std::iter::{FlatMap, Map};
use std::slice;
use std::sync::Arc;

/// Limit on the number of rows in a block.
const BLOCK: usize = 64;

type Block<K, V> = Arc<Vec<(K, V)>>;

/// A sorted map whose copies share unchanged blocks. The blocks are in order, and none is empty.
#[derive(Clone)]
pub(super) struct Shared<K, V> {
    blocks: Vec<Block<K, V>>,
    len: usize,
}

/// All rows, in order.
pub(super) type Iter<'a, K, V> = Map<
    FlatMap<slice::Iter<'a, Block<K, V>>, slice::Iter<'a, (K, V)>, RowsOf<'a, K, V>>,
    fn(&'a (K, V)) -> (&'a K, &'a V),
>;
type RowsOf<'a, K, V> = fn(&'a Block<K, V>) -> slice::Iter<'a, (K, V)>;

fn pair<K, V>((key, value): &(K, V)) -> (&K, &V) {
    (key, value)
}

impl<K, V> Default for Shared<K, V> {
    fn default() -> Self {
        Shared {
            blocks: Vec::new(),
            len: 0,
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for Shared<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        // If a key comes more than once, the last value is kept.
        let rows: std::collections::BTreeMap<K, V> = rows.into_iter().collect();
        let len = rows.len();
        let mut rows = rows.into_iter().peekable();
        let mut blocks = Vec::new();
        while rows.peek().is_some() {
            blocks.push(Arc::new(rows.by_ref().take(BLOCK / 2).collect()));
        }
        Shared { blocks, len }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for Shared<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let same = |(one, other): (&Block<K, V>, &Block<K, V>)| Arc::ptr_eq(one, other);
        self.len == other.len
            && (self.blocks.len() == other.blocks.len() && self.blocks.iter().zip(&other.blocks).all(same)
                || self.iter().eq(other.iter()))
    }
}

impl<K: Debug, V: Debug> Debug for Shared<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K, V> Shared<K, V> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> Iter<'_, K, V> {
        let rows: RowsOf<'_, K, V> = |block| block.iter();
        self.blocks.iter().flat_map(rows).map(pair)
    }

    /// The index of the block to which a key belongs, and its position in that block, or as an error the position where
    /// it would be inserted.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let follows = |block: &Block<K, V>| block[0].0.borrow() <= key;
        let block = self.blocks.partition_point(follows).saturating_sub(1);
        let found = self.blocks.get(block).map_or(Err(0), |block| {
            block.binary_search_by(|(other, _)| other.borrow().cmp(key))
        });
        (block, found)
    }

    pub(super) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (block, found) = self.find(key);
        // In an empty map, which has no blocks, the search returns an error.
        let found = found.ok()?;
        Some(pair(&self.blocks[block][found]))
    }

    /// The rows with greater keys.
    pub(super) fn after<Q: Ord + ?Sized>(&self, key: &Q) -> impl Iterator<Item = (&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (block, found) = self.find(key);
        let first = found.map_or_else(|next| next, |at| at + 1);
        let rest = self.blocks.get(block).map_or(&[][..], |block| &block[first..]);
        let others = self.blocks.iter().skip(block + 1).flat_map(|block| block.iter());
        rest.iter().chain(others).map(pair)
    }
}

impl<K: Ord + Clone, V: Clone> Shared<K, V> {
    pub(super) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (block, found) = self.find(key);
        let found = found.ok()?;
        Some(&mut Arc::make_mut(&mut self.blocks[block])[found].1)
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (at, found) = self.find(&key);
        let Some(block) = self.blocks.get_mut(at) else {
            self.blocks.push(Arc::new(vec![(key, value)]));
            self.len = 1;
            return None;
        };
        let block = Arc::make_mut(block);
        match found {
            Ok(found) => Some(std::mem::replace(&mut block[found].1, value)),
            Err(next) => {
                block.insert(next, (key, value));
                self.len += 1;
                if block.len() > BLOCK {
                    let second = block.split_off(BLOCK / 2);
                    self.blocks.insert(at + 1, Arc::new(second));
                }
                None
            }
        }
    }

    pub(super) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (at, found) = self.find(key);
        let found = found.ok()?;
        let block = Arc::make_mut(&mut self.blocks[at]);
        let (_, value) = block.remove(found);
        if block.is_empty() {
            self.blocks.remove(at);
        }
        self.len -= 1;
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_a_btree_map(steps in prop::collection::vec((any::<bool>(), 0u16..400), 0..1_500)) {
            let (mut map, mut shared) = (BTreeMap::new(), Shared::default());
            let mut copies = Vec::new();
            for (number, (puts, key)) in steps.into_iter().enumerate() {
                if number % 200 == 0 {
                    copies.push((map.clone(), shared.clone()));
                }
                match puts {
                    true => prop_assert_eq!(map.insert(key, number), shared.insert(key, number)),
                    false => prop_assert_eq!(map.remove(&key), shared.remove(&key)),
                }
                let next = key / 2;
                prop_assert_eq!(map.get_key_value(&next), shared.get_key_value(&next));
                prop_assert_eq!(map.range(next + 1..).next(), shared.after(&next).next());
                if let Some(value) = map.get_mut(&next) {
                    *value += 1;
                    *shared.get_mut(&next).unwrap() += 1;
                }
            }
            copies.push((map, shared));
            for (map, shared) in copies {
                prop_assert_eq!(shared.len(), map.len());
                prop_assert!(shared.iter().eq(map.iter()), "a change of one copy changed another");
                prop_assert!(shared.blocks.iter().all(|block| !block.is_empty() && block.len() <= BLOCK));
                let rebuilt: Shared<_, _> = map.into_iter().collect();
                prop_assert_eq!(rebuilt, shared);
            }
        }
    }

    #[test]
    fn one_change_copies_one_block() {
        for size in [1_000, 10_000, 100_000] {
            let mut now: Shared<u32, u32> = (0..size).map(|n| (n, n)).collect();
            let before = now.clone();
            *now.get_mut(&7).unwrap() = 0;
            now.insert(size, 1);
            let blocks = now.blocks.iter().zip(&before.blocks);
            let copied = blocks.filter(|(now, before)| !Arc::ptr_eq(now, before));
            assert_eq!(copied.count(), 2);
        }
    }
}
