//! A compact table of the replicas of each chunk. Each distinct list of replicas is stored once, and each chunk stores
//! the number of its list.
//!
//! A volume on many disks has far fewer lists than chunks, and the cost of cloning, comparing or querying all chunks
//! depends on the number of lists. Clones share the list numbers in copy-on-write blocks of 1,024 chunks.
//!
//! The number of a list depends on the placement's history and has no meaning: two placements are equal when their
//! chunks have equal lists.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::ops::{Deref, DerefMut, Index};
use std::sync::Arc;

/// Chunks per copy-on-write block.
const BLOCK: usize = 1024;

#[derive(Clone, Debug)]
struct List<R> {
    replicas: Arc<[R]>,
    /// Number of chunks that use the list. If zero, the list's number is free.
    chunks: u32,
}

/// The list of replicas of each chunk of a volume.
#[derive(Clone)]
pub struct Placement<R> {
    lists: Arc<Vec<List<R>>>,
    /// All blocks but the last one are full.
    blocks: Vec<Arc<Vec<u32>>>,
    len: usize,
}

impl<R> Default for Placement<R> {
    fn default() -> Self {
        Placement {
            lists: Arc::default(),
            blocks: Vec::new(),
            len: 0,
        }
    }
}

impl<R> Index<usize> for Placement<R> {
    type Output = [R];

    #[inline]
    fn index(&self, chunk: usize) -> &[R] {
        &self.lists[self.blocks[chunk / BLOCK][chunk % BLOCK] as usize].replicas
    }
}

impl<R: Debug> Debug for Placement<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<R: PartialEq> PartialEq for Placement<R> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.differences(other).next().is_none()
    }
}

impl<R: Eq> Eq for Placement<R> {}

impl<R: Clone + Eq + Hash> FromIterator<Vec<R>> for Placement<R> {
    fn from_iter<I: IntoIterator<Item = Vec<R>>>(chunks: I) -> Self {
        let mut placement = Placement::default();
        placement.extend(chunks);
        placement
    }
}

impl<R: Clone + Eq + Hash> Extend<Vec<R>> for Placement<R> {
    fn extend<I: IntoIterator<Item = Vec<R>>>(&mut self, chunks: I) {
        let mut numbers = Numbers::new(Arc::make_mut(&mut self.lists));
        for replicas in chunks {
            let number = numbers.take(replicas);
            match self.blocks.last_mut().filter(|block| block.len() < BLOCK) {
                Some(block) => Arc::make_mut(block).push(number),
                None => self.blocks.push(Arc::new(vec![number])),
            }
            self.len += 1;
        }
    }
}

impl<'a, R> IntoIterator for &'a Placement<R> {
    type Item = &'a [R];
    type IntoIter = Iter<'a, R>;

    fn into_iter(self) -> Iter<'a, R> {
        self.iter()
    }
}

/// An iterator over the replica list of each chunk.
pub struct Iter<'a, R> {
    placement: &'a Placement<R>,
    next: usize,
}

impl<R> Clone for Iter<'_, R> {
    fn clone(&self) -> Self {
        Iter { ..*self }
    }
}

impl<'a, R> Iterator for Iter<'a, R> {
    type Item = &'a [R];

    fn next(&mut self) -> Option<&'a [R]> {
        let replicas = self.placement.get(self.next)?;
        self.next += 1;
        Some(replicas)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.placement.len - self.next;
        (left, Some(left))
    }
}

impl<R> ExactSizeIterator for Iter<'_, R> {}

/// A temporary index from lists to their numbers. It is built once per change, however many chunks that affects.
struct Numbers<'a, R> {
    lists: &'a mut Vec<List<R>>,
    known: HashMap<Arc<[R]>, u32>,
    free: Vec<u32>,
}

impl<'a, R: Clone + Eq + Hash> Numbers<'a, R> {
    fn new(lists: &'a mut Vec<List<R>>) -> Self {
        let (mut known, mut free) = (HashMap::with_capacity(lists.len()), Vec::new());
        for (number, list) in (0..).zip(&*lists) {
            match list.chunks {
                0 => free.push(number),
                _ => drop(known.insert(Arc::clone(&list.replicas), number)),
            }
        }
        Numbers { lists, known, free }
    }

