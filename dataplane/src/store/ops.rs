//! Operations in flight: a fixed slab, the ordering of operations on one extent, and wait lists.
//!
//! An operation is in its bucket from the moment it is admitted until it ends. Buckets are short lists in order of
//! arrival; an operation begins when no earlier one of its bucket touches the same blocks of the same extent, unless
//! both only read.
//!
//! Invariant: besides its bucket, an operation is in at most one list. That is either the ready list or a wait list,
//! here or in the journal, the cache, the flusher or the thin file.

use super::codec::Record;
use super::op_id::OpId;
use crate::ids::{BlockMask, Version};
use crate::planted::{self, Bug};
use crate::replica::{Crcs, ExtentDigest, Header, Request, Status};

/// Maximum number of operations in flight.
pub(super) const OPS_MAX: usize = 2048;
/// How many of these are reserved for the freeing of slots.
pub(super) const FREES_MAX: usize = 32;
/// Most frees at a time if they zero nothing. They leave half as many operations to requests.
pub(super) const QUICK_FREES_MAX: usize = 1024;
/// No place, slot or page.
pub(super) const NIL: u32 = u32::MAX;

const BUCKETS: usize = 4096;

/// The current step of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Waits for earlier operations on its blocks.
    Ordered,
    /// Waits for journal room, a page or a mark; begins again when woken.
    Begin,
    /// Its I/O or journal block is in flight.
    Under,
    /// Data I/O that must be durable before the metadata changes. A free zeroes its slot, a settle zeroes an extent's
    /// invalid blocks, and a write over a lost block writes its data.
    Zeroing,
    /// Waits for a flush of the I/O from [`Step::Zeroing`].
    ZeroFlush,
    /// After [`Step::ZeroFlush`]: changes the record or the chunk's entry.
    FreeJournal,
    /// A free waits until its journal entry is flushed.
    FreeFlush,
    /// Waits for a flush, then is done.
    LastFlush,
    /// A carried write that is answered, and not released.
    Carried,
}

/// The blocks that a carried change zeroes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Wipe {
    /// Those of its own slot.
    pub(super) blocks: BlockMask,
    /// The slot that it frees, and the blocks of that.
    pub(super) vacated: Option<(u32, BlockMask)>,
}

/// The state of a read of data whose record is not in memory yet (`read_early.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Early {
    No,
    Reading,
    /// The record has arrived first.
    Awaited,
    /// `found` has the CRC-32U of the blocks of `slot`.
    Read,
    Over,
}

/// Whether an install frees a quarantined slot for itself (`quarantine.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reclaim {
    No,
    Running,
    /// It may take the last free slot.
    Done,
}

/// One operation.
#[derive(Debug)]
pub(super) struct Op {
    pub(super) tag: u64,
    pub(super) header: Header,
    /// `None` if the operation frees an extent.
    pub(super) request: Option<Request>,
    pub(super) step: Step,
    /// Index of its chunk, or of its volume for a seal.
    pub(super) place: u32,
    pub(super) extent: u16,
    /// The epoch of the record that it works on. A read or settle: of the one that it looked at last.
    pub(super) epoch: Version,
    pub(super) mask: BlockMask,
    pub(super) exclusive: bool,
    pub(super) bucketed: bool,
    /// Counts as a writer of its chunk.
    pub(super) writing: bool,
    /// I/Os in flight.
    pub(super) ios: u16,
    /// Waits for its journal block.
    pub(super) journaling: bool,
    /// The sequence that the journal must reach before this operation's flush is sent.
    pub(super) need: u64,
    /// Operations of older generations that a seal waits for.
    pub(super) older: u32,
    /// The operation is a seal that has been journaled.
    pub(super) sealing: bool,
    pub(super) slot: u32,
    /// A write that may be carried, and so need not wait for carried writes.
    pub(super) may_carry: bool,
    /// A carried write: the arena page at which its copy begins.
    pub(super) copy: u32,
    /// A carried discard or merge: what it does once it is durable.
    pub(super) wipe: Wipe,
    /// A read: whether it has fetched its data beside its record.
    pub(super) early: Early,
    pub(super) reclaim: Reclaim,
    /// A read: the blocks that have CRC-32U.
    pub(super) crc_u: BlockMask,
    pub(super) holes: BlockMask,
    pub(super) bad: BlockMask,
    pub(super) lost: BlockMask,
    /// A read has found no record that knows these blocks so far.
    pub(super) absent: BlockMask,
    /// A change has waited for a flush of these first writes.
    pub(super) flushed_first: BlockMask,
    /// A digest has loaded the record beneath that of its present extent.
    pub(super) has_looked_beneath: bool,
    /// A write: the blocks that it has marked as first writes.
    pub(super) marks: BlockMask,
    /// A digest: the next epoch, as far as it is known.
    pub(super) next_epoch: Version,
    pub(super) expected: Crcs,
    pub(super) found: Crcs,
    pub(super) cursor: u8,
    pub(super) in_doubt: bool,
    pub(super) digest: Option<Box<[ExtentDigest; 16]>>,
    pub(super) summing: Option<Box<super::summary::Summing>>,
    pub(super) failed: Option<Status>,
    before: OpId,
    after: OpId,
    link: OpId,
    used: bool,
}

