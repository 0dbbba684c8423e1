//! The windows of a read, a write or a write of zeros: which memory they use, and where their bytes are copied.

use crate::buffers::Lent;
use crate::checksum::{self, Crc};
use crate::frontend::{Kind, Range};
use crate::ids::BLOCK;
use crate::memory::Payload;
use crate::mirror::OpKind;

use super::{cover, pad};
use crate::shard::Shard;

impl Shard {
    #[inline(never)]
    pub(super) fn read_window(&mut self, id: u32) {
        let op = &mut self.ops.slots[id as usize];
        let (at, len) = (op.at, u64::from(op.len));
        let aligned = pad(at) == 0 && pad(len) == 0;
        if aligned && self.volumes.get(op.volume).is_some_and(|volume| volume.inline) {
            let data = op.guest;
            return self.read_blocks(id, data);
        }
        let (from, cover) = cover(at, len);
        let Some(lent) = self.borrow(id, from, cover as u32) else {
            return self.wait_for_buffers(id);
        };
        let data = self.lending.pool.payload(&lent);
        self.ops.slots[id as usize].lent = Some(lent);
        self.read_blocks(id, data);
    }

    #[inline(never)]
    pub(super) fn write_window(&mut self, id: u32) {
        let op = &mut self.ops.slots[id as usize];
        let (at, len) = (op.at, u64::from(op.len));
        let aligned = pad(at) == 0 && pad(len) == 0;
        if aligned && self.volumes.get(op.volume).is_some_and(|volume| volume.null) {
            let data = op.guest;
            return self.submit_window(id, OpKind::Write, at, len, data, len as usize / BLOCK);
        }
        let (from, cover) = cover(at, len);
        let Some(lent) = self.borrow(id, from, cover as u32) else {
            return self.wait_for_buffers(id);
        };
        if aligned {
            let (mut guest, mut crcs) = (self.ops.slots[id as usize].guest, &mut self.ops.crcs[..]);
            for seg in self.lending.pool.segs(&lent) {
                let (now, rest) = crcs.split_at_mut(seg.len as usize / BLOCK);
                // SAFETY: only this operation uses the segments, and each holds whole blocks. The guest's buffer covers
                // the request's length, and the queue keeps it mapped until completion.
                unsafe { checksum::copy_in(guest, seg.ptr, now, Crc::U) };
                guest = guest.advance(seg.len as usize);
                crcs = rest;
            }
        } else {
            self.copy_unaligned(id, &lent);
        }
        if self.queues.poisoned(self.ops.slots[id as usize].queue) {
            // The guest's memory was truncated, and zeros were copied in its place: they must not be written.
            let op = &mut self.ops.slots[id as usize];
            op.failed = true;
            let volume = op.volume;
            self.give_back(volume, lent);
            return self.next_window(id);
        }
        self.stats.copied_in += len;
        let data = self.lending.pool.payload(&lent);
        self.ops.slots[id as usize].lent = Some(lent);
        // `at` and `len` are the bytes that change; `data` covers the whole blocks that contain them.
        self.submit_window(id, OpKind::Write, at, len, data, cover as usize / BLOCK);
    }

    /// Copies a window that begins or ends inside a block. `merge` completes its edge blocks, so their checksums mean nothing yet.
    #[inline(never)]
    fn copy_unaligned(&mut self, id: u32, lent: &Lent) {
        let op = &self.ops.slots[id as usize];
        let (mut guest, mut crcs) = (op.guest, &mut self.ops.crcs[..]);
        let (mut skip, mut left) = (pad(op.at), op.len as usize);
        for seg in self.lending.pool.segs(lent) {
            let take = left.min(seg.len as usize - skip);
            // SAFETY: as in `write_window`; `skip + take` stays inside the segment. The untouched edge bytes are old bytes of the
            // pool, overwritten by `merge` before anybody else sees them.
            unsafe { checksum::gather(guest, take, seg.ptr.wrapping_add(skip)) };
            let (now, rest) = crcs.split_at_mut(seg.len as usize / BLOCK);
            // SAFETY: the segment is fully initialised, and only this operation uses it.
            unsafe { checksum::sums(Payload::new(std::slice::from_ref(seg)), now, Crc::U.mask()) };
            guest = guest.advance(take);
            crcs = rest;
            (skip, left) = (0, left - take);
        }
    }

