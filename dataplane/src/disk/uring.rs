//! A file or block device driven through the reactor's io_uring.
//!
//! An I/O becomes a single kernel request if its memory allows: a registered buffer, one contiguous piece, or a vector.
//! Misaligned or heavily scattered memory goes through a bounce buffer, one extent at a time, and so does `Verify`.
//! Short transfers are continued. Ranges of an extent or more are zeroed by deallocating them, shorter ones by writing
//! zeros. Neighbouring reads and large adjacent I/Os share a request (`uring/join.rs`).
//!
//! Invariants: at most [`QUEUE_MAX`] I/Os are in flight, of which at most [`DEPTH`] are in the kernel; the rest is
//! queued. An I/O that waits for a bounce buffer or for deallocations delays only I/Os that need the same resource, not
//! a guest's reads and writes. In steady state this module neither allocates nor makes system calls. Checksums are
//! computed after the transfer, over private memory (guest memory is copied first).
//!
//! Deliberately absent: any order between I/Os, retries of failed I/O (the store decides), opening (see
//! [`file`](super::file)).

mod complete;
mod join;

use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;

use io_uring::{opcode, squeue, types};

use super::file::{DiskFile, TAKE_ROOM, ZERO_MODES};
use super::iopoll::Polled;
use super::{Busy, Completion, Disk, DiskInfo, Io, QUEUE_MAX, Token};
use crate::checksum;
use crate::ids::{BLOCK, EXTENT};
use crate::memory::{Arena, Payload};
use crate::reactor::{Kind, Ring, Tag};
use crate::replica::Crcs;
use join::{GAPS_MAX, Run, SCRATCHES};

/// I/Os of one disk that are in the kernel at a time.
pub const DEPTH: usize = 256;
/// Bounce buffers of a disk, one extent each.
pub const BOUNCES: usize = 16;
/// Maximum number of `fallocate` calls per disk in the kernel. Each one occupies a kernel thread.
pub const ALLOCATES_MAX: usize = 4;
/// Maximum number of iovecs in one kernel request.
const PIECES_MAX: usize = 18;

const NO_IOVEC: libc::iovec = libc::iovec {
    iov_base: std::ptr::null_mut(),
    iov_len: 0,
};

/// How the current step of an I/O is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Directly into or from the payload. Registered memory is private; other memory may belong to a guest.
    Direct { private: bool },
    /// Through a bounce buffer.
    Bounced(u16),
    /// Writing from the page of zeros.
    Zeros,
    /// Deallocating, with this entry of [`ZERO_MODES`].
    Allocate(usize),
    /// Allocating space.
    Room,
    /// Flushing.
    Flush,
}

/// What an I/O waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    /// Room in the ring.
    Room,
    /// A bounce buffer.
    Bounce,
    /// The end of other deallocations.
    Allocate,
}

struct Op {
    token: Token,
    io: Io,
    done: u32,
    step: Step,
    /// Writing zeros failed for lack of space, so deallocate even a range shorter than an extent.
    full: bool,
    again: u8,
    /// The next operation of the same run.
    next: Option<u16>,
    /// In the first operation of a run: the bytes of its request, and the scratch memory for its gaps.
    run_len: u32,
    scratch: Option<u16>,
    crcs: Crcs,
    pieces: [libc::iovec; PIECES_MAX],
}

/// A file or block device that does its I/O through io_uring.
pub struct UringDisk {
    file: DiskFile,
    info: DiskInfo,
    owner: u32,
    registered: Option<u32>,
    ops: Box<[Op]>,
    free: Vec<u16>,
    /// Operations that wait for neighbours until the batch ends.
    run: Option<Run>,
    /// Kernel requests that have ended.
    device_ios: u64,
    /// Started operations that wait for a resource.
    stalled: VecDeque<u16>,
    /// The ring is full, so no I/O starts until the next turn.
    full: bool,
    /// I/Os not begun yet.
    waiting: VecDeque<(Token, Io)>,
    /// I/Os that cannot begin without a bounce buffer.
    unbounced: VecDeque<(Token, Io)>,
    /// Deallocations that wait for others to end.
    unallocated: VecDeque<(Token, Io)>,
    /// Deallocations in the kernel, and that of `run`.
    allocates: usize,
    /// `BOUNCES` buffers, then one extent of zeros that is never written. Freed only after `detach`, because it may be
    /// registered with the kernel.
    memory: ManuallyDrop<Arena>,
    attached: bool,
    bounces: Vec<u16>,
    /// The memory for the gaps of runs, and its free parts. A part takes no memory until it is used.
    scratch: ManuallyDrop<Arena>,
    scratches: Vec<u16>,
    /// First entry of [`ZERO_MODES`] that has not been refused.
    zero_mode: usize,
    iopoll: Option<Polled>,
    want_iopoll: bool,
}

