//! A visit takes each stripe of a region one step further, as [`stripe`] plans.
//!
//! It begins as a resync, which locks the region, makes its replicas equal and merges twins. Records are shed by a second
//! visit, when their stripe is *ripe*: it was flushed some time ago, and no column has left since. A copy of a disk from its last
//! seconds can pass for the disk, and nothing would show that it lacks the stripe.

use super::group::{Cause, Trouble};
use super::job::{Stage, Visit};
use super::sheet::MIRROR;
use crate::code::{ColumnMask, Group, members};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENT, EXTENTS_PER_REGION, Version};
use crate::memory::Payload;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{JobId, ResyncId};
use crate::mirror::parts::limits::FULL;
use crate::mirror::parts::requests::{JobStep, Purpose};
use crate::mirror::parts::resync::Errand;
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{ExtentImage, Request, Span, View};
use crate::stripe::{self, Plan, Record, Step, Stripe, Urge};

/// What a change of epoch costs of an allowance: its share of a journal block.
const RAISE_BYTES: u64 = 512;

impl Mirror {
    /// Continues a resync whose replicas are equal. Returns whether a job has taken over its lock.
    pub(in crate::mirror) fn begin_visit(
        &mut self,
        resync_id: ResyncId,
        errand: Errand,
        out: &mut Vec<Effect>,
    ) -> bool {
        let resync = &self.resyncs[resync_id];
        let place @ (chunk_no, region) = (resync.chunk, resync.region);
        if resync.given_up != 0 && !(errand.urge == Urge::Leave && self.is_uncovered(chunk_no)) {
            // What the mirror lacks here is lost, whatever lies beneath.
            if !self.is_uncovered(chunk_no) {
                self.has_left(place);
            }
            return false;
        }
        // A sink would keep one of several copies before anybody has chosen.
        let is_unsure = resync.in_doubt != 0 || resync.has_overflowed || !self.divergences().is_empty();
        let is_free =
            |&group: &Group| self.busy_rows(group, true) >> group.scheme.row(chunk_no.0, region) & 1 == 0;
        let chunk = &self.chunks[chunk_no];
        let is_same = resync.members == chunk.in_sync | chunk.active & !chunk.lost;
        let unripe = self.coding.groups.unripe.oldest();
        let is_early = errand
            .ripe
            .zip(unripe)
            .is_some_and(|(ripe, from)| ripe.version >= from);
        let is_batched = self.coding.heat.fill < FULL && errand.urge != Urge::Trim;
        // A rebuilding replica could be the only one that keeps a merge, and no dirty mark would tell.
        let may_merge =
            is_batched && resync.merge_max > 0 && resync.given_up == 0 && resync.members == resync.in_sync;
        let Some(group) = self
            .group_for(chunk_no, errand.urge)
            .filter(is_free)
            .filter(|_| is_same && !is_unsure && !is_early)
        else {
            if is_early {
                // A slow flush is no stall, so writes go on waiting for room.
                self.coding.heat.visited_at = self.now;
            }
            self.retry_visit(place, errand);
            return false;
        };
        let job_id = self.begin_job(group, group.scheme.row(chunk_no.0, region), Cause::Sweep, out);
        if self.resyncs[resync_id].verifies_next && !self.is_hopeless(job_id, Trouble::Coding) {
            self.check_region(place);
        }
        let (job, resync) = (&mut self.coding.jobs[job_id], &mut self.resyncs[resync_id]);
        let count = EXTENTS_PER_REGION / group.scheme.data() as usize;
        let first = usize::from(region) * count % EXTENTS_PER_REGION;
        job.stripes = first..first + count;
        job.visit = Some(Box::new(Visit {
            place,
            errand,
            replicas: resync.members,
            records: std::mem::take(&mut resync.kept),
            since: self.versions.last(),
            plans: Default::default(),
            is_batched,
            may_merge,
            has_raised: false,
            sheds: Vec::new(),
            is_held: false,
            unconfirmed: 0,
            goes_on: false,
            ripens: false,
            is_postponed: false,
            lacks_room: false,
        }));
        self.run_job(job_id, out);
        true
    }

