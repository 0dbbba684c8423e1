//! A mend makes the columns of a row agree. It builds new columns, repairs and settles old ones, and removes the stripes that no
//! view shows. It excludes the visits of its row, and never holds a guest up.
//!
//! It does not know which stripes the mirror hides. So it completes the newest version of each, if that can be decoded. If not,
//! a column that may lack its record gets a lost one, and nothing is ever adopted.

use super::group::{Cause, Trouble};
use super::job::{Job, Member, Stage};
use crate::checksum::Crc;
use crate::code::{ColumnMask, members};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, Version};
use crate::mirror::parts::index::JobId;
use crate::mirror::parts::requests::JobStep;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};
use crate::replica::{ExtentImage, Request};
use crate::stripe::{self, Record};

/// Most mends at a time that need no allowance.
const UNPACED_MAX: usize = 4;

/// The blocks that a member lacks of the present stripe.
fn lacks(job: &Job, member: usize) -> BlockMask {
    match stripe::stored(job.group.scheme, job.version) >> job.members[member].column & 1 {
        0 => 0,
        _ => job.part_of(member).map_or(BlockMask::MAX, |part| part.bad),
    }
}

/// The columns of which a member lacks blocks.
fn lacking(job: &Job) -> ColumnMask {
    let members = (0..job.members.len()).filter(|&member| lacks(job, member) != 0);
    members.fold(0, |columns, member| columns | 1 << job.members[member].column)
}

/// Whether a member lacks its record of the present stripe, or has one of another version.
fn differs(job: &Job, member: usize) -> bool {
    match stripe::stored(job.group.scheme, job.version) >> job.members[member].column & 1 {
        0 => job.parts().iter().any(|part| part.member == member),
        _ => job.part_of(member).is_none(),
    }
}

/// Whether the checksums contradict the first parity. A CRC is affine, so those of a sum of zero add up to zero, or to that of zeros.
fn has_wrong_sums(job: &Job) -> bool {
    let columns = stripe::filled(job.version) | 1 << job.group.scheme.data();
    let images: Option<Vec<_>> = members(columns)
        .map(|column| Some(job.source(column).filter(|part| part.bad == 0)?.record.image))
        .collect();
    let zeros = Crc::U.of(&[0; BLOCK]) * (columns.count_ones() % 2);
    images.is_some_and(|images| {
        (0..BLOCKS_PER_EXTENT).any(|b| images.iter().fold(0, |sum, image| sum ^ image.crcs[b]) != zeros)
    })
}

impl Mirror {
    /// Begins the mends that may begin.
    pub(in crate::mirror) fn start_mends(&mut self, out: &mut Vec<Effect>) {
        for cause in Cause::ALL {
            while self.phase == Phase::Serving
                && let Some(first) = self.coding.groups.next(cause)
                && self.may_mend(cause)
                && let Some(first) = if cause.builds() {
                    self.pick_to_build(cause)
                } else {
                    Some(first)
                }
            {
                let group = self.group_at(first);
                let rows = self.rows_to_mend(group)[cause as usize];
                if rows == 0 {
                    self.coding.groups.set_queued(group, cause, false);
                    continue;
                }
                match cause {
                    Cause::Compare => self.coding.groups.compares.begin(),
                    Cause::Sweep => self.coding.groups.next_to_sweep = first,
                    _ => {}
                }
                self.sync_queue.paced += u16::from(cause.backlog().is_some());
                let job_id = self.begin_job(group, rows.trailing_zeros() as u8, cause, out);
                self.run_job(job_id, out);
            }
        }
    }

    /// The first column of the group whose row is built next, by the windows of its disks (`spread`).
    fn pick_to_build(&mut self, cause: Cause) -> Option<u32> {
        let (mut choice, mut from) = (self.begin_choice(), 0);
        while choice.is_open()
            && let Some(first) = self.coding.groups.queues[cause as usize].next(from)
        {
            from = first + 1;
            let locations = self.config.code.columns.of_group(self.group_at(first));
            let resyncs = locations.map(|(_, location)| {
                self.disks[usize::from(self.disks.known(location.disk))].resyncs
                    [usize::from(!location.is_whole())]
            });
            choice.offer(resyncs.max().unwrap_or(0), first);
        }
        let best = choice.best();
        self.sync_queue.is_blocked |= best.is_none();
        best
    }

    fn may_mend(&self, cause: Cause) -> bool {
        match cause.backlog() {
            Some(_) if !cause.builds() && !self.sync_queue.is_upkeep_allowed() => false,
            _ if cause == Cause::Sweep && self.prefers_sweeps() => true,
            Some(backlog) => {
                self.sync_queue.is_allowed()
                    && self.sync_queue.backlog().is_none_or(|mirrors| backlog <= mirrors)
            }
            None => {
                self.coding
                    .jobs
                    .iter()
                    .filter(|job| job.works() && !job.is_paced())
                    .count()
                    < UNPACED_MAX
            }
        }
    }

