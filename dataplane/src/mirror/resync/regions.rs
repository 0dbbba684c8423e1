//! Selects the next region to resync, in this order:
//!
//! 1. Regions that operations wait for.
//! 2. Regions that may differ or need a repair, and maps (`summary`). Chunks are served round-robin, and so are the regions of a chunk.
//! 3. Regions that are due by their deadline (`catch_up`).
//! 4. Rebuilds, as far as the driver allows: first chunks with one replica in sync, on the least busy disks (`spread`). On full
//!    disks the visits that free discarded stripes go before them.
//! 5. Sweeps (`sweep`), then visits (`coding`), then the hash pass (`hash`), then the verification (`verify`), within the same allowance.
//! 6. Background comparisons (`scrub`).

use crate::ids::REGIONS_PER_CHUNK;
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::parts::resync::{PAUSE_MS, Work};
use crate::mirror::parts::walk::split;
use crate::mirror::{Allowance, Backlog, Chore, Effect, Mirror, Phase};

impl Mirror {
    /// Wakes the pieces that wait in a region, or prioritizes its resync if it needs one first.
    #[cold]
    pub(in crate::mirror) fn recheck_region(&mut self, chunk_no: ChunkNo, region: u8) {
        if !self.chunks[chunk_no].ready || self.chunks[chunk_no].pieces == 0 {
            return;
        }
        if self.chunks[chunk_no].hold() >> region & 1 == 0 {
            self.wake_region(chunk_no, region);
        } else if self.conflicts.is_region_wanted(chunk_no, region) {
            self.want_region(chunk_no, region);
        }
    }

    /// Blocks I/O to a region until a resync, because its replicas may differ.
    pub(in crate::mirror) fn unsettle(&mut self, chunk_no: ChunkNo, region: u8) {
        self.load(chunk_no);
        self.add_unsettled(chunk_no, 1 << region);
        self.queue_work(chunk_no);
    }

    /// Marks the region to be copied again to the rebuilding replicas among `replicas`.
    pub(in crate::mirror) fn unclean(&mut self, chunk_no: ChunkNo, replicas: u8, region: u8) {
        for (i, replica) in self.chunks[chunk_no].replicas.iter_mut().enumerate() {
            if replicas >> i & 1 != 0 && replica.active {
                replica.clean &= !(1 << region);
                replica.flush_want = None;
            }
        }
        self.touch(chunk_no);
    }

    /// Marks regions as unsettled. The stable version does not advance until they are resynced.
    pub(in crate::mirror) fn add_unsettled(&mut self, chunk_no: ChunkNo, regions: u64) {
        let chunk = &mut self.chunks[chunk_no];
        self.unsettled.regions += u64::from((regions & !chunk.unsettled).count_ones());
        chunk.unsettled |= regions;
        if regions != 0 {
            self.flushes.keep_stable();
            self.touch(chunk_no);
        }
    }

    /// Puts a region first, since an operation waits for it.
    #[cold]
    pub(in crate::mirror) fn want_region(&mut self, chunk_no: ChunkNo, region: u8) {
        if self.chunks[chunk_no].unsettled >> region & 1 != 0
            && !self.sync_queue.wanted.contains(&(chunk_no, region))
        {
            self.sync_queue.wanted.push_back((chunk_no, region));
        }
    }

    /// Queues a chunk that has regions to resync.
    pub(in crate::mirror) fn queue_work(&mut self, chunk_no: ChunkNo) {
        self.sync_queue.chunks.insert(chunk_no);
    }

    /// Whether the chunk has a region whose resync can start now.
    pub(in crate::mirror) fn has_work(&self, chunk_no: ChunkNo) -> bool {
        let chunk = self.chunks.get(chunk_no);
        chunk.is_some_and(|chunk| chunk.regions() & !chunk.busy() != 0) && self.may_sync(chunk_no)
    }

