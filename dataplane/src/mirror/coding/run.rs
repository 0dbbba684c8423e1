//! What visits and mends share: their requests, the reading of a stripe, and their end.

use super::group::{Cause, Progress, Trouble};
use super::job::{Job, Member, Part, Stage};
use super::sheet::{PLACES, Sheet};
use crate::code::{ColumnMask, Group, members, those};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENT, EXTENTS_PER_REGION, Version};
use crate::memory::Payload;
use crate::mirror::parts::index::JobId;
use crate::mirror::parts::requests::{JobStep, Pending, Purpose};
use crate::mirror::parts::resync::Unreadable;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};
use crate::replica::{ExtentImage, Reply, Request, Span, Status, View};
use crate::stripe::{self, Record, Urge};

/// A visit gives its region to a guest that waits, if a round takes so long.
const YIELD_MS: u64 = 300;
/// What a digest costs of an allowance.
const DIGEST_BYTES: u64 = 1 << 10;

impl Mirror {
    /// Starts a job with the locations that are mapped, and asks for their digests.
    pub(super) fn begin_job(&mut self, group: Group, row: u8, cause: Cause, out: &mut Vec<Effect>) -> JobId {
        let progress = self.coding.groups[group].progress;
        let locations = self.config.code.columns.of_group(group);
        let usable = locations.filter(|(column, location)| {
            matches!(
                progress[*column][usize::from(!location.is_whole())],
                Progress::Mapped | Progress::Closing | Progress::Closed
            )
        });
        let members = usable.map(|(column, location)| Member {
            column,
            disk: self.disks.known(location.disk),
            chunk: location.chunk_ref(self.config.id, group.first + column as u32),
            is_whole: location.is_whole(),
            epoch: Version::ZERO,
            in_doubt: false,
            is_suspect: false,
            is_given_up: false,
            is_changed: false,
            is_behind: false,
            is_full: false,
        });
        let job = Job {
            stage: Stage::Digesting,
            group,
            row,
            visit: None,
            cause,
            is_gentle: self.is_gentle(),
            members: members.collect(),
            parts: Default::default(),
            layered: 0,
            stripes: 0..EXTENTS_PER_REGION,
            version: Version::ZERO,
            asked: 0,
            sheet: Sheet::default(),
            aside: Default::default(),
            out: 0,
            at: self.now,
            failed: false,
            surprised: false,
            has_lost_member: false,
            is_partial: false,
            checked: (0, 0),
        };
        let jobs = &mut self.coding.jobs;
        let idle = jobs.ids().find(|&job_id| jobs[job_id].stage == Stage::Idle);
        let job_id = match idle {
            Some(job_id) => {
                let old = &mut jobs[job_id];
                *old = Job {
                    sheet: std::mem::take(&mut old.sheet),
                    aside: std::mem::take(&mut old.aside),
                    ..job
                };
                job_id
            }
            None => jobs.push(job),
        };
        for member in 0..self.coding.jobs[job_id].members.len() {
            self.ask_digest(job_id, member, Version::ZERO, out);
        }
        job_id
    }

    /// The rows of a group that a job cannot begin on. Visits exclude each other by the locks of their regions.
    pub(super) fn busy_rows(&self, group: Group, for_visit: bool) -> u64 {
        let jobs = self
            .coding
            .jobs
            .iter()
            .zip(self.coding.jobs.ids())
            .filter(|(job, _)| job.group == group);
        let busy = jobs.filter(|(job, job_id)| match job.stage {
            Stage::Idle => false,
            Stage::Left => self.awaits_disk(*job_id, |_| true),
            _ => !for_visit || job.visit.is_none(),
        });
        busy.fold(0, |rows, (job, _)| rows | 1 << job.row)
    }

    /// Whether a disk in use has such a request of a job.
    fn awaits_disk(&self, job_id: JobId, is: impl Fn(JobStep) -> bool) -> bool {
        self.requests.iter().any(|pending| {
            matches!(pending.purpose, Purpose::Job { job, step } if job == job_id && is(step))
                && self.disks[usize::from(pending.disk)].sealed
        })
    }

    pub(super) fn spend_on_job(&mut self, job_id: JobId, bytes: u64) {
        self.sync_queue.spent += if self.coding.jobs[job_id].is_paced() {
            bytes
        } else {
            0
        };
    }

