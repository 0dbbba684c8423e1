//! The results of kernel requests: errors, short transfers and checksums.

use super::{Step, UringDisk};
use crate::checksum;
use crate::disk::file::{ZERO_MODES, io_error, is_unsupported};
use crate::disk::{Completion, Io, IoError};
use crate::ids::BLOCK;
use crate::reactor::Ring;

/// Maximum number of retries after `EAGAIN` or `EINTR`.
const AGAIN_MAX: u8 = 100;

impl UringDisk {
    /// The kernel request with the tag of operation `index` ended with `result`.
    #[inline]
    pub(super) fn request_ended(
        &mut self,
        ring: &mut Ring,
        index: u16,
        result: i32,
        done: &mut Vec<Completion>,
    ) {
        self.device_ios += 1;
        match self.ops[usize::from(index)].next {
            None => self.step_ended(ring, index, result, done),
            Some(_) => self.run_ended(ring, index, result, done),
        }
    }

    /// A step of operation `index` ended with `result`.
    pub(super) fn step_ended(
        &mut self,
        ring: &mut Ring,
        index: u16,
        result: i32,
        done: &mut Vec<Completion>,
    ) {
        let step = self.ops[usize::from(index)].step;
        let outcome = self.advance(index, step, result);
        match step {
            Step::Bounced(bounce) => self.bounces.push(bounce),
            Step::Allocate(_) | Step::Room => self.allocates -= 1,
            _ => {}
        }
        match outcome {
            Some(result) => {
                let op = &self.ops[usize::from(index)];
                done.push(Completion {
                    token: op.token,
                    result,
                    crcs: op.crcs,
                });
                self.free.push(index);
            }
            None => self.go_on(ring, index),
        }
    }

    /// Processes the result of a step. Returns `None` if the operation needs another step.
    fn advance(&mut self, index: u16, step: Step, result: i32) -> Option<Result<(), IoError>> {
        let op = &mut self.ops[usize::from(index)];
        if result < 0 {
            let errno = -result;
            if let Step::Allocate(mode) = step
                && is_unsupported(errno)
            {
                self.zero_mode = self.zero_mode.max(mode + 1);
                return None;
            }
            if step == Step::Room && is_unsupported(errno) {
                return Some(Ok(()));
            }
            if step == Step::Zeros
                && io_error(errno) == IoError::NoSpace
                && self.zero_mode < ZERO_MODES.len()
                && !std::mem::replace(&mut op.full, true)
            {
                return None;
            }
            if errno == libc::EOPNOTSUPP
                && let Some(polled) = &mut self.iopoll
                && op.again < AGAIN_MAX
            {
                polled.refused = true;
                self.info.iopoll = false;
                op.again = AGAIN_MAX;
                return None;
            }
            if matches!(errno, libc::EAGAIN | libc::EINTR) && op.again < AGAIN_MAX {
                op.again += 1;
                return None;
            }
            return Some(Err(io_error(errno)));
        }
        let len = match op.io {
            Io::Flush => return Some(Ok(())),
            Io::Read { len, .. }
            | Io::Verify { len, .. }
            | Io::Write { len, .. }
            | Io::WriteZeroes { len, .. }
            | Io::Allocate { len, .. } => len,
        };
        if matches!(step, Step::Allocate(_) | Step::Room) {
            return Some(Ok(()));
        }
        // Count only whole blocks. A partly transferred block is repeated.
        let moved = result as u32 & !(BLOCK as u32 - 1);
        if moved == 0 || moved > len - op.done {
            return Some(Err(IoError::Media));
        }
        let (from, data) = (op.done as usize, moved as usize);
        let skipped = from / BLOCK;
        let blocks = skipped..(from + data) / BLOCK;
        let io = op.io;
        op.done += moved;
        let ended = (op.done == len).then_some(Ok(()));
        match (io, step) {
            (Io::Read { data: to, crcs, .. }, Step::Bounced(bounce)) => {
                let (buffer, to) = (self.bounce(bounce), to.advance(from));
                // SAFETY: the caller keeps the payload; the device is done with the buffer, which is ours.
                unsafe {
                    if let Some(crc_u) = crcs {
                        checksum::copy_out(
                            buffer,
                            to,
                            &mut self.ops[usize::from(index)].crcs[blocks],
                            crc_u >> skipped,
                        );
                    } else {
                        checksum::scatter(buffer, to, data);
                    }
                }
            }
            (
                Io::Read {
                    data: to,
                    crcs: Some(crc_u),
                    ..
                },
                Step::Direct { private },
            ) => {
                let (to, crcs) = (to.advance(from), &mut op.crcs[blocks]);
                // SAFETY: the caller keeps the payload. Registered memory is private (`Ring::register_memory`), and
                // the device is done with it.
                unsafe {
                    match to.contiguous(data).filter(|_| private) {
                        Some(ptr) => {
                            let bytes = std::slice::from_raw_parts(ptr.as_ptr(), data);
                            checksum::sums_of(bytes, crcs, crc_u >> skipped);
                        }
                        None => checksum::sums(to, crcs, crc_u >> skipped),
                    }
                }
            }
            (Io::Verify { crc_u, .. }, Step::Bounced(bounce)) => {
                // SAFETY: the device is done with the buffer, which is ours and at least as long as what was moved.
                let bytes = unsafe { std::slice::from_raw_parts(self.bounce(bounce), data) };
                let crcs = &mut self.ops[usize::from(index)].crcs[blocks];
                checksum::sums_of(bytes, crcs, crc_u >> skipped);
            }
            _ => {}
        }
        ended
    }
}