    /// Postpones the chunk's resyncs.
    pub(in crate::mirror) fn pause(&mut self, chunk_no: ChunkNo) {
        self.chunks[chunk_no].pause_until = self.now + PAUSE_MS;
        self.touch(chunk_no);
    }

    pub(in crate::mirror) fn sync_idle_work(&self) -> bool {
        self.sync_queue.resyncs_due
            || !self.sync_queue.wanted.is_empty()
            || !self.sync_queue.chunks.is_empty()
            || self.compares.may_begin()
            || self.backlog().is_some() && self.sync_queue.is_allowed() && !self.sync_queue.is_blocked
            || self.needs_merges() && self.may_catch_up(Chore::Merge)
    }

    /// The most urgent work that waits for an allowance.
    #[inline]
    pub fn backlog(&self) -> Option<Backlog> {
        let hashes = self
            .passes
            .hashing
            .as_ref()
            .and_then(|hashing| hashing.walk.next());
        let checks =
            (hashes.map(|_| Backlog::Hashing)).or_else(|| self.next_to_verify().map(|_| Backlog::Verifying));
        let mirrors = self
            .sync_queue
            .backlog()
            .or(self.sweeps.backlog(&self.config.history))
            .or(checks);
        let all = if self.coding.is_on {
            mirrors.into_iter().chain(self.coding_backlog()).min()
        } else {
            mirrors
        };
        // An operator waits for these checks, and they wait for the sweep.
        let all = match (all, checks) {
            (Some(Backlog::Sweep), Some(_)) => Some(Backlog::UrgentSweep),
            _ => all,
        };
        all.filter(|_| self.is_active())
    }

    /// Replaces the allowance. Until the first call, [`Limits::sync`](crate::mirror::Limits::sync) regions are allowed at a time, at
    /// any rate. Bytes count against it until [`Mirror::take_spent`].
    pub fn allow(&mut self, allowance: Allowance, out: &mut Vec<Effect>) {
        if std::mem::replace(&mut self.sync_queue.allowance, allowance) != Allowance::default() {
            self.sync_queue.resyncs_due = true;
        }
        self.pump(out);
    }

    /// The bytes that were moved under an allowance since the last call.
    pub fn take_spent(&mut self) -> u64 {
        let spent = std::mem::take(&mut self.sync_queue.spent);
        let bytes = &mut self.sync_queue.allowance.bytes;
        *bytes = bytes.saturating_sub(spent);
        spent
    }

    /// The number of resyncs under an allowance that have ended since the last call.
    pub fn take_ended(&mut self) -> u32 {
        std::mem::take(&mut self.sync_queue.ended)
    }

    /// Counts bytes that a resync moves against the allowance.
    pub(in crate::mirror) fn spend(&mut self, resync_id: ResyncId, bytes: u64) {
        if self.resyncs[resync_id].work.is_paced() {
            self.sync_queue.spent += bytes;
        }
    }

    /// Whether the chunk has a region whose background comparison can start now.
    pub(in crate::mirror) fn may_compare(&self, chunk_no: ChunkNo) -> bool {
        let chunk = &self.chunks[chunk_no];
        chunk.compare & !chunk.busy() != 0 && self.may_sync(chunk_no)
    }

    pub(in crate::mirror) fn may_sync(&self, chunk_no: ChunkNo) -> bool {
        let chunk = &self.chunks[chunk_no];
        // A replica whose promotion is undecided may already be in sync. It must take part, or it would later be
        // trusted without a comparison.
        let required = chunk.in_sync | chunk.pending;
        chunk.ready && chunk.in_sync != 0 && required & chunk.lost == 0 && chunk.pause_until <= self.now
    }