impl Op {
    #[inline]
    pub(super) fn is_write(&self) -> bool {
        matches!(self.request, Some(Request::Write { .. }))
    }

    /// Whether both are writes of different epochs. They may not overlap even on different blocks: the record that the later
    /// one changes depends on the record that the earlier one makes, and must be the same on all replicas.
    fn crosses(&self, other: &Op) -> bool {
        match (&self.request, &other.request) {
            (Some(Request::Write { epoch: a, .. }), Some(Request::Write { epoch: b, .. })) => {
                a != b && !planted::on(Bug::EpochsOverlap)
            }
            _ => false,
        }
    }

    /// Whether a seal of a later generation has to wait for it.
    fn is_owners(&self) -> bool {
        self.request
            .as_ref()
            .is_some_and(|request| !request.is_for_base())
            && self.step != Step::Carried
    }
}

/// A first-in first-out list of operations.
#[derive(Clone, Copy, Debug)]
pub(super) struct List {
    head: OpId,
    tail: OpId,
}

impl List {
    pub(super) const EMPTY: List = List {
        head: OpId::NONE,
        tail: OpId::NONE,
    };

    /// The operation that has waited longest.
    pub(super) fn first(&self) -> Option<OpId> {
        (self.head != OpId::NONE).then_some(self.head)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.head == OpId::NONE
    }
}

/// All operations of a store.
#[derive(Debug)]
pub(super) struct Ops {
    all: Vec<Op>,
    free: Vec<OpId>,
    buckets: Vec<List>,
    frees: usize,
    /// Operations that are ready to resume.
    ready: List,
    /// Operations that wait for room in the journal, or for a window to take a slot from.
    awaiting_journal: List,
    /// Operations that wait for a frame of the cache.
    awaiting_frame: List,
    /// Seals that wait, or may have to wait, for operations of older generations.
    seals: usize,
    /// An operation has begun to wait for a carried write.
    pub(super) is_held_up: bool,
}

impl std::ops::Index<OpId> for Ops {
    type Output = Op;
    #[inline]
    fn index(&self, id: OpId) -> &Op {
        &self.all[id.0 as usize]
    }
}

impl std::ops::IndexMut<OpId> for Ops {
    #[inline]
    fn index_mut(&mut self, id: OpId) -> &mut Op {
        &mut self.all[id.0 as usize]
    }
}

#[inline]
fn bucket(place: u32, extent: u16) -> usize {
    let key = u64::from(place) << 10 | u64::from(extent);
    (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 52) as usize
}

impl Ops {
    pub(super) fn new() -> Self {
        const { assert!(BUCKETS == 1 << 12, "bucket() yields twelve bits") };
        const { assert!(size_of::<Record>() < 256) };
        let empty = || Op {
            tag: 0,
            header: Header {
                volume: crate::ids::VolumeId(0),
                generation: crate::ids::Generation(0),
                stable: Version::ZERO,
            },
            request: None,
            step: Step::Begin,
            place: NIL,
            extent: 0,
            epoch: Version::ZERO,
            mask: 0,
            exclusive: false,
            bucketed: false,
            writing: false,
            ios: 0,
            journaling: false,
            need: 0,
            older: 0,
            sealing: false,
            slot: 0,
            may_carry: false,
            copy: NIL,
            wipe: Wipe::default(),
            early: Early::No,
            reclaim: Reclaim::No,
            crc_u: 0,
            holes: 0,
            bad: 0,
            lost: 0,
            absent: 0,
            flushed_first: 0,
            has_looked_beneath: false,
            marks: 0,
            next_epoch: Version::ZERO,
            expected: Crcs::default(),
            found: Crcs::default(),
            cursor: 0,
            in_doubt: false,
            digest: None,
            summing: None,
            failed: None,
            before: OpId::NONE,
            after: OpId::NONE,
            link: OpId::NONE,
            used: false,
        };
        Ops {
            all: (0..OPS_MAX).map(|_| empty()).collect(),
            free: Ops::ids().rev().collect(),
            buckets: vec![List::EMPTY; BUCKETS],
            frees: 0,
            ready: List::EMPTY,
            awaiting_journal: List::EMPTY,
            awaiting_frame: List::EMPTY,
            seals: 0,
            is_held_up: false,
        }
    }

