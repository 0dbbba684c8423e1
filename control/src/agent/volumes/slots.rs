//! A table of an agent's volumes, by their number in the data plane and by name.
//!
//! Numbers are assigned in turn and reused as late as possible, because messages about a removed volume may still
//! arrive under its number. The time to find a volume does not depend on how many there are.

use std::collections::BTreeMap;
use std::ops::Bound;

use unibody_dataplane::plane::{VOLUMES_MAX, VolumeIndex};

/// Volumes by number and by name.
pub(super) struct Slots<T> {
    slots: Vec<Option<T>>,
    names: BTreeMap<String, VolumeIndex>,
    count: usize,
    /// The number at which the search for a free one starts.
    next: usize,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Slots {
            slots: Vec::new(),
            names: BTreeMap::new(),
            count: 0,
            next: 0,
        }
    }
}

impl<T> Slots<T> {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, index: VolumeIndex) -> Option<&T> {
        self.slots.get(usize::from(index.0))?.as_ref()
    }

    pub(super) fn get_mut(&mut self, index: VolumeIndex) -> Option<&mut T> {
        self.slots.get_mut(usize::from(index.0))?.as_mut()
    }

    pub(super) fn index_of(&self, name: &str) -> Option<VolumeIndex> {
        self.names.get(name).copied()
    }

    pub(super) fn find(&self, name: &str) -> Option<&T> {
        self.get(self.index_of(name)?)
    }

    pub(super) fn find_mut(&mut self, name: &str) -> Option<&mut T> {
        self.get_mut(self.index_of(name)?)
    }

    /// The names after `name`, in order.
    pub(super) fn after(&self, name: &str) -> impl Iterator<Item = &String> {
        let after = (Bound::Excluded(name), Bound::Unbounded);
        self.names.range::<str, _>(after).map(|(name, _)| name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().flatten()
    }

    /// The next free number: no volume has it, and `is_held` is false for it. An agent uses `is_held` for removed
    /// volumes whose last I/O has not ended.
    pub(super) fn free(&self, is_held: impl Fn(VolumeIndex) -> bool) -> Option<VolumeIndex> {
        if self.count >= VOLUMES_MAX {
            return None;
        }
        let numbers = (self.next..VOLUMES_MAX).chain(0..self.next.min(VOLUMES_MAX));
        let mut numbers = numbers.map(|number| VolumeIndex(number as u16));
        numbers.find(|&index| self.get(index).is_none() && !is_held(index))
    }

    /// Adds a volume under a free number.
    pub(super) fn insert(&mut self, index: VolumeIndex, name: String, volume: T) {
        let number = usize::from(index.0);
        if number >= self.slots.len() {
            self.slots.resize_with(number + 1, || None);
        }
        let before = self.slots[number].replace(volume);
        assert!(before.is_none(), "each number belongs to only one volume");
        self.names.insert(name, index);
        self.count += 1;
        self.next = number + 1;
    }

    /// Frees the name of a volume, so that another one can have it. Its number stays in use.
    pub(super) fn forget_name(&mut self, name: &str) {
        self.names.remove(name);
    }

    pub(super) fn remove(&mut self, index: VolumeIndex, name: &str) -> Option<T> {
        let removed = self.slots.get_mut(usize::from(index.0))?.take()?;
        self.count -= 1;
        if self.index_of(name) == Some(index) {
            self.names.remove(name);
        }
        Some(removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_reused_as_late_as_possible() {
        let at = |number| VolumeIndex(number as u16);
        let mut slots = Slots::default();
        let none = |_| false;
        assert_eq!(slots.free(none), Some(at(0)));
        slots.insert(at(0), "a".into(), ());
        slots.remove(at(0), "a");
        assert_eq!(slots.free(none), Some(at(1)), "0 was used last");
        assert_eq!(slots.free(|index| index == at(1)), Some(at(2)));
        for number in 1..VOLUMES_MAX {
            slots.insert(at(number), number.to_string(), ());
        }
        assert_eq!((slots.free(none), slots.len()), (Some(at(0)), VOLUMES_MAX - 1));
        slots.insert(at(0), "b".into(), ());
        assert_eq!(slots.free(none), None);
        slots.remove(at(5), "5");
        assert_eq!(slots.free(none), Some(at(5)));
    }

    #[test]
    fn a_name_can_be_freed_before_the_number() {
        let mut slots = Slots::default();
        slots.insert(VolumeIndex(0), "v".into(), "old");
        slots.forget_name("v");
        slots.insert(VolumeIndex(1), "v".into(), "new");
        assert_eq!(slots.remove(VolumeIndex(0), "v"), Some("old"));
        assert_eq!(slots.find("v"), Some(&"new"));
    }
}