    pub(super) fn ask_member(
        &mut self,
        job_id: JobId,
        member: usize,
        step: JobStep,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        let job = &mut self.coding.jobs[job_id];
        job.out += 1;
        let Member { disk, chunk, .. } = job.members[member];
        self.send(
            disk,
            chunk.incarnation,
            Purpose::Job { job: job_id, step },
            request,
            out,
        );
    }

    fn ask_digest(&mut self, job_id: JobId, member: usize, epoch: Version, out: &mut Vec<Effect>) {
        let job = &mut self.coding.jobs[job_id];
        job.members[member].epoch = epoch;
        let request = Request::Digest {
            chunk: job.members[member].chunk,
            region: job.row,
            verify: job.cause == Cause::Repair,
            epoch,
        };
        self.spend_on_job(job_id, DIGEST_BYTES);
        self.ask_member(
            job_id,
            member,
            JobStep::Digest { member: member as u8 },
            request,
            out,
        );
    }

    /// Makes sure that a job has memory. Without any it fails.
    pub(super) fn has_sheet(&mut self, job_id: JobId) -> bool {
        let job = &mut self.coding.jobs[job_id];
        job.failed |= !job.sheet.take_memory(PLACES);
        !job.failed
    }

    /// Reads those of these columns of the present stripe that exist and were not read yet.
    pub(super) fn read_parts(&mut self, job_id: JobId, columns: ColumnMask, out: &mut Vec<Effect>) {
        for column in members(columns & !self.coding.jobs[job_id].asked) {
            let job = &mut self.coding.jobs[job_id];
            job.asked |= 1 << column;
            let Some(Part { member, record, .. }) = job.source(column) else {
                continue;
            };
            let span = Span {
                chunk: job.members[member].chunk,
                extent: job.extent(),
                first: 0,
                count: BLOCKS_PER_EXTENT as u8,
            };
            let request = Request::Read {
                span,
                raw: false,
                view: View::Epoch(record.epoch),
                data: job.sheet.payload(column, 0),
            };
            let step = JobStep::Read {
                stripe: job.stripes.start as u8,
                column: column as u8,
            };
            self.spend_on_job(job_id, EXTENT as u64);
            self.ask_member(job_id, member, step, request, out);
        }
    }

    /// Brings these columns of the present stripe into the sheet, as far as they can be read or decoded. Returns false if it has sent
    /// requests, and has to be called again.
    pub(super) fn fetch(&mut self, job_id: JobId, wanted: ColumnMask, out: &mut Vec<Effect>) -> bool {
        let job = &mut self.coding.jobs[job_id];
        let (scheme, filled) = (job.group.scheme, stripe::filled(job.version));
        let sound = those(scheme.mask(), |column| {
            job.source(column).is_some_and(|part| part.bad == 0)
        });
        let mut needed = 0;
        for column in members(wanted) {
            if !job
                .sheet
                .restore((scheme, filled), scheme.mask(), (column, column), BlockMask::MAX)
            {
                let factors = scheme.solve(filled, sound, column).filter(|_| job.asked == 0);
                needed |= those(scheme.mask(), |other| {
                    factors.is_none_or(|factors| factors[other] != 0)
                });
            }
        }
        self.read_parts(job_id, needed, out);
        self.coding.jobs[job_id].out == 0
    }

    /// Whether a job gives up on the damage in its row now. It waits while a read may succeed again, or a whole column may return.
    ///
    /// One that has a successor may be gone for good, so it is awaited for a limited time. It is not needed for a torn stripe, which
    /// the mirror hides. But a bad block in a region in doubt may be torn or rotten.
    pub(super) fn is_hopeless(&mut self, job_id: JobId, trouble: Trouble) -> bool {
        let (job, columns) = (&self.coding.jobs[job_id], &self.config.code.columns);
        let is_away = |n: usize| {
            !job.members
                .iter()
                .any(|member| member.is_whole && member.column == n)
        };
        let away = those(columns.whole_on(job.group, |_| true), is_away);
        let first = Unreadable {
            looked: self.now,
            tried: 0,
        };
        let seen = self
            .coding
            .groups
            .troubled
            .entry((job.group.first, job.row, trouble))
            .or_insert(first);
        if members(away).any(|n| columns.locations(job.group.first + n as u32).len() == 1) {
            seen.tried = 0;
        }
        let wait = match job.may_be_torn() {
            true if job.parts().iter().all(|part| part.bad == 0) => 0,
            true => self.limits.old_copy_ms,
            false => self.limits.away_ms,
        };
        seen.is_over(self.now) && (away == 0 || seen.tried >= wait)
    }