    /// Adds a reference to the list, inserting it if it is new. Returns its number.
    fn take(&mut self, replicas: Vec<R>) -> u32 {
        if let Some(&number) = self.known.get(&*replicas) {
            self.lists[number as usize].chunks += 1;
            return number;
        }
        let replicas: Arc<[R]> = replicas.into();
        let list = List {
            replicas: Arc::clone(&replicas),
            chunks: 1,
        };
        let number = match self.free.pop() {
            Some(number) => {
                self.lists[number as usize] = list;
                number
            }
            None => {
                self.lists.push(list);
                self.lists.len() as u32 - 1
            }
        };
        self.known.insert(replicas, number);
        number
    }

    /// Removes a reference to the list. The last one frees its number.
    fn leave(&mut self, number: u32) {
        let list = &mut self.lists[number as usize];
        list.chunks -= 1;
        if list.chunks == 0 {
            if self.known.get(&list.replicas) == Some(&number) {
                self.known.remove(&list.replicas);
            }
            self.free.push(number);
        }
    }
}

impl<R> Placement<R> {
    /// How many chunks there are.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no chunks.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The replicas of a chunk, if there is one of that number.
    pub fn get(&self, chunk: usize) -> Option<&[R]> {
        (chunk < self.len).then(|| &self[chunk])
    }

    /// Iterates over the replica list of each chunk.
    pub fn iter(&self) -> Iter<'_, R> {
        Iter {
            placement: self,
            next: 0,
        }
    }

    /// The lists in use, each with its number of chunks. Equal lists may appear more than once.
    pub fn lists(&self) -> impl Iterator<Item = (&[R], u32)> + Clone {
        let used = self.lists.iter().filter(|list| list.chunks > 0);
        used.map(|list| (&*list.replicas, list.chunks))
    }

    /// The number of the chunk's list, below [`Placement::numbers`]. Valid until the placement changes.
    pub fn number(&self, chunk: usize) -> u32 {
        self.blocks[chunk / BLOCK][chunk % BLOCK]
    }

    /// The exclusive upper bound of list numbers.
    pub fn numbers(&self) -> u32 {
        self.lists.len() as u32
    }

    /// The list with this number, empty if no chunk has it.
    pub fn list(&self, number: u32) -> &[R] {
        let list = &self.lists[number as usize];
        if list.chunks > 0 { &list.replicas } else { &[] }
    }

    /// Converts each replica with `how`, keeping the assignment of lists to chunks.
    pub fn map<T>(&self, mut how: impl FnMut(&R) -> T) -> Placement<T> {
        let lists = self.lists.iter().map(|list| List {
            replicas: list.replicas.iter().map(&mut how).collect(),
            chunks: list.chunks,
        });
        Placement {
            lists: Arc::new(lists.collect()),
            blocks: self.blocks.clone(),
            len: self.len,
        }
    }
}

