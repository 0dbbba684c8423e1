//! A disk within another one, whose blocks are [encrypted](super::xts). It begins after [`MARGIN`] bytes, which hold its label.
//!
//! Invariants: the device gets only buffers of this module, and never plain data. Checksums are those of the plain data. A reactor's
//! I/O allocates nothing.

use std::io;

use super::xts::Xts;
use super::{BlockIo, Busy, Completion, Disk, DiskInfo, Io, IoError, QUEUE_MAX, Token};
use crate::buffers::{BufferPool, Lent, REQUEST_MAX};
use crate::checksum;
use crate::ids::{BLOCK, EXTENT};
use crate::reactor::Ring;

/// Bytes at each end of the device that are not encrypted.
pub const MARGIN: u64 = EXTENT as u64;
/// Buffers of one extent. While they are in use, further large I/Os get [`Busy`].
const EXTENTS: u32 = 256;

/// Sequential access to an encrypted disk.
pub struct EncryptedBlocks<'a> {
    /// The device.
    pub device: &'a mut dyn BlockIo,
    /// Its cipher.
    pub xts: &'a Xts,
    /// Its size without the margins.
    pub bytes: u64,
}

impl BlockIo for EncryptedBlocks<'_> {
    fn size(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        self.device.read(MARGIN + offset, buf)?;
        self.xts.decrypt(offset, buf);
        Ok(())
    }

    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
        let mut copy = buf.to_vec();
        self.xts.encrypt(offset, &mut copy);
        self.device.write(MARGIN + offset, &copy)
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.device.write_zeroes(MARGIN + offset, len)
    }

    fn allocate(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.device.allocate(MARGIN + offset, len)
    }

    fn can_spare(&self, bytes: u64) -> bool {
        self.device.can_spare(bytes)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.device.flush()
    }

    fn known_zero(&mut self, offset: u64, len: u64) -> bool {
        self.device.known_zero(MARGIN + offset, len)
    }

    fn read_ahead(&mut self, offset: u64, len: usize) {
        self.device.read_ahead(MARGIN + offset, len);
    }

    fn skip_zeros(&mut self, offset: u64, len: usize) -> bool {
        self.device.skip_zeros(MARGIN + offset, len)
    }

    fn pause(&mut self) {
        self.device.pause();
    }
}

/// An I/O in flight. One that is longer than its buffers takes several steps.
struct Flight {
    token: Token,
    /// What is left of it.
    io: Io,
    lent: Option<Lent>,
}

/// The offset and the length of the next step of an I/O that moves data.
fn step(io: &Io) -> Option<(u64, u32)> {
    match *io {
        Io::Read { offset, len, .. } | Io::Verify { offset, len, .. } | Io::Write { offset, len, .. } => {
            Some((offset, len.min(REQUEST_MAX as u32)))
        }
        _ => None,
    }
}

/// Calls `visit` with each buffer of a step of `len` bytes, and its place in the step.
///
/// # Safety
/// The device does not use the buffers now.
unsafe fn each_buffer(pool: &BufferPool, lent: &Lent, len: u32, mut visit: impl FnMut(usize, &mut [u8])) {
    let mut at = 0;
    // SAFETY: the buffers are private, and lent to this I/O alone. The caller excludes the device.
    unsafe {
        pool.payload(lent).pieces(len as usize, |ptr, len| {
            visit(at, std::slice::from_raw_parts_mut(ptr, len));
            at += len;
        });
    }
}

/// An encrypted disk that a reactor drives.
pub struct EncryptedDisk {
    device: Box<dyn Disk>,
    xts: Xts,
    info: DiskInfo,
    pool: BufferPool,
    /// By the token that the device has.
    flights: Vec<Option<Flight>>,
    free: Vec<usize>,
    /// Completions of the device.
    arrived: Vec<Completion>,
}

impl EncryptedDisk {
    /// `bytes` is the size without the margins.
    ///
    /// # Errors
    /// When there is no memory for its buffers.
    pub fn new(device: Box<dyn Disk>, xts: Xts, bytes: u64) -> io::Result<Self> {
        Ok(EncryptedDisk {
            info: DiskInfo {
                bytes,
                ..device.info().clone()
            },
            device,
            xts,
            pool: BufferPool::new(QUEUE_MAX as u32, EXTENTS, QUEUE_MAX as u16)?,
            flights: (0..QUEUE_MAX).map(|_| None).collect(),
            free: (0..QUEUE_MAX).rev().collect(),
            arrived: Vec::with_capacity(2 * QUEUE_MAX),
        })
    }

