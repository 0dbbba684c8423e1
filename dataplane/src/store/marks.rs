//! Dirty marks. A region is written only while its mark is durable, and keeps it while its chunk has writers.
//!
//! A sequential writer would wait for a flush in each region, so the next regions are marked with its own. After a crash, rot in a dirty
//! region can pass for a torn write. So only those regions are marked ahead whose records, if any, a snapshot has frozen.

use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::ops::Step;
use super::tables::ABSENT;
use super::{Effect, Store};
use crate::ids::{BlockMask, EXTENTS_PER_REGION, REGIONS_PER_CHUNK, Version};
use crate::replica::Request;

/// Most regions that are marked together.
const TOGETHER: usize = 8;

impl Store {
    /// Counts an operation as a writer of its chunk, once.
    #[inline(always)]
    pub(super) fn count_writer(&mut self, id: OpId, version: Version) {
        let op = &mut self.ops[id];
        if !std::mem::replace(&mut op.writing, true) {
            let chunk = &mut self.tables.chunks[op.place as usize];
            chunk.writers += 1;
            chunk.writes += 1;
            chunk.newest = chunk.newest.max(version);
        }
    }

    /// Marks a region dirty. Returns whether that is durable; otherwise the operation is parked.
    #[cold]
    pub(super) fn mark_region(&mut self, id: OpId, region: usize, out: &mut Vec<Effect>) -> bool {
        let (place, is_upgraded) = (self.ops[id].place, self.is_upgraded());
        let chunk = &mut self.tables.chunks[place as usize];
        if chunk.entry.dirty >> region & 1 == 0 {
            if !self.make_room(ENTRY_MAX, out) {
                self.ops.await_journal(id);
                return false;
            }
            self.journal_mark(place, 1 << region | self.regions_ahead(id, region));
        } else if is_upgraded && chunk.mark_need <= self.journal.durable() {
            chunk.marked = chunk.entry.dirty;
            return true;
        }
        self.wait_flush(id, self.tables.chunks[place as usize].mark_need, Step::Begin);
        false
    }

    /// The regions to mark with that of an operation, if it continues a sequential write.
    fn regions_ahead(&self, id: OpId, region: usize) -> u64 {
        let op = &self.ops[id];
        let epoch = match op.request {
            Some(Request::Write { epoch, .. }) => epoch,
            // Ahead of a rebuild or of a column's stripes, only empty regions are marked.
            Some(Request::Install { ordered: false, .. }) => Version::ZERO,
            _ => return 0,
        };
        let chunk = &self.tables.chunks[op.place as usize];
        let continues = op.mask == BlockMask::MAX
            && usize::from(op.extent).is_multiple_of(EXTENTS_PER_REGION)
            && chunk.entry.dirty << 1 >> region & 1 == 1;
        if !continues || !self.is_upgraded() {
            return 0;
        }
        let is_frozen = |&next: &usize| {
            let mut extents = next * EXTENTS_PER_REGION..(next + 1) * EXTENTS_PER_REGION;
            // Epoch one is that of a clone or a code, and freezes nothing.
            chunk
                .uppers
                .in_region(next)
                .iter()
                .all(|upper| upper.epoch < epoch)
                && (epoch > Version(1) || extents.all(|extent| chunk.slot(extent as u16) == ABSENT))
        };
        let ahead = region + 1..REGIONS_PER_CHUNK.min(region + TOGETHER);
        ahead
            .take_while(is_frozen)
            .fold(0, |regions, next| regions | 1 << next)
    }

    /// Journals the dirty marks of regions, unless they have them. The caller has made room.
    pub(super) fn journal_mark(&mut self, place: u32, regions: u64) {
        let entry = &mut self.tables.chunks[place as usize].entry;
        if regions & !entry.dirty != 0 {
            entry.dirty |= regions;
            self.tables.watch(place);
            self.tables.chunks[place as usize].mark_need = self.journal_chunk(place);
            self.counters.marks += 1;
        }
    }
}