    pub(super) fn advance_visit(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let job = &self.coding.jobs[job_id];
        if job.stage == Stage::Digesting && job.members.iter().any(|member| member.in_doubt) {
            // The repair of the row may need the room that the visit frees.
            let is_full = !self.columns_have_room(job.group);
            let job = &mut self.coding.jobs[job_id];
            job.surprised = true;
            if !is_full || job.visit().errand.urge == Urge::Leave {
                job.failed = true;
                return;
            }
            (job.visit().errand, job.visit().is_postponed) = (Urge::Trim.into(), true);
        }
        let job = &mut self.coding.jobs[job_id];
        match job.stage {
            Stage::Digesting | Stage::Writing if job.stripes.is_empty() => self.secure_visit(job_id, out),
            Stage::Digesting | Stage::Writing => self.begin_stripes(job_id, out),
            Stage::Reading => self.end_stripes(job_id, out),
            _ => self.shed(job_id, out),
        }
    }

    /// Calls `step` with each stripe of the round as the present one, and with its plan.
    fn for_each_stripe(&mut self, job_id: JobId, mut step: impl FnMut(&mut Self, Plan)) {
        self.in_round(job_id, |mirror| {
            let job = &mut mirror.coding.jobs[job_id];
            let stripe = job.stripes.start;
            let plan = job.visit().plans[stripe];
            step(mirror, plan);
        });
    }

    /// Plans a round, and reads what it needs. Adjacent extents are asked for in a row, so that their disk can join the reads.
    fn begin_stripes(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let Visit {
            place: (chunk_no, _),
            replicas,
            is_batched,
            ..
        } = *self.coding.jobs[job_id].visit();
        let sources = self
            .least_loaded(chunk_no, replicas)
            .filter(|_| is_batched)
            .map_or(replicas, |replica| 1 << replica);
        self.for_each_stripe(job_id, |mirror, _| mirror.plan_stripe(job_id, sources, out));
        let columns = self.coding.jobs[job_id].group.scheme.mask();
        self.for_each_stripe(job_id, |mirror, plan| {
            if matches!(plan.step, Step::Shed(extents) if extents & stripe::filled(plan.version) != 0) {
                mirror.read_parts(job_id, columns, out);
            }
        });
    }

    /// Takes the steps of a round, unless a lift has more to read.
    fn end_stripes(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        self.for_each_stripe(job_id, |mirror, plan| {
            if let Step::Lift(extents) = plan.step {
                mirror.fetch(job_id, extents & stripe::filled(plan.version), out);
            }
        });
        if self.coding.jobs[job_id].out > 0 {
            return;
        }
        self.for_each_stripe(job_id, |mirror, plan| match plan.step {
            Step::Lift(extents) => mirror.lift(job_id, &plan, extents, out),
            Step::Sink(filled) => mirror.sink(job_id, &plan, filled, out),
            Step::Shed(extents) => mirror.prove(job_id, &plan, extents, out),
            Step::Stay | Step::Mend => {}
        });
        self.coding.jobs[job_id].end_stripe();
    }

    /// The index in its chunk of an extent of the present stripe.
    pub(super) fn extent_above(&self, job_id: JobId, extent: usize) -> u16 {
        let job = &self.coding.jobs[job_id];
        (job.extent() * job.group.scheme.data() as u16 + extent as u16) % crate::ids::EXTENTS_PER_CHUNK as u16
    }

    fn next_plan(&mut self, job_id: JobId) -> Plan {
        let (views, first) = (
            self.views(),
            usize::from(self.extent_above(job_id, 0)) % EXTENTS_PER_REGION,
        );
        let job = &self.coding.jobs[job_id];
        let (scheme, visit) = (
            job.group.scheme,
            job.visit.as_ref().expect("the job should be a visit"),
        );
        let is_trim = visit.errand.urge == Urge::Trim;
        let is_leaving = !is_trim && self.coding.leaving.contains_key(&visit.place.0);
        let mut parts: Vec<_> = job
            .parts()
            .iter()
            .filter(|part| job.members[part.member].is_whole || is_trim)
            .map(|part| (job.members[part.member].column, part.record))
            .collect();
        if is_leaving && job.find().is_none() {
            // Nobody knows what was there, so it is lifted as lost.
            let version = Version((scheme.data_mask() & !job.blank()).into());
            parts.push((
                0,
                Record {
                    epoch: Version::ZERO,
                    image: ExtentImage {
                        version,
                        ..ExtentImage::default()
                    },
                },
            ));
        }
        if is_leaving != (visit.errand.urge == Urge::Leave)
            || !is_leaving && job.members.iter().any(|member| member.is_suspect)
        {
            return Plan {
                step: Step::Mend,
                ..Plan::default()
            };
        }
        let has_base = self.has_base_at(visit.place.0);
        let mut plan = Stripe {
            scheme,
            parts: &parts,
            records: &visit.records[first..],
            views: &views,
            has_base,
            holes: self.holes_beneath((visit.place.0, self.extent_above(job_id, 0)), scheme),
        }
        .plan(visit.errand.urge);
        if is_leaving && plan.step == Step::Stay {
            let damaged = crate::code::those(stripe::filled(plan.version), |extent| {
                !self.salvageable(job_id, &plan, extent).is_empty()
            });
            if damaged != 0 {
                plan.step = Step::Lift(damaged);
            }
        }
        plan
    }

