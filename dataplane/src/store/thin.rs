//! Space of a thin file, which its file system allocates when the file is written.
//!
//! The file system may be full. A write that failed for that reason would fail the disk, since the write's record is in
//! the journal by then. So space is allocated before anything else of the write happens, for a run of slots at a time
//! and for their records. If there is none the write is refused, and the disk goes on. Journal, checkpoints and tables
//! have had their space since the disk was formatted or opened.
//!
//! Zeros need no space: a range without space is zeroed by deallocating it. The store knows only of allocations since
//! the disk was opened; to allocate a range again costs nothing.

use super::codec::RECORDS_PER_PAGE;
use super::op_id::OpId;
use super::ops::{List, OPS_MAX};
use super::tables::{ABSENT, EMPTY};
use super::{Effect, Failure, Kind, Store, token};
use crate::disk::{BlockIo, Io, IoError};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, EXTENT};
use crate::replica::Status;

/// Slots allocated at once: 4 MiB, and whole pages of records.
const RUN: u32 = 64;
/// About a minute.
const FULL_TICKS: u32 = 600;
/// Token flag that distinguishes zeroing from other data I/O.
pub(super) const ZEROS: u8 = 1;

/// Tracks which slots of a thin file have space allocated.
#[derive(Debug)]
pub(super) struct Thin {
    /// A bit for each slot that is known to have its space.
    has: Vec<u64>,
    allocations: Vec<Allocation>,
    /// There was no space for a whole run: slots are allocated one by one.
    tight: bool,
    /// For so many more ticks the file system counts as full.
    full_ticks: u32,
}

/// An allocation in flight.
#[derive(Debug)]
struct Allocation {
    first: u32,
    count: u32,
    /// The number of its I/Os still in flight.
    left: u8,
    error: Option<IoError>,
    /// Slots that were deallocated concurrently. The order of the two operations is unknown.
    undone: u64,
    waiters: List,
}

impl Allocation {
    fn covers(&self, slot: u32) -> bool {
        slot >= self.first && slot - self.first < self.count
    }
}

impl Thin {
    fn new(slots: u64) -> Self {
        Thin {
            has: vec![0; slots.div_ceil(u64::from(RUN)) as usize],
            allocations: Vec::with_capacity(OPS_MAX),
            tight: false,
            full_ticks: 0,
        }
    }

    fn undo(&mut self, slot: u32) {
        let (run, bit) = (slot / RUN, 1 << (slot % RUN));
        self.has[run as usize] &= !bit;
        for allocation in self
            .allocations
            .iter_mut()
            .filter(|allocation| allocation.first / RUN == run)
        {
            allocation.undone |= bit;
        }
    }

    /// Whether an allocation is in flight.
    pub(super) fn is_allocating(&self) -> bool {
        !self.allocations.is_empty()
    }

    /// Switches back to allocating whole runs.
    pub(super) fn relax(&mut self) {
        (self.tight, self.full_ticks) = (false, self.full_ticks.saturating_sub(1));
    }

    /// Whether an allocation has lately found no space.
    pub(super) fn is_full(&self) -> bool {
        self.full_ticks > 0
    }

    /// Forgets all waiters: the disk has failed.
    pub(super) fn forget_waiting(&mut self) {
        self.allocations
            .iter_mut()
            .for_each(|allocation| allocation.waiters = List::EMPTY);
    }
}

impl Store {
    /// Allocates space for everything except data and records. Does not change the disk's contents.
    ///
    /// # Errors
    /// Fails if there is no space, or if the disk is not a Unibody disk.
    pub fn reserve(io: &mut dyn BlockIo) -> Result<(), super::OpenError> {
        let (layout, _) = super::load::superblock(io, &mut super::findings::Findings::default())?;
        layout.reserve(io)?;
        Ok(())
    }

    /// Declares that the disk is a thin file. Call this before the first request.
    pub fn set_thin(&mut self) {
        self.thin = Some(Thin::new(self.layout.superblock.slots));
    }

    /// Whether a slot has its space. If not, the operation waits for an allocation, and is refused if that fails.
    #[inline]
    pub(super) fn has_space(&mut self, id: OpId, slot: u32, out: &mut Vec<Effect>) -> bool {
        match &self.thin {
            Some(thin) if thin.has[(slot / RUN) as usize] >> (slot % RUN) & 1 == 0 => {
                self.allocate(id, slot, out);
                false
            }
            _ => true,
        }
    }

