//! Spreads the resyncs of a rebuild over the disks, so that as many as possible read and write at once.
//!
//! Each disk has a *window* as a source, and another as a target: its even part of the allowance.
//! The first chunk or group whose disks are all within theirs gets the next
//! resync, so few are half copied at any time. If there is none, the one with the least busy disks does.

use crate::mirror::Mirror;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::resync::Work;

/// The largest window. More would only queue there.
const WINDOW_MAX: u16 = 16;
/// Most chunks or groups that are looked at for one resync.
const LOOKS_MAX: usize = 512;

/// Finds the candidate for the next resync.
pub(in crate::mirror) struct Choice<T> {
    window: u16,
    looks: usize,
    best: Option<(u16, T)>,
}

impl<T> Choice<T> {
    /// Offers a candidate whose busiest disk has so many resyncs.
    pub(in crate::mirror) fn offer(&mut self, resyncs: u16, candidate: T) {
        self.looks += 1;
        if resyncs < self.best.as_ref().map_or(WINDOW_MAX, |(least, _)| *least) {
            self.best = Some((resyncs, candidate));
        }
    }

    /// Whether further candidates should be offered.
    pub(in crate::mirror) fn is_open(&self) -> bool {
        self.looks < LOOKS_MAX
            && self
                .best
                .as_ref()
                .is_none_or(|(resyncs, _)| *resyncs >= self.window)
    }

    pub(in crate::mirror) fn best(self) -> Option<T> {
        self.best.map(|(_, candidate)| candidate)
    }
}

impl Mirror {
    /// The longest time for which the disk of a paced resync or job has not answered, milliseconds.
    pub fn silence(&mut self) -> u64 {
        if self.sync_queue.paced == 0 {
            return 0;
        }
        self.count_resyncs();
        let waited_for = self
            .disks
            .iter()
            .filter(|disk| disk.out > 0 && disk.resyncs != [0; 2] && !disk.abandoned);
        waited_for
            .map(|disk| self.now.saturating_sub(disk.progress))
            .max()
            .unwrap_or(0)
    }

    fn count_resyncs(&mut self) {
        self.disks.iter_mut().for_each(|disk| disk.resyncs = [0; 2]);
        for resync in self
            .resyncs
            .iter()
            .filter(|resync| resync.works() && resync.work.is_paced())
        {
            let chunk = &self.chunks[resync.chunk];
            for replica in replicas_in(chunk.in_sync | chunk.active) {
                self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].resyncs
                    [usize::from(chunk.active >> replica & 1)] += 1;
            }
        }
        for (disk, is_target) in self.coding.disks_of_jobs() {
            self.disks[usize::from(disk)].resyncs[usize::from(is_target)] += 1;
        }
    }

    pub(in crate::mirror) fn begin_choice<T>(&mut self) -> Choice<T> {
        self.count_resyncs();
        let resyncs = self.sync_queue.allowance.resyncs.max(self.chores.due_resyncs);
        Choice {
            window: resyncs.div_ceil(self.disks.len() as u16).max(1),
            looks: 0,
            best: None,
        }
    }

    /// The next region to rebuild, or the next summary. Chunks with one replica in sync come first.
    pub(super) fn pick_rebuild(&mut self) -> Option<(ChunkNo, u8, Work)> {
        self.sync_queue.backlog()?;
        for rank in 0..self.sync_queue.rebuilds.len() {
            // Volumes are placed in similar patterns. If all began with their first chunk, they would need the same link at the same time.
            let start = ChunkNo((self.config.id.0.wrapping_mul(0x9e37_79b9) >> 8) % self.chunks.len() as u32);
            let (mut choice, mut from, mut end) = (self.begin_choice(), start, ChunkNo(u32::MAX));
            while choice.is_open() {
                let chunk_no = match self.sync_queue.rebuilds[rank].next(from) {
                    Some(chunk_no) if chunk_no < end => chunk_no,
                    _ if end == start => break,
                    _ => {
                        (from, end) = (ChunkNo::FIRST, start);
                        continue;
                    }
                };
                from = chunk_no.next();
                if !self.has_work(chunk_no) {
                    // The chunk is queued again when it changes.
                    self.sync_queue.rebuilds[rank].remove(chunk_no);
                    continue;
                }
                let chunk = &self.chunks[chunk_no];
                let resyncs = replicas_in(chunk.in_sync | chunk.active).map(|replica| {
                    self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].resyncs
                        [usize::from(chunk.active >> replica & 1)]
                });
                let resyncs = resyncs.max();
                let waits = chunk.shortcut.is_asked || chunk.shortcut.needs_map;
                choice.offer(resyncs.filter(|_| !waits).unwrap_or(WINDOW_MAX), chunk_no);
            }
            if let Some(chunk_no) = choice.best() {
                let chunk = &self.chunks[chunk_no];
                return Some(match chunk.shortcut.to_summarise & chunk.unclean_regions() {
                    0 => (
                        chunk_no,
                        self.take_turn(chunk_no, chunk.regions() & !chunk.busy()),
                        Work::Rebuild,
                    ),
                    regions => (chunk_no, regions.trailing_zeros() as u8, Work::Summary),
                });
            }
        }
        self.sync_queue.is_blocked = self.sync_queue.backlog().is_some();
        None
    }
}