    /// All places, in use or not.
    pub(super) fn ids() -> impl DoubleEndedIterator<Item = OpId> {
        (0..OPS_MAX as u32).map(OpId)
    }

    /// Allocates an operation for a request. Returns `None` if all are in use.
    #[inline]
    pub(super) fn take(&mut self, tag: u64, header: &Header, request: &Request) -> Option<OpId> {
        if self.free.len() <= FREES_MAX.saturating_sub(self.frees) {
            return None;
        }
        let id = self.free.pop()?;
        self.fill(id, tag, header);
        self[id].request = Some(*request);
        Some(id)
    }

    /// Takes an operation for the freeing of an extent.
    pub(super) fn take_free(&mut self, is_quick: bool) -> Option<OpId> {
        let has_spare = self.frees < QUICK_FREES_MAX && self.free.len() > QUICK_FREES_MAX / 2;
        if self.frees >= FREES_MAX && !(is_quick && has_spare) {
            return None;
        }
        let id = self.free.pop()?;
        self.frees += 1;
        let header = self[id].header;
        self.fill(id, 0, &header);
        self[id].request = None;
        Some(id)
    }

    #[inline]
    fn fill(&mut self, id: OpId, tag: u64, header: &Header) {
        let op = &mut self[id];
        op.tag = tag;
        op.header = *header;
        op.step = Step::Begin;
        op.place = NIL;
        op.bucketed = false;
        op.writing = false;
        op.ios = 0;
        op.journaling = false;
        op.need = 0;
        (op.older, op.sealing) = (0, false);
        (op.slot, op.copy, op.may_carry, op.crc_u) = (NIL, NIL, false, 0);
        op.holes = 0;
        op.bad = 0;
        (op.lost, op.absent, op.marks, op.epoch) = (0, 0, 0, Version::ZERO);
        (op.flushed_first, op.has_looked_beneath) = (0, false);
        op.found = Crcs::default();
        (op.cursor, op.early, op.reclaim) = (0, Early::No, Reclaim::No);
        op.in_doubt = false;
        op.failed = None;
        op.link = OpId::NONE;
        op.used = true;
    }

    /// Returns a finished operation to the slab.
    #[inline]
    pub(super) fn give(&mut self, id: OpId) {
        let op = &mut self[id];
        assert!(op.used && op.ios == 0 && !op.bucketed);
        op.used = false;
        (op.digest, op.summing) = (None, None);
        if op.request.is_none() {
            self.frees -= 1;
        }
        self.free.push(id);
    }

    /// Operations in flight.
    pub(super) fn in_flight(&self) -> usize {
        OPS_MAX - self.free.len()
    }

    /// The number of frees in flight.
    pub(super) fn frees(&self) -> usize {
        self.frees
    }

    /// Whether slab entry `id` is in use.
    pub(super) fn is_used(&self, id: OpId) -> bool {
        self[id].used
    }

    /// Puts an operation in its bucket. Returns whether it may start now.
    #[inline]
    pub(super) fn order(
        &mut self,
        id: OpId,
        place: u32,
        extent: u16,
        mask: BlockMask,
        exclusive: bool,
    ) -> bool {
        let b = bucket(place, extent);
        let tail = self.buckets[b].tail;
        let op = &mut self[id];
        (op.place, op.extent, op.mask, op.exclusive) = (place, extent, mask, exclusive);
        (op.before, op.after, op.bucketed) = (tail, OpId::NONE, true);
        if tail == OpId::NONE {
            self.buckets[b] = List { head: id, tail: id };
            return true;
        }
        self[tail].after = id;
        self.buckets[b].tail = id;
        !self.blocked(id)
    }

