//! A disk of the data plane on a [`Queue`]. An I/O is cut into commands of one buffer each, and its data is copied between
//! that buffer and its payload. A read computes its checksums in that copy.
//!
//! When the device fails, or answers nothing for [`TIMEOUT`], its queue is closed and all I/Os end with [`IoError::Gone`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use unibody_dataplane::checksum;
use unibody_dataplane::disk::driver::Device;
use unibody_dataplane::disk::{
    BlockIo, Busy, Completion, Disk, DiskInfo, DiskKind, IO_MAX, Io, IoError, QUEUE_MAX, Token,
};
use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::memory::{Payload, Seg};
use unibody_dataplane::reactor::Ring;

use crate::queue::{BUFFER, DEPTH, Op, Queue, Rejected};

/// How long a device may answer nothing while it has commands.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Most bytes that one command zeroes. NVMe allows 65,536 sectors.
const ZERO_MAX: u32 = 32 << 20;

/// An I/O in flight.
#[derive(Clone, Copy, Debug)]
struct Entry {
    io: Io,
    completion: Completion,
    /// Bytes that were submitted.
    sent: u32,
    /// Its commands in flight, and one more while it has further ones to submit.
    open: u32,
}

/// A command in flight: its I/O, and its part of that.
#[derive(Clone, Copy, Debug, Default)]
struct Part {
    entry: usize,
    skip: u32,
    len: u32,
}

/// A disk on a queue.
#[derive(Debug)]
pub struct SpdkDisk {
    /// `None` once the device has failed.
    queue: Option<Box<dyn Queue>>,
    info: DiskInfo,
    entries: Vec<Option<Entry>>,
    free_entries: Vec<usize>,
    /// I/Os with commands to submit, in order.
    waiting: VecDeque<usize>,
    parts: [Part; DEPTH],
    free_tags: Vec<usize>,
    completed: Vec<(usize, Result<(), IoError>)>,
    /// Since when nothing was completed although commands are in flight.
    silent_since: Option<Instant>,
}

impl SpdkDisk {
    /// The disk on a queue that has no command in flight.
    pub fn new(queue: Box<dyn Queue>) -> Self {
        let device = queue.info();
        SpdkDisk {
            queue: Some(queue),
            info: DiskInfo {
                kind: DiskKind::Spdk,
                path: None,
                bytes: device.bytes / BLOCK as u64 * BLOCK as u64,
                memory_align: 1,
                // The bdevs of iSCSI, RBD and virtio report no cache, whatever is behind them.
                volatile_cache: device.has_cache || device.can_flush,
                direct: false,
                iopoll: true,
            },
            entries: vec![None; QUEUE_MAX],
            free_entries: (0..QUEUE_MAX).rev().collect(),
            waiting: VecDeque::with_capacity(QUEUE_MAX),
            parts: [Part::default(); DEPTH],
            free_tags: (0..DEPTH).rev().collect(),
            completed: Vec::with_capacity(DEPTH),
            silent_since: None,
        }
    }

    /// # Safety
    /// As [`Disk::submit`].
    unsafe fn begin(&mut self, token: Token, io: Io, done: &mut Vec<Completion>) -> Result<(), Busy> {
        io.check(self.info.bytes);
        let Some(queue) = &self.queue else {
            done.push(Completion::new(token, Err(IoError::Gone)));
            return Ok(());
        };
        if matches!(io, Io::Allocate { .. }) || io == Io::Flush && !queue.info().can_flush {
            done.push(Completion::new(token, Ok(())));
            return Ok(());
        }
        let index = self.free_entries.pop().ok_or(Busy)?;
        self.entries[index] = Some(Entry {
            io,
            completion: Completion::new(token, Ok(())),
            sent: 0,
            open: 1,
        });
        self.waiting.push_back(index);
        self.send(done);
        Ok(())
    }

