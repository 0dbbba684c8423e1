//! What the index says about a volume's snapshots: how many records each epoch has, and where two views differ. No page is read.

use std::collections::BTreeMap;

use super::Store;
use super::codec::ChunkState;
use super::tables::{ABSENT, Chunk, EMPTY};
use crate::code::{Role, Scheme, role};
use crate::history::Epochs;
use crate::ids::{EXTENTS_PER_CHUNK, EXTENTS_PER_REGION, REGIONS_PER_CHUNK, Version, VolumeId};
use crate::planted::{self, Bug};
use crate::replica::ChunkRef;

/// The number of records by their epoch and the epoch of their extent's next newer record, which is zero if there is none.
pub type EpochUsage = BTreeMap<(Version, Version), u64>;

/// A part of the chunk table, so that a call takes a bounded time.
#[derive(Clone, Copy, Debug)]
pub struct Portion {
    /// The volume whose replicas are looked at.
    pub volume: VolumeId,
    /// The first place of the table.
    pub from: u32,
    /// Most replicas.
    pub limit: usize,
}

impl Store {
    /// Visits the replicas of a portion. Returns the place to continue at.
    fn visit(&self, portion: Portion, mut visit: impl FnMut(&Chunk)) -> Option<u32> {
        let is_ours = |(_, chunk): &(u32, &Chunk)| {
            chunk.entry.state == ChunkState::Live && chunk.entry.chunk.key.volume == portion.volume
        };
        let mut chunks = (portion.from..)
            .zip(self.tables.in_use().get(portion.from as usize..)?)
            .filter(is_ours);
        chunks
            .by_ref()
            .take(portion.limit)
            .for_each(|(_, chunk)| visit(chunk));
        chunks.next().map(|(place, _)| place)
    }

    /// Adds the records of a portion to `usage`; coded data counts as its mirrors would. Returns the place to continue at.
    pub fn count_epochs(&self, portion: Portion, usage: &mut EpochUsage) -> Option<u32> {
        self.visit(portion, |chunk| {
            let key = chunk.entry.chunk.key;
            let weight = match Scheme::of_layer(key.layer) {
                None => 1,
                Some(scheme) if role(key) == Role::Data => u64::from(scheme.copies()),
                Some(_) => return,
            };
            let mut add =
                |epoch, above, count: u64| *usage.entry((epoch, above)).or_default() += count * weight;
            if !chunk.uppers.is_used() {
                return add(
                    Version::ZERO,
                    Version::ZERO,
                    u64::from(chunk.entry.extents - chunk.empties),
                );
            }
            for extent in 0..EXTENTS_PER_CHUNK as u16 {
                let mut above = Version::ZERO;
                for upper in chunk.uppers.of(extent).iter().rev() {
                    add(upper.epoch, std::mem::replace(&mut above, upper.epoch), 1);
                }
                let slot = chunk.slot(extent);
                if slot != ABSENT && slot & EMPTY == 0 {
                    add(Version::ZERO, above, 1);
                }
            }
        })
    }

    /// Adds for each replica of a portion the extents in which a view may differ from an older one, or without that from an
    /// empty volume, as a mask for each region. Returns the place to continue at.
    pub fn find_changes(
        &self,
        portion: Portion,
        view: &Epochs,
        older: Option<&Epochs>,
        found: &mut Vec<(ChunkRef, [u16; REGIONS_PER_CHUNK])>,
    ) -> Option<u32> {
        let differs = |epoch| {
            view.shows(epoch) != older.is_some_and(|older| older.shows(epoch))
                && (view.shows(epoch) || !planted::on(Bug::ChangesOnlyNewer))
        };
        self.visit(portion, |chunk| {
            // Records may be missing there.
            let unsure = chunk.entry.in_doubt | chunk.entry.given_up;
            let oldest = chunk.map().filter(|_| differs(Version::ZERO));
            let of_region = |region: usize| {
                if unsure >> region & 1 != 0 {
                    return u16::MAX;
                }
                let oldest = (region * EXTENTS_PER_REGION..(region + 1) * EXTENTS_PER_REGION)
                    .filter(|&extent| oldest.is_some_and(|map| map[extent] & EMPTY == 0));
                let uppers = chunk.uppers.in_region(region).iter();
                let uppers = uppers.filter(|upper| differs(upper.epoch));
                let extents = oldest.chain(uppers.map(|upper| usize::from(upper.extent)));
                extents.fold(0, |all, extent| all | 1 << (extent % EXTENTS_PER_REGION))
            };
            found.push((chunk.entry.chunk, std::array::from_fn(of_region)));
        })
    }
}
