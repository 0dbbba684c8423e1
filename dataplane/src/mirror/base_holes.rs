//! Finds the extents in which no base of a clone has data. A record of zeros hides nothing there, so a sweep can free it.
//!
//! One extent at a time is read from the bases, outside of any lock. What they show never changes, so the answer is kept. After a
//! failure the next sweep of the region asks again.

use std::collections::{BTreeMap, BTreeSet};

use super::requests::Purpose;
use super::{Effect, Mirror, Phase};
use crate::config::SlotState;
use crate::ids::{BLOCKS_PER_EXTENT, BlockMask, ChunkKey, EXTENTS_PER_REGION};
use crate::memory::Arena;
use crate::replica::{ChunkRef, Reply, Request, Span, View};

/// Most extents that wait.
const WAITING_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct BaseHoles {
    /// For each region, the extents that were read, and those of them without data.
    found: BTreeMap<(u32, u8), (u16, u16)>,
    /// By chunk and extent.
    waiting: BTreeSet<(u32, u16)>,
    reading: Option<(u32, u16)>,
    memory: Option<Arena>,
}

impl BaseHoles {
    /// Forgets the answers, because a salvage changes what a base shows.
    pub(super) fn forget(&mut self) {
        self.found.clear();
    }
}

/// The region of an extent, and its bit there.
fn locate((c, extent): (u32, u16)) -> ((u32, u8), u16) {
    let extent = usize::from(extent);
    (
        (c, (extent / EXTENTS_PER_REGION) as u8),
        1 << (extent % EXTENTS_PER_REGION),
    )
}

impl Mirror {
    /// Whether zeros in a chunk may hide the data of a base.
    pub(super) fn has_base_at(&self, c: u32) -> bool {
        self.config.history.has_base && self.bases.first().is_none_or(|base| c < base.shown)
    }

    /// The same for an extent. If it turns out that they do not, its region is swept again.
    pub(super) fn may_hide_base(&mut self, extent: (u32, u16), out: &mut Vec<Effect>) -> bool {
        if !self.has_base_at(extent.0) {
            return false;
        }
        let ((place, bit), holes) = (locate(extent), &mut self.base_holes);
        let (read, empty) = holes.found.get(&place).copied().unwrap_or_default();
        if read & bit == 0 && holes.waiting.len() < WAITING_MAX {
            holes.waiting.insert(extent);
            self.probe_next(out);
        }
        empty & bit == 0
    }

    fn probe_next(&mut self, out: &mut Vec<Effect>) {
        while self.base_holes.reading.is_none() {
            let Some(extent) = self.base_holes.waiting.pop_first() else {
                self.base_holes.memory = None;
                return;
            };
            self.probe(extent, 0, out);
        }
    }

    /// Reads an extent of a base. Returns `None` if no replica can tell.
    fn probe(&mut self, (c, extent): (u32, u16), index: usize, out: &mut Vec<Effect>) -> Option<()> {
        let base = self.bases.get(index)?;
        if self.phase != Phase::Serving || base.salvage.is_some() || base.columns.group(c).is_some() {
            return None;
        }
        let (slot, disk) = base
            .chunks
            .get(c as usize)?
            .iter()
            .map(|slot| (slot, self.disks.known(slot.disk)))
            .find(|&(slot, d)| {
                slot.state == SlotState::InSync && !slot.lost && self.disks[usize::from(d)].sealed
            })?;
        let holes = &mut self.base_holes;
        holes.memory = holes.memory.take().or_else(|| Arena::new(BLOCKS_PER_EXTENT).ok());
        let (key, incarnation) = (
            ChunkKey {
                volume: base.id,
                layer: base.layer,
                chunk: c,
            },
            slot.incarnation,
        );
        let request = Request::Read {
            span: Span {
                chunk: ChunkRef { key, incarnation },
                extent,
                first: 0,
                count: BLOCKS_PER_EXTENT as u8,
            },
            raw: false,
            view: View::Base(base.epochs),
            data: holes.memory.as_ref()?.payload(0),
        };
        holes.reading = Some((c, extent));
        self.send(
            disk,
            incarnation,
            Purpose::Probe { base: index as u8 },
            request,
            out,
        );
        Some(())
    }

    pub(super) fn probe_reply(&mut self, index: usize, reply: Option<Reply>, out: &mut Vec<Effect>) {
        let extent = self.base_holes.reading.take().expect("a base is being read");
        // A request that was held back may have passed the guard of a base that was coded meanwhile.
        let is_mirrored = self
            .bases
            .get(index)
            .is_some_and(|base| base.columns.group(extent.0).is_none() && base.salvage.is_none());
        if let (
            Some(Reply::Read {
                holes,
                absent,
                bad: 0,
                ..
            }),
            true,
        ) = (reply, is_mirrored)
        {
            let has_more = self
                .bases
                .get(index + 1)
                .is_some_and(|base| extent.0 < base.shown);
            if holes == BlockMask::MAX && absent != 0 && has_more {
                self.probe(extent, index + 1, out);
            } else {
                let (place, bit) = locate(extent);
                let (read, empty) = self.base_holes.found.entry(place).or_default();
                *read |= bit;
                if holes == BlockMask::MAX {
                    *empty |= bit;
                    self.sweep_soon(place);
                }
            }
        }
        self.probe_next(out);
    }
}