    /// Submits commands for the waiting I/Os, as far as the device takes them.
    fn send(&mut self, done: &mut Vec<Completion>) {
        while let (Some(queue), Some(&index), Some(&tag)) =
            (&mut self.queue, self.waiting.front(), self.free_tags.last())
        {
            let entry = self.entries[index].as_mut().expect("a waiting I/O has an entry");
            let (op, offset, all, most) = match entry.io {
                Io::Read { offset, len, .. } | Io::Verify { offset, len, .. } => {
                    (Op::Read, offset, len, BUFFER as u32)
                }
                Io::WriteZeroes { offset, len } if queue.info().can_zero => (Op::Zero, offset, len, ZERO_MAX),
                Io::Write { offset, len, .. } | Io::WriteZeroes { offset, len } => {
                    (Op::Write, offset, len, BUFFER as u32)
                }
                Io::Flush | Io::Allocate { .. } => (Op::Flush, 0, 0, 0),
            };
            let (skip, len, buffer) = (entry.sent, most.min(all - entry.sent), queue.buffer(tag));
            match entry.io {
                // SAFETY: the submitter keeps the payload until the I/O completes. The tag is free, so the device does not use
                // its buffer, which holds `len` bytes.
                Io::Write { data, .. } => unsafe {
                    checksum::gather(data.advance(skip as usize), len as usize, buffer)
                },
                // SAFETY: as above, for the buffer.
                _ if op == Op::Write => unsafe { buffer.write_bytes(0, len as usize) },
                _ => {}
            }
            match queue.submit(tag, op, offset + u64::from(skip), len) {
                Ok(()) => {}
                Err(Rejected::Full) => return,
                Err(Rejected::Failed) => return self.fail(done),
            }
            self.free_tags.pop();
            self.parts[tag] = Part {
                entry: index,
                skip,
                len,
            };
            entry.sent += len;
            if entry.sent == all {
                self.waiting.pop_front();
            } else {
                entry.open += 1;
            }
        }
    }

    /// Takes the device's completions, and submits further commands.
    fn turn(&mut self, done: &mut Vec<Completion>) {
        let Some(queue) = &mut self.queue else { return };
        self.completed.clear();
        if !queue.poll(&mut self.completed)
            || self
                .completed
                .iter()
                .any(|&(_, result)| result == Err(IoError::Gone))
        {
            return self.fail(done);
        }
        for &(tag, result) in &self.completed {
            let (part, buffer) = (self.parts[tag], queue.buffer(tag));
            let entry = self.entries[part.entry].as_mut().expect("a command has an I/O");
            let blocks = part.len as usize / BLOCK;
            match entry.io {
                _ if result.is_err() => entry.completion.result = result,
                Io::Read {
                    data,
                    crcs: Some(crc_u),
                    ..
                } => {
                    // SAFETY: the device has given the buffer back, and the submitter keeps the payload until the I/O
                    // completes. An I/O with checksums has one extent at most (`Io::check`), so it is one part.
                    unsafe { checksum::copy_out(buffer, data, &mut entry.completion.crcs[..blocks], crc_u) };
                }
                // SAFETY: as above.
                Io::Read { data, .. } => unsafe {
                    checksum::scatter(buffer, data.advance(part.skip as usize), part.len as usize);
                },
                Io::Verify { crc_u, .. } => {
                    // SAFETY: the device has filled so much of the buffer, and given it back.
                    let bytes = unsafe { std::slice::from_raw_parts(buffer, part.len as usize) };
                    checksum::sums_of(bytes, &mut entry.completion.crcs, crc_u);
                }
                _ => {}
            }
            self.free_tags.push(tag);
            self.silent_since = None;
            entry.open -= 1;
            if entry.open == 0 {
                done.push(entry.completion);
                self.entries[part.entry] = None;
                self.free_entries.push(part.entry);
            }
        }
        self.send(done);
    }

