//! Resyncs, which make the replicas of a region equal: at attach, and for a rebuild, a repair or a scrub.
//!
//! A resync locks its region: new operations wait, and those in flight finish. The resync requests digests from all
//! members, plans each extent (`compare`, `plan`), copies the missing blocks (`copy`), and repeats until the digests
//! are equal. Where equal records prove nothing, it compares the bytes (`bytes`). A region that was in doubt is then
//! flushed and settled. Only then is it unlocked.
//!
//! That is done for each epoch that any member has, newest first: a merged record is then copied before the record that it
//! replaces is removed.
//!
//! Members are all in-sync replicas, which must all be trusted, and all rebuilding ones. Later writes are
//! required on all members, so a region stays equal. When the last region of a rebuilding replica is done and
//! its disk was flushed, the replica is equal, flushed, and has had every write since.
//!
//! If a member fails the resync ends, and the region is done again with the others. A region whose in-sync
//! replicas differed cannot be used before they are equal; repairing bad data under a correct record does
//! not block it.
//!
//! A resync with requests stuck at a lost disk keeps its memory and its table entry, and another resync takes over.
//!
//! A block that no in-sync replica can read is recorded lost after a while, and a replica that does not keep
//! its data is given up (`repair`).

use crate::history::HEAD;
use crate::ids::{Version, block_mask};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::parts::requests::{Pending, Purpose, Step};
use crate::mirror::parts::resync::{Resync, Stage, Work};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request, Status};

impl Mirror {
    #[cold]
    pub(in crate::mirror) fn start_resyncs(&mut self, out: &mut Vec<Effect>) {
        self.sync_queue.is_blocked = false;
        if std::mem::take(&mut self.sync_queue.resyncs_due) {
            for resync_id in self.resyncs.ids() {
                let (chunk_no, region) = (self.resyncs[resync_id].chunk, self.resyncs[resync_id].region);
                if self.resyncs[resync_id].stage == Stage::Draining && self.region_quiet(chunk_no, region) {
                    self.begin_digests(resync_id, out);
                }
            }
        }
        if !self.is_active() {
            return;
        }
        if self.coding.is_on {
            self.start_due_mends(out);
            self.start_mends(out);
        }
        let busy = self.resyncs.iter().filter(|resync| resync.works()).count();
        for _ in busy..usize::from(
            self.limits.sync.max(self.sync_queue.allowance.resyncs) + self.chores.due_resyncs,
        ) {
            let Some((chunk_no, region, work)) = self.pick() else {
                return self.free_resync_memory();
            };
            let idle = self
                .resyncs
                .ids()
                .find(|&resync_id| self.resyncs[resync_id].stage == Stage::Idle);
            let resync_id = idle.unwrap_or_else(|| self.resyncs.push(Resync::default()));
            self.begin(resync_id, chunk_no, region, work, out);
        }
    }

    /// Frees the memory of idle resyncs: a node has many volumes, and few of them copy at any time. While regions wait to be
    /// copied, as many resyncs keep their memory as may run at once.
    fn free_resync_memory(&mut self) {
        let kept = self.backlog().map_or(0, |_| self.sync_queue.allowance.resyncs);
        for resync in self.resyncs.iter_mut().skip(kept.into()) {
            if resync.stage == Stage::Idle {
                resync.memory = None;
            }
        }
    }

