//! Operations: a guest's request from when it is taken from its queue until its descriptor is given back.
//!
//! A request is processed in sequential *windows* of at most 1 MiB, which bounds its memory. A write window is copied
//! once into private buffers, and the checksums are computed on the copy. A read window goes directly to guest memory
//! if no I/O can outlive the request, and otherwise through private buffers.
//!
//! * `windows`: the windows of reads, writes and zeroing
//! * `direct`: reads that go straight to a disk
//! * `lend`: private buffers, and the operations that wait for them
//! * `names`: the ids under which windows are submitted to the mirror

mod direct;
mod lend;
mod names;
mod windows;

pub(super) use direct::DirectReads;
pub(super) use lend::Lending;
pub(super) use names::{Holder, Names};

use super::Shard;
use crate::buffers::{Lent, REQUEST_MAX};
use crate::checksum;
use crate::frontend::{Completion, Kind, Lack, Request};
use crate::ids::{BLOCK, VolumeIndex};
use crate::memory::Payload;
use crate::mirror::{OpError, OpId, OpKind};

/// Blocks of the longest window: it may begin and end inside a block.
const BLOCKS_MAX: usize = REQUEST_MAX / BLOCK + 1;

/// The state of an operation slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    /// The mirror is processing a window, or it is read directly.
    Active,
    /// Waits for buffers.
    Waiting,
    /// The window is done, but an outstanding request still uses memory that cannot be detached from the operation.
    Lingering,
}

#[derive(Debug)]
struct Op {
    state: State,
    volume: VolumeIndex,
    queue: u32,
    request: Request,
    /// First byte of the window, in the volume.
    at: u64,
    /// Bytes of the window.
    len: u32,
    /// Bytes after the window (of the present range).
    left: u64,
    /// Guest memory of the window.
    guest: Payload,
    lent: Option<Lent>,
    /// The id under which the window was submitted to the mirror.
    name: OpId,
    /// Next range of a discard or write-zeroes.
    range: u32,
    unmap: bool,
    /// The window is a flush that makes a write-through write durable.
    flushing: bool,
    failed: bool,
    /// It has failed for something that a guest waits for.
    lacks: Option<Lack>,
    /// The request has waited for that before.
    lacked: Option<Lack>,
    /// When the window was first given to the mirror, or had to wait for buffers.
    since: Option<u64>,
    /// Since when the request may have been in its queue, microseconds.
    begun_us: u64,
    /// The same for the first window of a read or write. For a later one, when it began.
    window_us: u64,
}

/// All operations of a reactor.
#[derive(Debug)]
pub(super) struct Ops {
    slots: Vec<Op>,
    free: Vec<u32>,
    crcs: Box<[u32; BLOCKS_MAX + 1]>,
}

impl Ops {
    pub(super) fn new(max: usize) -> Self {
        let idle = || Op {
            state: State::Free,
            volume: VolumeIndex(0),
            queue: 0,
            request: Request {
                head: 0,
                kind: Kind::Flush,
                sector: 0,
                len: 0,
                data: Payload::NONE,
            },
            at: 0,
            len: 0,
            left: 0,
            guest: Payload::NONE,
            lent: None,
            name: OpId(0),
            range: 0,
            unmap: false,
            flushing: false,
            failed: false,
            lacks: None,
            lacked: None,
            since: None,
            begun_us: 0,
            window_us: 0,
        };
        Ops {
            slots: (0..max).map(|_| idle()).collect(),
            free: (0..max as u32).rev().collect(),
            crcs: Box::new([0; BLOCKS_MAX + 1]),
        }
    }

    /// Slots left.
    pub(super) fn room(&self) -> usize {
        self.free.len()
    }

    /// The volume of an operation.
    pub(super) fn volume(&self, id: u32) -> VolumeIndex {
        self.slots[id as usize].volume
    }