    fn allocate(&mut self, id: OpId, slot: u32, out: &mut Vec<Effect>) {
        let Some(thin) = &mut self.thin else { return };
        if let Some(allocation) = thin
            .allocations
            .iter_mut()
            .find(|allocation| allocation.covers(slot))
        {
            return self.ops.push(&mut allocation.waiters, id);
        }
        let slots = self.layout.superblock.slots as u32;
        let (first, count) = match thin.tight {
            true => (slot, 1),
            false => (slot / RUN * RUN, RUN.min(slots - slot / RUN * RUN)),
        };
        let pages = first / RECORDS_PER_PAGE as u32..=(first + count - 1) / RECORDS_PER_PAGE as u32;
        let records = (pages.end() - pages.start() + 1) * BLOCK as u32;
        let ranges = [
            (self.layout.page_at(*pages.start()), records),
            (self.layout.block_at(first, 0), count * EXTENT as u32),
        ];
        for (offset, len) in ranges {
            out.push(Effect::Io {
                token: token(Kind::Allocate, 0, 0, count as u8, first),
                io: Io::Allocate { offset, len },
            });
        }
        let mut waiters = List::EMPTY;
        self.ops.push(&mut waiters, id);
        thin.allocations.push(Allocation {
            first,
            count,
            left: ranges.len() as u8,
            error: None,
            undone: 0,
            waiters,
        });
    }

    /// An I/O of an allocation has ended.
    pub(super) fn allocation_completed(
        &mut self,
        first: u32,
        count: u8,
        result: Result<(), IoError>,
        out: &mut Vec<Effect>,
    ) {
        let thin = self.thin.as_mut().expect("only a thin disk allocates");
        let is_it =
            |allocation: &Allocation| (allocation.first, allocation.count) == (first, u32::from(count));
        let at = thin
            .allocations
            .iter()
            .position(is_it)
            .expect("the allocation should be in flight");
        let allocation = &mut thin.allocations[at];
        allocation.left -= 1;
        allocation.error = allocation.error.or(result.err());
        if allocation.left > 0 {
            return;
        }
        let mut allocation = thin.allocations.swap_remove(at);
        if self.failed.is_some() {
            return;
        }
        match allocation.error {
            None => {
                let run = u64::MAX >> (u64::BITS - allocation.count) << (first % RUN);
                thin.has[(first / RUN) as usize] |= run & !allocation.undone;
                self.ops.wake_all(&mut allocation.waiters);
            }
            Some(IoError::NoSpace) if allocation.count > 1 => {
                (thin.tight, thin.full_ticks) = (true, FULL_TICKS);
                self.ops.wake_all(&mut allocation.waiters);
            }
            Some(IoError::NoSpace) => self.refuse_space(first, allocation.waiters, out),
            Some(_) => self.fail(Failure::Data, out),
        }
    }

    /// Refuses the operations that wait for a slot which got no space. They all address the same extent. If it has no
    /// record yet, the slot is released.
    fn refuse_space(&mut self, slot: u32, mut waiters: List, out: &mut Vec<Effect>) {
        if let Some(id) = waiters.first().filter(|_| self.windows.is_taken(slot)) {
            self.give_back(id, slot);
        }
        while let Some(id) = self.ops.pop(&mut waiters) {
            self.refuse(id, Status::NoSpace, out);
        }
    }

    /// Blocks of an extent were zeroed. If it was the whole extent, its space is deallocated.
    pub(super) fn zeroed(&mut self, id: OpId, blocks: u8) {
        if self.thin.is_none() || usize::from(blocks) < BLOCKS_PER_EXTENT {
            return;
        }
        let op = &self.ops[id];
        let slot = self.tables.chunks[op.place as usize].slot_at(op.extent, op.epoch);
        if slot != ABSENT {
            self.deallocated(slot & !EMPTY);
        }
    }

    pub(super) fn deallocated(&mut self, slot: u32) {
        self.thin.iter_mut().for_each(|thin| thin.undo(slot));
    }

    /// Whether a slot is known to have space in a thin file.
    pub(super) fn is_allocated(&self, slot: u32) -> bool {
        self.thin
            .as_ref()
            .is_some_and(|thin| thin.has[(slot / RUN) as usize] >> (slot % RUN) & 1 == 1)
    }

    /// The free slots of a window were zeroed, and so deallocated.
    pub(super) fn window_zeroed(&mut self, window: u32) {
        let slots = self.layout.superblock.slots as u32;
        if let Some(thin) = &mut self.thin {
            let first = window * super::slots::WINDOW;
            (first..(first + super::slots::WINDOW).min(slots)).for_each(|slot| thin.undo(slot));
        }
    }
}
