//! The index of a chunk's records above epoch zero. Those of epoch zero are in the chunk's map (`tables.rs`).
//!
//! It takes 16 bytes for each record, and is built when the disk is opened.

use crate::ids::{BlockMask, EXTENTS_PER_REGION, REGIONS_PER_CHUNK, Version};

/// A record above epoch zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Upper {
    pub(super) epoch: Version,
    pub(super) slot: u32,
    pub(super) extent: u16,
    /// The blocks that are not absent, so that a read loads only the pages that it needs.
    pub(super) known: BlockMask,
}

impl Upper {
    fn key(&self) -> (u16, Version) {
        (self.extent, self.epoch)
    }
}

/// The index of an extent's only record, if it is where it would be in a region with one record for each extent. That is usual for hot
/// data, and saves a search.
#[inline]
fn sole(region: &[Upper], extent: u16) -> Option<usize> {
    let at = usize::from(extent) % EXTENTS_PER_REGION;
    let has = |at: usize| region.get(at).is_some_and(|upper| upper.extent == extent);
    (has(at) && !has(at + 1) && !has(at.wrapping_sub(1))).then_some(at)
}

/// The records of each region, by extent and epoch.
#[derive(Debug, Default, Hash)]
pub(super) struct Uppers(Option<Box<[Vec<Upper>; REGIONS_PER_CHUNK]>>);

impl Uppers {
    /// Whether the chunk has had such a record in this boot.
    #[inline]
    pub(super) fn is_used(&self) -> bool {
        self.0.is_some()
    }

    /// The records of a region.
    pub(super) fn in_region(&self, region: usize) -> &[Upper] {
        self.0.as_ref().map_or(&[], |regions| &regions[region])
    }

    fn list(&mut self, extent: u16) -> &mut Vec<Upper> {
        let regions = self
            .0
            .get_or_insert_with(|| Box::new([const { Vec::new() }; REGIONS_PER_CHUNK]));
        &mut regions[usize::from(extent) / EXTENTS_PER_REGION]
    }

    /// The records of an extent, oldest first.
    pub(super) fn of(&self, extent: u16) -> &[Upper] {
        let region = self.in_region(usize::from(extent) / EXTENTS_PER_REGION);
        if let Some(at) = sole(region, extent) {
            return &region[at..=at];
        }
        let rest = &region[region.partition_point(|upper| upper.extent < extent)..];
        &rest[..rest.partition_point(|upper| upper.extent == extent)]
    }

    /// The extent's records up to `epoch`, oldest first.
    pub(super) fn up_to(&self, extent: u16, epoch: Version) -> &[Upper] {
        let all = self.of(extent);
        &all[..all.partition_point(|upper| upper.epoch <= epoch)]
    }

    /// The epoch of the extent's next newer record; zero if there is none.
    pub(super) fn above(&self, extent: u16, epoch: Version) -> Version {
        let next = self.of(extent).get(self.up_to(extent, epoch).len());
        next.map_or(Version::ZERO, |upper| upper.epoch)
    }

    /// The epoch of the extent's next older record; zero if there is none above zero.
    pub(super) fn below(&self, extent: u16, epoch: Version) -> Version {
        let older = self.up_to(extent, Version(epoch.0.saturating_sub(1)));
        older.last().map_or(Version::ZERO, |upper| upper.epoch)
    }

    pub(super) fn get(&self, extent: u16, epoch: Version) -> Option<&Upper> {
        self.up_to(extent, epoch)
            .last()
            .filter(|upper| upper.epoch == epoch)
    }

    pub(super) fn set(&mut self, upper: Upper) {
        let list = self.list(upper.extent);
        let found = sole(list, upper.extent).filter(|&at| list[at].epoch == upper.epoch);
        match found.map_or_else(|| list.binary_search_by_key(&upper.key(), Upper::key), Ok) {
            Ok(at) => list[at] = upper,
            Err(at) => list.insert(at, upper),
        }
    }

    pub(super) fn remove(&mut self, extent: u16, epoch: Version) {
        let list = self.list(extent);
        if let Ok(at) = list.binary_search_by_key(&(extent, epoch), Upper::key) {
            list.remove(at);
        }
        if list.is_empty() {
            list.shrink_to_fit();
        }
    }

    /// Adds a record out of order. [`Uppers::sort`] must follow before anything is looked up.
    pub(super) fn collect(&mut self, upper: Upper) {
        self.list(upper.extent).push(upper);
    }

    /// Sorts the collected records. Of those with the same extent and epoch one stays; the others are returned.
    pub(super) fn sort(&mut self) -> Vec<Upper> {
        let mut twins = Vec::new();
        for list in self.0.iter_mut().flat_map(|regions| regions.iter_mut()) {
            list.sort_by_key(Upper::key);
            list.dedup_by(|later, first| {
                let is_twin = later.key() == first.key();
                twins.extend(is_twin.then_some(*later));
                is_twin
            });
            list.shrink_to_fit();
        }
        twins
    }

    /// The number of records.
    pub(super) fn len(&self) -> usize {
        self.0
            .iter()
            .flat_map(|regions| regions.iter())
            .map(Vec::len)
            .sum()
    }

    /// The regions that have any.
    pub(super) fn regions(&self) -> u64 {
        let regions = self.0.iter().flat_map(|regions| regions.iter()).zip(0..);
        regions.fold(0, |mask, (list, n)| mask | u64::from(!list.is_empty()) << n)
    }
}
