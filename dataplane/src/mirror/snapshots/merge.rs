//! Merges two records of an extent that the same views show. The newer epoch stays.
//!
//! *In place*, the newer blocks move into the slot of the older record, by one atomic request. That keeps the layout and needs no flush.
//! Like a write, it must not become stable before all members have it.
//!
//! Otherwise the older blocks are copied into the newer record, and the sweep removes the older one after a flush. That is for replicas
//! which have just been repaired, and for more blocks than a merge in place may bring.

use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, Version, mask_runs};
use crate::memory::Payload;
use crate::mirror::parts::chunk::slots;
use crate::mirror::parts::index::TaskId;
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::task::{Task, Work};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{Crcs, ExtentImage, Request, View};
use crate::store::entries::looks_like_header;
use crate::stripe::Record;

impl Task {
    fn is_in_place(&self, e: usize) -> bool {
        self.in_place >> e & 1 == 1
    }

    /// The record and the blocks that the merge of an extent reads, unless it was given up.
    fn to_read(&self, e: usize) -> Option<(Record, BlockMask)> {
        let ((at, wanted), older) = (self.merges[e]?, *self.kept[e].last()?);
        Some(match self.is_in_place(e) {
            true => (self.kept[e][at], self.kept[e][at].image.valid),
            false => (older, older.image.valid & wanted),
        })
    }
}

impl Mirror {
    /// The highest version that may become stable, as far as background work is concerned.
    pub(in crate::mirror) fn horizon(&self) -> Version {
        let merging = self
            .tasks
            .iter()
            .filter(|task| task.has_merged && task.works() && !planted::on(Bug::MergeStableEarly));
        merging
            .map(|task| task.version_before)
            .fold(self.coding_horizon(), Version::min)
    }

    /// Repeats the visits whose merges a lost disk may not have flushed.
    pub(in crate::mirror) fn doubt_merges(&mut self) {
        while let Some(visit) = self.sweeps.repeat_unflushed() {
            self.load(visit.chunk);
            // A rebuilding replica may be the only one that keeps the merge, and no dirty mark would tell.
            if self.chunks[visit.chunk].active != 0 {
                self.unsettle(visit.chunk, visit.region);
            }
        }
    }

    /// Whether a task may send a [`Request::Merge`].
    pub(super) fn may_merge(&self, t: TaskId) -> bool {
        let task = &self.tasks[t];
        matches!(task.work, Work::Sweep(_))
            && task.merge_max > 0
            && task.in_doubt | task.given_up == 0
            && !(task.verify || task.installed || task.last_repair)
    }

    pub(super) fn merges_in_place(&self, t: TaskId, newer: &ExtentImage, older: &ExtentImage) -> bool {
        let is_durable = older.version <= self.flushes.stable().max(self.config.history.latest);
        self.may_merge(t)
            && is_durable
            && older.valid != 0
            && newer.valid.count_ones() <= self.tasks[t].merge_max.into()
    }

    /// Begins the merge that the task has noted for an extent.
    pub(super) fn read_to_merge(&mut self, t: TaskId, e: usize, in_place: bool, out: &mut Vec<Effect>) {
        let task = &mut self.tasks[t];
        (task.in_place, task.reads_left[e]) = (task.in_place & !(1 << e) | u16::from(in_place) << e, 0);
        let (record, blocks) = task.to_read(e).expect("the merge was noted");
        if blocks == 0 {
            return self.merge_record(t, e, out);
        }
        let chunk = &self.chunks[task.chunk];
        let is_far =
            |&slot: &u8| in_place && !self.disks[usize::from(chunk.slots[usize::from(slot)].disk)].near;
        let source = slots(task.in_sync)
            .min_by_key(is_far)
            .expect("a task has an in-sync member");
        mask_runs(blocks, |first, count| {
            self.read_run(
                t,
                e,
                (first, count),
                (source, View::Epoch(record.epoch)),
                false,
                out,
            )
        });
    }

    /// Handles the read of a run of blocks. A record with a bad block is not merged.
    pub(in crate::mirror) fn read_for_merge(
        &mut self,
        t: TaskId,
        e: usize,
        run: BlockMask,
        missing: BlockMask,
        crcs: &Crcs,
        out: &mut Vec<Effect>,
    ) {
        let task = &mut self.tasks[t];
        task.reads_left[e] -= 1;
        let Some((record, blocks)) = task.to_read(e) else {
            return;
        };
        let is_wrong = |b: usize| run >> b & 1 != 0 && crcs[b] != record.image.crcs[b];
        if missing != 0 || (0..crcs.len()).any(is_wrong) {
            task.merges[e] = None;
            if !task.verify {
                // Another replica may have the block. A task that verifies has tried that already.
                (task.sweep_again, task.verifies_next) = (true, true);
            }
        } else if task.reads_left[e] == 0 {
            let memory = task.memory.as_ref().expect("a task has memory");
            let is_refused = |b: usize| {
                blocks >> b & 1 != 0 && looks_like_header(memory.bytes(e * BLOCKS_PER_EXTENT + b, 1))
            };
            match task.is_in_place(e) && (0..BLOCKS_PER_EXTENT).any(is_refused) {
                true => self.read_to_merge(t, e, false, out),
                false => self.merge_record(t, e, out),
            }
        }
    }

    fn merge_record(&mut self, t: TaskId, e: usize, out: &mut Vec<Effect>) {
        let version = self.next_version(out);
        let task = &mut self.tasks[t];
        let (Some((_, write)), Some((at, blocks)), Some(older)) =
            (task.to_read(e), task.merges[e].take(), task.kept[e].pop())
        else {
            unreachable!("the merge was noted")
        };
        let image = &mut task.kept[e][at].image;
        image.version = version;
        image.valid |= older.image.valid & blocks;
        image.zero |= older.image.zero & blocks;
        image.lost |= older.image.lost & blocks;
        for b in (0..image.crcs.len()).filter(|b| blocks >> b & 1 != 0) {
            image.set_sum(b, older.image.sum(b));
        }
        let merged = task.kept[e][at];
        if task.is_in_place(e) {
            return self.merge_on_all(t, e, (merged, older.epoch), (write, self.page(t, e, 0)), out);
        }
        task.removals.push((e as u8, older.epoch));
        self.install_on_all(t, e, merged.epoch, (merged.image, write, self.page(t, e, 0)), out);
    }

    /// Removes a record without data, and waits for no flush.
    pub(super) fn remove_zeros(&mut self, t: TaskId, e: usize, epoch: Version, out: &mut Vec<Effect>) {
        let image = ExtentImage {
            version: self.next_version(out),
            ..ExtentImage::default()
        };
        self.merge_on_all(t, e, (Record { epoch, image }, epoch), (0, Payload::NONE), out);
    }

    fn merge_on_all(
        &mut self,
        t: TaskId,
        e: usize,
        (Record { epoch, image }, older): (Record, Version),
        (write, data): (BlockMask, Payload),
        out: &mut Vec<Effect>,
    ) {
        self.tasks[t].has_merged = true;
        for slot in slots(self.tasks[t].members) {
            // Each block is journaled, written, and zeroed where it was.
            self.spend(t, u64::from(3 * write.count_ones() + 1) * BLOCK as u64);
            let (chunk, extent) = (self.chunk_ref(self.tasks[t].chunk, slot), self.tasks[t].extent(e));
            let request = Request::Merge {
                chunk,
                extent,
                epoch,
                older,
                image,
                write,
                data,
            };
            self.send_step(t, Step::Merge { slot }, slot, request, out);
        }
    }
}