    /// The records of an extent that have lost blocks, if a salvage serves those from the present stripe.
    fn salvageable(&self, job_id: JobId, plan: &Plan, extent: usize) -> Vec<Record> {
        let visit = self.coding.jobs[job_id]
            .visit
            .iter()
            .filter(|visit| self.is_uncovered(visit.place.0));
        let extent_no = usize::from(self.extent_above(job_id, extent)) % EXTENTS_PER_REGION;
        let lies_above = |epoch| {
            let views = self.views();
            let mut showing = views.iter().filter(|view| view.shows(epoch)).peekable();
            showing.peek().is_some() && showing.all(|view| view.shows(plan.epoch))
        };
        let records = visit.flat_map(|visit| &visit.records[extent_no]).copied();
        records
            .filter(|record| record.image.lost != 0 && lies_above(record.epoch))
            .collect()
    }

    /// Fills the lost blocks of one record from the stripe, so that they stay readable when that is dropped.
    fn refill(&mut self, job_id: JobId, plan: &Plan, extent: usize, out: &mut Vec<Effect>) {
        let good = self.coding.jobs[job_id].sheet.good[extent];
        let records = self.salvageable(job_id, plan, extent);
        let Some(mut record) = records
            .iter()
            .copied()
            .find(|record| record.image.lost & good != 0)
        else {
            if !records.is_empty() && !self.is_hopeless(job_id, Trouble::Leaving) {
                self.await_repair(job_id);
            }
            return;
        };
        record.image.version = self.next_version(out);
        let (job, write) = (&mut self.coding.jobs[job_id], record.image.lost & good);
        job.sheet.describe(extent, write, &mut record.image);
        job.visit().goes_on = true;
        let data = job.sheet.payload(extent, 0);
        self.put_record(
            job_id,
            self.extent_above(job_id, extent),
            record,
            (write, data),
            out,
        );
    }

    /// Plans the present stripe, and reads the twins that its step needs from one of these replicas.
    fn plan_stripe(&mut self, job_id: JobId, sources: u8, out: &mut Vec<Effect>) {
        let waits = self.awaits_bases(job_id, out);
        let plan = self.next_plan(job_id);
        let (group, chunk_no) = (
            self.coding.jobs[job_id].group,
            self.coding.jobs[job_id].visit().place.0,
        );
        let has_room = match plan.step {
            Step::Lift(_) => self.replicas_have_room(chunk_no),
            Step::Sink(filled) if filled & !stripe::filled(plan.version) != 0 => {
                self.columns_have_room(group)
            }
            // A torn stripe lacks records, which need slots.
            Step::Sink(filled) if filled != 0 => {
                let (job, stored) = (&self.coding.jobs[job_id], filled | group.scheme.parity_mask());
                job.members.iter().enumerate().all(|(n, member)| {
                    stored >> member.column & 1 == 0
                        || job.parts().iter().any(|part| part.member == n)
                        || self.disks[usize::from(member.disk)].room.free > 0
                })
            }
            _ => true,
        };
        let (job, turn) = (&mut self.coding.jobs[job_id], self.coding.groups[group].turn);
        job.begin_stripe(plan.version);
        let (n, visit) = (job.stripes.start, job.visit());
        visit.plans[n] = plan;
        let is_ripe = visit
            .errand
            .ripe
            .is_some_and(|ripe| ripe.turn == turn && plan.version <= ripe.version);
        match plan.step {
            Step::Mend => self.coding.jobs[job_id].surprised |= self.await_repair(job_id),
            _ if waits => (visit.is_postponed, visit.plans[n].step) = (true, Step::Stay),
            Step::Stay => {}
            _ if !has_room => {
                (visit.is_postponed, visit.lacks_room, visit.plans[n].step) = (true, true, Step::Stay)
            }
            Step::Shed(_) if !is_ripe && plan.version != Version::ZERO => {
                (visit.ripens, visit.plans[n].step) = (true, Step::Stay)
            }
            Step::Lift(_) => _ = self.has_sheet(job_id),
            Step::Sink(filled) => {
                if !planted::on(Bug::SinkBeforeHold) {
                    self.hold_replicas(job_id, out);
                }
                self.read_twins(job_id, &plan, filled, (sources, 0), out);
            }
            Step::Shed(extents) => {
                self.read_twins(
                    job_id,
                    &plan,
                    extents & stripe::filled(plan.version),
                    (sources, MIRROR),
                    out,
                );
            }
        }
    }

