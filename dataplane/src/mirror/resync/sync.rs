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
use crate::mirror::parts::chunk::replicas_in;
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
            for task_id in self.tasks.ids() {
                let (chunk_no, region) = (self.tasks[task_id].chunk, self.tasks[task_id].region);
                if self.tasks[task_id].stage == Stage::Draining && self.region_quiet(chunk_no, region) {
                    self.begin_digests(task_id, out);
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
        for _ in
            busy..usize::from(self.limits.sync.max(self.sync_queue.allowance.tasks) + self.chores.due_tasks)
        {
            let Some((chunk_no, region, work)) = self.pick() else {
                return self.free_task_memory();
            };
            let idle = self
                .tasks
                .ids()
                .find(|&task_id| self.tasks[task_id].stage == Stage::Idle);
            let task_id = idle.unwrap_or_else(|| self.tasks.push(Task::default()));
            self.begin(task_id, chunk_no, region, work, out);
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

    fn begin(&mut self, task_id: TaskId, chunk_no: ChunkNo, region: u8, work: Work, out: &mut Vec<Effect>) {
        let chunk = &self.chunks[chunk_no];
        let verify = chunk.check >> region & 1 != 0
            || matches!(work, Work::Sweep(visit) if visit.verifies)
            // With more copies, the comparison reads all data anyway.
            || work == Work::Verify && chunk.copies == 1;
        // Epoch zero is mostly the only one, and its digests name the highest, too.
        let is_plain = self.epoch == Version::ZERO && self.config.history.is_plain();
        self.sync_queue.paced += u16::from(work.is_paced());
        self.count_begun(work);
        let task = &mut self.tasks[task_id];
        *task = Task {
            memory: task.memory.take(),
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
            plans: std::mem::take(&mut task.plans),
            ..Task::default()
        };
        self.spend(task_id, work.digest_bytes());
        if work.sums() {
            return self.begin_summary(task_id, out);
        }
        self.begin_verifying(task_id);
        self.chunks[chunk_no].shortcut.untouched &=
            !(u64::from(!planted::on(Bug::SummaryIgnoresTask)) << region);
        let unlocked =
            planted::on(Bug::RebuildWithoutLock) && self.chunks[chunk_no].unsettled >> region & 1 == 0;
        if !unlocked {
            self.chunks[chunk_no].locked |= 1 << region;
        }
        if unlocked || self.region_quiet(chunk_no, region) {
            self.begin_digests(task_id, out);
        }
    }

    pub(super) fn begin_digests(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        let (chunk_no, region) = (self.tasks[task_id].chunk, self.tasks[task_id].region);
        if !self.may_sync(chunk_no) {
            self.tasks[task_id].failed = true;
            return self.give_up(task_id);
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
        let task = &mut self.tasks[task_id];
        task.stage = Stage::Digesting;
        task.passes += 1;
        task.verify |= rotten;
        if !task.probing && (task.in_sync, task.members) != (in_sync, in_sync | active) && task.has_upper {
            // A new member lacks the epochs that are done.
            task.failed = true;
            return self.give_up(task_id);
        }
        if (task.in_sync, task.members) != (in_sync, in_sync | active) {
            task.bytes = Default::default();
        }
        (task.in_sync, task.members) = (in_sync, in_sync | active);
        (task.surprised, task.in_doubt, task.given_up, task.suspect) = (false, 0, 0, 0);
        (task.digests, task.next_epoch) = Default::default();
        let (members, verify, epoch) = (task.members, task.verify, task.epoch);
        for replica in replicas_in(members) {
            let request = Request::Digest {
                chunk: self.chunk_ref(chunk_no, replica),
                region,
                verify,
                epoch,
            };
            self.send_step(task_id, Step::Digest { replica }, replica, request, out);
        }
    }

    pub(in crate::mirror) fn send_step(
        &mut self,
        task_id: TaskId,
        step: Step,
        replica: u8,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        self.tasks[task_id].out[usize::from(replica)] += 1;
        let purpose = Purpose::Task { task: task_id, step };
        self.send_replica(self.tasks[task_id].chunk, replica, purpose, request, out);
    }

    #[cold]
    pub(in crate::mirror) fn task_reply(
        &mut self,
        task_id: TaskId,
        step: Step,
        pending: Pending,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let chunk_no = self.tasks[task_id].chunk;
        let replica = step.replica();
        self.tasks[task_id].out[usize::from(replica)] -= 1;
        if self.tasks[task_id].stage == Stage::Ending {
            if !self.tasks[task_id].waiting() {
                self.tasks[task_id].stage = Stage::Idle;
            }
            return;
        }
        match (step, reply) {
            (Step::Read { .. } | Step::Compare { .. } | Step::Hash { .. }, Some(Reply::Read { .. }))
                if self.tasks[task_id].failed => {}
            (Step::Summary { replica }, Some(reply @ (Reply::Map { .. } | Reply::Summary(_)))) => {
                self.tasks[task_id].summaries[usize::from(replica)] = Some(reply);
            }
            (Step::Compare { place, .. }, Some(Reply::Read { holes, bad, .. })) => {
                self.read_to_compare(task_id, place.into(), holes | bad);
            }
            (Step::Hash { replica, extent }, Some(Reply::Read { holes, bad, lost, .. })) => {
                self.hash_extent(task_id, replica, extent.into(), holes | bad, bad & !lost);
            }
            (
                Step::Digest { replica },
                Some(Reply::Digest {
                    in_doubt,
                    given_up,
                    suspect,
                    others,
                    mut extents,
                }),
            ) => {
                if in_doubt && self.tasks[task_id].in_sync >> replica & 1 != 0 {
                    self.exclude_rot(
                        (self.tasks[task_id].chunk, self.tasks[task_id].region),
                        &mut extents,
                    );
                }
                let task = &mut self.tasks[task_id];
                task.in_doubt |= u8::from(in_doubt) << replica;
                task.given_up |= u8::from(given_up) << replica;
                task.suspect |= u8::from(suspect) << replica;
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
                task.digests[usize::from(replica)] = Some(extents);
            }
            (
                Step::Read {
                    extent, first, count, ..
                },
                Some(Reply::Read { holes, bad, crcs, .. }),
            ) if self.tasks[task_id].stage == Stage::Merging => {
                self.read_for_merge(
                    task_id,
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
                    task_id,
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
                self.tasks[task_id].failed = true;
                let status = match step {
                    Step::Flush { .. } => Status::DiskFailed,
                    _ => status,
                };
                if status == Status::NoSpace && self.chunks[chunk_no].in_sync == 1 << replica {
                    // The last replica stays, and its other regions go on: they may be about to make room.
                    self.chunks[chunk_no].starved |= 1 << self.tasks[task_id].region;
                    self.agenda.put_off.insert(chunk_no);
                } else {
                    self.replica_refused(chunk_no, replica, pending.incarnation, status, out);
                }
            }
            (_, _) => self.tasks[task_id].failed = true,
        }
        if self.tasks[task_id].failed {
            return self.give_up(task_id);
        }
        if !self.tasks[task_id].waiting() {
            self.next_stage(task_id, out);
        }
    }

    fn next_stage(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        let task = &mut self.tasks[task_id];
        if std::mem::take(&mut task.probing) && (task.epoch, task.next_epoch) != Default::default() {
            task.has_upper = task.next_epoch != Version::ZERO;
            return self.begin_epoch(task_id, out);
        }
        if !task.has_upper && task.next_epoch != Version::ZERO {
            // A new member has records that the others have swept.
            task.failed = true;
            return self.give_up(task_id);
        }
        match self.tasks[task_id].stage {
            Stage::Idle | Stage::Draining | Stage::Ending => {}
            Stage::Summing => self.end_summary(task_id),
            Stage::Digesting if self.tasks[task_id].work == Work::Hash => self.begin_hashing(task_id, out),
            Stage::Digesting => self.plan_region(task_id, out),
            Stage::Comparing => self.judge_bytes(task_id, out),
            Stage::Hashing => self.hash_next_member(task_id, out),
            Stage::Merging => self.next_epoch(task_id, out),
            Stage::GivingUp => self.begin_digests(task_id, out),
            Stage::Clearing => self.finish_region(task_id, out),
            Stage::Freeing => self.flush_region(task_id, out),
            Stage::Replacing => self.give_up(task_id),
            Stage::Copying => {
                if !self.tasks[task_id].surprised {
                    self.copy_extents(task_id, out);
                }
                if self.tasks[task_id].waiting() {
                    return;
                }
                if self.tasks[task_id].surprised {
                    // What a comparison of bytes has planned may not have been sent.
                    self.tasks[task_id].bytes.done = 0;
                    self.tasks[task_id].verify = true;
                } else {
                    self.count_repairs(task_id);
                }
                self.begin_digests(task_id, out);
            }
            Stage::Flushing if self.tasks[task_id].undo => {
                self.tasks[task_id].undo = false;
                self.give_up_region(task_id, self.tasks[task_id].given_up, true, out);
            }
            Stage::Flushing if !self.tasks[task_id].removals.is_empty() => {
                self.remove_records(task_id, out);
            }
            Stage::Flushing => {
                let (chunk_no, region, in_doubt) = {
                    let task = &mut self.tasks[task_id];
                    task.stage = Stage::Settling;
                    (task.chunk, task.region, task.in_doubt)
                };
                if in_doubt == 0 {
                    return self.equal(task_id, out);
                }
                for replica in replicas_in(in_doubt) {
                    let request = Request::Settle {
                        chunk: self.chunk_ref(chunk_no, replica),
                        region,
                    };
                    self.send_step(task_id, Step::Settle { replica }, replica, request, out);
                }
            }
            Stage::Settling => self.equal(task_id, out),
        }
    }

    /// Continues a task whose present epoch is equal on all members.
    pub(super) fn finish_epoch(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        self.find_damage(task_id, out);
        if self.tasks[task_id].epoch != Version::ZERO {
            self.note_survivors(task_id);
        }
        let task = &self.tasks[task_id];
        if task.sweeps() || task.has_upper && task.in_doubt & task.in_sync != 0 && task.work != Work::Hash {
            self.sweep_epoch(task_id, out);
        } else {
            self.next_epoch(task_id, out);
        }
    }

    pub(in crate::mirror) fn next_epoch(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        if self.tasks[task_id].epoch == Version::ZERO {
            return self.finish_region(task_id, out);
        }
        if planted::on(Bug::RebuildHeadOnly) && self.tasks[task_id].work == Work::Rebuild {
            self.tasks[task_id].next_epoch = Version::ZERO;
        }
        self.spend(task_id, self.tasks[task_id].work.digest_bytes());
        self.begin_epoch(task_id, out);
    }

    /// Goes on to the epoch that the last digests have named.
    pub(super) fn begin_epoch(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        let task = &mut self.tasks[task_id];
        (task.epoch, task.passes) = (task.next_epoch, 0);
        (task.lost, task.bytes) = Default::default();
        self.begin_digests(task_id, out);
    }

    /// Completes a region whose epochs are all equal, after a flush if one is needed.
    fn finish_region(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        if self.remove_leftovers(task_id, out) {
            return;
        }
        self.tasks[task_id].stage = Stage::Freeing;
        self.sweep_zeros(task_id, out);
        if !self.tasks[task_id].waiting() {
            self.flush_region(task_id, out);
        }
    }

    fn flush_region(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        let task = &self.tasks[task_id];
        if !task.removals.is_empty() && planted::on(Bug::RemoveBeforeFlush) {
            return self.remove_records(task_id, out);
        }
        // A failed attempt may have copied a record with a stable version, which the coding would take for durable.
        let was_unequal = self.coding.is_on && self.chunks[task.chunk].unsettled >> task.region & 1 != 0;
        if task.in_doubt == 0
            && !task.installed
            && !was_unequal
            && !task.last_repair
            && task.removals.is_empty()
        {
            return self.equal(task_id, out);
        }
        if task.in_doubt & task.in_sync == 0 && task.passes == 1 && !task.has_records() {
            // Only new replicas have the region in doubt, and nothing was copied to them.
            self.tasks[task_id].stage = Stage::Flushing;
            return self.next_stage(task_id, out);
        }
        self.flush_members(task_id, out);
    }

    pub(super) fn flush_members(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        self.tasks[task_id].stage = Stage::Flushing;
        let covers = self.flushes.seq();
        for replica in replicas_in(self.tasks[task_id].members) {
            self.send_step(
                task_id,
                Step::Flush { replica, covers },
                replica,
                Request::Flush,
                out,
            );
        }
    }

    fn equal(&mut self, task_id: TaskId, out: &mut Vec<Effect>) {
        let (chunk_no, region, members) = (
            self.tasks[task_id].chunk,
            self.tasks[task_id].region,
            self.tasks[task_id].members,
        );
        let bit = 1u64 << region;
        let verified = self.tasks[task_id].verify;
        self.counts.verified += u64::from(verified);
        let given_up = self.tasks[task_id].given_up != 0;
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
        self.tasks[task_id].stage = Stage::Idle;
        self.end_visit(task_id, true);
        self.end_verifying(task_id, true);
        let task = &self.tasks[task_id];
        if (verified || task.is_flawed) && task.has_upper && task.work == Work::Resync {
            // Only its owner knew of a cut that failed. So these resyncs make up for a sweep that was interrupted.
            match task.is_flawed {
                true => self.sweep_region(chunk_no, region),
                // The scrub never ends, so a pass must not wait for its regions.
                false => self.sweep_discards(chunk_no, region),
            }
        } else if task.has_zeros && matches!(task.work, Work::Resync | Work::Rebuild) {
            // An earlier owner may have left them.
            self.sweep_later(chunk_no, region);
        }
        self.note_records(chunk_no, u64::from(self.tasks[task_id].has_records()) << region);
        let work = self.tasks[task_id].work;
        match work {
            Work::Code(errand) if self.begin_visit(task_id, errand, out) => {
                self.tasks[task_id].digests = Default::default();
                self.recount(chunk_no);
            }
            _ => self.unlock(task_id),
        }
    }

    /// Unlocks the region of a task that has stopped working.
    pub(super) fn unlock(&mut self, task_id: TaskId) {
        let (chunk_no, region, work) = (
            self.tasks[task_id].chunk,
            self.tasks[task_id].region,
            self.tasks[task_id].work,
        );
        self.sync_queue.end(work.is_paced());
        match work.sums() {
            true => self.chunks[chunk_no].shortcut.is_asked = false,
            false => self.chunks[chunk_no].locked &= !(1 << region),
        }
        self.tasks[task_id].digests = Default::default();
        // Another task may begin, or idle ones drop their memory.
        self.sync_queue.tasks_due = true;
        self.touch(chunk_no);
        self.recheck_region(chunk_no, region);
    }

    /// Ends a failed task once it has no outstanding request to a trusted in-sync or rebuilding replica.
    pub(super) fn give_up(&mut self, task_id: TaskId) {
        let task = &self.tasks[task_id];
        let chunk_no = task.chunk;
        let chunk = &self.chunks[chunk_no];
        let counts = (chunk.in_sync | chunk.pending | chunk.active) & !chunk.lost;
        if replicas_in(task.members & counts).any(|replica| task.out[usize::from(replica)] > 0) {
            return;
        }
        let task = &mut self.tasks[task_id];
        task.stage = if task.waiting() {
            Stage::Ending
        } else {
            Stage::Idle
        };
        if task.has_merged {
            // Only some members may have the merge. A write would give their different records the same version.
            let region = task.region;
            self.unsettle(chunk_no, region);
        }
        if !self.tasks[task_id].work.sums() {
            self.hash_again(task_id);
            self.end_visit(task_id, false);
            self.end_verifying(task_id, false);
        }
        self.unlock(task_id);
    }

    /// Fails a task, and lets its chunk wait before the next one.
    pub(in crate::mirror) fn postpone(&mut self, task_id: TaskId) {
        self.tasks[task_id].failed = true;
        self.pause(self.tasks[task_id].chunk);
        self.give_up(task_id);
    }

    /// Fails the chunk's tasks after a replica changed state. Their regions are resynced again.
    pub(in crate::mirror) fn fail_tasks(&mut self, chunk_no: ChunkNo) {
        self.tasks
            .iter_mut()
            .for_each(|task| task.fail_on(|on| on == chunk_no));
        self.coding.fail_visits(|on| on == chunk_no);
        self.agenda.changed = true;
    }

    pub(in crate::mirror) fn end_failed_tasks(&mut self) {
        for task_id in self.tasks.ids() {
            if self.tasks[task_id].failed && self.tasks[task_id].works() {
                self.give_up(task_id);
            }
        }
    }
}