    fn begin(
        &mut self,
        resync_id: ResyncId,
        chunk_no: ChunkNo,
        region: u8,
        work: Work,
        out: &mut Vec<Effect>,
    ) {
        let chunk = &self.chunks[chunk_no];
        let verify = chunk.check >> region & 1 != 0
            || matches!(work, Work::Sweep(visit) if visit.verifies)
            // With more copies, the comparison reads all data anyway.
            || work == Work::Verify && chunk.copies == 1;
        // Epoch zero is mostly the only one, and its digests name the highest, too.
        let is_plain = self.epoch == Version::ZERO && self.config.history.is_plain();
        self.sync_queue.paced += u16::from(work.is_paced());
        self.count_begun(work);
        let resync = &mut self.resyncs[resync_id];
        *resync = Resync {
            memory: resync.memory.take(),
            stage: Stage::Draining,
            work,
            chunk: chunk_no,
            region,
            epoch: if is_plain { Version::ZERO } else { HEAD },
            probing: !work.sums(),
            began: self.now,
            merge_max: u8::MAX,
            verify: verify && !work.sums(),
            version_before: self.versions.last(),
            plans: std::mem::take(&mut resync.plans),
            ..Resync::default()
        };
        self.spend(resync_id, work.digest_bytes());
        if work.sums() {
            return self.begin_summary(resync_id, out);
        }
        self.begin_verifying(resync_id);
        self.chunks[chunk_no].shortcut.untouched &=
            !(u64::from(!planted::on(Bug::SummaryIgnoresResync)) << region);
        let unlocked =
            planted::on(Bug::RebuildWithoutLock) && self.chunks[chunk_no].unsettled >> region & 1 == 0;
        if !unlocked {
            self.chunks[chunk_no].locked |= 1 << region;
        }
        if unlocked || self.region_quiet(chunk_no, region) {
            self.begin_digests(resync_id, out);
        }
    }

    pub(super) fn begin_digests(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let (chunk_no, region) = (self.resyncs[resync_id].chunk, self.resyncs[resync_id].region);
        if !self.may_sync(chunk_no) {
            self.resyncs[resync_id].failed = true;
            return self.give_up(resync_id);
        }
        let chunk = &self.chunks[chunk_no];
        let (in_sync, mut active) = (chunk.in_sync, chunk.active & !chunk.lost);
        if chunk.unsettled >> region & 1 != 0 && self.unreadable.contains_key(&(chunk_no, region)) {
            // Operations that wait for the region need not wait until the block can be copied. Rebuilding
            // replicas are left out and copied to later, except those that may already be in sync.
            let later = active & !chunk.pending;
            active &= chunk.pending;
            self.unclean(chunk_no, later, region);
        }
        let chunk = &self.chunks[chunk_no];
        let rotten = replicas_in(active).any(|replica| chunk.replicas[usize::from(replica)].rotten);
        let resync = &mut self.resyncs[resync_id];
        resync.stage = Stage::Digesting;
        resync.passes += 1;
        resync.verify |= rotten;
        if !resync.probing
            && (resync.in_sync, resync.members) != (in_sync, in_sync | active)
            && resync.has_upper
        {
            // A new member lacks the epochs that are done.
            resync.failed = true;
            return self.give_up(resync_id);
        }
        if (resync.in_sync, resync.members) != (in_sync, in_sync | active) {
            resync.bytes = Default::default();
        }
        (resync.in_sync, resync.members) = (in_sync, in_sync | active);
        (resync.surprised, resync.in_doubt, resync.given_up, resync.suspect) = (false, 0, 0, 0);
        (resync.digests, resync.next_epoch) = Default::default();
        let (members, verify, epoch) = (resync.members, resync.verify, resync.epoch);
        for replica in replicas_in(members) {
            let request = Request::Digest {
                chunk: self.chunk_ref(chunk_no, replica),
                region,
                verify,
                epoch,
            };
            self.send_step(resync_id, Step::Digest { replica }, replica, request, out);
        }
    }

    pub(in crate::mirror) fn send_step(
        &mut self,
        resync_id: ResyncId,
        step: Step,
        replica: u8,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        self.resyncs[resync_id].out[usize::from(replica)] += 1;
        let purpose = Purpose::Resync {
            resync: resync_id,
            step,
        };
        self.send_replica(self.resyncs[resync_id].chunk, replica, purpose, request, out);
    }