    pub(super) fn advance_mend(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let job = &mut self.coding.jobs[job_id];
        if planted::on(Bug::SettleUnmended) && job.members.iter().any(|member| member.in_doubt) {
            job.stripes = 0..0;
        }
        match job.stage {
            Stage::Digesting | Stage::Writing if !job.stripes.is_empty() => {
                self.in_round(job_id, |mirror| mirror.judge_stripe(job_id, out));
                self.coding.jobs[job_id].stage = Stage::Reading;
            }
            Stage::Reading => {
                self.in_round(job_id, |mirror| mirror.fetch_lacking(job_id, out));
                if self.coding.jobs[job_id].out == 0 {
                    self.in_round(job_id, |mirror| mirror.mend_stripe(job_id, out));
                    self.coding.jobs[job_id].end_stripe();
                }
            }
            stage => {
                // A column that is being built is flushed once, at its end.
                let settles = stage == Stage::Securing;
                job.stage = if settles { Stage::Ending } else { Stage::Securing };
                let (region, is_partial) = (job.row, job.is_partial);
                for (
                    n,
                    Member {
                        chunk,
                        is_whole,
                        in_doubt,
                        is_changed,
                        is_full,
                        ..
                    },
                ) in job.members.clone().into_iter().enumerate()
                {
                    if settles && in_doubt && !is_partial && !is_full {
                        self.ask_member(job_id, n, JobStep::Column, Request::Settle { chunk, region }, out);
                    } else if !settles && is_changed && (is_whole || in_doubt) {
                        self.ask_member(job_id, n, JobStep::Column, Request::Flush, out);
                    }
                }
            }
        }
    }

    /// Calls `step` with each stripe of the round as the present one. Their requests are adjacent, so that a disk can join them.
    pub(super) fn in_round(&mut self, job_id: JobId, mut step: impl FnMut(&mut Self)) {
        for stripe in self.coding.jobs[job_id].round() {
            self.coding.jobs[job_id].turn_to(stripe);
            if !self.coding.jobs[job_id].failed {
                step(self);
            }
        }
    }

    /// Decides which version the present stripe should have.
    fn judge_stripe(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let Some(newest) = self.coding.jobs[job_id].find() else {
            self.coding.jobs[job_id].version = Version::ZERO;
            return self.give_up_stripe(job_id, out);
        };
        let is_shown =
            newest.epoch == Version::ZERO || self.views().iter().any(|view| view.shows(newest.epoch));
        let job = &mut self.coding.jobs[job_id];
        job.begin_stripe(if is_shown {
            newest.image.version
        } else {
            Version::ZERO
        });
        if job.version != Version::ZERO && job.cause == Cause::Repair {
            self.coding.counts.stripes_wrong += u64::from(has_wrong_sums(job));
        }
        let (all, state) = (job.group.scheme.mask(), &self.coding.groups[job.group]);
        let is_news = (state.compare & !state.outdated) >> job.row & 1 != 0;
        if is_news && is_shown && !job.members.iter().any(|member| member.in_doubt) {
            let is_outdated = |&n: &usize| job.members[n].is_whole && differs(job, n);
            if let Some(n) = (0..job.members.len()).find(is_outdated) {
                let disk = job.members[n].disk;
                self.found_outdated(disk);
            }
        }
        let job = &self.coding.jobs[job_id];
        if job.version != Version::ZERO && job.cause == Cause::Prove && self.has_sheet(job_id) {
            self.read_parts(job_id, all, out);
        }
    }

    /// Handles a stripe of which too few columns are left to tell whether it existed. What the others lack must not read as zeros.
    fn give_up_stripe(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let is_open = |member: &Member| !member.is_sure() && !member.is_given_up;
        let members = &self.coding.jobs[job_id].members;
        let is_decided = members.iter().any(|member| member.is_given_up) && !members.iter().any(is_open);
        let is_hopeless = is_decided || self.is_hopeless(job_id, Trouble::Mending);
        let job = &mut self.coding.jobs[job_id];
        job.is_partial |= !is_hopeless;
        let region = job.row;
        for (n, member) in job
            .members
            .clone()
            .into_iter()
            .enumerate()
            .filter(|(_, member)| is_hopeless && is_open(member))
        {
            self.ask_member(
                job_id,
                n,
                JobStep::Column,
                Request::GiveUp {
                    chunk: member.chunk,
                    region,
                    undo: false,
                },
                out,
            );
        }
    }

