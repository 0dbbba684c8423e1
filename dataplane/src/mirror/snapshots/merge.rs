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
use crate::mirror::parts::index::ResyncId;
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::{Resync, Work};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{Crcs, ExtentImage, Request, View};
use crate::store::entries::looks_like_header;
use crate::stripe::Record;

impl Resync {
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
            .resyncs
            .iter()
            .filter(|resync| resync.has_merged && resync.works() && !planted::on(Bug::MergeStableEarly));
        merging
            .map(|resync| resync.version_before)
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

    /// Whether a resync may send a [`Request::Merge`].
    pub(super) fn may_merge(&self, resync_id: ResyncId) -> bool {
        let resync = &self.resyncs[resync_id];
        matches!(resync.work, Work::Sweep(_))
            && resync.merge_max > 0
            && resync.in_doubt | resync.given_up == 0
            && !(resync.verify || resync.installed || resync.last_repair)
    }

    pub(super) fn merges_in_place(
        &self,
        resync_id: ResyncId,
        newer: &ExtentImage,
        older: &ExtentImage,
    ) -> bool {
        let is_durable = older.version <= self.flushes.stable().max(self.config.history.latest);
        self.may_merge(resync_id)
            && is_durable
            && older.valid != 0
            && newer.valid.count_ones() <= self.resyncs[resync_id].merge_max.into()
    }

    /// Begins the merge that the resync has noted for an extent.
    pub(super) fn read_to_merge(
        &mut self,
        resync_id: ResyncId,
        extent_no: usize,
        in_place: bool,
        out: &mut Vec<Effect>,
    ) {
        let resync = &mut self.resyncs[resync_id];
        (resync.in_place, resync.reads_left[extent_no]) = (
            resync.in_place & !(1 << extent_no) | u16::from(in_place) << extent_no,
            0,
        );
        let (record, blocks) = resync.to_read(extent_no).expect("the merge was noted");
        if blocks == 0 {
            return self.merge_record(resync_id, extent_no, out);
        }
        let chunk = &self.chunks[resync.chunk];
        let is_far = |&replica: &u8| {
            in_place && !self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].near
        };
        let source = replicas_in(resync.in_sync)
            .min_by_key(is_far)
            .expect("a resync has an in-sync member");
        mask_runs(blocks, |first, count| {
            self.read_run(
                resync_id,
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
        resync_id: ResyncId,
        extent_no: usize,
        run: BlockMask,
        missing: BlockMask,
        crcs: &Crcs,
        out: &mut Vec<Effect>,
    ) {
        let resync = &mut self.resyncs[resync_id];
        resync.reads_left[extent_no] -= 1;
        let Some((record, blocks)) = resync.to_read(extent_no) else {
            return;
        };
        let is_wrong = |b: usize| run >> b & 1 != 0 && crcs[b] != record.image.crcs[b];
        if missing != 0 || (0..crcs.len()).any(is_wrong) {
            resync.merges[extent_no] = None;
            if !resync.verify {
                // Another replica may have the block. A resync that verifies has tried that already.
                (resync.sweep_again, resync.verifies_next) = (true, true);
            }
        } else if resync.reads_left[extent_no] == 0 {
            let memory = resync.memory.as_ref().expect("a resync has memory");
            let is_refused = |b: usize| {
                blocks >> b & 1 != 0 && looks_like_header(memory.bytes(extent_no * BLOCKS_PER_EXTENT + b, 1))
            };
            match resync.is_in_place(extent_no) && (0..BLOCKS_PER_EXTENT).any(is_refused) {
                true => self.read_to_merge(resync_id, extent_no, false, out),
                false => self.merge_record(resync_id, extent_no, out),
            }
        }
    }

    fn merge_record(&mut self, resync_id: ResyncId, extent_no: usize, out: &mut Vec<Effect>) {
        let version = self.next_version(out);
        let resync = &mut self.resyncs[resync_id];
        let (Some((_, write)), Some((at, blocks)), Some(older)) = (
            resync.to_read(extent_no),
            resync.merges[extent_no].take(),
            resync.kept[extent_no].pop(),
        ) else {
            unreachable!("the merge was noted")
        };
        let image = &mut resync.kept[extent_no][at].image;
        image.version = version;
        image.valid |= older.image.valid & blocks;
        image.zero |= older.image.zero & blocks;
        image.lost |= older.image.lost & blocks;
        for b in (0..image.crcs.len()).filter(|b| blocks >> b & 1 != 0) {
            image.set_sum(b, older.image.sum(b));
        }
        let merged = resync.kept[extent_no][at];
        if resync.is_in_place(extent_no) {
            return self.merge_on_all(
                resync_id,
                extent_no,
                (merged, older.epoch),
                (write, self.page(resync_id, extent_no, 0)),
                out,
            );
        }
        resync.removals.push((extent_no as u8, older.epoch));
        self.install_on_all(
            resync_id,
            extent_no,
            merged.epoch,
            (merged.image, write, self.page(resync_id, extent_no, 0)),
            out,
        );
    }

    /// Removes a record without data, and waits for no flush.
    pub(super) fn remove_zeros(
        &mut self,
        resync_id: ResyncId,
        extent_no: usize,
        epoch: Version,
        out: &mut Vec<Effect>,
    ) {
        let image = ExtentImage {
            version: self.next_version(out),
            ..ExtentImage::default()
        };
        self.merge_on_all(
            resync_id,
            extent_no,
            (Record { epoch, image }, epoch),
            (0, Payload::NONE),
            out,
        );
    }

    fn merge_on_all(
        &mut self,
        resync_id: ResyncId,
        extent_no: usize,
        (Record { epoch, image }, older): (Record, Version),
        (write, data): (BlockMask, Payload),
        out: &mut Vec<Effect>,
    ) {
        self.resyncs[resync_id].has_merged = true;
        for replica in replicas_in(self.resyncs[resync_id].members) {
            // Each block is journaled, written, and zeroed where it was.
            self.spend(resync_id, u64::from(3 * write.count_ones() + 1) * BLOCK as u64);
            let (chunk, extent) = (
                self.chunk_ref(self.resyncs[resync_id].chunk, replica),
                self.resyncs[resync_id].extent(extent_no),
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
            self.send_step(resync_id, Step::Merge { replica }, replica, request, out);
        }
    }
}