    #[cold]
    pub(in crate::mirror) fn resync_reply(
        &mut self,
        resync_id: ResyncId,
        step: Step,
        pending: Pending,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let chunk_no = self.resyncs[resync_id].chunk;
        let replica = step.replica();
        self.resyncs[resync_id].out[usize::from(replica)] -= 1;
        if self.resyncs[resync_id].stage == Stage::Ending {
            if !self.resyncs[resync_id].waiting() {
                self.resyncs[resync_id].stage = Stage::Idle;
            }
            return;
        }
        match (step, reply) {
            (Step::Read { .. } | Step::Compare { .. } | Step::Hash { .. }, Some(Reply::Read { .. }))
                if self.resyncs[resync_id].failed => {}
            (Step::Summary { replica }, Some(reply @ (Reply::Map { .. } | Reply::Summary(_)))) => {
                self.resyncs[resync_id].summaries[usize::from(replica)] = Some(reply);
            }
            (Step::Compare { place, .. }, Some(Reply::Read { holes, bad, .. })) => {
                self.read_to_compare(resync_id, place.into(), holes | bad);
            }
            (Step::Hash { replica, extent }, Some(Reply::Read { holes, bad, lost, .. })) => {
                self.hash_extent(resync_id, replica, extent.into(), holes | bad, bad & !lost);
            }
            (Step::Digest { .. }, Some(reply @ Reply::Digest { .. })) => {
                self.take_digest(resync_id, replica, reply)
            }
            (
                Step::Read {
                    extent, first, count, ..
                },
                Some(Reply::Read { holes, bad, crcs, .. }),
            ) if self.resyncs[resync_id].stage == Stage::Merging => {
                self.read_for_merge(
                    resync_id,
                    extent.into(),
                    block_mask(first, count),
                    holes | bad,
                    &crcs,
                    out,
                );
            }
            (
                Step::Read {
                    extent, first, count, ..
                },
                Some(Reply::Read { holes, bad, crcs, .. }),
            ) => {
                self.copied(
                    resync_id,
                    usize::from(extent),
                    (first, count),
                    (holes, bad, crcs),
                    replica,
                    out,
                );
            }
            (
                Step::Install { .. } | Step::Flush { .. } | Step::Settle { .. } | Step::GiveUp { .. },
                Some(Reply::Done),
            ) => {
                if let Step::Flush { covers, .. } = step {
                    self.flushed_to(usize::from(pending.disk), covers);
                } else {
                    self.count_write(&pending, chunk_no, replica);
                }
            }
            // It needs a flush, but no guest loses anything without one.
            (Step::Merge { .. }, Some(Reply::Done)) => {
                self.disks[usize::from(pending.disk)].last_write = self.flushes.count_answer()
            }
            (_, Some(Reply::Refused(status))) => {
                self.resyncs[resync_id].failed = true;
                let status = match step {
                    Step::Flush { .. } => Status::DiskFailed,
                    _ => status,
                };
                if status == Status::NoSpace && self.chunks[chunk_no].in_sync == 1 << replica {
                    // The last replica stays, and its other regions go on: they may be about to make room.
                    self.chunks[chunk_no].starved |= 1 << self.resyncs[resync_id].region;
                    self.agenda.put_off.insert(chunk_no);
                } else {
                    self.replica_refused(chunk_no, replica, pending.incarnation, status, out);
                }
            }
            (_, _) => self.resyncs[resync_id].failed = true,
        }
        if self.resyncs[resync_id].failed {
            return self.give_up(resync_id);
        }
        if !self.resyncs[resync_id].waiting() {
            self.next_stage(resync_id, out);
        }
    }