    pub(super) fn ask_replica(
        &mut self,
        job_id: JobId,
        replica: u8,
        step: JobStep,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        let job = &mut self.coding.jobs[job_id];
        job.out += 1;
        let chunk_no = job.visit().place.0;
        self.send_replica(
            chunk_no,
            replica,
            Purpose::Job { job: job_id, step },
            request,
            out,
        );
    }

    /// Makes the records of the region durable as they were when the visit began.
    pub(super) fn hold_replicas(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let visit = self.coding.jobs[job_id].visit();
        let (chunk_no, is_batched) = (visit.place.0, visit.is_batched);
        let is_stable = |record: &Record| record.image.version <= self.flushes.stable();
        if std::mem::replace(&mut visit.is_held, true)
            || is_batched && visit.records.iter().flatten().all(is_stable)
        {
            return;
        }
        let replicas = visit.replicas;
        if is_batched && !self.flushes.has_round() {
            // This spares the next visits their flushes. It stops short of the versions of running visits, so another follows.
            self.begin_round(out);
            self.flushes.want_round(self.now);
        }
        for replica in replicas_in(replicas) {
            let there = &self.chunks[chunk_no].replicas[usize::from(replica)];
            if there.last_write > self.disks[usize::from(there.disk)].flushed_to {
                self.ask_replica(job_id, replica, JobStep::Replica, Request::Flush, out);
            }
        }
    }

    /// Reads the twins of these extents into the places from `to` on.
    fn read_twins(
        &mut self,
        job_id: JobId,
        plan: &Plan,
        extents: ColumnMask,
        (sources, to): (u8, usize),
        out: &mut Vec<Effect>,
    ) {
        if extents == 0 || !self.has_sheet(job_id) {
            return;
        }
        let chunk_no = self.coding.jobs[job_id].visit().place.0;
        for (extent, twin) in members(extents).filter_map(|extent| Some((extent, plan.twins[extent]?))) {
            let replica = self
                .least_loaded(chunk_no, sources)
                .expect("a chunk has replicas");
            let span = Span {
                chunk: self.chunk_ref(chunk_no, replica),
                extent: self.extent_above(job_id, extent),
                first: 0,
                count: BLOCKS_PER_EXTENT as u8,
            };
            let data = self.coding.jobs[job_id].sheet.payload(to + extent, 0);
            let step = JobStep::Mirror {
                stripe: self.coding.jobs[job_id].stripes.start as u8,
                place: (to + extent) as u8,
                valid: twin.image.valid,
            };
            self.spend_on_job(job_id, EXTENT as u64);
            self.ask_replica(
                job_id,
                replica,
                step,
                Request::Read {
                    span,
                    raw: false,
                    view: View::Epoch(twin.epoch),
                    data,
                },
                out,
            );
        }
    }

    /// Has a visit that meets damage repeated. Returns false if that is in vain: the region then waits for a write or the scrub.
    fn await_repair(&mut self, job_id: JobId) -> bool {
        let waits = self.coding.jobs[job_id].visit().errand.urge == Urge::Leave
            || !self.is_hopeless(job_id, Trouble::Coding);
        self.coding.jobs[job_id].visit().is_postponed |= waits;
        waits
    }

