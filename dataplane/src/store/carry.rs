//! Carried writes: a small write that would wait for a flush puts its data into the journal, and is answered after that one
//! device write.
//!
//! The operation lives on with a copy of the data. Once its journal block is durable, and with it the dirty mark, the data
//! goes home to its slot. After the next flush the operation is released. Until then an opening writes the data again, so
//! the operation keeps its blocks: reads take them from the copy, further small writes are carried too, and all else waits.
//!
//! Operations go home in order and in batches, so that two writes of one block never overlap.
//!
//! Merges and discards of whole extents are carried in the same way, and zero their blocks when they go home. So hundreds of them share
//! a flush. All later changes of their extent wait for their release.

use std::collections::VecDeque;

use super::codec::{ExtentRecord, Record};
use super::entries::{CARRIED_ENTRY, CHUNK_CHANGE, ENTRY_MAX, Entry, looks_like_header};
use super::op_id::OpId;
use super::ops::{OPS_MAX, Step, Wipe};
use super::{Effect, Store, Tag};
use crate::checksum;
use crate::ids::{BLOCK, BlockMask, EXTENTS_PER_REGION, mask_runs};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request};

/// Most blocks of a carried write. For a larger one, writing it twice would cost more than the wait.
pub(super) const BLOCKS_MAX: u8 = 4;
/// Pages of the arena for the copies.
pub(super) const PAGES: usize = 512;
/// So many new blocks ask for a flush.
const BATCH: usize = PAGES / 4;
/// Merges and discards wait while so many pages or operations are in use. The rest is for writes.
const SHARED_PAGES: usize = PAGES - BATCH;
const SHARED_OPS: usize = OPS_MAX / 2;

/// The carried writes that are not released.
#[derive(Debug)]
pub(super) struct Carry {
    first_page: usize,
    /// Oldest first: the operation, the journal sequence that it needs, and where its copy begins, as `next` counts.
    queue: VecDeque<(OpId, u64, usize)>,
    /// Counts the pages that were taken.
    next: usize,
    /// How many of the queue were sent home, have arrived, and are covered by the flush in flight.
    sent: usize,
    home: usize,
    covered: usize,
    /// Operations on their way home.
    writing: usize,
    /// Blocks that were taken since the last flush was sent.
    fresh: usize,
    /// The same for operations without data. Four count as one block.
    fresh_empty: usize,
    /// An operation waits for a release.
    is_full: bool,
    /// Something waits for the operations that need the journal up to here.
    awaited: u64,
}