    /// Notes a member's answer to a request for its digests.
    fn take_digest(&mut self, resync_id: ResyncId, replica: u8, reply: Reply) {
        let Reply::Digest {
            in_doubt,
            given_up,
            suspect,
            others,
            mut extents,
        } = reply
        else {
            unreachable!("the caller has a digest")
        };
        if in_doubt && self.resyncs[resync_id].in_sync >> replica & 1 != 0 {
            self.exclude_rot(
                (self.resyncs[resync_id].chunk, self.resyncs[resync_id].region),
                &mut extents,
            );
        }
        let resync = &mut self.resyncs[resync_id];
        resync.in_doubt |= u8::from(in_doubt) << replica;
        resync.given_up |= u8::from(given_up) << replica;
        resync.suspect |= u8::from(suspect) << replica;
        resync.next_epoch = resync.next_epoch.max(others.next);
        let history = &self.config.history;
        // An only record can be abandoned by a restore, or hide a stripe.
        let needs_all = !history.forks.is_empty() || history.is_kept || history.is_coded;
        if resync.probing || others.merge_max == 0 {
            resync.layered |= others.regions & if needs_all { u64::MAX } else { !others.flat };
        }
        resync.merge_max = resync.merge_max.min(others.merge_max);
        resync.has_zeros |= resync.epoch != Version::ZERO
            && extents
                .iter()
                .any(|extent| extent.image.zero != 0 && extent.image.valid | extent.image.lost == 0);
        resync.digests[usize::from(replica)] = Some(extents);
    }

    fn next_stage(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &mut self.resyncs[resync_id];
        if std::mem::take(&mut resync.probing) && (resync.epoch, resync.next_epoch) != Default::default() {
            resync.has_upper = resync.next_epoch != Version::ZERO;
            return self.begin_epoch(resync_id, out);
        }
        if !resync.has_upper && resync.next_epoch != Version::ZERO {
            // A new member has records that the others have swept.
            resync.failed = true;
            return self.give_up(resync_id);
        }
        match self.resyncs[resync_id].stage {
            Stage::Idle | Stage::Draining | Stage::Ending => {}
            Stage::Summing => self.end_summary(resync_id),
            Stage::Digesting if self.resyncs[resync_id].work == Work::Hash => {
                self.begin_hashing(resync_id, out)
            }
            Stage::Digesting => self.plan_region(resync_id, out),
            Stage::Comparing => self.judge_bytes(resync_id, out),
            Stage::Hashing => self.hash_next_member(resync_id, out),
            Stage::Merging => self.next_epoch(resync_id, out),
            Stage::GivingUp => self.begin_digests(resync_id, out),
            Stage::Clearing => self.finish_region(resync_id, out),
            Stage::Freeing => self.flush_region(resync_id, out),
            Stage::Replacing => self.give_up(resync_id),
            Stage::Copying => {
                if !self.resyncs[resync_id].surprised {
                    self.copy_extents(resync_id, out);
                }
                if self.resyncs[resync_id].waiting() {
                    return;
                }
                if self.resyncs[resync_id].surprised {
                    // What a comparison of bytes has planned may not have been sent.
                    self.resyncs[resync_id].bytes.done = 0;
                    self.resyncs[resync_id].verify = true;
                } else {
                    self.count_repairs(resync_id);
                }
                self.begin_digests(resync_id, out);
            }
            Stage::Flushing if self.resyncs[resync_id].undo => {
                self.resyncs[resync_id].undo = false;
                self.give_up_region(resync_id, self.resyncs[resync_id].given_up, true, out);
            }
            Stage::Flushing if !self.resyncs[resync_id].removals.is_empty() => {
                self.remove_records(resync_id, out);
            }
            Stage::Flushing => {
                let (chunk_no, region, in_doubt) = {
                    let resync = &mut self.resyncs[resync_id];
                    resync.stage = Stage::Settling;
                    (resync.chunk, resync.region, resync.in_doubt)
                };
                if in_doubt == 0 {
                    return self.equal(resync_id, out);
                }
                for replica in replicas_in(in_doubt) {
                    let request = Request::Settle {
                        chunk: self.chunk_ref(chunk_no, replica),
                        region,
                    };
                    self.send_step(resync_id, Step::Settle { replica }, replica, request, out);
                }
            }
            Stage::Settling => self.equal(resync_id, out),
        }
    }

    /// Continues a resync whose present epoch is equal on all members.
    pub(super) fn finish_epoch(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        self.find_damage(resync_id, out);
        if self.resyncs[resync_id].epoch != Version::ZERO {
            self.note_survivors(resync_id);
        }
        let resync = &self.resyncs[resync_id];
        if resync.sweeps()
            || resync.has_upper && resync.in_doubt & resync.in_sync != 0 && resync.work != Work::Hash
        {
            self.sweep_epoch(resync_id, out);
        } else {
            self.next_epoch(resync_id, out);
        }
    }