impl<R: PartialEq> Placement<R> {
    /// For each list, the change in its number of chunks since `before`. The cost depends on the number of lists, not
    /// on the number of changed chunks.
    pub fn changes<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = (&'a [R], i64)> {
        let lists = |placement: &'a Self, number: usize| {
            let list = placement.lists.get(number).filter(|list| list.chunks > 0);
            list.map_or((&[][..], 0), |list| (&*list.replicas, i64::from(list.chunks)))
        };
        let numbers = 0..self.lists.len().max(before.lists.len());
        let both = numbers.flat_map(move |number| {
            let (now, then) = (lists(self, number), lists(before, number));
            match now.0 == then.0 {
                true => [(now.0, now.1 - then.1), (now.0, 0)],
                false => [now, (then.0, -then.1)],
            }
        });
        both.filter(|(_, chunks)| *chunks != 0)
    }

    /// The chunks whose replicas differ or that exist in only one placement, in order. Shared blocks are skipped.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u32> + 'a {
        // Compare the lists once per number instead of once per chunk.
        let same: Vec<bool> = match Arc::ptr_eq(&self.lists, &other.lists) {
            true => vec![true; self.lists.len()],
            false => {
                let pairs = self.lists.iter().zip(other.lists.iter());
                pairs.map(|(one, two)| one.replicas == two.replicas).collect()
            }
        };
        let all_same = same.len() == self.lists.len() && same.iter().all(|same| *same);
        let blocks = 0..self.blocks.len().max(other.blocks.len());
        let differ = blocks.filter(
            move |&block| match (self.blocks.get(block), other.blocks.get(block)) {
                (Some(one), Some(two)) => !(all_same && Arc::ptr_eq(one, two)),
                _ => true,
            },
        );
        let len = self.len.max(other.len);
        let chunks = differ.flat_map(move |block| block * BLOCK..((block + 1) * BLOCK).min(len));
        chunks
            .filter(move |&chunk| match (self.get(chunk), other.get(chunk)) {
                (Some(one), Some(two)) => {
                    let (number, shared) = (self.number(chunk), other.number(chunk));
                    let known = number == shared && same.get(number as usize) == Some(&true);
                    !known && one != two
                }
                _ => true,
            })
            .map(|chunk| chunk as u32)
    }
}

/// A mutable copy of one chunk's replicas. Dropping it writes them back to the placement.
pub struct Edit<'a, R: Clone + Eq + Hash> {
    placement: &'a mut Placement<R>,
    chunk: u32,
    replicas: Vec<R>,
}

impl<R: Clone + Eq + Hash> Deref for Edit<'_, R> {
    type Target = Vec<R>;

    fn deref(&self) -> &Vec<R> {
        &self.replicas
    }
}

impl<R: Clone + Eq + Hash> DerefMut for Edit<'_, R> {
    fn deref_mut(&mut self) -> &mut Vec<R> {
        &mut self.replicas
    }
}

impl<R: Clone + Eq + Hash> Drop for Edit<'_, R> {
    fn drop(&mut self) {
        let replicas = &mut self.replicas;
        let chunk = [self.chunk];
        self.placement
            .change(chunk, |_, old| std::mem::swap(old, replicas));
    }
}

