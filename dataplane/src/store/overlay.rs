//! The records that log and journal hold, by slot. An opening lays them over the pages that it reads.

use std::ops::Range;

use super::codec::{RECORD, RECORDS_PER_PAGE};
use crate::memory::prefetch;

/// Numbers in the indexes count from one; zero stands for none.
pub(super) struct Overlay {
    of_page: Vec<u32>,
    pages: Vec<[u32; RECORDS_PER_PAGE]>,
    records: Vec<[u8; RECORD]>,
}

fn fetch<T>(item: &T) {
    for at in (0..=size_of::<T>()).step_by(64) {
        prefetch::<false>(std::ptr::from_ref(item).cast::<u8>().wrapping_add(at));
    }
}

impl Overlay {
    pub(super) fn new(pages: u64) -> Self {
        Overlay {
            of_page: vec![0; pages as usize],
            pages: Vec::new(),
            records: Vec::new(),
        }
    }

    pub(super) fn insert(&mut self, slot: u32, record: &[u8; RECORD]) {
        let page = &mut self.of_page[slot as usize / RECORDS_PER_PAGE];
        if *page == 0 {
            self.pages.push([0; RECORDS_PER_PAGE]);
            *page = self.pages.len() as u32;
        }
        let number = &mut self.pages[*page as usize - 1][slot as usize % RECORDS_PER_PAGE];
        if *number == 0 {
            self.records.push(*record);
            *number = self.records.len() as u32;
        } else {
            self.records[*number as usize - 1] = *record;
        }
    }

    /// The number of pages that have records here.
    pub(super) fn pages(&self) -> usize {
        self.pages.len()
    }

    /// Whether any of these pages has.
    pub(super) fn touches(&self, pages: Range<u32>) -> bool {
        self.of_page[pages.start as usize..pages.end as usize]
            .iter()
            .any(|&page| page != 0)
    }

    /// The records of a page, each with its index there.
    pub(super) fn of(&self, page: u32) -> impl Iterator<Item = (usize, &[u8; RECORD])> {
        let numbers = self.of_page[page as usize]
            .checked_sub(1)
            .map_or(&[][..], |page| &self.pages[page as usize]);
        let present = numbers.iter().enumerate().filter(|(_, number)| **number != 0);
        present.map(|(index, number)| (index, &self.records[*number as usize - 1]))
    }

    /// Lays the records over the bytes of a page. Returns whether that changed them.
    pub(super) fn apply(&self, page: u32, bytes: &mut [u8]) -> bool {
        // Pages come in order, and their records lie all over the memory.
        if let Some(&later @ 1..) = self.of_page.get(page as usize + 2) {
            fetch(&self.pages[later as usize - 1]);
        }
        if (page as usize) < self.of_page.len() - 1 {
            self.of(page + 1).for_each(|(_, record)| fetch(record));
        }
        let mut changed = false;
        for (index, record) in self.of(page) {
            let there = &mut bytes[index * RECORD..][..RECORD];
            changed |= there != record;
            there.copy_from_slice(record);
        }
        changed
    }
}