// SAFETY: the raw pointers in `ops` refer to memory that the callers keep valid, on any thread (`Disk::submit`).
unsafe impl Send for UringDisk {}

impl UringDisk {
    /// Creates the back end for `file`. With `iopoll`, completions are polled if the device supports that;
    /// [`DiskInfo::iopoll`] has the result after `attach`. Support is probed here with a blocking read, so do not call
    /// this on a reactor.
    ///
    /// # Errors
    /// When there is no memory for bounce buffers.
    pub fn new(file: DiskFile, iopoll: bool) -> io::Result<Self> {
        let idle = || Op {
            token: Token(0),
            io: Io::Flush,
            done: 0,
            step: Step::Flush,
            full: false,
            again: 0,
            next: None,
            run_len: 0,
            scratch: None,
            crcs: Crcs::default(),
            pieces: [NO_IOVEC; PIECES_MAX],
        };
        // If the probe fails, fall back to the reactor's ring.
        let want_iopoll = iopoll && file.info().direct && Polled::probe(&file).unwrap_or(false);
        Ok(UringDisk {
            info: file.info().clone(),
            file,
            owner: 0,
            registered: None,
            ops: (0..DEPTH).map(|_| idle()).collect(),
            free: (0..DEPTH as u16).rev().collect(),
            run: None,
            device_ios: 0,
            stalled: VecDeque::with_capacity(DEPTH),
            full: false,
            waiting: VecDeque::with_capacity(QUEUE_MAX),
            unbounced: VecDeque::new(),
            unallocated: VecDeque::new(),
            allocates: 0,
            memory: ManuallyDrop::new(Arena::new((BOUNCES + 1) * (EXTENT / BLOCK))?),
            attached: false,
            bounces: (0..BOUNCES as u16).rev().collect(),
            scratch: ManuallyDrop::new(Arena::new(SCRATCHES * GAPS_MAX / BLOCK)?),
            scratches: (0..SCRATCHES as u16).rev().collect(),
            zero_mode: 0,
            iopoll: None,
            want_iopoll,
        })
    }

    fn bounce(&self, index: u16) -> *mut u8 {
        self.memory.span().0.wrapping_add(usize::from(index) * EXTENT)
    }

    fn zeros(&self) -> *mut u8 {
        self.bounce(BOUNCES as u16)
    }

    fn tag(&self, index: u16) -> Tag {
        Tag {
            kind: Kind::Disk,
            owner: self.owner,
            index: u32::from(index),
        }
    }

    /// Starts or continues operation `index`.
    ///
    /// # Errors
    /// The operation must wait for the returned resource. Nothing was submitted.
    fn start(&mut self, index: u16, ring: &mut Ring) -> Result<(), Lack> {
        let op = &self.ops[usize::from(index)];
        let done = op.done;
        match op.io {
            Io::Flush => {
                self.ops[usize::from(index)].step = Step::Flush;
                let flags = types::FsyncFlags::DATASYNC;
                let entry = match self.registered {
                    Some(slot) => opcode::Fsync::new(types::Fixed(slot)).flags(flags).build(),
                    None => opcode::Fsync::new(types::Fd(self.file.fd())).flags(flags).build(),
                };
                self.push(ring, entry, index)
            }
            Io::WriteZeroes { offset, len } => {
                let (at, left) = (offset + u64::from(done), len - done);
                if (left >= EXTENT as u32 || op.full) && self.zero_mode < ZERO_MODES.len() {
                    let mode = ZERO_MODES[self.zero_mode];
                    return self.fallocate(ring, index, Step::Allocate(self.zero_mode), mode, (at, left));
                }
                self.ops[usize::from(index)].step = Step::Zeros;
                self.ops[usize::from(index)].pieces[0] = libc::iovec {
                    iov_base: self.zeros().cast(),
                    iov_len: left.min(EXTENT as u32) as usize,
                };
                self.transfer(ring, index, true, at, 1)
            }
            Io::Allocate { offset, len } => self.fallocate(ring, index, Step::Room, TAKE_ROOM, (offset, len)),
            Io::Verify { offset, len, .. } => {
                self.bounced(ring, index, None, false, offset + u64::from(done), len - done)
            }
            Io::Read {
                offset, len, data, ..
            } => self.payload(
                ring,
                index,
                data.advance(done as usize),
                false,
                offset + u64::from(done),
                len - done,
            ),
            Io::Write { offset, len, data } => self.payload(
                ring,
                index,
                data.advance(done as usize),
                true,
                offset + u64::from(done),
                len - done,
            ),
        }
    }