impl<R: Clone + Eq + Hash> Placement<R> {
    /// Edits the replicas of one chunk. For many chunks, [`Placement::change`] is faster.
    ///
    /// # Panics
    /// When there is no such chunk.
    pub fn edit(&mut self, chunk: usize) -> Edit<'_, R> {
        let replicas = self[chunk].to_vec();
        Edit {
            placement: self,
            chunk: chunk as u32,
            replicas,
        }
    }

    /// Changes the replicas of these chunks. Numbers beyond the last chunk are ignored.
    pub fn change(&mut self, chunks: impl IntoIterator<Item = u32>, mut how: impl FnMut(u32, &mut Vec<R>)) {
        let mut numbers = Numbers::new(Arc::make_mut(&mut self.lists));
        for chunk in chunks {
            let at = chunk as usize;
            if at >= self.len {
                continue;
            }
            let old = self.blocks[at / BLOCK][at % BLOCK];
            let mut replicas = numbers.lists[old as usize].replicas.to_vec();
            how(chunk, &mut replicas);
            if *replicas != *numbers.lists[old as usize].replicas {
                // Release the old number first, so that the new list can reuse it.
                numbers.leave(old);
                let new = numbers.take(replicas);
                Arc::make_mut(&mut self.blocks[at / BLOCK])[at % BLOCK] = new;
            }
        }
    }

    /// Changes the replicas of all chunks by calling `how` once per list. Returns whether anything changed.
    pub fn change_all(&mut self, mut how: impl FnMut(&mut Vec<R>)) -> bool {
        let mut changed = false;
        for number in 0..self.lists.len() {
            if self.lists[number].chunks == 0 {
                continue;
            }
            let mut replicas = self.lists[number].replicas.to_vec();
            how(&mut replicas);
            if *replicas != *self.lists[number].replicas {
                Arc::make_mut(&mut self.lists)[number].replicas = replicas.into();
                changed = true;
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// What a test does to a placement.
    #[derive(Clone, Debug)]
    enum Step {
        Extend(Vec<Vec<u8>>),
        Change(Vec<u32>, u8),
        ChangeAll(u8),
        Copy,
    }

    fn step() -> impl Strategy<Value = Step> {
        let list = prop::collection::vec(0u8..4, 1..4);
        prop_oneof![
            prop::collection::vec(list, 0..1500).prop_map(Step::Extend),
            (prop::collection::vec(0u32..3000, 0..40), any::<u8>()).prop_map(|(at, to)| Step::Change(at, to)),
            (0u8..4).prop_map(Step::ChangeAll),
            Just(Step::Copy),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]
        #[test]
        fn a_placement_behaves_like_a_vec_of_vecs(steps in prop::collection::vec(step(), 1..12)) {
            let mut model: Vec<Vec<u8>> = Vec::new();
            let mut placement = Placement::default();
            let mut copies = Vec::new();
            for step in steps {
                match step {
                    Step::Extend(more) => {
                        model.extend(more.iter().cloned());
                        placement.extend(more);
                    }
                    Step::Change(at, to) => {
                        let how = |list: &mut Vec<u8>| match to % 3 {
                            0 => list.push(to),
                            1 => list[0] = to,
                            _ => list.retain(|replica| *replica != to % 4),
                        };
                        for &c in &at {
                            if let Some(list) = model.get_mut(c as usize).filter(|list| !list.is_empty()) {
                                how(list);
                            }
                        }
                        placement.change(at, |_, list| if !list.is_empty() { how(list) });
                    }
                    Step::ChangeAll(which) => {
                        let how = |list: &mut Vec<u8>| list.iter_mut().filter(|r| **r == which).for_each(|r| *r += 10);
                        let before = model.clone();
                        model.iter_mut().for_each(how);
                        prop_assert_eq!(placement.change_all(how), before != model);
                    }
                    Step::Copy => copies.push((model.clone(), placement.clone())),
                }
                prop_assert!(placement.iter().eq(model.iter().map(Vec::as_slice)));
                let chunks: u32 = placement.lists().map(|(_, chunks)| chunks).sum();
                prop_assert_eq!(chunks as usize, model.len());
            }
            for (old, copy) in copies {
                prop_assert!(copy.iter().eq(old.iter().map(Vec::as_slice)), "a clone changed with its original");
                let both = 0..old.len().max(model.len());
                let differ = both.filter(|&c| old.get(c) != model.get(c)).map(|c| c as u32);
                let mut changes = std::collections::BTreeMap::<&[u8], i64>::new();
                placement.changes(&copy).for_each(|(list, chunks)| *changes.entry(list).or_default() += chunks);
                model.iter().for_each(|list| *changes.entry(list).or_default() -= 1);
                old.iter().for_each(|list| *changes.entry(list).or_default() += 1);
                prop_assert!(changes.values().all(|chunks| *chunks == 0));
                prop_assert!(copy.differences(&placement).eq(differ.clone()));
                prop_assert!(placement.differences(&copy).eq(differ));
            }
            let anew: Placement<u8> = model.into_iter().collect();
            prop_assert_eq!(anew, placement);
        }
    }

    #[test]
    fn a_change_copies_one_block_and_a_free_number_is_used_again() {
        for len in [10_000, 100_000] {
            let before: Placement<u32> = (0..len).map(|c| vec![c % 7]).collect();
            let mut now = before.clone();
            for round in 0..100 {
                now.change([5000], |_, list| list[0] = 100 + round);
            }
            let blocks = now.blocks.iter().zip(&before.blocks);
            assert_eq!(blocks.filter(|(one, two)| !Arc::ptr_eq(one, two)).count(), 1);
            assert_eq!((now.numbers(), now.differences(&before).count()), (8, 1));
        }
    }
}