    pub(in crate::mirror) fn next_epoch(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        if self.resyncs[resync_id].epoch == Version::ZERO {
            return self.finish_region(resync_id, out);
        }
        if planted::on(Bug::RebuildHeadOnly) && self.resyncs[resync_id].work == Work::Rebuild {
            self.resyncs[resync_id].next_epoch = Version::ZERO;
        }
        self.spend(resync_id, self.resyncs[resync_id].work.digest_bytes());
        self.begin_epoch(resync_id, out);
    }

    /// Goes on to the epoch that the last digests have named.
    pub(super) fn begin_epoch(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &mut self.resyncs[resync_id];
        (resync.epoch, resync.passes) = (resync.next_epoch, 0);
        (resync.lost, resync.bytes) = Default::default();
        self.begin_digests(resync_id, out);
    }

    /// Completes a region whose epochs are all equal, after a flush if one is needed.
    fn finish_region(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        if self.remove_leftovers(resync_id, out) {
            return;
        }
        self.resyncs[resync_id].stage = Stage::Freeing;
        self.sweep_zeros(resync_id, out);
        if !self.resyncs[resync_id].waiting() {
            self.flush_region(resync_id, out);
        }
    }

    fn flush_region(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &self.resyncs[resync_id];
        if !resync.removals.is_empty() && planted::on(Bug::RemoveBeforeFlush) {
            return self.remove_records(resync_id, out);
        }
        // A failed attempt may have copied a record with a stable version, which the coding would take for durable.
        let was_unequal = self.coding.is_on && self.chunks[resync.chunk].unsettled >> resync.region & 1 != 0;
        if resync.in_doubt == 0
            && !resync.installed
            && !was_unequal
            && !resync.last_repair
            && resync.removals.is_empty()
        {
            return self.equal(resync_id, out);
        }
        if resync.in_doubt & resync.in_sync == 0 && resync.passes == 1 && !resync.has_records() {
            // Only new replicas have the region in doubt, and nothing was copied to them.
            self.resyncs[resync_id].stage = Stage::Flushing;
            return self.next_stage(resync_id, out);
        }
        self.flush_members(resync_id, out);
    }

    pub(super) fn flush_members(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        self.resyncs[resync_id].stage = Stage::Flushing;
        let covers = self.flushes.seq();
        for replica in replicas_in(self.resyncs[resync_id].members) {
            self.send_step(
                resync_id,
                Step::Flush { replica, covers },
                replica,
                Request::Flush,
                out,
            );
        }
    }

    fn equal(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let (chunk_no, region, members) = (
            self.resyncs[resync_id].chunk,
            self.resyncs[resync_id].region,
            self.resyncs[resync_id].members,
        );
        let bit = 1u64 << region;
        let verified = self.resyncs[resync_id].verify;
        self.counts.verified += u64::from(verified);
        let given_up = self.resyncs[resync_id].given_up != 0;
        let chunk = &mut self.chunks[chunk_no];
        chunk.given_up = chunk.given_up & !bit | u64::from(given_up) << region;
        self.unsettled.regions -= u64::from(chunk.unsettled & bit != 0);
        chunk.unsettled &= !bit;
        chunk.intact |= bit;
        self.unsettled
            .interrupted
            .retain(|write| write.place != (chunk_no, region));
        // A verification may have been asked for since the region was picked.
        chunk.check &= !(u64::from(verified) << region);
        chunk.shortcut.flawed &= !(u64::from(chunk.active != 0) << region);
        chunk.compare &= !bit;
        if chunk.active & !chunk.lost & !members == 0 {
            self.unreadable.remove(&(chunk_no, region));
        }
        for replica in replicas_in(members & chunk.active) {
            chunk.replicas[usize::from(replica)].clean |= bit;
        }
        if chunk.unsettled == 0 {
            for replica in replicas_in(chunk.in_sync) {
                chunk.replicas[usize::from(replica)].suspect = false;
            }
        }
        self.resyncs[resync_id].stage = Stage::Idle;
        self.end_visit(resync_id, true);
        self.end_verifying(resync_id, true);
        let resync = &self.resyncs[resync_id];
        if (verified || resync.is_flawed) && resync.has_upper && resync.work == Work::Check {
            // Only its owner knew of a cut that failed. So these resyncs make up for a sweep that was interrupted.
            match resync.is_flawed {
                true => self.sweep_region(chunk_no, region),
                // The scrub never ends, so a pass must not wait for its regions.
                false => self.sweep_discards(chunk_no, region),
            }
        } else if resync.has_zeros && matches!(resync.work, Work::Check | Work::Rebuild) {
            // An earlier owner may have left them.
            self.sweep_later(chunk_no, region);
        }
        self.note_records(
            chunk_no,
            u64::from(self.resyncs[resync_id].has_records()) << region,
        );
        let work = self.resyncs[resync_id].work;
        match work {
            Work::Code(errand) if self.begin_visit(resync_id, errand, out) => {
                self.resyncs[resync_id].digests = Default::default();
                self.recount(chunk_no);
            }
            _ => self.unlock(resync_id),
        }
    }

