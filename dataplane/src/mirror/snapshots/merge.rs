//! Merges two records of an extent that the same views show. The newer epoch stays.
//!
//! *In place*, the newer blocks move into the slot of the older record, by one atomic request. That keeps the layout and needs no flush.
//! Like a write, it must not become stable before all members have it.
//!
//! Otherwise the older blocks are copied into the newer record, and the sweep removes the older one after a flush. That is for replicas
//! which have just been repaired, and for more blocks than a merge in place may bring.

use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, Version, mask_runs};
use crate::memory::Payload;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::TaskId;
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::task::{Task, Work};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{Crcs, ExtentImage, Request, View};
use crate::store::entries::looks_like_header;
use crate::stripe::Record;

impl Task {
    fn is_in_place(&self, extent_no: usize) -> bool {
        self.in_place >> extent_no & 1 == 1
    }

    /// The record and the blocks that the merge of an extent reads, unless it was given up.
    fn to_read(&self, extent_no: usize) -> Option<(Record, BlockMask)> {
        let ((at, wanted), older) = (self.merges[extent_no]?, *self.kept[extent_no].last()?);
        Some(match self.is_in_place(extent_no) {
            true => (self.kept[extent_no][at], self.kept[extent_no][at].image.valid),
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
    pub(super) fn may_merge(&self, task_id: TaskId) -> bool {
        let task = &self.tasks[task_id];
        matches!(task.work, Work::Sweep(_))
            && task.merge_max > 0
            && task.in_doubt | task.given_up == 0
            && !(task.verify || task.installed || task.last_repair)
    }

    pub(super) fn merges_in_place(&self, task_id: TaskId, newer: &ExtentImage, older: &ExtentImage) -> bool {
        let is_durable = older.version <= self.flushes.stable().max(self.config.history.latest);
        self.may_merge(task_id)
            && is_durable
            && older.valid != 0
            && newer.valid.count_ones() <= self.tasks[task_id].merge_max.into()
    }

    /// Begins the merge that the task has noted for an extent.
    pub(super) fn read_to_merge(
        &mut self,
        task_id: TaskId,
        extent_no: usize,
        in_place: bool,
        out: &mut Vec<Effect>,
    ) {
        let task = &mut self.tasks[task_id];
        (task.in_place, task.reads_left[extent_no]) = (
            task.in_place & !(1 << extent_no) | u16::from(in_place) << extent_no,
            0,
        );
        let (record, blocks) = task.to_read(extent_no).expect("the merge was noted");
        if blocks == 0 {
            return self.merge_record(task_id, extent_no, out);
        }
        let chunk = &self.chunks[task.chunk];
        let is_far = |&replica: &u8| {
            in_place && !self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].near
        };
        let source = replicas_in(task.in_sync)
            .min_by_key(is_far)
            .expect("a task has an in-sync member");
        mask_runs(blocks, |first, count| {
            self.read_run(
                task_id,
                extent_no,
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
        task_id: TaskId,
        extent_no: usize,
        run: BlockMask,
        missing: BlockMask,
        crcs: &Crcs,
        out: &mut Vec<Effect>,
    ) {
        let task = &mut self.tasks[task_id];
        task.reads_left[extent_no] -= 1;
        let Some((record, blocks)) = task.to_read(extent_no) else {
            return;
        };
        let is_wrong = |b: usize| run >> b & 1 != 0 && crcs[b] != record.image.crcs[b];
        if missing != 0 || (0..crcs.len()).any(is_wrong) {
            task.merges[extent_no] = None;
            if !task.verify {
                // Another replica may have the block. A task that verifies has tried that already.
                (task.sweep_again, task.verifies_next) = (true, true);
            }
        } else if task.reads_left[extent_no] == 0 {
            let memory = task.memory.as_ref().expect("a task has memory");
            let is_refused = |b: usize| {
                blocks >> b & 1 != 0 && looks_like_header(memory.bytes(extent_no * BLOCKS_PER_EXTENT + b, 1))
            };
            match task.is_in_place(extent_no) && (0..BLOCKS_PER_EXTENT).any(is_refused) {
                true => self.read_to_merge(task_id, extent_no, false, out),
                false => self.merge_record(task_id, extent_no, out),
            }
        }
    }

    fn merge_record(&mut self, task_id: TaskId, extent_no: usize, out: &mut Vec<Effect>) {
        let version = self.next_version(out);
        let task = &mut self.tasks[task_id];
        let (Some((_, write)), Some((at, blocks)), Some(older)) = (
            task.to_read(extent_no),
            task.merges[extent_no].take(),
            task.kept[extent_no].pop(),
        ) else {
            unreachable!("the merge was noted")
        };
        let image = &mut task.kept[extent_no][at].image;
        image.version = version;
        image.valid |= older.image.valid & blocks;
        image.zero |= older.image.zero & blocks;
        image.lost |= older.image.lost & blocks;
        for b in (0..image.crcs.len()).filter(|b| blocks >> b & 1 != 0) {
            image.set_sum(b, older.image.sum(b));
        }
        let merged = task.kept[extent_no][at];
        if task.is_in_place(extent_no) {
            return self.merge_on_all(
                task_id,
                extent_no,
                (merged, older.epoch),
                (write, self.page(task_id, extent_no, 0)),
                out,
            );
        }
        task.removals.push((extent_no as u8, older.epoch));
        self.install_on_all(
            task_id,
            extent_no,
            merged.epoch,
            (merged.image, write, self.page(task_id, extent_no, 0)),
            out,
        );
    }

    /// Removes a record without data, and waits for no flush.
    pub(super) fn remove_zeros(
        &mut self,
        task_id: TaskId,
        extent_no: usize,
        epoch: Version,
        out: &mut Vec<Effect>,
    ) {
        let image = ExtentImage {
            version: self.next_version(out),
            ..ExtentImage::default()
        };
        self.merge_on_all(
            task_id,
            extent_no,
            (Record { epoch, image }, epoch),
            (0, Payload::NONE),
            out,
        );
    }

    fn merge_on_all(
        &mut self,
        task_id: TaskId,
        extent_no: usize,
        (Record { epoch, image }, older): (Record, Version),
        (write, data): (BlockMask, Payload),
        out: &mut Vec<Effect>,
    ) {
        self.tasks[task_id].has_merged = true;
        for replica in replicas_in(self.tasks[task_id].members) {
            // Each block is journaled, written, and zeroed where it was.
            self.spend(task_id, u64::from(3 * write.count_ones() + 1) * BLOCK as u64);
            let (chunk, extent) = (
                self.chunk_ref(self.tasks[task_id].chunk, replica),
                self.tasks[task_id].extent(extent_no),
            );
            let request = Request::Merge {
                chunk,
                extent,
                epoch,
                older,
                image,
                write,
                data,
            };
            self.send_step(task_id, Step::Merge { replica }, replica, request, out);
        }
    }
}