    fn fallocate(
        &mut self,
        ring: &mut Ring,
        index: u16,
        step: Step,
        mode: i32,
        (at, len): (u64, u32),
    ) -> Result<(), Lack> {
        if self.allocates == ALLOCATES_MAX {
            return Err(Lack::Allocate);
        }
        self.ops[usize::from(index)].step = step;
        let len = u64::from(len);
        let entry = match self.registered {
            Some(slot) => opcode::Fallocate::new(types::Fixed(slot), len)
                .offset(at)
                .mode(mode)
                .build(),
            None => opcode::Fallocate::new(types::Fd(self.file.fd()), len)
                .offset(at)
                .mode(mode)
                .build(),
        };
        self.push(ring, entry, index)?;
        self.allocates += 1;
        Ok(())
    }

    fn payload(
        &mut self,
        ring: &mut Ring,
        index: u16,
        data: Payload,
        write: bool,
        at: u64,
        left: u32,
    ) -> Result<(), Lack> {
        let memory_mask = self.info.memory_align as usize - 1;
        // With direct I/O every piece must consist of whole sectors. No supported sector is larger than a block.
        let len_mask = if self.info.direct { BLOCK - 1 } else { 0 };
        let op = &mut self.ops[usize::from(index)];
        let (mut count, mut fits) = (0, true);
        // SAFETY: the caller keeps the payload until completion (`Disk::submit`).
        let missing = unsafe {
            data.pieces(left as usize, |ptr, len| {
                fits &= count < PIECES_MAX && ptr as usize & memory_mask == 0 && len & len_mask == 0;
                if count < PIECES_MAX {
                    op.pieces[count] = libc::iovec {
                        iov_base: ptr.cast(),
                        iov_len: len,
                    };
                }
                count += 1;
            })
        };
        assert_eq!(missing, 0, "payload shorter than its request");
        if !fits {
            return self.bounced(ring, index, Some(data), write, at, left);
        }
        let private = count == 1
            && ring
                .registered(op.pieces[0].iov_base.cast(), left as usize)
                .is_some();
        op.step = Step::Direct { private };
        self.transfer(ring, index, write, at, count)
    }

    fn bounced(
        &mut self,
        ring: &mut Ring,
        index: u16,
        data: Option<Payload>,
        write: bool,
        at: u64,
        left: u32,
    ) -> Result<(), Lack> {
        let bounce = self.bounces.pop().ok_or(Lack::Bounce)?;
        let len = left.min(EXTENT as u32) as usize;
        let buffer = self.bounce(bounce);
        if let (true, Some(data)) = (write, data) {
            // SAFETY: the caller keeps the payload; the buffer was free, so it is ours, and as long as an extent.
            unsafe { checksum::gather(data, len, buffer) };
        }
        let op = &mut self.ops[usize::from(index)];
        op.step = Step::Bounced(bounce);
        op.pieces[0] = libc::iovec {
            iov_base: buffer.cast(),
            iov_len: len,
        };
        let pushed = self.transfer(ring, index, write, at, 1);
        if pushed.is_err() {
            self.bounces.push(bounce);
        }
        pushed
    }