    /// Leaves a member with this record of the present stripe, or with none. The blocks in `write` come from the sheet.
    pub(super) fn put_part(
        &mut self,
        job_id: JobId,
        member: usize,
        new: Option<(Record, BlockMask)>,
        out: &mut Vec<Effect>,
    ) {
        let job = &self.coding.jobs[job_id];
        let (
            Member {
                chunk, column, disk, ..
            },
            extent,
        ) = (job.members[member], job.extent());
        let old = job
            .parts()
            .iter()
            .filter(|part| part.member == member)
            .map(|part| part.record.epoch);
        let others = old.filter(|&epoch| new.is_none_or(|(record, _)| record.epoch != epoch));
        let removals = others.map(|epoch| {
            (
                Record {
                    epoch,
                    image: ExtentImage::default(),
                },
                0,
            )
        });
        for (Record { epoch, image }, write) in removals.chain(new).collect::<Vec<_>>() {
            let job = &mut self.coding.jobs[job_id];
            job.members[member].is_changed = true;
            let data = if write == 0 {
                Payload::NONE
            } else {
                job.sheet.payload(column, 0)
            };
            let request = Request::Install {
                chunk,
                extent,
                epoch,
                ordered: false,
                bad: 0,
                image,
                write,
                data,
            };
            self.disks[usize::from(disk)].room.take(write != 0);
            self.spend_on_job(job_id, u64::from(write.count_ones().max(1)) * BLOCK as u64);
            self.ask_member(job_id, member, JobStep::Column, request, out);
        }
    }

    #[cold]
    pub(in crate::mirror) fn job_reply(
        &mut self,
        job_id: JobId,
        step: JobStep,
        pending: Pending,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let job = &mut self.coding.jobs[job_id];
        job.out -= 1;
        let group = job.group;
        if job.stage == Stage::Left {
            job.stage = if job.out == 0 { Stage::Idle } else { Stage::Left };
            return self.tend_later(group);
        }
        if let JobStep::Read { stripe, .. } | JobStep::Mirror { stripe, .. } = step {
            job.turn_to(stripe.into());
        }
        match (step, reply) {
            (JobStep::Change { chunk, replica }, Some(Reply::Done)) => {
                job.visit().unconfirmed -= 1;
                self.count_write(&pending, chunk, replica);
                self.flushes.want_round(self.now);
            }
            (JobStep::Column | JobStep::Replica, Some(Reply::Done)) => {}
            (
                JobStep::Digest { member },
                Some(Reply::Digest {
                    in_doubt,
                    given_up,
                    suspect,
                    others,
                    extents,
                }),
            ) => {
                let (member, there) = (usize::from(member), &mut job.members[usize::from(member)]);
                (there.in_doubt, there.is_suspect) = (in_doubt, suspect || given_up);
                there.is_given_up = given_up;
                job.layered |= others.regions;
                for (parts, digest) in job.parts.iter_mut().zip(extents.iter()) {
                    let (record, bad) = (
                        Record {
                            epoch: there.epoch,
                            image: digest.image,
                        },
                        digest.bad | !digest.image.valid,
                    );
                    parts.extend((stripe::filled(digest.image.version) != 0).then_some(Part {
                        member,
                        record,
                        bad,
                    }));
                }
                if others.next != Version::ZERO && !job.failed {
                    self.ask_digest(job_id, member, others.next, out);
                }
            }
            (
                JobStep::Read { column, .. },
                Some(Reply::Read {
                    holes, bad, stripe, ..
                }),
            ) => {
                let good = if stripe == job.version { !(holes | bad) } else { 0 };
                job.sheet.good[usize::from(column)] = good;
                job.surprised |= job
                    .source(column.into())
                    .is_some_and(|part| part.bad | good != BlockMask::MAX);
            }
            (JobStep::Mirror { place, valid, .. }, Some(Reply::Read { holes, bad, .. })) => {
                job.sheet.fill_with_zeros(place.into(), holes);
                job.sheet.good[usize::from(place)] = !(bad | holes & valid);
            }
            // A whole column that cannot be repaired does not hold up those that are being built. One may be its successor.
            (JobStep::Column, Some(Reply::Refused(Status::NoSpace)))
                if job.visit.is_none()
                    && job
                        .members
                        .iter()
                        .all(|member| member.is_whole || member.disk != pending.disk) =>
            {
                job.members
                    .iter_mut()
                    .for_each(|member| member.is_full |= member.disk == pending.disk);
            }
            (
                JobStep::Digest { .. } | JobStep::Read { .. } | JobStep::Column,
                Some(Reply::Refused(status)),
            ) if !job.failed => {
                job.failed = true;
                let member = job
                    .members
                    .iter()
                    .find(|member| member.disk == pending.disk)
                    .copied();
                if let Some(Member { column, is_whole, .. }) =
                    member.filter(|member| !member.is_whole || status == Status::NoChunk)
                {
                    job.has_lost_member = true;
                    self.coding.groups[group].progress[column][usize::from(!is_whole)] = Progress::Failed;
                }
            }
            _ => job.failed = true,
        }
        self.run_job(job_id, out);
    }

