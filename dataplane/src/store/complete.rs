//! Handling of I/O completions.

use super::codec::{RECORD, RECORDS_PER_PAGE, Record};
use super::op_id::OpId;
use super::ops::{List, NIL, Step};
use super::thin::ZEROS;
use super::{Effect, Failure, Kind, Store};
use crate::checksum::Crc;
use crate::disk::{Completion, IoError};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request, Status};

impl Store {
    #[inline]
    pub(super) fn complete(&mut self, completion: &Completion, out: &mut Vec<Effect>) {
        let token = completion.token.0;
        let (extent, first, count) = ((token >> 48) as u8, (token >> 40) as u8, (token >> 32) as u8);
        let (kind, index, ok) = ((token >> 56) as u8, token as u32, completion.result.is_ok());
        if completion.result == Err(IoError::Gone) {
            // A device that comes back may have been without power meanwhile.
            self.mark_loss(out);
            self.fail(Failure::Gone, out);
        }
        if kind == Kind::Data as u8 || kind == Kind::Verify as u8 || kind == Kind::Early as u8 {
            let id = OpId(index);
            self.ops[id].ios -= 1;
            if kind == Kind::Data as u8 && extent == ZEROS {
                // A carried change holds its extent until a flush has covered its zeros.
                if self.ops[id].copy == NIL {
                    self.tables.chunks[self.ops[id].place as usize].zeroed_in = self.flusher.sent;
                }
                self.zeroed(id, count);
            }
            if self.failed.is_some() {
                if self.ops[id].ios == 0 {
                    self.end(id, Reply::Refused(Status::DiskFailed), out);
                    self.ops.forget_waiting();
                }
            } else if kind == Kind::Verify as u8 {
                self.verify_completed(id, extent, first, count, completion, out);
            } else if kind == Kind::Early as u8 {
                self.early_completed(id, first, count, completion);
            } else if let Some(Request::Read { .. }) = self.ops[id].request {
                self.read_completed(id, first, count, completion, out);
            } else if !ok {
                self.fail(Failure::Data, out);
            } else {
                self.changed(id, out);
            }
        } else if kind == Kind::Journal as u8 {
            self.journal_completed(token & ((1 << 56) - 1), ok, out);
        } else if kind == Kind::Page as u8 {
            self.page_completed(index, ok, out);
        } else if kind == Kind::Flush as u8 {
            if !ok {
                // Write the loss mark even if the disk has already failed. Otherwise its completed writes would still
                // be trusted in this power cycle.
                self.mark_loss(out);
            }
            if !ok || self.failed.is_some() {
                self.flusher.failed();
                self.fail(Failure::Flush, out);
            } else if self.failed.is_none() {
                self.flushed(out);
            }
        } else if kind == Kind::LossMark as u8 {
            self.flush_mark(out);
        } else if kind == Kind::LossMarkFlush as u8 {
            self.mark_flushed();
        } else if kind == Kind::Probe as u8 {
            self.probed(ok, out);
        } else if kind == Kind::Allocate as u8 {
            self.allocation_completed(index, count, completion.result, out);
        } else if kind == Kind::Raise as u8 {
            self.raise_completed(ok, out);
        } else if kind == Kind::Window as u8 {
            self.window_completed(ok, out);
        } else if kind == Kind::Direct as u8 {
            // The driver submits the read again, as a request.
        } else {
            self.checkpoint_completed(kind, index, completion, out);
        }
    }

    /// Handles the completion of one part of a change. The change is answered when all its data and its journal block
    /// are written.
    #[inline(always)]
    fn changed(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let op = &self.ops[id];
        if op.ios > 0 || op.journaling {
            return;
        }
        match op.step {
            Step::Under => {
                // Only an owner that writes CRC-32U knows this reply.
                let is_durable = (self.flusher.is_write_through || planted::on(Bug::DurableWithCache))
                    && matches!(op.request, Some(Request::Write { crc: Crc::U, .. }));
                let reply = if is_durable { Reply::Durable } else { Reply::Done };
                if op.copy != NIL {
                    return self.answer_carried(id, reply, out);
                }
                if op.marks != 0 {
                    self.first_written(id);
                }
                self.end(id, reply, out);
            }
            Step::Carried => self.arrived_home(out),
            Step::Zeroing if matches!(op.request, Some(Request::Settle { .. })) => self.holes_zeroed(id),
            Step::Zeroing => self.wait_flush(id, 0, Step::ZeroFlush),
            step => unreachable!("no data I/O is in flight in {step:?}"),
        }
    }

    #[inline(never)]
    fn journal_completed(&mut self, number: u64, ok: bool, out: &mut Vec<Effect>) {
        if !ok || self.failed.is_some() {
            self.journal.failed();
            self.fail(Failure::Journal, out);
            return;
        }
        let mut done = List::EMPTY;
        self.journal
            .written(number, |waiters| self.ops.append(&mut done, waiters));
        while let Some(id) = self.ops.pop(&mut done) {
            self.ops[id].journaling = false;
            self.changed(id, out);
        }
        if self.flusher.is_write_through {
            self.journal.flushed(self.journal.complete());
            self.send_home(out);
        }
        self.ready_flush();
        self.clear_marks(out);
        self.ops.journal_moved();
        if self.journal.should_close() {
            self.close_batch(out);
        }
    }

    #[cold]
    fn page_completed(&mut self, frame: u32, ok: bool, out: &mut Vec<Effect>) {
        let (page, mut waiters) = self.cache.loaded(frame);
        if self.failed.is_some() {
            return;
        }
        let slots = self.layout.slots_of(page * RECORDS_PER_PAGE as u32);
        let good = ok
            && self
                .arena
                .bytes(frame as usize, 1)
                .as_chunks::<RECORD>()
                .0
                .iter()
                .zip(slots)
                .all(|(bytes, slot)| Record::decode(&self.seed, slot, bytes).is_ok());
        if !good {
            // Only a scan can tell which extents a damaged page held. So the disk fails, and the next opening marks it
            // as suspect.
            self.fail(Failure::MetadataRead, out);
            return;
        }
        self.ops.wake_all(&mut waiters);
        self.ops.frame_freed();
    }
}