    /// Whether the twins that were read are good. If not, they are repaired first.
    fn are_twins_good(&mut self, job_id: JobId, extents: ColumnMask, from: usize) -> bool {
        let job = &mut self.coding.jobs[job_id];
        let are_good = members(extents).all(|extent| job.sheet.good[from + extent] == BlockMask::MAX);
        let place = job.visit().place;
        if !are_good && self.await_repair(job_id) {
            self.check_region(place);
        }
        are_good
    }

    /// Puts a record on all replicas.
    pub(super) fn put_record(
        &mut self,
        job_id: JobId,
        extent: u16,
        Record { epoch, image }: Record,
        (write, data): (BlockMask, Payload),
        out: &mut Vec<Effect>,
    ) {
        let Visit {
            place: (chunk_no, _),
            replicas,
            ..
        } = *self.coding.jobs[job_id].visit();
        for replica in replicas_in(replicas) {
            let request = Request::Install {
                chunk: self.chunk_ref(chunk_no, replica),
                extent,
                epoch,
                ordered: true,
                bad: 0,
                image,
                write,
                data,
            };
            let disk = self.chunks[chunk_no].replicas[usize::from(replica)].disk;
            self.disks[usize::from(disk)].room.take(data != Payload::NONE);
            self.coding.jobs[job_id].visit().unconfirmed += 1;
            self.spend_on_job(job_id, u64::from(write.count_ones().max(1)) * BLOCK as u64);
            self.ask_replica(
                job_id,
                replica,
                JobStep::Change {
                    chunk: chunk_no,
                    replica,
                },
                request,
                out,
            );
        }
    }

    /// Replaces the record of the epoch `older` on all replicas. They change only their journals before they answer.
    pub(super) fn swap_record(
        &mut self,
        job_id: JobId,
        extent: u16,
        older: Version,
        Record { epoch, mut image }: Record,
        out: &mut Vec<Effect>,
    ) {
        image.version = self.next_version(out);
        let Visit {
            place: (chunk_no, _),
            replicas,
            ..
        } = *self.coding.jobs[job_id].visit();
        for replica in replicas_in(replicas) {
            let request = Request::Merge {
                chunk: self.chunk_ref(chunk_no, replica),
                extent,
                epoch,
                older,
                image,
                write: 0,
                data: Payload::NONE,
            };
            self.coding.jobs[job_id].visit().unconfirmed += 1;
            self.spend_on_job(job_id, if epoch == older { BLOCK as u64 } else { RAISE_BYTES });
            self.ask_replica(
                job_id,
                replica,
                JobStep::Change {
                    chunk: chunk_no,
                    replica,
                },
                request,
                out,
            );
        }
    }

    /// Moves a twin out of epoch zero without copying it: its lift and the merge that would follow, in one step. Returns whether it did.
    fn raise(&mut self, job_id: JobId, plan: &Plan, extent: usize, out: &mut Vec<Effect>) -> bool {
        let (above, visit) = (
            self.extent_above(job_id, extent),
            self.coding.jobs[job_id].visit(),
        );
        let is_ready = |Record { epoch, image }: &Record| {
            *epoch == Version::ZERO && image.valid != 0 && image.version <= self.flushes.stable()
        };
        let is_bare = stripe::filled(plan.version) >> extent & 1 == 0;
        let Some(Record { mut image, .. }) =
            plan.twins[extent].filter(|twin| visit.may_merge && is_bare && is_ready(twin))
        else {
            return false;
        };
        (visit.goes_on, visit.has_raised) = (true, true);
        let (Record { epoch, .. }, missing) = plan.lifted(extent);
        image.zero |= missing;
        self.swap_record(job_id, above, Version::ZERO, Record { epoch, image }, out);
        true
    }

    /// Gives a record a new version, so that it counts as written after its stripe, and its region stays dirty.
    pub(super) fn touch_record(
        &mut self,
        job_id: JobId,
        extent: u16,
        mut record: Record,
        out: &mut Vec<Effect>,
    ) {
        record.image.version = self.next_version(out);
        self.put_record(job_id, extent, record, (0, Payload::NONE), out);
    }