    /// Gives the next step of an I/O to the device.
    fn begin(&mut self, ring: &mut Ring, number: usize, flight: Flight) {
        let mut io = flight.io;
        if let Some(((offset, len), lent)) = step(&io).zip(flight.lent.as_ref()) {
            let data = self.pool.payload(lent);
            io = Io::Read {
                offset: MARGIN + offset,
                len,
                data,
                crcs: None,
            };
            if let Io::Write { data: plain, .. } = flight.io {
                // SAFETY: the step has not begun. The caller of `submit` keeps the payload until the completion.
                unsafe {
                    each_buffer(&self.pool, lent, len, |at, bytes| {
                        checksum::gather(plain.advance(at), bytes.len(), bytes.as_mut_ptr());
                        self.xts.encrypt(offset + at as u64, bytes);
                    });
                }
                io = Io::Write {
                    offset: MARGIN + offset,
                    len,
                    data,
                };
            }
        } else if let Io::WriteZeroes { offset, .. } | Io::Allocate { offset, .. } = &mut io {
            *offset += MARGIN;
        }
        self.flights[number] = Some(flight);
        // SAFETY: the buffers stay lent until the step completes, and this disk is not dropped before.
        let accepted = unsafe {
            self.device
                .submit(ring, Token(number as u64), io, &mut self.arrived)
        };
        accepted.expect("the device has room for as many I/Os as this disk");
    }

    /// Decrypts what a step has read, and passes it on with its checksums.
    fn deliver(&self, flight: &Flight, completion: &mut Completion) {
        let (plain, crcs) = match flight.io {
            Io::Read { data, crcs, .. } => (Some(data), crcs),
            Io::Verify { crc_u, .. } => (None, Some(crc_u)),
            _ => return,
        };
        let ((offset, len), lent) = step(&flight.io)
            .zip(flight.lent.as_ref())
            .expect("a read has buffers");
        // SAFETY: the step has completed. The caller of `submit` keeps the payload until it gets the completion.
        unsafe {
            each_buffer(&self.pool, lent, len, |at, bytes| {
                self.xts.decrypt(offset + at as u64, bytes);
                // A read with checksums has one buffer.
                if let Some(crc_u) = crcs {
                    checksum::sums_of(bytes, &mut completion.crcs[..bytes.len() / BLOCK], crc_u);
                }
                if let Some(plain) = plain {
                    checksum::scatter(bytes.as_ptr(), plain.advance(at), bytes.len());
                }
            });
        }
    }

    /// Handles the completions of the device, in their order.
    fn finish(&mut self, ring: &mut Ring, done: &mut Vec<Completion>) {
        let mut next = 0;
        while let Some(&Completion { token, result, .. }) = self.arrived.get(next) {
            next += 1;
            let number = token.0 as usize;
            let mut flight = self.flights[number].take().expect("an I/O completes once");
            let mut completion = Completion::new(flight.token, result);
            if result.is_ok() {
                self.deliver(&flight, &mut completion);
                if let Io::Read {
                    offset, len, data, ..
                }
                | Io::Write { offset, len, data } = &mut flight.io
                    && *len as usize > REQUEST_MAX
                {
                    (*offset, *len, *data) = (
                        *offset + REQUEST_MAX as u64,
                        *len - REQUEST_MAX as u32,
                        data.advance(REQUEST_MAX),
                    );
                    self.begin(ring, number, flight);
                    continue;
                }
            }
            if let Some(lent) = flight.lent {
                self.pool.give(lent);
            }
            self.free.push(number);
            done.push(completion);
        }
        self.arrived.clear();
    }
}

impl Disk for EncryptedDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn attach(&mut self, ring: &mut Ring, owner: u32) -> io::Result<()> {
        self.device.attach(ring, owner)
    }

    fn detach(&mut self, ring: &mut Ring) {
        self.device.detach(ring);
    }

    unsafe fn submit(
        &mut self,
        ring: &mut Ring,
        token: Token,
        io: Io,
        done: &mut Vec<Completion>,
    ) -> Result<(), Busy> {
        io.check(self.info.bytes);
        let &number = self
            .free
            .last()
            .filter(|_| self.device.in_flight() < QUEUE_MAX)
            .ok_or(Busy)?;
        let lent = step(&io)
            .map(|(_, len)| self.pool.take(0, len).ok_or(Busy))
            .transpose()?;
        self.free.pop();
        self.begin(ring, number, Flight { token, io, lent });
        self.finish(ring, done);
        Ok(())
    }

    fn end_batch(&mut self, ring: &mut Ring) {
        self.device.end_batch(ring);
    }

    fn device_ios(&self) -> Option<u64> {
        self.device.device_ios()
    }

    fn complete(&mut self, ring: &mut Ring, index: u32, result: i32, done: &mut Vec<Completion>) {
        self.device.complete(ring, index, result, &mut self.arrived);
        self.finish(ring, done);
    }

    fn poll(&mut self, ring: &mut Ring, done: &mut Vec<Completion>) -> bool {
        let has_completed = self.device.poll(ring, &mut self.arrived);
        self.finish(ring, done);
        has_completed
    }

    fn tick(&mut self, ring: &mut Ring, done: &mut Vec<Completion>) {
        self.device.tick(ring, &mut self.arrived);
        self.finish(ring, done);
    }

    fn in_flight(&self) -> usize {
        self.device.in_flight()
    }

    fn must_poll(&self) -> bool {
        self.device.must_poll()
    }
}