    /// Picks the next region to resync, as (chunk, region, why).
    pub(in crate::mirror) fn pick(&mut self) -> Option<(ChunkNo, u8, Work)> {
        for _ in 0..self.sync_queue.wanted.len() {
            let (chunk_no, region) = self
                .sync_queue
                .wanted
                .pop_front()
                .expect("the queue is not empty");
            let Some(chunk) = self.chunks.get(chunk_no) else {
                continue;
            };
            let wanted = chunk.unsettled & !chunk.busy() & 1 << region != 0;
            if wanted && self.may_sync(chunk_no) {
                return Some((chunk_no, region, Work::Check));
            } else if wanted {
                // Keep the region queued, because a waiting piece requests it only once.
                self.sync_queue.wanted.push_back((chunk_no, region));
            }
        }
        if self.phase == Phase::Draining {
            return None;
        }
        while let Some(chunk_no) = self.sync_queue.chunks.next() {
            if !self.has_work(chunk_no) {
                // The chunk is queued again when it changes.
                self.sync_queue.chunks.remove(chunk_no);
                continue;
            }
            let chunk = &self.chunks[chunk_no];
            let urgent =
                [chunk.unsettled, chunk.check | chunk.thorough].map(|regions| regions & !chunk.busy());
            let Some(regions) = urgent.into_iter().find(|&regions| regions != 0) else {
                if self.needs_map(chunk_no) {
                    return Some((chunk_no, 0, Work::Map));
                }
                self.sync_queue.defer(chunk_no, chunk.sole().is_some());
                continue;
            };
            self.sync_queue.chunks.go_to(chunk_no.next());
            return Some((chunk_no, self.take_turn(chunk_no, regions), Work::Check));
        }
        if let Some(picked) = self.pick_to_make_room().or_else(|| self.pick_due()) {
            return Some(picked);
        }
        if self.sync_queue.is_upkeep_allowed()
            && self.prefers_sweeps()
            && let Some(picked) = self.pick_to_sweep()
        {
            return Some(picked);
        }
        if self.sync_queue.is_allowed()
            && let Some(picked) = self.pick_rebuild()
        {
            return Some(picked);
        }
        if self.sync_queue.is_upkeep_allowed()
            && let Some(picked) = self
                .pick_to_sweep()
                .or_else(|| self.pick_to_code())
                .or_else(|| self.pick_to_hash())
                .or_else(|| self.pick_to_verify())
        {
            return Some(picked);
        }
        while self.compares.may_begin()
            && let Some(chunk_no) = self.compares.chunks.next()
        {
            self.load(chunk_no);
            if !self.may_compare(chunk_no) {
                self.compares.chunks.remove(chunk_no);
                continue;
            }
            self.compares.chunks.go_to(chunk_no);
            self.compares.begin();
            let chunk = &self.chunks[chunk_no];
            return Some((
                chunk_no,
                self.take_turn(chunk_no, chunk.compare & !chunk.busy()),
                Work::Check,
            ));
        }
        None
    }

    /// A region of the volume as chunk and region, if all its replicas are in sync and it needs no resync.
    pub(super) fn if_whole(&mut self, region: u64) -> Option<(ChunkNo, u8)> {
        let (chunk_no, region) = split(region);
        self.load(chunk_no);
        let chunk = &self.chunks[chunk_no];
        let is_whole = chunk.in_sync.count_ones() == u32::from(chunk.copies);
        let is_free = (chunk.regions() | chunk.busy()) >> region & 1 == 0;
        (is_whole && is_free && self.may_sync(chunk_no)).then_some((chunk_no, region))
    }

    /// The number of regions of the volume.
    pub(in crate::mirror) fn regions(&self) -> u64 {
        self.chunks.len() as u64 * REGIONS_PER_CHUNK as u64
    }

    /// Picks one of `regions` round-robin. Regions are marked continually, so always picking the lowest would starve
    /// the highest.
    pub(super) fn take_turn(&mut self, chunk_no: ChunkNo, regions: u64) -> u8 {
        let chunk = &mut self.chunks[chunk_no];
        let turn = u32::from(chunk.turn);
        let ahead = regions.rotate_right(turn).trailing_zeros();
        let region = ((turn + ahead) % REGIONS_PER_CHUNK as u32) as u8;
        chunk.turn = region + 1;
        region
    }
}
