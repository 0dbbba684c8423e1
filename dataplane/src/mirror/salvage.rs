//! Chunks that have lost their newest data, see [`Salvage`].

use crate::config::Salvage;
use crate::ids::BlockMask;
use crate::planted::{self, Bug};

use super::Mirror;
use super::chunk::slots;

impl Mirror {
    /// Whether a chunk has old data that nobody has agreed to.
    #[inline]
    pub(super) fn is_withheld(&self, c: u32) -> bool {
        self.config
            .salvage
            .as_ref()
            .is_some_and(|salvage| salvage.withholds(c) && !planted::on(Bug::WithheldServed))
    }

    pub(super) fn is_uncovered(&self, c: u32) -> bool {
        self.config
            .salvage
            .as_ref()
            .is_some_and(|salvage| salvage.uncovered.contains(&c))
    }

    /// What applies to the volume or base that a piece reads.
    pub(super) fn salvage_of(&self, p: u32) -> Option<&Salvage> {
        match self.pieces[p].base() {
            None => self.config.salvage.as_deref(),
            Some(base) => self.bases.get(base)?.salvage.as_deref(),
        }
    }

    /// Whether blocks that a mirror has lost are looked for in its stripes. If they are not there, they are errors and no zeros.
    #[cold]
    pub(super) fn seeks_in_stripes(&mut self, p: u32, lost: BlockMask) -> bool {
        let piece = &self.pieces[p];
        let seeks = piece.level.is_multiple_of(2)
            && self
                .salvage_of(p)
                .is_some_and(|salvage| salvage.uncovered.contains(&piece.chunk))
            && self.group_beneath(p).is_some();
        self.pieces[p].sought |= if seeks { lost } else { 0 };
        seeks
    }

    /// Whether the stripes lack a block or an edge that was sought there.
    pub(super) fn has_sought_in_vain(&self, p: u32, absent: BlockMask) -> bool {
        self.pieces[p].sought & absent != 0 && self.pieces[p].level % 2 == 1
    }

    /// Whether the control state counts on an old copy that its disk does not have. It must learn that before the replica is
    /// created again, or it would take the holes of an unfinished rebuild for zeros.
    pub(super) fn lacks_old_copy(&self, c: u32, i: usize) -> bool {
        let slot = &self.chunks[c as usize].slots[i];
        slot.past.is_old && !slot.present && self.disks[usize::from(slot.disk)].sealed
    }

    /// Whether a torn block of a chunk may be a torn copy. That has zeros where no guest has written any, so it is not adopted.
    pub(super) fn may_have_torn_copies(&self, c: u32) -> bool {
        let chunk = &self.chunks[c as usize];
        slots(chunk.in_sync).all(|slot| chunk.slots[usize::from(slot)].past.is_begun)
    }
}