    /// Queues the read or write of the operation's first `count` pieces.
    fn transfer(
        &mut self,
        ring: &mut Ring,
        index: u16,
        write: bool,
        at: u64,
        count: usize,
    ) -> Result<(), Lack> {
        let pieces = &self.ops[usize::from(index)].pieces;
        let (ptr, len) = (pieces[0].iov_base.cast::<u8>(), pieces[0].iov_len as u32);
        let vector = pieces.as_ptr();
        let (lookup, file) = match &self.iopoll {
            Some(polled) if !polled.refused => (&polled.ring, polled.registered),
            _ => (&*ring, self.registered),
        };
        let fixed = (count == 1 && self.info.direct)
            .then(|| lookup.registered(ptr, len as usize))
            .flatten();
        macro_rules! build {
            ($fd:expr) => {
                match (write, count, fixed) {
                    (false, 1, Some(buffer)) => opcode::ReadFixed::new($fd, ptr, len, buffer)
                        .offset(at)
                        .build(),
                    (true, 1, Some(buffer)) => opcode::WriteFixed::new($fd, ptr, len, buffer)
                        .offset(at)
                        .build(),
                    (false, 1, None) => opcode::Read::new($fd, ptr, len).offset(at).build(),
                    (true, 1, None) => opcode::Write::new($fd, ptr, len).offset(at).build(),
                    (false, ..) => opcode::Readv::new($fd, vector, count as u32)
                        .offset(at)
                        .build(),
                    (true, ..) => opcode::Writev::new($fd, vector, count as u32)
                        .offset(at)
                        .build(),
                }
            };
        }
        let mut entry = match file {
            Some(slot) => build!(types::Fixed(slot)),
            None => build!(types::Fd(self.file.fd())),
        };
        let tag = self.tag(index);
        let Some(polled) = self.iopoll.as_mut().filter(|polled| !polled.refused) else {
            if self.info.direct {
                ring.feed_early(DEPTH - self.free.len() - 1);
            } else if write && self.allocates > 0 {
                // On tmpfs the write would wait in this thread for the file's lock, which `fallocate` holds.
                entry = entry.flags(squeue::Flags::ASYNC);
            }
            return self.push(ring, entry, index);
        };
        // SAFETY: as in `push`.
        unsafe { polled.ring.push(entry, tag) }.map_err(|_| Lack::Room)?;
        polled.in_kernel += 1;
        Ok(())
    }

    fn push(&mut self, ring: &mut Ring, entry: squeue::Entry, index: u16) -> Result<(), Lack> {
        // SAFETY: the entry refers to the payload, which the caller keeps valid until completion, or to a bounce buffer,
        // scratch memory or the zeros, which live until `detach`. The vector is part of the operation, which is boxed, so never moves,
        // and is not reused before it completes. The descriptor stays open as long as this disk, which outlives its
        // I/Os.
        unsafe { ring.push(entry, self.tag(index)) }.map_err(|_| Lack::Room)
    }

    /// Starts the waiting I/Os whose resources are now available.
    fn pump(&mut self, ring: &mut Ring) {
        self.full = false;
        for _ in 0..self.stalled.len() {
            let index = self
                .stalled
                .pop_front()
                .expect("the loop is bounded by the length");
            self.go_on(ring, index);
            if self.full {
                return;
            }
        }
        while !self.full
            && let Some(&index) = self.free.last()
            && let Some((token, io)) = self.next()
        {
            self.free.pop();
            self.begin(ring, index, token, io);
        }
    }

    /// Dequeues the next I/O that needs only a free operation to start.
    fn next(&mut self) -> Option<(Token, Io)> {
        if !self.bounces.is_empty()
            && let Some(next) = self.unbounced.pop_front()
        {
            return Some(next);
        }
        if let Some((_, io)) = self.unallocated.front()
            && (self.allocates < ALLOCATES_MAX || self.continues_run(io))
        {
            return self.unallocated.pop_front();
        }
        self.waiting.pop_front()
    }

    fn begin(&mut self, ring: &mut Ring, index: u16, token: Token, io: Io) {
        let op = &mut self.ops[usize::from(index)];
        (op.token, op.io, op.done, op.again, op.crcs) = (token, io, 0, 0, Crcs::default());
        op.full = false;
        if self.join(ring, index) {
            return;
        }
        let queue = match self.start(index, ring) {
            Ok(()) => return,
            Err(Lack::Room) => {
                self.full = true;
                return self.stalled.push_back(index);
            }
            Err(Lack::Bounce) => &mut self.unbounced,
            Err(Lack::Allocate) => &mut self.unallocated,
        };
        queue.push_back((token, io));
        self.free.push(index);
    }

