//! Sweeps free what deleted snapshots held. They run as resyncs (`sync`), at the pace of rebuilds.
//!
//! A resync makes each epoch of its region equal on all members, newest first. A sweep then looks at each record:
//! * If no view shows it, it is removed.
//! * If the same views show a newer record of its extent, the two are merged (`merge`). This takes no free slot.
//! * If it has only zeros and nothing lies beneath, it is removed.
//!
//! Records with data are removed last, after a flush of all members. No view changes at any moment, so a sweep may end anywhere.

use crate::history::Epochs;
use crate::ids::{BLOCK, BlockMask, EXTENTS_PER_REGION, REGIONS_PER_CHUNK, Version};
use crate::memory::Payload;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::{Stage, Work};
use crate::mirror::parts::sweep_queue::Visit;
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{ExtentImage, Request};
use crate::stripe::Record;

/// Most visits that are looked at to find one that can begin.
const LOOKS_MAX: usize = 8;

impl Mirror {
    /// The epochs of all views, including the cuts that may become snapshots.
    pub(in crate::mirror) fn views(&self) -> Vec<Epochs> {
        let (history, cuts) = (&self.config.history, self.cuts.open.iter().copied());
        let views = history
            .views()
            .chain(cuts.filter(|_| !planted::on(Bug::SweepIgnoresCut)));
        views.map(|view| history.epochs(view)).collect()
    }

    /// Whether zeros may hide a stripe. The coded layer decides when they are freed.
    fn has_columns(&self, chunk: ChunkNo) -> bool {
        self.config.code.columns.group(chunk.0).is_some() && !planted::on(Bug::ZerosSwept)
    }

    pub(in crate::mirror) fn pick_to_sweep(&mut self) -> Option<(ChunkNo, u8, Work)> {
        for look in 0..LOOKS_MAX {
            // Regions that cannot begin must not keep the pass from the other chunks.
            let visit = self.sweeps.take(look == LOOKS_MAX - 1)?;
            self.load(visit.chunk);
            let chunk = &self.chunks[visit.chunk];
            if (chunk.unsettled | chunk.busy()) >> visit.region & 1 == 0 && self.may_sync(visit.chunk) {
                return Some((visit.chunk, visit.region, Work::Sweep(visit)));
            }
            self.sweeps.end(visit, false);
        }
        None
    }

    /// Queues a region in which a record may have lost its last data.
    pub(in crate::mirror) fn sweep_later(&mut self, chunk: ChunkNo, region: u8) {
        if !self.config.history.is_plain() && !self.has_columns(chunk) {
            self.sweep_discards(chunk, region);
        }
    }

    pub(in crate::mirror) fn sweep_discards(&mut self, chunk: ChunkNo, region: u8) {
        self.sweeps.add(Visit {
            chunk,
            region,
            is_extra: true,
            ..Visit::default()
        });
    }

    pub(in crate::mirror) fn sweep_region(&mut self, chunk: ChunkNo, region: u8) {
        self.sweeps.add(Visit {
            chunk,
            region,
            ..Visit::default()
        });
    }

    /// Ends the visit of a resync that has stopped working.
    pub(in crate::mirror) fn end_visit(&mut self, resync_id: ResyncId, done: bool) {
        let resync = &self.resyncs[resync_id];
        let visit = match resync.work {
            Work::Sweep(visit) => visit,
            Work::Code(errand) if !done => return self.retry_visit((resync.chunk, resync.region), errand),
            _ => return,
        };
        let (layered, again, verifies) = (resync.layered, resync.sweep_again, resync.verifies_next);
        if resync.has_merged && done {
            self.sweeps.await_flush(self.flushes.seq(), visit);
            self.flushes.want_round(self.now);
        }
        if visit.is_first && done {
            for region in (1..REGIONS_PER_CHUNK as u8).filter(|region| layered >> region & 1 != 0) {
                self.sweep_region(visit.chunk, region);
            }
        }
        self.sweeps.end(visit, done);
        self.note_swept((visit.chunk, visit.region));
        if done && again {
            self.sweeps.add(Visit {
                is_first: false,
                verifies,
                ..visit
            });
        }
    }