impl Carry {
    pub(super) fn new(first_page: usize) -> Self {
        Carry {
            first_page,
            queue: VecDeque::with_capacity(OPS_MAX),
            next: 0,
            sent: 0,
            home: 0,
            covered: 0,
            writing: 0,
            fresh: 0,
            fresh_empty: 0,
            is_full: false,
            awaited: 0,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// The operations that are not on their way home.
    pub(super) fn resting(&self) -> usize {
        self.queue.len() - self.writing
    }

    /// The first journal block whose data may not be durable in its slots.
    #[inline]
    pub(super) fn oldest(&self) -> Option<u64> {
        self.queue.front().map(|&(_, need, _)| need - 1)
    }

    /// Asks for the flushes that release all present operations.
    pub(super) fn hurry(&mut self) {
        self.awaited = self.queue.back().map_or(0, |&(_, need, _)| need);
    }

    /// Whether a flush should be sent, while the journal is complete up to `complete`. `is_free`: the device has no volatile
    /// cache, so a flush costs nothing.
    #[inline]
    pub(super) fn wants_flush(&self, complete: u64, is_free: bool) -> bool {
        let Some(oldest) = self.oldest() else { return false };
        let helps = self.home > 0
            || self
                .queue
                .get(self.sent)
                .is_some_and(|&(_, need, _)| need <= complete);
        is_free && self.home > 0
            || helps
                && self.writing == 0
                && (is_free
                    || oldest < self.awaited
                    || self.is_full
                    || self.fresh + self.fresh_empty / 4 >= BATCH)
    }

    pub(super) fn flush_sent(&mut self) {
        (self.covered, self.fresh, self.fresh_empty) = (self.home, 0, 0);
    }

    /// Where a copy of so many blocks would begin, if it fits within `limit` pages. A copy does not wrap around.
    fn room(&self, blocks: usize, limit: usize) -> Option<usize> {
        let Some(&(.., first)) = self.queue.front() else {
            return Some(0);
        };
        let at = match self.next % PAGES + blocks > PAGES {
            true => self.next.next_multiple_of(PAGES),
            false => self.next,
        };
        (at + blocks - first <= limit).then_some(at)
    }

    /// The arena page of a copy that begins at `at`.
    pub(super) fn page(&self, at: usize) -> usize {
        self.first_page + at % PAGES
    }
}

impl Store {
    /// Carries a write, whose new record is given. If that is not possible, the write starts again without this option.
    #[inline(never)]
    pub(super) fn carry(
        &mut self,
        id: OpId,
        (slot, frame): (u32, u32),
        mut record: ExtentRecord,
        out: &mut Vec<Effect>,
    ) {
        let Some(Request::Write { span, crcs, data, .. }) = self.ops[id].request else {
            unreachable!()
        };
        let (place, count) = (self.ops[id].place, usize::from(span.count));
        let Some(at) = self.carry.room(count, PAGES) else {
            return self.write_in_place(id, out);
        };
        if !self.make_room_with(
            CHUNK_CHANGE + ENTRY_MAX + count * CARRIED_ENTRY,
            count as u64,
            out,
        ) {
            return self.ops.await_journal(id);
        }
        let page = self.carry.page(at);
        let copy = self.arena.bytes_mut(page, count);
        // SAFETY: the sender keeps the payload until the reply, and no other operation has these pages.
        unsafe { checksum::gather(data, copy.len(), copy.as_mut_ptr()) };
        // An opening searches the whole ring for headers, so a guest must not be able to put one there.
        if copy
            .as_chunks::<BLOCK>()
            .0
            .iter()
            .any(|block| looks_like_header(block))
            && !planted::on(Bug::HeaderCarried)
        {
            return self.write_in_place(id, out);
        }
        self.journal_mark(place, 1 << (usize::from(span.extent) / EXTENTS_PER_REGION));
        // An opening finds the record together with the data, so no block is torn.
        record.first &= !span.mask();
        let need = self.change_record(id, frame, slot, Record::Extent(record));
        for block in span.first..span.first + span.count {
            let crc = crcs[usize::from(block)];
            self.journal
                .append(&mut self.arena, &Entry::Carried { slot, block, crc });
        }
        self.counters.writes += 1;
        self.counters.carried += 1;
        self.enqueue(id, slot, need, (at, count));
    }

    /// Makes room to carry a merge or discard with so many blocks. Returns where its copy begins, or parks it.
    pub(super) fn room_to_carry(&mut self, id: OpId, count: usize, out: &mut Vec<Effect>) -> Option<usize> {
        let at = self
            .carry
            .room(count, SHARED_PAGES)
            .filter(|_| self.carry.len() < SHARED_OPS);
        self.carry.is_full |= at.is_none();
        let size = CHUNK_CHANGE + 2 * ENTRY_MAX + count * CARRIED_ENTRY;
        if at.is_none() || !self.make_room_with(size, count as u64, out) {
            self.ops.await_journal(id);
            return None;
        }
        at
    }

    /// Queues an operation whose entries are in the open journal block.
    #[inline]
    pub(super) fn enqueue(&mut self, id: OpId, slot: u32, need: u64, (at, count): (usize, usize)) {
        let page = self.carry.page(at);
        match count {
            0 => self.carry.fresh_empty += 1,
            _ => self.journal.attach(&self.arena, page, count),
        }
        (self.ops[id].slot, self.ops[id].copy) = (slot, page as u32);
        self.carry.queue.push_back((id, need, at));
        (self.carry.next, self.carry.fresh) = (at + count, self.carry.fresh + count);
        self.wait_journal(id);
    }

    /// Starts a write again, and has it wait for what carrying would have spared it.
    #[cold]
    pub(super) fn write_in_place(&mut self, id: OpId, out: &mut Vec<Effect>) {
        self.ops[id].may_carry = false;
        if self.ops.blocked(id) {
            self.ops[id].step = Step::Ordered;
        } else {
            self.begin_write(id, out);
        }
    }

    /// Answers a carried write, whose journal block is written.
    pub(super) fn answer_carried(&mut self, id: OpId, reply: Reply, out: &mut Vec<Effect>) {
        out.push(Effect::Reply {
            tag: Tag(self.ops[id].tag),
            reply,
        });
        self.ops.tell_seals(id);
        let op = &mut self.ops[id];
        op.step = Step::Carried;
        // From now on the mask has the blocks of the copy.
        match op.request {
            Some(Request::Merge { write, .. }) => op.mask = write,
            Some(Request::Zero { .. }) => op.mask = 0,
            _ => {}
        }
        self.ops.wake_after(id);
    }

    /// The arena page with the copy of a block.
    fn copy_of(&self, id: OpId, block: u8) -> usize {
        let op = &self.ops[id];
        (op.copy + (op.mask & ((1 << block) - 1)).count_ones()) as usize
    }

    #[cold]
    fn wipe(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Wipe { blocks, vacated } = self.ops[id].wipe;
        for (slot, blocks) in vacated.into_iter().chain([(self.ops[id].slot, blocks)]) {
            mask_runs(blocks, |first, count| self.zero_data(id, slot, first, count, out));
        }
    }

    /// Writes the data of the operations whose journal blocks are durable, unless a batch is on its way.
    pub(super) fn send_home(&mut self, out: &mut Vec<Effect>) {
        if self.carry.writing > 0 {
            return;
        }
        let durable = match planted::on(Bug::HomeBeforeFlush) {
            true => self.journal.complete(),
            false => self.journal.durable(),
        };
        let end = self.carry.queue.partition_point(|&(_, need, _)| need <= durable);
        // Newest first: a block gets only its last write.
        for n in (self.carry.sent..end).rev() {
            let id = self.carry.queue[n].0;
            let slot = self.ops[id].slot;
            let region = usize::from(self.ops[id].extent) / EXTENTS_PER_REGION;
            self.tables.chunks[self.ops[id].place as usize].marked |= 1 << region;
            mask_runs(
                self.ops[id].mask & !self.ops.being_written_to(id, slot),
                |first, count| {
                    let data = self.arena.payload(self.copy_of(id, first));
                    self.write_data(id, slot, first, count, data, out);
                },
            );
        }
        // Oldest first, so that the back end can join the zeros of a stream.
        for n in self.carry.sent..end {
            let id = self.carry.queue[n].0;
            if !self.ops[id].is_write() {
                self.wipe(id, out);
            }
            self.carry.writing += usize::from(self.ops[id].ios > 0);
        }
        self.carry.sent = self.carry.sent.max(end);
        if self.carry.writing == 0 {
            self.carry.home = self.carry.sent;
        }
    }

    /// The data of an operation is in its slot.
    pub(super) fn arrived_home(&mut self, out: &mut Vec<Effect>) {
        self.carry.writing -= 1;
        if self.carry.writing == 0 {
            self.carry.home = self.carry.sent;
            if planted::on(Bug::ReleasedBeforeHomeFlushed) {
                self.carry.covered = self.carry.home;
                return self.release_carried(out);
            }
            self.send_home(out);
        }
    }

    /// Ends the operations that a flush has covered, and sends the next ones home.
    pub(super) fn release_carried(&mut self, out: &mut Vec<Effect>) {
        let covered = std::mem::take(&mut self.carry.covered);
        for _ in 0..covered {
            let (id, ..) = self.carry.queue.pop_front().expect("it was counted");
            if !self.ops[id].is_write()
                && let Some((slot, _)) = self.ops[id].wipe.vacated
            {
                self.deallocated(slot);
                self.release_slot(slot);
            }
            self.end(id, Reply::Done, out);
        }
        if covered > 0 && std::mem::take(&mut self.carry.is_full) {
            self.ops.journal_moved();
        }
        (self.carry.sent, self.carry.home) = (self.carry.sent - covered, self.carry.home - covered);
        self.send_home(out);
        self.resume_checkpoint(out);
    }

    /// Gives a read those of these blocks of a slot that carried writes hold. Returns the others.
    pub(super) fn read_carried(&mut self, id: OpId, slot: u32, mut blocks: BlockMask) -> BlockMask {
        let Some(Request::Read { span, data, .. }) = self.ops[id].request else {
            unreachable!()
        };
        let mut earlier = self.ops.carrier_before(id);
        while earlier != OpId::NONE && !planted::on(Bug::ReadSkipsCarried) {
            let held = if self.ops[earlier].slot == slot {
                self.ops[earlier].mask & blocks
            } else {
                0
            };
            mask_runs(held, |first, count| {
                let from = self.arena.bytes(self.copy_of(earlier, first), count.into());
                let to = data.advance(usize::from(first - span.first) * BLOCK);
                let op = &mut self.ops[id];
                let run = usize::from(first)..usize::from(first + count);
                // SAFETY: the sender keeps the payload until the reply, and the copy does not change before its release.
                unsafe {
                    checksum::copy_out(from.as_ptr(), to, &mut op.found[run.clone()], op.crc_u >> first)
                };
                run.for_each(|b| op.bad |= BlockMask::from(op.found[b] != op.expected[b]) << b);
            });
            blocks &= !held;
            earlier = self.ops.carrier_before(earlier);
        }
        blocks
    }
}