    /// Unlocks the region of a resync that has stopped working.
    pub(super) fn unlock(&mut self, resync_id: ResyncId) {
        let (chunk_no, region, work) = (
            self.resyncs[resync_id].chunk,
            self.resyncs[resync_id].region,
            self.resyncs[resync_id].work,
        );
        self.sync_queue.end(work.is_paced());
        match work.sums() {
            true => self.chunks[chunk_no].shortcut.is_asked = false,
            false => self.chunks[chunk_no].locked &= !(1 << region),
        }
        self.resyncs[resync_id].digests = Default::default();
        // Another resync may begin, or idle ones drop their memory.
        self.sync_queue.resyncs_due = true;
        self.touch(chunk_no);
        self.recheck_region(chunk_no, region);
    }

    /// Ends a failed resync once it has no outstanding request to a trusted in-sync or rebuilding replica.
    pub(super) fn give_up(&mut self, resync_id: ResyncId) {
        let resync = &self.resyncs[resync_id];
        let chunk_no = resync.chunk;
        let chunk = &self.chunks[chunk_no];
        let counts = (chunk.in_sync | chunk.pending | chunk.active) & !chunk.lost;
        if replicas_in(resync.members & counts).any(|replica| resync.out[usize::from(replica)] > 0) {
            return;
        }
        let resync = &mut self.resyncs[resync_id];
        resync.stage = if resync.waiting() {
            Stage::Ending
        } else {
            Stage::Idle
        };
        if resync.has_merged {
            // Only some members may have the merge. A write would give their different records the same version.
            let region = resync.region;
            self.unsettle(chunk_no, region);
        }
        if !self.resyncs[resync_id].work.sums() {
            self.hash_again(resync_id);
            self.end_visit(resync_id, false);
            self.end_verifying(resync_id, false);
        }
        self.unlock(resync_id);
    }

    /// Fails a resync, and lets its chunk wait before the next one.
    pub(in crate::mirror) fn postpone(&mut self, resync_id: ResyncId) {
        self.resyncs[resync_id].failed = true;
        self.pause(self.resyncs[resync_id].chunk);
        self.give_up(resync_id);
    }

    /// Fails the chunk's resyncs after a replica changed state. Their regions are resynced again.
    pub(in crate::mirror) fn fail_resyncs(&mut self, chunk_no: ChunkNo) {
        self.resyncs
            .iter_mut()
            .for_each(|resync| resync.fail_on(|on| on == chunk_no));
        self.coding.fail_visits(|on| on == chunk_no);
        self.agenda.changed = true;
    }

    pub(in crate::mirror) fn end_failed_resyncs(&mut self) {
        for resync_id in self.resyncs.ids() {
            if self.resyncs[resync_id].failed && self.resyncs[resync_id].works() {
                self.give_up(resync_id);
            }
        }
    }
}