    fn lift(&mut self, job_id: JobId, plan: &Plan, extents: ColumnMask, out: &mut Vec<Effect>) {
        for extent in members(extents) {
            if self.raise(job_id, plan, extent, out) {
                continue;
            }
            let (mut record, missing) = plan.lifted(extent);
            if record.image.known() == BlockMask::MAX && plan.twins[extent] == Some(record) {
                self.refill(job_id, plan, extent, out);
                continue;
            }
            let job = &mut self.coding.jobs[job_id];
            let beneath = if stripe::filled(plan.version) >> extent & 1 != 0 {
                missing
            } else {
                0
            };
            let lost = beneath & !job.sheet.good[extent];
            if lost != 0
                && !(job.visit().errand.urge == Urge::Leave && self.is_hopeless(job_id, Trouble::Leaving))
            {
                self.await_repair(job_id);
                continue;
            }
            record.image.version = self.next_version(out);
            let job = &mut self.coding.jobs[job_id];
            let write = beneath & !lost & !job.sheet.zeros(extent, beneath & !lost);
            job.sheet.describe(extent, write, &mut record.image);
            record.image.zero |= missing & !write & !lost;
            record.image.lost |= lost;
            job.visit().goes_on = true;
            self.coding.heat.set_mirrored(job.visit().place, true);
            self.coding.counts.extents_lifted += u64::from(beneath != 0);
            self.counts.lost += u64::from(lost.count_ones());
            let (data, (chunk_no, _)) = (job.sheet.payload(extent, 0), job.visit().place);
            let above = self.extent_above(job_id, extent);
            if lost != 0 {
                self.report_damage((chunk_no, above), None, out);
            }
            self.put_record(job_id, above, record, (write, data), out);
        }
    }

    fn sink(&mut self, job_id: JobId, plan: &Plan, filled: ColumnMask, out: &mut Vec<Effect>) {
        if !self.are_twins_good(job_id, filled, 0) {
            return;
        }
        let version = if filled == 0 {
            Version::ZERO
        } else {
            self.versions.next_with(stripe::FILLED_BITS, filled.into())
        };
        self.watch_versions(out);
        // The columns' regions stay dirty until the version is stable.
        self.flushes.want_round(self.now);
        let job = &mut self.coding.jobs[job_id];
        let (group, row, scheme) = (job.group, job.row, job.group.scheme);
        *if filled == 0 {
            &mut job.visit().goes_on
        } else {
            &mut job.visit().ripens
        } = true;
        self.coding.counts.stripes_written += u64::from(filled != 0);
        self.coding.groups[group].striped |= 1 << row;
        if plan.epoch != Version::ZERO {
            self.coding.groups[group].layered |= 1 << row;
            self.sweep_rows(group, 1 << row);
        }
        for member in 0..self.coding.jobs[job_id].members.len() {
            let job = &mut self.coding.jobs[job_id];
            let column = job.members[member].column;
            let new = (stripe::stored(scheme, version) >> column & 1 != 0).then(|| {
                let mut image = ExtentImage {
                    version,
                    ..ExtentImage::default()
                };
                job.sheet
                    .restore((scheme, filled), filled, (column, column), BlockMask::MAX);
                job.sheet.describe(column, BlockMask::MAX, &mut image);
                (
                    Record {
                        epoch: plan.epoch,
                        image,
                    },
                    BlockMask::MAX,
                )
            });
            if job.members[member].is_whole || filled == 0 {
                self.put_part(job_id, member, new, out);
            }
        }
    }

    /// Notes the records that can be shed. One that differs from its stripe is sunk again.
    fn prove(&mut self, job_id: JobId, plan: &Plan, extents: ColumnMask, out: &mut Vec<Effect>) {
        let filled = stripe::filled(plan.version);
        if !self.are_twins_good(job_id, extents & filled, MIRROR) {
            return;
        }
        let job = &mut self.coding.jobs[job_id];
        let is_proved = extents & filled != 0 && job.sheet.is_proved(job.group.scheme, filled);
        for (extent, twin) in members(extents).filter_map(|extent| Some((extent, plan.twins[extent]?))) {
            let (above, job) = (self.extent_above(job_id, extent), &mut self.coding.jobs[job_id]);
            let hides_nothing = filled >> extent & 1 == 0 || twin.image.known() == 0;
            if hides_nothing
                || is_proved && job.sheet.are_equal(extent, MIRROR + extent)
                || planted::on(Bug::ShedUnproved)
            {
                job.visit().sheds.push((above, twin));
            } else {
                job.visit().is_postponed = true;
                self.touch_record(job_id, above, twin, out);
            }
        }
    }
}