    /// Zeroes whole blocks of a range. The parts of blocks at its ends are written with zeros, or left as they are for
    /// a discard.
    #[inline(never)]
    pub(super) fn zero_window(&mut self, id: u32) {
        let block = BLOCK as u64;
        loop {
            let op = &mut self.ops.slots[id as usize];
            op.at += u64::from(op.len);
            op.len = 0;
            if op.left == 0 {
                let Some(range) = self.queues.range(op.queue, &op.request, op.range) else {
                    if op.request.kind == Kind::WriteZeroes
                        && !op.flushing
                        && self.queues.write_through(op.queue)
                    {
                        return self.flush_window(id);
                    }
                    return self.end(id);
                };
                op.range += 1;
                (op.at, op.left, op.unmap) = first_bytes(&range, op.request.kind);
                continue;
            }
            if pad(op.at) == 0 && op.left >= block {
                // The mirror cuts this up further.
                let len = op.left / block * block;
                let len = len.min(1 << 30);
                (op.len, op.left) = (len as u32, op.left - len);
                let kind = match op.request.kind {
                    Kind::Discard => OpKind::Discard,
                    _ => OpKind::Zero { unmap: op.unmap },
                };
                let at = op.at;
                return self.submit_window(id, kind, at, len, Payload::NONE, 0);
            }
            let edge = op.left.min(block - op.at % block);
            (op.len, op.left) = (edge as u32, op.left - edge);
            if op.request.kind == Kind::WriteZeroes {
                return self.zero_edge(id);
            }
        }
    }

    fn zero_edge(&mut self, id: u32) {
        let op = &mut self.ops.slots[id as usize];
        let (at, len) = (op.at, u64::from(op.len));
        let (from, cover) = cover(at, len);
        let Some(lent) = self.borrow(id, from, cover as u32) else {
            let op = &mut self.ops.slots[id as usize];
            (op.len, op.left) = (0, op.left + len);
            return self.wait_for_buffers(id);
        };
        for seg in self.lending.pool.segs(&lent) {
            // SAFETY: the segment is lent to this operation alone.
            unsafe { seg.ptr.write_bytes(0, seg.len as usize) };
        }
        let data = self.lending.pool.payload(&lent);
        self.ops.slots[id as usize].lent = Some(lent);
        self.submit_window(id, OpKind::Write, at, len, data, 1);
    }

    /// Fills the rest of an unaligned write's edge blocks with the old content that the mirror has read. Returns the
    /// new checksums of these blocks.
    pub(in crate::shard) fn merge(
        &mut self,
        id: u32,
        head: Option<Payload>,
        tail: Option<Payload>,
    ) -> (Option<u32>, Option<u32>) {
        let op = &self.ops.slots[id as usize];
        let lent = op.lent.as_ref().expect("an unaligned write has private buffers");
        let segs = self.lending.pool.segs(lent);
        let (start, end) = (pad(op.at), pad(op.at + u64::from(op.len)));
        let first = segs[0].ptr;
        let last_seg = segs[segs.len() - 1];
        let last = last_seg.ptr.wrapping_add(last_seg.len as usize - BLOCK);
        // For a write inside one block the mirror returns only a head.
        let tail_page = if first == last { head } else { tail };
        // SAFETY: first and last block are this operation's own; the edge pages are the mirror's, filled and no longer
        // written by anybody; all lengths stay inside one block.
        unsafe {
            if let Some(page) = head {
                checksum::gather(page, start, first);
            }
            if let (Some(page), true) = (tail_page, end > 0) {
                checksum::gather(page.advance(end), BLOCK - end, last.wrapping_add(end));
            }
        }
        // SAFETY: whole blocks of this operation's own memory, which no device uses now.
        let crc = |block: *mut u8| Crc::U.of(unsafe { std::slice::from_raw_parts(block, BLOCK) });
        (head.map(|_| crc(first)), tail.map(|_| crc(last)))
    }
}

fn first_bytes(range: &Range, kind: Kind) -> (u64, u64, bool) {
    let sector = crate::frontend::SECTOR;
    let unmap = kind == Kind::Discard || range.unmap();
    (range.sector * sector, u64::from(range.sectors) * sector, unmap)
}
