//! Chunks that have lost their newest data, see [`Salvage`].

use crate::config::Salvage;
use crate::ids::{BlockMask, EXTENTS_PER_REGION, Version};
use crate::memory::Payload;
use crate::mirror::parts::chunk::slots;
use crate::mirror::parts::index::{ChunkNo, PieceId, TaskId};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::task::Stage;
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::{ExtentDigest, ExtentImage, Request};

impl Mirror {
    /// Whether a chunk has old data that nobody has agreed to.
    #[inline]
    pub(in crate::mirror) fn is_withheld(&self, c: ChunkNo) -> bool {
        self.config
            .salvage
            .as_ref()
            .is_some_and(|salvage| salvage.withholds(c.0) && !planted::on(Bug::WithheldServed))
    }

    pub(in crate::mirror) fn is_uncovered(&self, c: ChunkNo) -> bool {
        self.config
            .salvage
            .as_ref()
            .is_some_and(|salvage| salvage.uncovered.contains(&c.0))
    }

    /// What applies to the volume or base that a piece reads.
    pub(in crate::mirror) fn salvage_of(&self, p: PieceId) -> Option<&Salvage> {
        match self.pieces[p].base() {
            None => self.config.salvage.as_deref(),
            Some(base) => self.bases.get(base)?.salvage.as_deref(),
        }
    }

    /// Whether blocks that a mirror has lost are looked for in its stripes. If they are not there, they are errors and no zeros.
    #[cold]
    pub(in crate::mirror) fn seeks_in_stripes(&mut self, p: PieceId, lost: BlockMask) -> bool {
        let piece = &self.pieces[p];
        let seeks = piece.level.is_multiple_of(2)
            && self
                .salvage_of(p)
                .is_some_and(|salvage| salvage.uncovered.contains(&piece.chunk.0))
            && self.group_beneath(p).is_some();
        self.pieces[p].sought |= if seeks { lost } else { 0 };
        seeks
    }

    /// Whether the stripes lack a block or an edge that was sought there.
    pub(in crate::mirror) fn has_sought_in_vain(&self, p: PieceId, absent: BlockMask) -> bool {
        self.pieces[p].sought & absent != 0 && self.pieces[p].level % 2 == 1
    }

    /// Whether the control state counts on an old copy that its disk does not have. It must learn that before the replica is
    /// created again, or it would take the holes of an unfinished rebuild for zeros.
    pub(in crate::mirror) fn lacks_old_copy(&self, c: ChunkNo, i: usize) -> bool {
        let slot = &self.chunks[c].slots[i];
        slot.past.is_old && !slot.present && self.disks[usize::from(slot.disk)].sealed
    }

    /// Hides from a task's plans the records above epoch zero that only an old copy has. They are removed last and oldest first, or a
    /// salvage after an interrupted resync would show the data beneath them.
    pub(in crate::mirror) fn defer_leftovers(&mut self, t: TaskId) {
        let task = &mut self.tasks[t];
        if task.epoch == Version::ZERO {
            return;
        }
        let chunk = &self.chunks[task.chunk];
        let behind = slots(task.members & !task.in_sync & !chunk.equal(task.region));
        for slot in behind.filter(|&slot| chunk.slots[usize::from(slot)].past.is_old) {
            for e in 0..EXTENTS_PER_REGION {
                let mut in_sync = slots(task.in_sync).flat_map(|other| &task.digests[usize::from(other)]);
                if in_sync.all(|digest| digest[e] == ExtentDigest::default())
                    && let Some(digest) = &mut task.digests[usize::from(slot)]
                    && digest[e].image.version != Version::ZERO
                {
                    digest[e] = ExtentDigest::default();
                    let leftover = (task.epoch, slot, e as u8);
                    if !task.leftovers.contains(&leftover) {
                        task.leftovers.push(leftover);
                    }
                }
            }
        }
    }

    /// Starts to remove the leftovers of the oldest epoch. Returns false if there are none.
    pub(in crate::mirror) fn remove_leftovers(&mut self, t: TaskId, out: &mut Vec<Effect>) -> bool {
        let Some(&(oldest, ..)) = self.tasks[t].leftovers.last() else {
            return false;
        };
        self.tasks[t].stage = Stage::Clearing;
        while let Some((epoch, slot, e)) = self.tasks[t].leftovers.pop_if(|(epoch, ..)| *epoch == oldest) {
            let task = &self.tasks[t];
            let request = Request::Install {
                chunk: self.chunk_ref(task.chunk, slot),
                extent: task.extent(e.into()),
                epoch,
                ordered: true,
                bad: 0,
                image: ExtentImage::default(),
                write: 0,
                data: Payload::NONE,
            };
            self.send_step(t, Step::Install { slot }, slot, request, out);
        }
        true
    }

    /// Whether a torn block of a chunk may be a torn copy. That has zeros where no guest has written any, so it is not adopted.
    pub(in crate::mirror) fn may_have_torn_copies(&self, c: ChunkNo) -> bool {
        let chunk = &self.chunks[c];
        slots(chunk.in_sync).all(|slot| chunk.slots[usize::from(slot)].past.is_begun)
    }
}
