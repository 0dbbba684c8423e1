//! Selects the next region to resync: first regions that operations wait for, then regions that differ or need a repair
//! or copy, then background comparisons (`scrub`). Chunks are served round-robin, and so are the regions of a chunk.

use crate::ids::REGIONS_PER_CHUNK;

use super::task::PAUSE_MS;
use super::{Mirror, Phase};

impl Mirror {
    /// Wakes the pieces that wait in a region, or prioritizes its resync if it needs one first.
    pub(super) fn recheck_region(&mut self, c: u32, region: u8) {
        if !self.chunks[c as usize].ready || self.chunks[c as usize].pieces == 0 {
            return;
        }
        if self.chunks[c as usize].hold() >> region & 1 == 0 {
            self.wake_region(c, region);
        } else if self.conflicts.is_region_wanted(c, region) {
            self.want_region(c, region);
        }
    }

    /// Blocks I/O to a region until a resync, because its replicas may differ.
    pub(super) fn unsettle(&mut self, c: u32, region: u8) {
        self.load(c);
        self.add_unsettled(c, 1 << region);
        self.queue_work(c);
    }

    /// Marks the region to be copied again to the rebuilding replicas among `slots`.
    pub(super) fn unclean(&mut self, c: u32, slots: u8, region: u8) {
        for (i, slot) in self.chunks[c as usize].slots.iter_mut().enumerate() {
            if slots >> i & 1 != 0 && slot.active {
                slot.clean &= !(1 << region);
                slot.flush_want = None;
            }
        }
        self.touch(c);
    }

    /// Marks regions as unsettled. The stable version does not advance until they are resynced.
    pub(super) fn add_unsettled(&mut self, c: u32, regions: u64) {
        let chunk = &mut self.chunks[c as usize];
        self.unsettled += u64::from((regions & !chunk.unsettled).count_ones());
        chunk.unsettled |= regions;
        if regions != 0 {
            self.flushes.keep_stable();
            self.touch(c);
        }
    }

    /// Puts a region first, since an operation waits for it.
    pub(super) fn want_region(&mut self, c: u32, region: u8) {
        if self.chunks[c as usize].unsettled >> region & 1 != 0
            && !self.sync_queue.wanted.contains(&(c, region))
        {
            self.sync_queue.wanted.push_back((c, region));
        }
    }

    /// Queues a chunk that has regions to resync.
    pub(super) fn queue_work(&mut self, c: u32) {
        self.sync_queue.chunks.insert(c);
    }

    /// Whether the chunk has a region whose resync can start now.
    pub(super) fn has_work(&self, c: u32) -> bool {
        let chunk = self.chunks.get(c as usize);
        chunk.is_some_and(|chunk| chunk.regions() & !chunk.locked != 0) && self.may_sync(c)
    }

    /// Postpones the chunk's resyncs.
    pub(super) fn pause(&mut self, c: u32) {
        self.chunks[c as usize].pause_until = self.now + PAUSE_MS;
        self.touch(c);
    }

    pub(super) fn sync_idle_work(&self) -> bool {
        self.sync_queue.tasks_due
            || !self.sync_queue.wanted.is_empty()
            || !self.sync_queue.chunks.is_empty()
            || self.compares.may_begin()
    }

    /// Whether the chunk has a region whose background comparison can start now.
    pub(super) fn may_compare(&self, c: u32) -> bool {
        let chunk = &self.chunks[c as usize];
        chunk.compare & !chunk.locked != 0 && self.may_sync(c)
    }

    pub(super) fn may_sync(&self, c: u32) -> bool {
        let chunk = &self.chunks[c as usize];
        // A replica whose promotion is undecided may already be in sync. It must take part, or it would later be
        // trusted without a comparison.
        let required = chunk.in_sync | chunk.pending;
        chunk.ready && chunk.in_sync != 0 && required & chunk.lost == 0 && chunk.pause_until <= self.now
    }

    /// Picks the next region to resync, as (chunk, region, whether to verify its data).
    pub(super) fn pick(&mut self) -> Option<(u32, u8, bool)> {
        for _ in 0..self.sync_queue.wanted.len() {
            let (c, region) = self
                .sync_queue
                .wanted
                .pop_front()
                .expect("the queue is not empty");
            let Some(chunk) = self.chunks.get(c as usize) else {
                continue;
            };
            let wanted = chunk.unsettled & !chunk.locked & 1 << region != 0;
            if wanted && self.may_sync(c) {
                return Some((c, region, chunk.check >> region & 1 != 0));
            } else if wanted {
                // Keep the region queued, because a waiting piece requests it only once.
                self.sync_queue.wanted.push_back((c, region));
            }
        }
        if self.phase == Phase::Draining {
            return None;
        }
        while let Some(c) = self.sync_queue.chunks.next() {
            if !self.has_work(c) {
                // The chunk is queued again when it changes.
                self.sync_queue.chunks.remove(c);
                continue;
            }
            self.sync_queue.chunks.go_to(c + 1);
            let chunk = &self.chunks[c as usize];
            let urgent = chunk.unsettled & !chunk.locked;
            let rest = chunk.regions() & !chunk.locked;
            return Some(self.take_turn(c, if urgent != 0 { urgent } else { rest }));
        }
        while self.compares.may_begin()
            && let Some(c) = self.compares.chunks.next()
        {
            self.load(c);
            if !self.may_compare(c) {
                self.compares.chunks.remove(c);
                continue;
            }
            self.compares.chunks.go_to(c);
            self.compares.begin();
            let chunk = &self.chunks[c as usize];
            return Some(self.take_turn(c, chunk.compare & !chunk.locked));
        }
        None
    }

    /// Picks one of `regions` round-robin. Regions are marked continually, so always picking the lowest would starve
    /// the highest.
    fn take_turn(&mut self, c: u32, regions: u64) -> (u32, u8, bool) {
        let chunk = &mut self.chunks[c as usize];
        let turn = u32::from(chunk.turn);
        let ahead = regions.rotate_right(turn).trailing_zeros();
        let region = ((turn + ahead) % REGIONS_PER_CHUNK as u32) as u8;
        chunk.turn = region + 1;
        (c, region, chunk.check >> region & 1 != 0)
    }
}
