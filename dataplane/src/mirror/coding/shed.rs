//! The end of a visit: it makes its steps durable, sheds the records that it has proved, and queues the next visit.

use super::job::{Stage, Visit};
use crate::code::Group;
use crate::memory::Payload;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::JobId;
use crate::mirror::parts::requests::JobStep;
use crate::mirror::parts::resync::{Errand, Ripe};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{ExtentImage, Request};
use crate::stripe::{Record, Urge};

impl Mirror {
    /// Makes durable what the next step relies on.
    pub(super) fn secure_visit(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        let job = &mut self.coding.jobs[job_id];
        job.stage = Stage::Securing;
        let (locations, sheds) = (job.members.len(), !job.visit().sheds.is_empty());
        let Visit {
            place: (chunk_no, _),
            errand,
            replicas,
            ripens,
            goes_on,
            is_batched,
            ..
        } = *job.visit();
        // The columns have not changed since the stripes began to ripen, and clones have had the time to learn of them.
        let ripe = errand
            .ripe
            .filter(|ripe| ripe.turn == self.coding.groups[job.group].turn);
        let config = ripe.map_or(self.config.config, |ripe| ripe.config);
        if ripens && !planted::on(Bug::ShedBeforeFlush) {
            match is_batched {
                true => self.join_batch(job_id, out),
                false => (0..locations)
                    .for_each(|member| self.ask_member(job_id, member, JobStep::Column, Request::Flush, out)),
            }
        }
        if errand.urge == Urge::Leave && !goes_on && !planted::on(Bug::LiftedBeforeFlush) {
            self.hold_replicas(job_id, out);
        }
        for replica in replicas_in(replicas).filter(|_| sheds) {
            self.ask_replica(
                job_id,
                replica,
                JobStep::Replica,
                Request::Guard {
                    chunk: self.chunk_ref(chunk_no, replica),
                    config,
                },
                out,
            );
        }
    }

    pub(super) fn shed(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        self.coding.jobs[job_id].stage = Stage::Ending;
        for (extent, record) in self.coding.jobs[job_id].visit().sheds.clone() {
            self.coding.counts.extents_shed += 1;
            self.coding.is_room_outdated = true;
            let none = Record {
                image: ExtentImage::default(),
                ..record
            };
            // Discards may be waiting for the slots of zeros, which a merge would free later.
            if self.coding.jobs[job_id].visit().may_merge && record.image.valid != 0 {
                self.swap_record(job_id, extent, record.epoch, none, out);
            } else {
                self.touch_record(job_id, extent, record, out);
                self.put_record(job_id, extent, none, (0, Payload::NONE), out);
            }
        }
    }

    /// Unlocks the region, and queues what follows.
    pub(super) fn end_coding_visit(&mut self, visit: &Visit, group: Group, failed: bool) {
        let Visit {
            place: place @ (chunk_no, region),
            errand,
            ..
        } = *visit;
        if visit.unconfirmed > 0 && !planted::on(Bug::ShedLeavesUnequal) {
            self.unsettle(chunk_no, region);
            self.chunks[chunk_no].intact &= !(1 << region);
        }
        let left = visit.records.iter().map(Vec::len).sum::<usize>() - visit.sheds.len();
        // The regions that are raised before the next tick share one flush.
        let pause = u64::from(visit.has_raised && self.coding.heat.errands() < self.window());
        let flush_ms = if visit.is_batched {
            self.batch_ms() * 5 / 4
        } else {
            0
        };
        let heat = &mut self.coding.heat;
        // Writes do not wait for visits that only find the disks full.
        if !visit.lacks_room || visit.goes_on || visit.ripens || !visit.sheds.is_empty() {
            heat.visited_at = self.now;
        }
        if failed || visit.is_postponed && errand.urge == Urge::Leave {
            self.retry_visit(place, errand);
        } else if visit.goes_on {
            heat.add(self.now + pause, place, errand);
        } else if errand.urge == Urge::Leave {
            self.has_left(place);
        } else {
            heat.set_mirrored(place, left > 0);
            if visit.lacks_room && heat.ripening > 0 {
                heat.suggest(self.now + self.limits.ripen_ms, place, errand.urge);
            }
            if visit.is_postponed {
                heat.write(place, false);
            }
            if visit.lacks_room || visit.ripens {
                self.coding.counts.lacks_room = heat.ripening == 0 && !visit.ripens;
            }
            if visit.ripens {
                let ripe = Ripe {
                    version: self.versions.last(),
                    config: self.config.config,
                    turn: self.coding.groups[group].turn,
                };
                heat.add(
                    self.now + flush_ms + self.limits.ripen_ms,
                    place,
                    Errand {
                        urge: Urge::Tidy,
                        ripe: Some(ripe),
                    },
                );
            } else {
                if left > 0 && !visit.sheds.is_empty() {
                    heat.again(place);
                }
                self.earn_credit();
            }
        }
        self.chunks[chunk_no].locked &= !(1 << region);
        self.touch(chunk_no);
        self.recheck_region(chunk_no, region);
    }
}
