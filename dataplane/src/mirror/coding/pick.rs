//! Learns which regions have records in the mirror, and picks the next one to visit.

use super::group::Progress;
use crate::code::Group;
use crate::config::ReplicaState;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::requests::Purpose;
use crate::mirror::parts::resync::{Errand, PAUSE_MS, Work};
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request};
use crate::stripe::Urge;

/// Chunks that are mapped at a tick, and chunks that are searched for due regions.
const MAPS: usize = 64;
const SCANS: usize = 256;
/// The interval for polling the free space of disks that have plenty. A write or a shed causes an earlier poll.
const POLL_MS: u64 = 1_000;
/// Most regions that are looked at to find one that can begin.
const LOOKS_MAX: usize = 32;

impl Mirror {
    pub(super) fn map_some(&mut self, out: &mut Vec<Effect>) {
        for _ in 0..MAPS.min(self.chunks.len()) {
            let Some(chunk_no) = self.coding.heat.unmapped.next() else {
                return;
            };
            self.coding.heat.unmapped.go_to(chunk_no.next());
            if !self.agenda.unprepared.contains(chunk_no) {
                self.load(chunk_no);
                self.map_chunk(chunk_no, out);
            }
        }
    }

    /// Asks a replica of a loaded chunk for its regions with records. A resync notes those that only another one has.
    pub(super) fn map_chunk(&mut self, chunk_no: ChunkNo, out: &mut Vec<Effect>) {
        let chunk = &self.chunks[chunk_no];
        if let Some(replica) = self
            .least_loaded(chunk_no, chunk.readable())
            .filter(|_| chunk.ready)
        {
            self.coding.heat.unmapped.remove(chunk_no);
            self.send_replica(
                chunk_no,
                replica,
                Purpose::Map { chunk: chunk_no },
                Request::Map(self.chunk_ref(chunk_no, replica)),
                out,
            );
        }
    }

    pub(in crate::mirror) fn chunk_mapped(&mut self, chunk_no: ChunkNo, reply: Option<Reply>) {
        match reply {
            Some(Reply::Map { records, .. }) => self.coding.heat.found(chunk_no, records, true),
            _ => self.coding.heat.unmapped.insert(chunk_no),
        }
    }

    /// Notes that these regions of a chunk have records, or are given up.
    pub(in crate::mirror) fn note_records(&mut self, chunk_no: ChunkNo, regions: u64) {
        if self.coding.is_on {
            self.coding.heat.found(chunk_no, regions, false);
        }
    }

    /// Has a region visited that a sweep has been to: its records may have become twins of a stripe.
    pub(in crate::mirror) fn note_swept(&mut self, place: (ChunkNo, u8)) {
        if self.coding.is_on && self.coding.heat.is_mirrored(place) {
            self.coding.heat.again(place);
        }
    }

    /// The group of a chunk, if the chunk can be visited. That needs all its copies and all its columns, or k to lift it.
    pub(super) fn visitable(&self, chunk_no: ChunkNo) -> Option<Group> {
        let columns = &self.config.code.columns;
        let group = columns.group(chunk_no.0)?;
        let progress = &self.coding.groups[group].progress[..group.scheme.width() as usize];
        let is_ready = match self.coding.leaving.contains_key(&chunk_no) {
            true => self.can_mend(group),
            false => {
                (columns.is_settled(group) || planted::on(Bug::SinkWhileBuilding))
                    && progress.iter().all(|locations| locations[0] == Progress::Mapped)
            }
        };
        let is_redundant = self.config.chunks[chunk_no]
            .iter()
            .all(|replica| replica.state == ReplicaState::InSync);
        (is_ready && is_redundant).then_some(group)
    }

    /// Whether a chunk can be visited, and keeps its scheme.
    pub(super) fn can_code(&self, chunk_no: ChunkNo) -> bool {
        !self.coding.leaving.contains_key(&chunk_no) && self.visitable(chunk_no).is_some()
    }

    /// The group of a chunk, if a visit with this urge is possible.
    pub(super) fn group_for(&self, chunk_no: ChunkNo, urge: Urge) -> Option<Group> {
        match urge {
            Urge::Trim => self.freeable(chunk_no),
            _ => self.visitable(chunk_no),
        }
    }

    /// Decides which regions of a chunk are due.
    pub(super) fn promote(&mut self, chunk_no: ChunkNo) {
        let is_freed = self.free_trimmed(chunk_no);
        let code = &self.config.code;
        if is_freed && code.scheme.is_none() && code.columns.group(chunk_no.0).is_none() {
            return self.coding.heat.dismiss(chunk_no);
        }
        let can_visit = self.can_code(chunk_no);
        self.coding.heat.promote(chunk_no, can_visit);
    }

    pub(super) fn watch_heat(&mut self, out: &mut Vec<Effect>) {
        let is_new_period = self
            .coding
            .heat
            .age(self.now, self.config.code.cold_ms.min(self.limits.cold_ms));
        let is_leaving = self.coding.next_band < self.config.code.columns.bands();
        let needs_room =
            is_new_period || is_leaving || self.coding.heat.queued() > 0 || !self.coding.jobs.is_empty();
        let may_poll = self.coding.heat.is_tight() || self.now >= self.coding.next_poll;
        if self.coding.is_room_outdated || needs_room && may_poll {
            self.coding.next_poll = self.now + POLL_MS;
            self.ask_for_room(out);
        }
        self.sync_queue.resyncs_due |= self.is_making_room();
        for _ in 0..SCANS {
            let Some(chunk_no) = self.coding.heat.next_to_scan() else {
                return;
            };
            self.promote(chunk_no);
        }
    }

    pub(in crate::mirror) fn pick_to_code(&mut self) -> Option<(ChunkNo, u8, Work)> {
        if !self.coding.is_on || self.phase != Phase::Serving {
            return None;
        }
        for _ in 0..LOOKS_MAX {
            let (place @ (chunk_no, region), mut errand) =
                self.coding.heat.take(self.now).or_else(|| self.take_to_leave())?;
            let is_possible = match errand.urge {
                Urge::Leave => self.coding.leaving.contains_key(&chunk_no),
                Urge::Trim => false,
                _ => self.can_code(chunk_no),
            };
            if !is_possible {
                self.coding.heat.again(place);
                if self.freeable(chunk_no).is_none() {
                    self.coding.heat.trim_later(place);
                    self.promote(chunk_no);
                    continue;
                }
                self.promote(chunk_no);
                errand = Urge::Trim.into();
            }
            self.load(chunk_no);
            let chunk = &self.chunks[chunk_no];
            if (chunk.regions() | chunk.busy()) >> region & 1 == 0
                && self.may_sync(chunk_no)
                && self.group_for(chunk_no, errand.urge).is_some()
            {
                return Some((chunk_no, region, Work::Code(errand)));
            }
            self.retry_visit(place, errand);
        }
        None
    }

    pub(in crate::mirror) fn retry_visit(&mut self, place: (ChunkNo, u8), errand: Errand) {
        self.coding
            .heat
            .add((self.now + 1).next_multiple_of(PAUSE_MS), place, errand);
    }
}