    /// Number of operations in flight.
    pub(super) fn active(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

/// Bytes from the start of a block to `at`.
#[inline]
fn pad(at: u64) -> usize {
    (at % BLOCK as u64) as usize
}

/// The whole blocks that hold a range.
#[inline]
fn cover(at: u64, len: u64) -> (u64, u64) {
    let from = at - pad(at) as u64;
    (from, (at + len).next_multiple_of(BLOCK as u64) - from)
}

impl Shard {
    /// Starts a guest request. The caller has checked that a slot is free.
    pub(super) fn begin(&mut self, queue: u32, volume: VolumeIndex, request: Request) {
        self.stats.requests += 1;
        let id = self.open(queue, volume, request);
        self.next_window(id);
    }

    /// The same for a request that has waited since `begun_us`.
    pub(super) fn begin_again(
        &mut self,
        queue: u32,
        volume: VolumeIndex,
        request: Request,
        begun_us: u64,
        lack: Lack,
    ) {
        let id = self.open(queue, volume, request);
        let op = &mut self.ops.slots[id as usize];
        (op.begun_us, op.lacked) = (begun_us, Some(lack));
        self.next_window(id);
    }

    /// Gives a request an operation.
    #[inline(always)]
    fn open(&mut self, queue: u32, volume: VolumeIndex, request: Request) -> u32 {
        self.wake(volume);
        if let Some(volume) = self.volumes.get_mut(volume) {
            volume.names.begin();
            volume.gate.begin(&request);
        }
        let id = self
            .ops
            .free
            .pop()
            .expect("the caller checked that a slot is free");
        let op = &mut self.ops.slots[id as usize];
        op.volume = volume;
        op.queue = queue;
        op.request = request;
        op.guest = request.data;
        op.range = 0;
        op.begun_us = self.clock.polled_us();
        op.window_us = op.begun_us;
        (op.flushing, op.failed, op.since) = (false, false, None);
        (op.lacks, op.lacked) = (None, None);
        (op.at, op.len) = (request.sector * crate::frontend::SECTOR, 0);
        op.left = match request.kind {
            Kind::In | Kind::Out => u64::from(request.len),
            _ => 0,
        };
        id
    }

    /// Begins the next window, or ends the operation if there is none.
    fn next_window(&mut self, id: u32) {
        let op = &mut self.ops.slots[id as usize];
        debug_assert!(op.lent.is_none());
        op.state = State::Active;
        if op.failed {
            return self.end(id);
        }
        match op.request.kind {
            Kind::Flush if op.flushing => self.end(id),
            Kind::Flush => self.flush_window(id),
            Kind::In | Kind::Out if op.left > 0 => {
                if op.len > 0
                    && let Some(volume) = self.volumes.get_mut(op.volume)
                {
                    let begun_us = std::mem::replace(&mut op.window_us, self.clock.now_us());
                    volume.gate.end_part(&op.request, op.len, begun_us, op.window_us);
                }
                op.at += u64::from(op.len);
                op.guest = op.guest.advance(op.len as usize);
                // An unaligned window must still fit into `REQUEST_MAX` when it is padded to whole blocks.
                let max = if pad(op.at) == 0 {
                    REQUEST_MAX
                } else {
                    REQUEST_MAX - BLOCK
                };
                op.len = op.left.min(max as u64) as u32;
                if op.len > crate::gate::PART_MIN
                    && let Some(volume) = self.volumes.get(op.volume)
                {
                    op.len = op.len.min(volume.gate.part_bytes() - pad(op.at) as u32);
                }
                op.left -= u64::from(op.len);
                if op.request.kind == Kind::In {
                    self.read_window(id)
                } else {
                    self.write_window(id)
                }
            }
            Kind::Out if !op.flushing && self.queues.write_through(op.queue) => self.flush_window(id),
            Kind::In | Kind::Out => self.end(id),
            Kind::Discard | Kind::WriteZeroes => self.zero_window(id),
        }
    }

    fn flush_window(&mut self, id: u32) {
        self.ops.slots[id as usize].flushing = true;
        self.submit_window(id, OpKind::Flush, 0, 0, Payload::NONE, 0);
    }

    fn submit_window(&mut self, id: u32, kind: OpKind, at: u64, len: u64, data: Payload, blocks: usize) {
        let index = self.ops.slots[id as usize].volume;
        let Some(volume) = self.volumes.get_mut(index) else {
            return self.done(id, Err(OpError::Gone), true);
        };
        let name = volume.names.take(id);
        let op = &mut self.ops.slots[id as usize];
        op.name = name;
        op.since.get_or_insert(self.clock.now());
        volume.mirror.submit(
            name,
            kind,
            at,
            len,
            data,
            &self.ops.crcs[..blocks],
            &mut self.work.mirror_effects,
        );
        self.apply_mirror(index);
    }

    /// Whether the window has reached its volume's timeout. The time counts from the volume's last completed window,
    /// because a window is merely queued while others complete.
    fn has_waited(&self, id: u32) -> bool {
        let op = &self.ops.slots[id as usize];
        let Some(volume) = self.volumes.get(op.volume) else {
            return true;
        };
        let since = op.since.unwrap_or(self.clock.now()).max(volume.moved);
        volume.mirror.has_waited(since)
    }

    /// Handles the mirror's completion of a window. `released` means that its memory and id are free too.
    pub(super) fn done(&mut self, id: u32, result: Result<(), OpError>, released: bool) {
        let again = result == Err(OpError::Late) && !self.has_waited(id);
        let op = &mut self.ops.slots[id as usize];
        debug_assert_eq!(op.state, State::Active);
        if again {
            // Retry the window.
            op.left += u64::from(op.len);
            op.len = 0;
        } else {
            if let Err(error) = result {
                op.failed = true;
                op.lacks = match error {
                    OpError::NoSpace => Some(Lack::Room),
                    OpError::TimedOut | OpError::Late => Some(Lack::Copies),
                    OpError::Io | OpError::Gone | OpError::Invalid => None,
                };
            }
            op.since = None;
            // A failed window does not count as progress. Otherwise stuck windows would time out one after the other.
            if result.is_ok()
                && op.lent.is_some()
                && let Some(volume) = self.volumes.get_mut(op.volume)
            {
                volume.moved = self.clock.now();
            }
        }
        if let (Kind::In, Some(lent), Ok(())) = (op.request.kind, &op.lent, result) {
            let (mut skip, mut left, mut guest) = (pad(op.at), op.len as usize, op.guest);
            for seg in self.lending.pool.segs(lent) {
                let take = left.min(seg.len as usize - skip);
                // SAFETY: the piece is lent to this operation and was filled; guest memory is kept by the queue until
                // the request is completed, and it is as long as the request says.
                unsafe { checksum::scatter(seg.ptr.wrapping_add(skip), guest, take) };
                guest = guest.advance(take);
                (skip, left) = (0, left - take);
            }
            self.stats.copied_out += u64::from(op.len);
        }
        if released {
            return self.window_over(id);
        }
        // A disk still holds the memory, perhaps for ever. Private buffers can be detached so that the operation
        // continues; guest memory cannot.
        op.state = State::Lingering;
        let ends = op.failed
            || op.left == 0
                && match op.request.kind {
                    Kind::In => true,
                    Kind::Out => !self.queues.write_through(op.queue),
                    _ => false,
                };
        let volume = self
            .volumes
            .get_mut(op.volume)
            .expect("a volume is not removed with operations in flight");
        let bare = matches!(op.request.kind, Kind::Discard | Kind::WriteZeroes);
        if volume.names.can_leave_behind() && (bare || op.lent.is_some()) {
            let place = self.lending.leave_behind(&mut volume.large, op.lent.take());
            // Decide now that no flush follows. The guest may switch the cache mode, and no id would be left for a
            // flush.
            op.flushing |= ends;
            volume.names.leave_behind(op.name, place);
            self.window_over(id);
        }
    }

    /// Handles the release of an id: no request uses the memory of its operation, or its detached buffers, any more.
    pub(super) fn released(&mut self, holder: Holder) {
        match holder {
            Holder::Operation(id) => {
                debug_assert_eq!(self.ops.slots[id as usize].state, State::Lingering);
                self.window_over(id);
            }
            Holder::Behind(place) => self.lending.release(place),
        }
    }

    fn window_over(&mut self, id: u32) {
        let op = &mut self.ops.slots[id as usize];
        let volume = op.volume;
        if let Some(lent) = op.lent.take() {
            self.give_back(volume, lent);
        }
        self.next_window(id);
    }

    fn end(&mut self, id: u32) {
        let op = &self.ops.slots[id as usize];
        match op.lacks {
            Some(lack) if self.queues.put_aside(op.queue, op.request, op.begun_us, lack) => {
                if let Some(lacked) = op.lacked {
                    self.queues.attempted(op.queue, lacked, false);
                }
            }
            _ => self.answer(id),
        }
        self.free(id);
    }

    fn answer(&mut self, id: u32) {
        let op = &self.ops.slots[id as usize];
        if let Some(lacked) = op.lacked {
            self.queues.attempted(op.queue, lacked, true);
        }
        let completion = if op.failed {
            self.stats.errors += 1;
            Completion::IoErr
        } else {
            Completion::Ok
        };
        let took_us = self.clock.now_us() - op.begun_us;
        self.queues.complete(op.queue, &op.request, completion, took_us);
        let (volume, kind) = (op.volume, op.request.kind);
        self.count_latency(volume, kind, took_us);
        self.count_time(volume, kind, took_us);
    }

    fn free(&mut self, id: u32) {
        let op = &self.ops.slots[id as usize];
        if let Some(volume) = self.volumes.get_mut(op.volume) {
            volume.names.end();
            volume
                .gate
                .end_part(&op.request, op.len, op.window_us, self.clock.now_us());
            volume.gate.end(&op.request);
        }
        self.ops.slots[id as usize].state = State::Free;
        self.ops.free.push(id);
    }
}
