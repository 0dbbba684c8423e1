//! Finds the regions that a rebuilding replica already has, so that they need no resync.
//!
//! All members of the chunk first *map* it, which they do from memory: a region without records on both sides is equal. If both have
//! records, they then *summarise* the chunk, at the pace of rebuilds: a region with the same hash on both sides is equal. Either
//! stands for a resync that would have found equal digests, and changed nothing.
//!
//! The regions are not locked meanwhile, and a rebuilding replica gets no write to a region that is not equal yet. So an answer counts
//! only for the regions that were quiet when it was asked for, and that nothing has touched since. It never counts
//! * for a region that needs a resync or a verification, or that any member is unsure of: there equal records are not equal bytes;
//! * for a replica that was dropped as rotten: its records are equal, and only a resync reads its data back.

use crate::ids::REGIONS_PER_CHUNK;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::{Stage, Work};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request};

/// The regions from this one on.
fn from(region: u8) -> u64 {
    u64::MAX.checked_shl(region.into()).unwrap_or(0)
}

/// The regions with records and those in doubt, as a map has them.
fn map_of(reply: &Option<Reply>) -> (u64, u64) {
    match *reply {
        Some(Reply::Map {
            records, in_doubt, ..
        }) => (records, in_doubt),
        _ => (u64::MAX, u64::MAX),
    }
}

impl Mirror {
    /// Whether a rebuilding replica of the chunk has become active since its last map.
    pub(super) fn needs_map(&self, chunk_no: ChunkNo) -> bool {
        let shortcut = &self.chunks[chunk_no].shortcut;
        shortcut.needs_map && !shortcut.is_asked
    }

    /// Asks the members of a new resync for their maps or summaries.
    pub(super) fn begin_summary(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let (chunk_no, first, work) = (
            self.resyncs[resync_id].chunk,
            self.resyncs[resync_id].region,
            self.resyncs[resync_id].work,
        );
        let chunk = &self.chunks[chunk_no];
        let is_quiet = |&region: &u8| {
            chunk.pieces == 0 || self.region_quiet(chunk_no, region) || planted::on(Bug::SummaryDuringWrite)
        };
        let quiet = (0..REGIONS_PER_CHUNK as u8).filter(is_quiet);
        let untouched = quiet.fold(0, |regions, region| regions | 1 << region) & !chunk.locked;
        let (resync, chunk) = (&mut self.resyncs[resync_id], &mut self.chunks[chunk_no]);
        (resync.in_sync, resync.members) = (chunk.in_sync, chunk.in_sync | chunk.active & !chunk.lost);
        resync.summaries = vec![None; crate::mirror::parts::plan::VIEWS_MAX];
        (resync.stage, resync.to_summarise) =
            (Stage::Summing, std::mem::take(&mut chunk.shortcut.to_summarise));
        (chunk.shortcut.is_asked, chunk.shortcut.untouched) = (true, untouched);
        if work == Work::Map {
            chunk.shortcut.needs_map = false;
            chunk.check |= std::mem::take(&mut chunk.shortcut.flawed);
        }
        for replica in replicas_in(resync.members) {
            let chunk = self.chunk_ref(chunk_no, replica);
            let request = match work {
                Work::Map => Request::Map(chunk),
                _ => Request::Summary { chunk, first },
            };
            self.send_step(resync_id, Step::Summary { replica }, replica, request, out);
        }
    }

    /// Judges the answers of all members.
    pub(super) fn end_summary(&mut self, resync_id: ResyncId) {
        let resync = &mut self.resyncs[resync_id];
        let (chunk_no, first, work, in_sync) = (resync.chunk, resync.region, resync.work, resync.in_sync);
        let (answers, wanted, members) = (
            std::mem::take(&mut resync.summaries),
            resync.to_summarise,
            resync.members,
        );
        resync.stage = Stage::Idle;
        let is_valid = self.may_sync(chunk_no) && self.chunks[chunk_no].in_sync == in_sync;
        let chunk = &mut self.chunks[chunk_no];
        let sources = || replicas_in(in_sync).map(|replica| &answers[usize::from(replica)]);
        let needs_resync = match planted::on(Bug::SummarySkipsCheck) {
            true => 0,
            false => chunk.unsettled | chunk.check | chunk.thorough,
        };
        let open = chunk.shortcut.untouched & !needs_resync;
        let mut found = 0;
        for replica in replicas_in(members & !in_sync & chunk.active).filter(|_| is_valid) {
            let (own, there) = (
                &answers[usize::from(replica)],
                &mut chunk.replicas[usize::from(replica)],
            );
            if there.rotten && !planted::on(Bug::SummarySkipsRotten) {
                continue;
            }
            let (mut equal, mut left) = (open, !there.clean);
            for source in sources() {
                let (same, undecided) = match (own, source) {
                    (Some(Reply::Summary(own)), Some(Reply::Summary(source))) => {
                        let (end, pairs) = (own.end.min(source.end), own.hashes.iter().zip(&source.hashes));
                        let same = (pairs.zip(0..)).fold(0, |all, ((a, b), n)| all | u64::from(a == b) << n);
                        let judged = from(first) & !from(end) & !(own.unsure | source.unsure);
                        found |= same & judged & wanted;
                        (same & judged, wanted & from(end.max(first + 1)))
                    }
                    _ if work == Work::Map => {
                        let ((own, own_doubt), (source, doubt)) = (map_of(own), map_of(source));
                        let own = if planted::on(Bug::MapOfSourceOnly) { 0 } else { own };
                        (!(own | source), own & source & !(own_doubt | doubt))
                    }
                    _ => (0, 0),
                };
                (equal, left) = (equal & same, left & undecided);
            }
            there.clean |= equal;
            chunk.shortcut.to_summarise |= left;
        }
        if let Some(&Some(Reply::Map { records, extents, .. })) =
            sources().next().filter(|_| work == Work::Map)
        {
            chunk.shortcut.stored = Some((records, extents));
        }
        self.note_records(chunk_no, found);
        self.unlock(resync_id);
    }
}
