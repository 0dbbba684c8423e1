//! Summaries: one hash for the records of each region of a replica, in all epochs. No data is read.
//!
//! Two replicas have the same hash where their digests would agree. A summary is not ordered with other operations: the owner
//! ignores the regions that it has changed meanwhile.

use super::op_id::OpId;
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Store};
use crate::history::HEAD;
use crate::ids::{EXTENTS_PER_CHUNK, EXTENTS_PER_REGION, Version};
use crate::planted::{self, Bug};
use crate::replica::{ChunkRef, ExtentImage, Reply, Status, Summary};

/// A summary ends early after so many pages from the device, as many as a digest may need, or after so many records.
const PAGES_MAX: u8 = 16;
const RECORDS_MAX: u16 = 2048;

/// A summary in progress. It walks up the extents, and down the records of each.
#[derive(Debug)]
pub(super) struct Summing {
    summary: Box<Summary>,
    first: u8,
    extent: u16,
    /// The records of the extent below this epoch are left.
    below: Version,
    pages: u8,
    records: u16,
}

/// Adds a record to the hash of its region.
fn add(hash: &mut [u8; 32], extent: u16, epoch: Version, image: &ExtentImage) {
    let version = if planted::on(Bug::SummaryWithoutVersions) {
        0
    } else {
        image.version.0
    };
    let mut bytes = [0; 92];
    let masks = [
        extent,
        image.valid,
        image.zero,
        image.lost,
        image.crc_u & image.valid,
    ];
    let all = ([epoch.0, version].into_iter().flat_map(u64::to_le_bytes))
        .chain(masks.into_iter().flat_map(u16::to_le_bytes))
        .chain(image.crcs.into_iter().flat_map(u32::to_le_bytes));
    bytes.iter_mut().zip(all).for_each(|(to, byte)| *to = byte);
    *hash = *blake3::keyed_hash(hash, &bytes).as_bytes();
}

impl Store {
    pub(super) fn go_on_summary(&mut self, id: OpId, chunk: &ChunkRef, first: u8, out: &mut Vec<Effect>) {
        let place = self.ops[id].place;
        if !self.alive(place, chunk) {
            return self.refuse(id, Status::NoChunk, out);
        }
        let mut at = self.ops[id].summing.take().unwrap_or_else(|| {
            Box::new(Summing {
                summary: Box::default(),
                first,
                extent: u16::from(first) * EXTENTS_PER_REGION as u16,
                below: HEAD,
                pages: 0,
                records: 0,
            })
        });
        while usize::from(at.extent) < EXTENTS_PER_CHUNK && at.pages < PAGES_MAX && at.records < RECORDS_MAX {
            let (state, extent) = (&self.tables.chunks[place as usize], at.extent);
            let epoch = match planted::on(Bug::SummaryOfEpochZero) {
                true => Version::ZERO,
                false => state.uppers.below(extent, at.below),
            };
            // A store may forget a record of epoch zero without data at any time.
            let slot = state.slot_at(extent, epoch);
            if slot != ABSENT && slot & EMPTY == 0 {
                let Some(frame) = self.find_page(id, slot, out) else {
                    at.pages += 1;
                    self.ops[id].summing = Some(at);
                    return;
                };
                let Some(record) = self.extent_record(frame, slot, chunk, extent, epoch) else {
                    return self.fail(Failure::MetadataRead, out);
                };
                let (region, image) = (usize::from(extent) / EXTENTS_PER_REGION, &record.image);
                add(&mut at.summary.hashes[region], extent, epoch, image);
                at.summary.unsure |= u64::from(image.valid | image.lost == 0) << region;
                at.records += 1;
            }
            (at.extent, at.below) = if epoch == Version::ZERO {
                (extent + 1, HEAD)
            } else {
                (extent, epoch)
            };
        }
        let (state, mut summary) = (&self.tables.chunks[place as usize], at.summary);
        summary.end = (usize::from(at.extent) / EXTENTS_PER_REGION) as u8;
        if let Some(unfinished) = summary.hashes.get_mut(usize::from(summary.end)) {
            *unfinished = [0; 32];
        }
        if summary.end == at.first {
            // The region alone is too much for a summary.
            summary.unsure |= 1 << summary.end;
            summary.end += 1;
        }
        for (regions, bug) in [
            (state.entry.in_doubt | state.entry.suspect, Bug::SummaryHidesDoubt),
            (state.entry.given_up, Bug::SummaryHidesGivenUp),
            (state.recent.named, Bug::SummaryHidesDoubt),
        ] {
            summary.unsure |= if planted::on(bug) { 0 } else { regions };
        }
        self.counters.summaries += 1;
        self.end(id, Reply::Summary(summary), out);
    }
}