    /// Whether the operation conflicts with an earlier one in its bucket.
    #[inline]
    pub(super) fn blocked(&mut self, id: OpId) -> bool {
        let op = &self.all[id.0 as usize];
        let mut at = op.before;
        while at != OpId::NONE {
            let other = &self.all[at.0 as usize];
            if other.place == op.place && other.extent == op.extent {
                let overlaps = other.mask & op.mask != 0 && (other.exclusive || op.exclusive);
                if other.step != Step::Carried {
                    if overlaps || op.crosses(other) {
                        return true;
                    }
                } else if op.exclusive && (overlaps && !op.may_carry || !other.is_write()) {
                    self.is_held_up = true;
                    return true;
                }
            }
            at = other.before;
        }
        false
    }

    /// Whether a carried change of the extent is not released.
    pub(super) fn is_carrying(&self, place: u32, extent: u16) -> bool {
        let mut at = self.buckets[bucket(place, extent)].head;
        while at != OpId::NONE
            && (self[at].copy == NIL || (self[at].place, self[at].extent) != (place, extent))
        {
            at = self[at].after;
        }
        at != OpId::NONE
    }

    /// The last carried write of an operation's extent that came before it; [`OpId::NONE`] if there is none.
    pub(super) fn carrier_before(&self, id: OpId) -> OpId {
        let (op, mut at) = (&self[id], self[id].before);
        while at != OpId::NONE
            && (self[at].copy == NIL || (self[at].place, self[at].extent) != (op.place, op.extent))
        {
            at = self[at].before;
        }
        at
    }

    /// The blocks of all operations on an extent that `counts` selects.
    #[inline]
    pub(super) fn blocks_of(&self, place: u32, extent: u16, counts: impl Fn(&Op) -> bool) -> BlockMask {
        let (mut at, mut blocks) = (self.buckets[bucket(place, extent)].head, 0);
        while at != OpId::NONE {
            let op = &self[at];
            if (op.place, op.extent) == (place, extent) && counts(op) {
                blocks |= op.mask;
            }
            at = op.after;
        }
        blocks
    }

    /// Whether an operation changes the extent, or waits to.
    #[inline]
    pub(super) fn is_changing(&self, place: u32, extent: u16) -> bool {
        self.in_flight() > 0 && self.blocks_of(place, extent, |op| op.exclusive) != 0
    }

    /// The blocks of an operation's extent that are being written.
    pub(super) fn being_written(&self, id: OpId) -> BlockMask {
        self.blocks_of(self[id].place, self[id].extent, |op| op.exclusive && op.ios > 0)
    }

    /// The blocks that carried writes of an operation's extent are writing to a slot.
    pub(super) fn being_written_to(&self, id: OpId, slot: u32) -> BlockMask {
        self.blocks_of(self[id].place, self[id].extent, |op| {
            op.copy != NIL && op.slot == slot && op.ios > 0
        })
    }

    /// Removes an operation from its bucket, and wakes the operations that this unblocks.
    #[inline]
    pub(super) fn leave(&mut self, id: OpId) {
        let op = &mut self[id];
        if !op.bucketed {
            return;
        }
        op.bucketed = false;
        let (before, after, b) = (op.before, op.after, bucket(op.place, op.extent));
        if before == OpId::NONE {
            self.buckets[b].head = after;
        } else {
            self[before].after = after;
        }
        if after == OpId::NONE {
            self.buckets[b].tail = before;
        } else {
            self[after].before = before;
        }
        self.wake_after(id);
    }

    /// Wakes the later operations of an operation's bucket that are not blocked any more.
    #[inline]
    pub(super) fn wake_after(&mut self, id: OpId) {
        let mut at = self[id].after;
        while at != OpId::NONE {
            if self[at].step == Step::Ordered && !self.blocked(at) {
                self[at].step = Step::Begin;
                self.wake(at);
            }
            at = self[at].after;
        }
    }

    /// Appends an operation to a list. It must not be in another list.
    #[inline]
    pub(super) fn push(&mut self, list: &mut List, id: OpId) {
        self[id].link = OpId::NONE;
        if list.head == OpId::NONE {
            list.head = id;
        } else {
            let tail = list.tail;
            self[tail].link = id;
        }
        list.tail = id;
    }

