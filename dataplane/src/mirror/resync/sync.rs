//! Resync tasks, which make the replicas of a region equal: at attach, and for a rebuild, a repair or a scrub.
//!
//! A task locks its region: new operations wait, and those in flight finish. The task requests digests from all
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
//! If a member fails the task ends, and the region is done again with the others. A region whose in-sync
//! replicas differed cannot be used before they are equal; repairing bad data under a correct record does
//! not block it.
//!
//! A task with requests stuck at a lost disk keeps its memory and its table entry, and another task takes over.
//!
//! A block that no in-sync replica can read is recorded lost after a while, and a replica that does not keep
//! its data is given up (`repair`).

use crate::history::HEAD;
use crate::ids::{Version, block_mask};
use crate::mirror::parts::chunk::slots;
use crate::mirror::parts::index::{ChunkNo, TaskId};
use crate::mirror::parts::requests::{Pending, Purpose, Step};
use crate::mirror::parts::task::{Stage, Task, Work};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request, Status};

impl Mirror {
    #[cold]
    pub(in crate::mirror) fn start_tasks(&mut self, out: &mut Vec<Effect>) {
        self.sync_queue.is_blocked = false;
        if std::mem::take(&mut self.sync_queue.tasks_due) {
            for t in self.tasks.ids() {
                let (c, region) = (self.tasks[t].chunk, self.tasks[t].region);
                if self.tasks[t].stage == Stage::Draining && self.region_quiet(c, region) {
                    self.begin_digests(t, out);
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
        let busy = self.tasks.iter().filter(|task| task.works()).count();
        for _ in busy..usize::from(self.limits.sync.max(self.sync_queue.allowance.tasks) + self.due_tasks) {
            let Some((c, region, work)) = self.pick() else {
                return self.free_task_memory();
            };
            let idle = self.tasks.ids().find(|&t| self.tasks[t].stage == Stage::Idle);
            let t = idle.unwrap_or_else(|| self.tasks.push(Task::default()));
            self.begin(t, c, region, work, out);
        }
    }

    /// Frees the memory of idle tasks: a node has many volumes, and few of them copy at any time. While regions wait to be
    /// copied, as many tasks keep their memory as may run at once.
    fn free_task_memory(&mut self) {
        let kept = self.backlog().map_or(0, |_| self.sync_queue.allowance.tasks);
        for task in self.tasks.iter_mut().skip(kept.into()) {
            if task.stage == Stage::Idle {
                task.memory = None;
            }
        }
    }

    fn begin(&mut self, t: TaskId, c: ChunkNo, region: u8, work: Work, out: &mut Vec<Effect>) {
        let chunk = &self.chunks[c];
        let verify = chunk.check >> region & 1 != 0
            || matches!(work, Work::Sweep(visit) if visit.verifies)
            // With more copies, the comparison reads all data anyway.
            || work == Work::Verify && chunk.copies == 1;
        // Epoch zero is mostly the only one, and its digests name the highest, too.
        let is_plain = self.epoch == Version::ZERO && self.config.history.is_plain();
        self.sync_queue.paced += u16::from(work.is_paced());
        self.count_begun(work);
        let task = &mut self.tasks[t];
        *task = Task {
            memory: task.memory.take(),
            stage: Stage::Draining,
            work,
            chunk: c,
            region,
            epoch: if is_plain { Version::ZERO } else { HEAD },
            probing: !work.sums(),
            began: self.now,
            merge_max: u8::MAX,
            verify: verify && !work.sums(),
            version_before: self.versions.last(),
            plans: std::mem::take(&mut task.plans),
            ..Task::default()
        };
        self.spend(t, work.digest_bytes());
        if work.sums() {
            return self.begin_summary(t, out);
        }
        self.begin_verifying(t);
        self.chunks[c].shortcut.untouched &= !(u64::from(!planted::on(Bug::SummaryIgnoresTask)) << region);
        let unlocked = planted::on(Bug::RebuildWithoutLock) && self.chunks[c].unsettled >> region & 1 == 0;
        if !unlocked {
            self.chunks[c].locked |= 1 << region;
        }
        if unlocked || self.region_quiet(c, region) {
            self.begin_digests(t, out);
        }
    }

    pub(super) fn begin_digests(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        let (c, region) = (self.tasks[t].chunk, self.tasks[t].region);
        if !self.may_sync(c) {
            self.tasks[t].failed = true;
            return self.give_up(t);
        }
        let chunk = &self.chunks[c];
        let (in_sync, mut active) = (chunk.in_sync, chunk.active & !chunk.lost);
        if chunk.unsettled >> region & 1 != 0 && self.unreadable.contains_key(&(c, region)) {
            // Operations that wait for the region need not wait until the block can be copied. Rebuilding
            // replicas are left out and copied to later, except those that may already be in sync.
            let later = active & !chunk.pending;
            active &= chunk.pending;
            self.unclean(c, later, region);
        }
        let chunk = &self.chunks[c];
        let rotten = slots(active).any(|slot| chunk.slots[usize::from(slot)].rotten);
        let task = &mut self.tasks[t];
        task.stage = Stage::Digesting;
        task.passes += 1;
        task.verify |= rotten;
        if !task.probing && (task.in_sync, task.members) != (in_sync, in_sync | active) && task.has_upper {
            // A new member lacks the epochs that are done.
            task.failed = true;
            return self.give_up(t);
        }
        if (task.in_sync, task.members) != (in_sync, in_sync | active) {
            task.bytes = Default::default();
        }
        (task.in_sync, task.members) = (in_sync, in_sync | active);
        (task.surprised, task.in_doubt, task.given_up, task.suspect) = (false, 0, 0, 0);
        (task.digests, task.next_epoch) = Default::default();
        let (members, verify, epoch) = (task.members, task.verify, task.epoch);
        for slot in slots(members) {
            let request = Request::Digest {
                chunk: self.chunk_ref(c, slot),
                region,
                verify,
                epoch,
            };
            self.send_step(t, Step::Digest { slot }, slot, request, out);
        }
    }

    pub(in crate::mirror) fn send_step(
        &mut self,
        t: TaskId,
        step: Step,
        slot: u8,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        self.tasks[t].out[usize::from(slot)] += 1;
        let purpose = Purpose::Task { task: t, step };
        self.send_slot(self.tasks[t].chunk, slot, purpose, request, out);
    }

    #[cold]
    pub(in crate::mirror) fn task_reply(
        &mut self,
        t: TaskId,
        step: Step,
        pending: Pending,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let c = self.tasks[t].chunk;
        let slot = step.slot();
        self.tasks[t].out[usize::from(slot)] -= 1;
        if self.tasks[t].stage == Stage::Ending {
            if !self.tasks[t].waiting() {
                self.tasks[t].stage = Stage::Idle;
            }
            return;
        }
        match (step, reply) {
            (Step::Read { .. } | Step::Compare { .. } | Step::Hash { .. }, Some(Reply::Read { .. }))
                if self.tasks[t].failed => {}
            (Step::Summary { slot }, Some(reply @ (Reply::Map { .. } | Reply::Summary(_)))) => {
                self.tasks[t].summaries[usize::from(slot)] = Some(reply);
            }
            (Step::Compare { place, .. }, Some(Reply::Read { holes, bad, .. })) => {
                self.read_to_compare(t, place.into(), holes | bad);
            }
            (Step::Hash { slot, extent }, Some(Reply::Read { holes, bad, lost, .. })) => {
                self.hash_extent(t, slot, extent.into(), holes | bad, bad & !lost);
            }
            (
                Step::Digest { slot },
                Some(Reply::Digest {
                    in_doubt,
                    given_up,
                    suspect,
                    others,
                    mut extents,
                }),
            ) => {
                if in_doubt && self.tasks[t].in_sync >> slot & 1 != 0 {
                    self.exclude_rot((self.tasks[t].chunk, self.tasks[t].region), &mut extents);
                }
                let task = &mut self.tasks[t];
                task.in_doubt |= u8::from(in_doubt) << slot;
                task.given_up |= u8::from(given_up) << slot;
                task.suspect |= u8::from(suspect) << slot;
                task.next_epoch = task.next_epoch.max(others.next);
                let history = &self.config.history;
                // An only record can be abandoned by a restore, or hide a stripe.
                let needs_all = !history.branches.is_empty() || history.is_kept || history.is_coded;
                if task.probing || others.merge_max == 0 {
                    task.layered |= others.regions & if needs_all { u64::MAX } else { !others.flat };
                }
                task.merge_max = task.merge_max.min(others.merge_max);
                task.has_zeros |= task.epoch != Version::ZERO
                    && extents
                        .iter()
                        .any(|extent| extent.image.zero != 0 && extent.image.valid | extent.image.lost == 0);
                task.digests[usize::from(slot)] = Some(extents);
            }
            (
                Step::Read {
                    extent, first, count, ..
                },
                Some(Reply::Read { holes, bad, crcs, .. }),
            ) if self.tasks[t].stage == Stage::Merging => {
                self.read_for_merge(
                    t,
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
                    t,
                    usize::from(extent),
                    (first, count),
                    (holes, bad, crcs),
                    slot,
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
                    self.count_write(&pending, c, slot);
                }
            }
            // It needs a flush, but no guest loses anything without one.
            (Step::Merge { .. }, Some(Reply::Done)) => {
                self.disks[usize::from(pending.disk)].last_write = self.flushes.count_answer()
            }
            (_, Some(Reply::Refused(status))) => {
                self.tasks[t].failed = true;
                let status = match step {
                    Step::Flush { .. } => Status::DiskFailed,
                    _ => status,
                };
                if status == Status::NoSpace && self.chunks[c].in_sync == 1 << slot {
                    // The last replica stays, and its other regions go on: they may be about to make room.
                    self.chunks[c].starved |= 1 << self.tasks[t].region;
                    self.agenda.put_off.insert(c);
                } else {
                    self.slot_refused(c, slot, pending.incarnation, status, out);
                }
            }
            (_, _) => self.tasks[t].failed = true,
        }
        if self.tasks[t].failed {
            return self.give_up(t);
        }
        if !self.tasks[t].waiting() {
            self.next_stage(t, out);
        }
    }

    fn next_stage(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        let task = &mut self.tasks[t];
        if std::mem::take(&mut task.probing) && (task.epoch, task.next_epoch) != Default::default() {
            task.has_upper = task.next_epoch != Version::ZERO;
            return self.begin_epoch(t, out);
        }
        if !task.has_upper && task.next_epoch != Version::ZERO {
            // A new member has records that the others have swept.
            task.failed = true;
            return self.give_up(t);
        }
        match self.tasks[t].stage {
            Stage::Idle | Stage::Draining | Stage::Ending => {}
            Stage::Summing => self.end_summary(t),
            Stage::Digesting if self.tasks[t].work == Work::Hash => self.begin_hashing(t, out),
            Stage::Digesting => self.plan_region(t, out),
            Stage::Comparing => self.judge_bytes(t, out),
            Stage::Hashing => self.hash_next_member(t, out),
            Stage::Merging => self.next_epoch(t, out),
            Stage::GivingUp => self.begin_digests(t, out),
            Stage::Clearing => self.finish_region(t, out),
            Stage::Freeing => self.flush_region(t, out),
            Stage::Replacing => self.give_up(t),
            Stage::Copying => {
                if !self.tasks[t].surprised {
                    self.copy_extents(t, out);
                }
                if self.tasks[t].waiting() {
                    return;
                }
                if self.tasks[t].surprised {
                    // What a comparison of bytes has planned may not have been sent.
                    self.tasks[t].bytes.done = 0;
                    self.tasks[t].verify = true;
                } else {
                    self.count_repairs(t);
                }
                self.begin_digests(t, out);
            }
            Stage::Flushing if self.tasks[t].undo => {
                self.tasks[t].undo = false;
                self.give_up_region(t, self.tasks[t].given_up, true, out);
            }
            Stage::Flushing if !self.tasks[t].removals.is_empty() => {
                self.remove_records(t, out);
            }
            Stage::Flushing => {
                let (c, region, in_doubt) = {
                    let task = &mut self.tasks[t];
                    task.stage = Stage::Settling;
                    (task.chunk, task.region, task.in_doubt)
                };
                if in_doubt == 0 {
                    return self.equal(t, out);
                }
                for slot in slots(in_doubt) {
                    let request = Request::Settle {
                        chunk: self.chunk_ref(c, slot),
                        region,
                    };
                    self.send_step(t, Step::Settle { slot }, slot, request, out);
                }
            }
            Stage::Settling => self.equal(t, out),
        }
    }

    /// Continues a task whose present epoch is equal on all members.
    pub(super) fn finish_epoch(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        self.find_damage(t, out);
        if self.tasks[t].epoch != Version::ZERO {
            self.note_survivors(t);
        }
        let task = &self.tasks[t];
        if task.sweeps() || task.has_upper && task.in_doubt & task.in_sync != 0 && task.work != Work::Hash {
            self.sweep_epoch(t, out);
        } else {
            self.next_epoch(t, out);
        }
    }

    pub(in crate::mirror) fn next_epoch(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        if self.tasks[t].epoch == Version::ZERO {
            return self.finish_region(t, out);
        }
        if planted::on(Bug::RebuildHeadOnly) && self.tasks[t].work == Work::Rebuild {
            self.tasks[t].next_epoch = Version::ZERO;
        }
        self.spend(t, self.tasks[t].work.digest_bytes());
        self.begin_epoch(t, out);
    }

    /// Goes on to the epoch that the last digests have named.
    pub(super) fn begin_epoch(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        let task = &mut self.tasks[t];
        (task.epoch, task.passes) = (task.next_epoch, 0);
        (task.lost, task.bytes) = Default::default();
        self.begin_digests(t, out);
    }

    /// Completes a region whose epochs are all equal, after a flush if one is needed.
    fn finish_region(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        if self.remove_leftovers(t, out) {
            return;
        }
        self.tasks[t].stage = Stage::Freeing;
        self.sweep_zeros(t, out);
        if !self.tasks[t].waiting() {
            self.flush_region(t, out);
        }
    }

    fn flush_region(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        let task = &self.tasks[t];
        if !task.removals.is_empty() && planted::on(Bug::RemoveBeforeFlush) {
            return self.remove_records(t, out);
        }
        // A failed attempt may have copied a record with a stable version, which the coding would take for durable.
        let was_unequal = self.coding.is_on && self.chunks[task.chunk].unsettled >> task.region & 1 != 0;
        if task.in_doubt == 0
            && !task.installed
            && !was_unequal
            && !task.last_repair
            && task.removals.is_empty()
        {
            return self.equal(t, out);
        }
        if task.in_doubt & task.in_sync == 0 && task.passes == 1 && !task.has_records() {
            // Only new replicas have the region in doubt, and nothing was copied to them.
            self.tasks[t].stage = Stage::Flushing;
            return self.next_stage(t, out);
        }
        self.flush_members(t, out);
    }

    pub(super) fn flush_members(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        self.tasks[t].stage = Stage::Flushing;
        let covers = self.flushes.seq();
        for slot in slots(self.tasks[t].members) {
            self.send_step(t, Step::Flush { slot, covers }, slot, Request::Flush, out);
        }
    }

    fn equal(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        let (c, region, members) = (self.tasks[t].chunk, self.tasks[t].region, self.tasks[t].members);
        let bit = 1u64 << region;
        let verified = self.tasks[t].verify;
        self.counts.verified += u64::from(verified);
        let given_up = self.tasks[t].given_up != 0;
        let chunk = &mut self.chunks[c];
        chunk.given_up = chunk.given_up & !bit | u64::from(given_up) << region;
        self.unsettled -= u64::from(chunk.unsettled & bit != 0);
        chunk.unsettled &= !bit;
        chunk.intact |= bit;
        self.interrupted.retain(|write| write.place != (c, region));
        // A verification may have been asked for since the region was picked.
        chunk.check &= !(u64::from(verified) << region);
        chunk.shortcut.flawed &= !(u64::from(chunk.active != 0) << region);
        chunk.compare &= !bit;
        if chunk.active & !chunk.lost & !members == 0 {
            self.unreadable.remove(&(c, region));
        }
        for slot in slots(members & chunk.active) {
            chunk.slots[usize::from(slot)].clean |= bit;
        }
        if chunk.unsettled == 0 {
            for slot in slots(chunk.in_sync) {
                chunk.slots[usize::from(slot)].suspect = false;
            }
        }
        self.tasks[t].stage = Stage::Idle;
        self.end_visit(t, true);
        self.end_verifying(t, true);
        let task = &self.tasks[t];
        if (verified || task.is_flawed) && task.has_upper && task.work == Work::Resync {
            // Only its owner knew of a cut that failed. So these resyncs make up for a sweep that was interrupted.
            match task.is_flawed {
                true => self.sweep_region(c, region),
                // The scrub never ends, so a pass must not wait for its regions.
                false => self.sweep_discards(c, region),
            }
        } else if task.has_zeros && matches!(task.work, Work::Resync | Work::Rebuild) {
            // An earlier owner may have left them.
            self.sweep_later(c, region);
        }
        self.note_records(c, u64::from(self.tasks[t].has_records()) << region);
        let work = self.tasks[t].work;
        match work {
            Work::Code(errand) if self.begin_visit(t, errand, out) => {
                self.tasks[t].digests = Default::default();
                self.recount(c);
            }
            _ => self.unlock(t),
        }
    }

    /// Unlocks the region of a task that has stopped working.
    pub(super) fn unlock(&mut self, t: TaskId) {
        let (c, region, work) = (self.tasks[t].chunk, self.tasks[t].region, self.tasks[t].work);
        self.sync_queue.end(work.is_paced());
        match work.sums() {
            true => self.chunks[c].shortcut.is_asked = false,
            false => self.chunks[c].locked &= !(1 << region),
        }
        self.tasks[t].digests = Default::default();
        // Another task may begin, or idle ones drop their memory.
        self.sync_queue.tasks_due = true;
        self.touch(c);
        self.recheck_region(c, region);
    }

    /// Ends a failed task once it has no outstanding request to a trusted in-sync or rebuilding replica.
    pub(super) fn give_up(&mut self, t: TaskId) {
        let task = &self.tasks[t];
        let c = task.chunk;
        let chunk = &self.chunks[c];
        let counts = (chunk.in_sync | chunk.pending | chunk.active) & !chunk.lost;
        if slots(task.members & counts).any(|slot| task.out[usize::from(slot)] > 0) {
            return;
        }
        let task = &mut self.tasks[t];
        task.stage = if task.waiting() {
            Stage::Ending
        } else {
            Stage::Idle
        };
        if task.has_merged {
            // Only some members may have the merge. A write would give their different records the same version.
            let region = task.region;
            self.unsettle(c, region);
        }
        if !self.tasks[t].work.sums() {
            self.hash_again(t);
            self.end_visit(t, false);
            self.end_verifying(t, false);
        }
        self.unlock(t);
    }

    /// Fails a task, and lets its chunk wait before the next one.
    pub(in crate::mirror) fn postpone(&mut self, t: TaskId) {
        self.tasks[t].failed = true;
        self.pause(self.tasks[t].chunk);
        self.give_up(t);
    }

    /// Fails the chunk's tasks after a replica changed state. Their regions are resynced again.
    pub(in crate::mirror) fn fail_tasks(&mut self, c: ChunkNo) {
        self.tasks.iter_mut().for_each(|task| task.fail_on(|on| on == c));
        self.coding.fail_visits(|on| on == c);
        self.agenda.changed = true;
    }

    pub(in crate::mirror) fn end_failed_tasks(&mut self) {
        for t in self.tasks.ids() {
            if self.tasks[t].failed && self.tasks[t].works() {
                self.give_up(t);
            }
        }
    }
}