    /// Looks at the records of an epoch that is equal on all members, and starts the merges.
    pub(in crate::mirror) fn sweep_epoch(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let views = self.views();
        let resync = &mut self.resyncs[resync_id];
        resync.stage = Stage::Merging;
        resync.diverged |= resync.bytes.diverged;
        // A region in doubt is settled by this resync, and swept by the next.
        let is_in_doubt = resync.in_doubt != 0;
        resync.sweep_again |= is_in_doubt;
        let (epoch, source) = (resync.epoch, resync.in_sync.trailing_zeros() as u8);
        let is_shown = views.iter().any(|view| view.shows(epoch));
        let is_twin = |other: Version| {
            planted::on(Bug::SweepAcrossViews)
                || views.iter().all(|view| view.shows(other) == view.shows(epoch))
        };
        for extent_no in 0..EXTENTS_PER_REGION {
            let resync = &mut self.resyncs[resync_id];
            let digests = || resync.digests.iter().flatten().map(|digest| &digest[extent_no]);
            if digests().all(|digest| digest.image.version == Version::ZERO) {
                continue;
            }
            let image = resync.digests[usize::from(source)]
                .as_ref()
                .expect("every member has answered")[extent_no]
                .image;
            // A merge would put the bytes of one replica on all, before anybody has chosen them.
            let is_mergeable = resync.bytes.diverged >> extent_no & 1 == 0;
            let twin = (resync.kept[extent_no].iter()).rposition(|kept| is_mergeable && is_twin(kept.epoch));
            let wanted = twin.map(|at| image.known() & !resync.kept[extent_no][at].image.known());
            // Zeros of epoch zero read like absent blocks, and a replica may have forgotten them. In a region that is given
            // up they are known, and no replica forgets them.
            let forgettable = if epoch == Version::ZERO && resync.given_up == 0 {
                image.zero
            } else {
                0
            };
            let wanted = wanted.map(|blocks| blocks & !forgettable);
            // A removal that a crash has interrupted ends before the doubt does: no later owner would know of it.
            let is_begun = digests().any(|digest| digest.bad & digest.image.valid != 0);
            let is_chosen = resync.diverged >> extent_no & 1 == 0;
            let in_place = is_chosen
                && is_shown
                && twin.is_some_and(|at| {
                    self.merges_in_place(
                        resync_id,
                        &self.resyncs[resync_id].kept[extent_no][at].image,
                        &image,
                    )
                });
            let resync = &mut self.resyncs[resync_id];
            if !is_shown || wanted == Some(0) && !in_place {
                if !is_in_doubt || is_begun && resync.suspect == 0 && !planted::on(Bug::SettleBeforeRemoval) {
                    resync.removals.push((extent_no as u8, epoch));
                }
                continue;
            }
            resync.kept[extent_no].push(Record { epoch, image });
            let (Some(at), Some(wanted), false) = (twin, wanted, is_in_doubt) else {
                continue;
            };
            resync.merges[extent_no] = Some((at, wanted));
            if !resync.take_memory() {
                return self.postpone(resync_id);
            }
            self.read_to_merge(resync_id, extent_no, in_place, out);
        }
        if !self.resyncs[resync_id].waiting() {
            self.next_epoch(resync_id, out);
        }
    }

    pub(in crate::mirror) fn install_on_all(
        &mut self,
        resync_id: ResyncId,
        extent_no: usize,
        epoch: Version,
        what: (ExtentImage, BlockMask, Payload),
        out: &mut Vec<Effect>,
    ) {
        let (image, write, data) = what;
        for replica in replicas_in(self.resyncs[resync_id].members) {
            // All blocks that do not keep their data are written, or zeroed.
            self.spend(
                resync_id,
                u64::from((write | !image.valid).count_ones().max(1)) * BLOCK as u64,
            );
            let (chunk, extent) = (
                self.chunk_ref(self.resyncs[resync_id].chunk, replica),
                self.resyncs[resync_id].extent(extent_no),
            );
            let request = Request::Install {
                chunk,
                extent,
                epoch,
                ordered: true,
                bad: 0,
                image,
                write,
                data,
            };
            self.send_step(resync_id, Step::Install { replica }, replica, request, out);
        }
    }

    /// Removes the records that have only zeros and cover nothing, once all epochs were looked at.
    pub(in crate::mirror) fn sweep_zeros(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &self.resyncs[resync_id];
        let is_bare = || !resync.codes() && self.bare_regions(resync.chunk) >> resync.region & 1 != 0;
        if !resync.sweeps() || self.has_columns(resync.chunk) && !is_bare() {
            return;
        }
        let (history, resync) = (&self.config.history, &self.resyncs[resync_id]);
        // A clone may read a stale replica, on which the older records are still there.
        let is_whole = resync.in_sync.count_ones() as usize == self.config.chunks[resync.chunk].len();
        let can_free = !history.has_clones || is_whole && !self.has_columns(resync.chunk);
        if !can_free || resync.given_up | resync.in_doubt != 0 {
            return;
        }
        // For the same reason, all members need the removal of the older records durably.
        let needs_flush = history.has_clones || !self.may_merge(resync_id);
        for extent_no in 0..EXTENTS_PER_REGION {
            let resync = &self.resyncs[resync_id];
            let is_empty = |kept: &&Record| kept.image.valid | kept.image.lost == 0;
            let mut empty = resync.kept[extent_no].iter().rev().take_while(is_empty);
            let Some(&lowest) = empty.find(|kept| kept.epoch != Version::ZERO) else {
                continue;
            };
            let (place, extent) = ((resync.chunk, resync.region), resync.extent(extent_no));
            if self.may_hide_base((place.0, extent), out) || self.keeps_zeros(place, lowest) {
                continue;
            }
            let resync = &mut self.resyncs[resync_id];
            // What it covers must be gone first.
            let is_covering = resync
                .removals
                .iter()
                .any(|&(other, _)| usize::from(other) == extent_no);
            resync.sweep_again |= is_covering || needs_flush || resync.kept[extent_no].len() > 1;
            match (is_covering, needs_flush) {
                (true, _) => {}
                (false, true) => resync.removals.push((extent_no as u8, lowest.epoch)),
                (false, false) => self.remove_zeros(resync_id, extent_no, lowest.epoch, out),
            }
        }
    }

    /// Removes the records that are not needed any more. All members are flushed.
    pub(in crate::mirror) fn remove_records(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        self.resyncs[resync_id].stage = Stage::Flushing;
        for (extent_no, epoch) in std::mem::take(&mut self.resyncs[resync_id].removals) {
            self.install_on_all(
                resync_id,
                extent_no.into(),
                epoch,
                (ExtentImage::default(), 0, Payload::NONE),
                out,
            );
        }
    }
}