    /// Reads what is needed for the columns that lack a part of the present stripe, as far as it was not read yet.
    fn fetch_lacking(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let wanted = lacking(&self.coding.jobs[job_id]);
        if wanted != 0 && self.has_sheet(job_id) {
            self.fetch(job_id, wanted, out);
        }
    }

    fn mend_stripe(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let job = &mut self.coding.jobs[job_id];
        if job.find().is_none() {
            return;
        }
        let (scheme, version, all) = (job.group.scheme, job.version, 0..job.members.len());
        if version != Version::ZERO && job.cause == Cause::Prove {
            let is_proved = job.sheet.is_proved(scheme, stripe::filled(version));
            let is_read = members(stripe::stored(scheme, version))
                .all(|column| job.sheet.good[column] == BlockMask::MAX);
            self.coding.counts.stripes_wrong += u64::from(is_read && !is_proved);
            job.checked = (job.checked.0 + 1, job.checked.1 + u64::from(!is_proved));
        }
        let wanted = lacking(job);
        let epoch = job.find().unwrap_or_default().epoch;
        let is_decoded = members(wanted).all(|column| job.sheet.good[column] == BlockMask::MAX);
        for n in all {
            let job = &self.coding.jobs[job_id];
            let (member, part) = (job.members[n], job.part_of(n).map(|part| part.record.image));
            let (write, left) = (
                lacks(job, n) & job.sheet.good[member.column],
                lacks(job, n) & !job.sheet.good[member.column],
            );
            let is_behind = !is_decoded && differs(job, n);
            self.coding.jobs[job_id].members[n].is_behind |= is_behind;
            // A whole column that has its record loses nothing if the mend ends now.
            let may_gain = !member.is_whole || member.is_suspect && part.is_none();
            if stripe::stored(scheme, version) >> member.column & 1 == 0 {
                if is_decoded || !member.is_whole {
                    self.put_part(job_id, n, None, out);
                }
            } else if left != 0 && may_gain && !self.is_hopeless(job_id, Trouble::Mending) {
                self.coding.jobs[job_id].is_partial = true;
            } else if part.map_or(left == 0 || !member.is_sure(), |_| write != 0) {
                let mut image = part.unwrap_or(ExtentImage {
                    version,
                    lost: BlockMask::MAX,
                    ..ExtentImage::default()
                });
                self.coding.jobs[job_id]
                    .sheet
                    .describe(member.column, write, &mut image);
                self.counts.bytes_synced += u64::from(write.count_ones()) * BLOCK as u64;
                self.counts.repaired += u64::from(member.is_whole) * u64::from(write.count_ones());
                self.coding.counts.stripes_undecodable += u64::from(left != 0);
                self.put_part(job_id, n, Some((Record { epoch, image }, write)), out);
            }
        }
    }

    pub(super) fn end_mend(&mut self, job_id: JobId) {
        let job = &self.coding.jobs[job_id];
        if !self.has_group(job.group) || job.has_lost_member {
            return;
        }
        let (groups, others) = (&mut self.coding.groups, !(1 << job.row));
        if job.failed || job.is_partial || job.members.iter().any(|member| member.is_full) {
            if !job.failed && !job.is_partial {
                groups[job.group].build &= others;
                groups[job.group].repair |= !others;
            }
            groups[job.group].paused |= !others;
            groups.paused.insert(job.group.first);
            return;
        }
        groups
            .troubled
            .remove(&(job.group.first, job.row, Trouble::Mending));
        let state = &mut groups[job.group];
        (state.build, state.compare) = (state.build & others, state.compare & others);
        (state.read, state.outdated) = (state.read & others, state.outdated & others);
        if !job
            .members
            .iter()
            .any(|member| member.is_whole && member.is_behind)
        {
            for member in job.members.iter().filter(|member| member.is_whole) {
                state.current[member.column] |= !others;
            }
        }
        match job.cause {
            Cause::Repair => {
                state.repair &= others;
                // Zeroings and reads need not look beneath a row whose stripes were trimmed.
                if job.parts.iter().all(Vec::is_empty)
                    && job.members.iter().filter(|member| member.is_sure()).count()
                        == job.group.scheme.width() as usize
                {
                    state.striped &= others;
                }
            }
            Cause::Sweep => state.sweep &= others & (job.layered | state.layered),
            Cause::Prove => {
                state.prove &= others;
                if let Some(hashing) = &mut self.passes.hashing {
                    hashing.pass.stripes += job.checked.0;
                    hashing.pass.stripes_differing += job.checked.1;
                }
            }
            Cause::Read | Cause::Rescue | Cause::Build | Cause::Outdated | Cause::Compare => {}
        }
    }
}