    /// Removes the first operation from a list.
    #[inline]
    pub(super) fn pop(&mut self, list: &mut List) -> Option<OpId> {
        let id = list.head;
        if id == OpId::NONE {
            return None;
        }
        list.head = self[id].link;
        if list.head == OpId::NONE {
            list.tail = OpId::NONE;
        }
        Some(id)
    }

    /// Appends one list to another.
    #[inline]
    pub(super) fn append(&mut self, to: &mut List, from: &mut List) {
        if from.head == OpId::NONE {
            return;
        }
        if to.head == OpId::NONE {
            *to = *from;
        } else {
            let tail = to.tail;
            self[tail].link = from.head;
            to.tail = from.tail;
        }
        *from = List::EMPTY;
    }

    /// Marks an operation as ready. It must not be in another list.
    #[inline]
    pub(super) fn wake(&mut self, id: OpId) {
        let mut ready = self.ready;
        self.push(&mut ready, id);
        self.ready = ready;
    }

    /// Marks all operations of a list as ready.
    #[inline]
    pub(super) fn wake_all(&mut self, list: &mut List) {
        let mut ready = self.ready;
        self.append(&mut ready, list);
        self.ready = ready;
    }

    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes the next ready operation.
    #[inline]
    pub(super) fn next_ready(&mut self) -> Option<OpId> {
        let mut ready = self.ready;
        let next = self.pop(&mut ready);
        self.ready = ready;
        next
    }

    /// Parks an operation until [`Ops::journal_moved`].
    pub(super) fn await_journal(&mut self, id: OpId) {
        let mut list = self.awaiting_journal;
        self.push(&mut list, id);
        self.awaiting_journal = list;
    }

    /// Wakes the operations that wait for journal space or for a window with free slots.
    #[inline]
    pub(super) fn journal_moved(&mut self) {
        let mut list = std::mem::replace(&mut self.awaiting_journal, List::EMPTY);
        self.wake_all(&mut list);
    }

    /// Parks an operation until [`Ops::frame_freed`].
    pub(super) fn await_frame(&mut self, id: OpId) {
        let mut list = self.awaiting_frame;
        self.push(&mut list, id);
        self.awaiting_frame = list;
    }

    /// Wakes the operations that wait for a cache frame.
    #[inline]
    pub(super) fn frame_freed(&mut self) {
        let mut list = std::mem::replace(&mut self.awaiting_frame, List::EMPTY);
        self.wake_all(&mut list);
    }

    /// An operation waits for a frame.
    #[inline]
    pub(super) fn is_frame_awaited(&self) -> bool {
        !self.awaiting_frame.is_empty()
    }

    #[cfg(test)]
    pub(super) fn is_journal_awaited(&self) -> bool {
        !self.awaiting_journal.is_empty()
    }

    /// Clears the ready list and the wait lists after the disk has failed.
    pub(super) fn forget_waiting(&mut self) {
        (self.ready, self.awaiting_journal, self.awaiting_frame) = (List::EMPTY, List::EMPTY, List::EMPTY);
    }

    /// Makes a journaled seal wait for all current operations of its volume that have an older generation.
    pub(super) fn begin_seal(&mut self, id: OpId) {
        let header = self[id].header;
        let is_older = |op: &&Op| {
            op.used
                && op.is_owners()
                && op.header.volume == header.volume
                && op.header.generation < header.generation
        };
        let older = self.all.iter().filter(is_older).count() as u32;
        (self[id].older, self[id].sealing) = (older, true);
        self.seals += 1;
    }

    /// Notifies the seals that wait for an operation which is about to end.
    #[inline]
    pub(super) fn tell_seals(&mut self, ended: OpId) {
        if self.seals > 0 {
            self.count_down_seals(ended);
            self.seals -= usize::from(self[ended].sealing);
        }
    }

    #[cold]
    fn count_down_seals(&mut self, ended: OpId) {
        let header = self[ended].header;
        if !self[ended].is_owners() {
            return;
        }
        for id in Ops::ids() {
            let op = &mut self[id];
            let waits = op.used
                && op.older > 0
                && op.header.volume == header.volume
                && op.header.generation > header.generation;
            if waits {
                op.older -= 1;
                // A seal that is not durable yet is answered after its flush instead.
                if op.older == 0 && op.step == Step::Under {
                    self.wake(id);
                }
            }
        }
    }

    #[cfg(test)]
    pub(super) fn seals(&self) -> usize {
        self.seals
    }
}