    fn go_on(&mut self, ring: &mut Ring, index: u16) {
        if let Err(lack) = self.start(index, ring) {
            self.full |= lack == Lack::Room;
            self.stalled.push_back(index);
        }
    }
}

impl Disk for UringDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn attach(&mut self, ring: &mut Ring, owner: u32) -> io::Result<()> {
        assert!(!self.attached, "the disk is already attached");
        self.owner = owner;
        self.attached = true;
        self.registered = ring.register_file(self.file.fd());
        if self.info.direct {
            let (base, bytes) = self.memory.span();
            // SAFETY: the memory is freed only after `detach` has unregistered it.
            unsafe { ring.register_memory(base, bytes) };
            if self.want_iopoll {
                // SAFETY: `detach` drops the polled ring, and the memory is freed only after that.
                self.iopoll = unsafe { Polled::new(&self.file, DEPTH, (base, bytes)) }.ok();
                self.info.iopoll = self.iopoll.is_some();
            }
        }
        Ok(())
    }

    fn detach(&mut self, ring: &mut Ring) {
        assert_eq!(self.in_flight(), 0, "no I/O should be in flight on detach");
        self.iopoll = None;
        if let Some(slot) = self.registered.take() {
            ring.unregister_file(slot);
        }
        if !self.attached || ring.unregister_memory(self.memory.span().0) {
            self.attached = false;
        }
    }

    #[inline]
    unsafe fn submit(
        &mut self,
        ring: &mut Ring,
        token: Token,
        io: Io,
        _: &mut Vec<Completion>,
    ) -> Result<(), Busy> {
        io.check(self.info.bytes);
        if self.in_flight() >= QUEUE_MAX {
            return Err(Busy);
        }
        if !self.full
            && self.waiting.is_empty()
            && let Some(index) = self.free.pop()
        {
            self.begin(ring, index, token, io);
        } else {
            self.waiting.push_back((token, io));
        }
        Ok(())
    }

    fn end_batch(&mut self, ring: &mut Ring) {
        if let Some(run) = self.run.take() {
            self.start_run(ring, run);
        }
    }

    fn complete(&mut self, ring: &mut Ring, index: u32, result: i32, done: &mut Vec<Completion>) {
        self.request_ended(ring, index as u16, result, done);
        self.pump(ring);
    }

    fn poll(&mut self, ring: &mut Ring, done: &mut Vec<Completion>) -> bool {
        let before = done.len();
        self.end_batch(ring);
        if let Some(mut polled) = self.iopoll.take() {
            let mut events = std::mem::take(&mut polled.events);
            // If the ring is unusable, its I/Os never complete, and the mirror times the disk out.
            if polled.in_kernel > 0 && polled.ring.submit_and_poll().is_ok() {
                polled.ring.reap(&mut events);
                polled.in_kernel -= events.len();
            }
            self.iopoll = Some(polled);
            for event in events.drain(..) {
                self.request_ended(ring, event.tag.index as u16, event.result, done);
            }
            if let Some(polled) = &mut self.iopoll {
                polled.events = events;
            }
        }
        self.pump(ring);
        self.end_batch(ring);
        done.len() > before
    }

    fn in_flight(&self) -> usize {
        DEPTH - self.free.len() + self.waiting.len() + self.unbounced.len() + self.unallocated.len()
    }

    fn device_ios(&self) -> Option<u64> {
        Some(self.device_ios)
    }

    fn must_poll(&self) -> bool {
        self.full || self.run.is_some() || self.iopoll.as_ref().is_some_and(|polled| polled.in_kernel > 0)
    }
}

impl Drop for UringDisk {
    fn drop(&mut self) {
        if !self.attached && self.in_flight() == 0 {
            // SAFETY: the memory is dropped only here. It is not registered with any ring, and no I/O uses it.
            unsafe {
                ManuallyDrop::drop(&mut self.memory);
                ManuallyDrop::drop(&mut self.scratch);
            }
        }
    }
}