    #[cold]
    fn fail(&mut self, done: &mut Vec<Completion>) {
        self.queue = None;
        self.waiting.clear();
        for (index, entry) in self.entries.iter_mut().enumerate() {
            if let Some(entry) = entry.take() {
                done.push(Completion::new(entry.completion.token, Err(IoError::Gone)));
                self.free_entries.push(index);
            }
        }
    }

    /// Polls the device, even if it is idle, and fails it if it has been silent for too long.
    pub fn watch(&mut self, now: Instant, done: &mut Vec<Completion>) {
        self.turn(done);
        if self.in_flight() > 0 && now.duration_since(*self.silent_since.get_or_insert(now)) >= TIMEOUT {
            self.fail(done);
        }
    }

    /// Carries out an I/O, and waits for it. No other one may be in flight.
    ///
    /// # Safety
    /// The payload is valid during the call.
    unsafe fn run(&mut self, io: Io) -> Result<(), IoError> {
        let mut done = Vec::with_capacity(1);
        // SAFETY: the I/O completes before this returns.
        unsafe { self.begin(Token(0), io, &mut done) }.expect("an idle disk takes an I/O");
        while done.is_empty() {
            self.watch(Instant::now(), &mut done);
            std::thread::yield_now();
        }
        done[0].result
    }
}

impl Disk for SpdkDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    unsafe fn submit(
        &mut self,
        _: &mut Ring,
        token: Token,
        io: Io,
        done: &mut Vec<Completion>,
    ) -> Result<(), Busy> {
        // SAFETY: the caller's obligation.
        unsafe { self.begin(token, io, done) }
    }

    fn poll(&mut self, _: &mut Ring, done: &mut Vec<Completion>) -> bool {
        let before = done.len();
        self.turn(done);
        done.len() > before
    }

    fn tick(&mut self, _: &mut Ring, done: &mut Vec<Completion>) {
        self.watch(Instant::now(), done);
    }

    fn in_flight(&self) -> usize {
        QUEUE_MAX - self.free_entries.len()
    }

    fn must_poll(&self) -> bool {
        self.in_flight() > 0
    }
}

impl BlockIo for SpdkDisk {
    fn size(&self) -> u64 {
        self.info.bytes
    }

    fn read(&mut self, mut offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        for piece in buf.chunks_mut(IO_MAX as usize) {
            let (ptr, len) = (piece.as_mut_ptr(), piece.len() as u32);
            let segs = [Seg { ptr, len }];
            let data = Payload::new(&segs);
            // SAFETY: the piece is borrowed for the call, and used only through the payload.
            unsafe {
                self.run(Io::Read {
                    offset,
                    len,
                    data,
                    crcs: None,
                })
            }?;
            offset += u64::from(len);
        }
        Ok(())
    }

    fn write(&mut self, mut offset: u64, buf: &[u8]) -> Result<(), IoError> {
        for piece in buf.chunks(IO_MAX as usize) {
            let (ptr, len) = (piece.as_ptr().cast_mut(), piece.len() as u32);
            let segs = [Seg { ptr, len }];
            let data = Payload::new(&segs);
            // SAFETY: the piece is borrowed for the call, and a write only reads it.
            unsafe { self.run(Io::Write { offset, len, data }) }?;
            offset += u64::from(len);
        }
        Ok(())
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        const STEP: usize = 1 << 30;
        (offset..offset + len).step_by(STEP).try_for_each(|at| {
            let len = (offset + len - at).min(STEP as u64) as u32;
            // SAFETY: there is no payload.
            unsafe { self.run(Io::WriteZeroes { offset: at, len }) }
        })
    }

    fn flush(&mut self) -> Result<(), IoError> {
        // SAFETY: there is no payload.
        unsafe { self.run(Io::Flush) }
    }

    fn pause(&mut self) {
        std::thread::sleep(Duration::from_millis(100));
    }
}

impl Device for SpdkDisk {
    fn describe(&self) -> &DiskInfo {
        &self.info
    }

    fn can_zero(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.info().can_zero)
    }

    fn into_disk(self: Box<Self>) -> Box<dyn Disk> {
        self
    }
}