    /// Goes on with a job until it waits for an answer, or ends.
    pub(super) fn run_job(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        while self.coding.jobs[job_id].works() {
            let job = &mut self.coding.jobs[job_id];
            job.failed |= self.phase != Phase::Serving;
            match (job.failed, job.out, job.stage) {
                (true, ..) | (_, 0, Stage::Ending) => return self.end_job(job_id, out),
                (_, 0, _) => job.at = self.now,
                _ => return,
            }
            if let Some(visit) = &job.visit {
                if job.stage == Stage::Digesting
                    && visit.errand.urge == Urge::Leave
                    && !planted::on(Bug::OlderColumnLifted)
                {
                    job.forget_removed(self.config.code.columns.whole_on(job.group, |_| true));
                    if job.failed {
                        continue;
                    }
                }
                self.advance_visit(job_id, out)
            } else {
                self.advance_mend(job_id, out)
            }
        }
    }

    fn end_job(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        // No guest may use the region while a replica can still change.
        if self.coding.jobs[job_id].out > 0
            && self.awaits_disk(job_id, |step| matches!(step, JobStep::Change { .. }))
        {
            return;
        }
        let job = &mut self.coding.jobs[job_id];
        job.stage = if job.out == 0 { Stage::Idle } else { Stage::Left };
        self.sync_queue.end(job.is_paced());
        self.sync_queue.resyncs_due = true;
        let (group, row, failed) = (job.group, job.row, job.failed);
        let needs_repair = job.surprised && job.cause != Cause::Repair;
        let has_sunk = job.visit.is_some() && !failed && job.members.iter().any(|member| member.is_changed);
        match job.visit.take() {
            Some(visit) => self.end_coding_visit(&visit, group, failed),
            None => self.end_mend(job_id),
        }
        if self.has_group(group) {
            let state = &mut self.coding.groups[group];
            state.repair |= u64::from(needs_repair) << row;
            // A torn stripe may have kept the row from becoming current.
            for column in members(group.scheme.mask()) {
                state.compare |= u64::from(has_sunk) << row & !state.current[column];
            }
            self.tend(group, out);
        }
    }

    pub(in crate::mirror) fn end_failed_jobs(&mut self, out: &mut Vec<Effect>) {
        for job_id in self.coding.jobs.ids() {
            self.run_job(job_id, out);
        }
    }

    /// Fails the visits that keep a guest waiting, and frees the memory of jobs when there is no work.
    pub(super) fn watch_jobs(&mut self) {
        for job in self.coding.jobs.iter_mut() {
            let is_wanted =
                |visit: &super::job::Visit| self.conflicts.is_region_wanted(visit.place.0, visit.place.1);
            if self.now - job.at > YIELD_MS && job.visit.as_deref().is_some_and(is_wanted) {
                (job.failed, self.agenda.changed) = (true, true);
            }
        }
        if self.coding.jobs.iter().all(|job| job.stage == Stage::Idle) && self.coding_backlog().is_none() {
            self.coding.jobs.clear();
        }
    }

    /// The highest version that may become stable.
    pub(in crate::mirror) fn coding_horizon(&self) -> Version {
        let visits = self.coding.jobs.iter().filter_map(|job| job.visit.as_ref());
        visits
            .map(|visit| visit.since)
            .min()
            .unwrap_or(crate::history::HEAD)
    }

    #[cfg(debug_assertions)]
    pub(in crate::mirror) fn paced_jobs(&self) -> usize {
        self.coding
            .jobs
            .iter()
            .filter(|job| job.works() && job.is_paced())
            .count()
    }
}
