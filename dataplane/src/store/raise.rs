//! Raises the disk's format before its first record above epoch zero, CRC-32U, guard, stamp or merge. An older program would
//! misread such a record, so it has to refuse the disk.
//!
//! The copy of the superblock is written and flushed, then the superblock. A crash tears at most one of them. If the
//! superblock still has the old format, no new record was written, and all begins again.

use super::codec::{FORMAT_STAMPS, Superblock};
use super::op_id::OpId;
use super::{Effect, Failure, Kind, Store, token};
use crate::disk::Io;
use crate::ids::BLOCK;

/// The progress of the rewrite.
#[derive(Debug)]
pub(super) struct Raise {
    /// The arena page that is written.
    page: usize,
    step: Option<RaiseStep>,
    format: u32,
}

/// The I/O in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RaiseStep {
    Copy,
    CopyFlush,
    First,
    FirstFlush,
}

impl Raise {
    pub(super) fn new(page: usize) -> Self {
        Raise {
            page,
            step: None,
            format: 0,
        }
    }

    pub(super) fn is_writing(&self) -> bool {
        self.step.is_some()
    }
}

impl Store {
    /// Whether the disk has had a stamp. Until then the store does nothing that the format of the disk may not allow.
    #[inline]
    pub(super) fn is_upgraded(&self) -> bool {
        self.layout.superblock.format >= FORMAT_STAMPS
    }

    /// Whether the disk has this format or a later one. If not, parks the operation until it has.
    #[inline]
    pub(super) fn has_format(&mut self, id: OpId, format: u32, out: &mut Vec<Effect>) -> bool {
        let has = self.layout.superblock.format >= format;
        if !has {
            self.await_format(id, format, out);
        }
        has
    }

    #[cold]
    fn await_format(&mut self, id: OpId, format: u32, out: &mut Vec<Effect>) {
        self.ops.await_journal(id);
        if !self.raise.is_writing() {
            self.raise.format = format;
            let old = self.layout.superblock;
            let block = Superblock { format, ..old }.encode();
            self.arena.bytes_mut(self.raise.page, 1).copy_from_slice(&block);
            self.begin_raise_step(RaiseStep::Copy, out);
        }
    }

    fn begin_raise_step(&mut self, step: RaiseStep, out: &mut Vec<Effect>) {
        self.raise.step = Some(step);
        let (len, data) = (BLOCK as u32, self.arena.payload(self.raise.page));
        let offset = self.layout.copy;
        let io = match step {
            RaiseStep::Copy => Io::Write { offset, len, data },
            RaiseStep::First => Io::Write { offset: 0, len, data },
            RaiseStep::CopyFlush | RaiseStep::FirstFlush => {
                return self.flusher.flush_for_raise();
            }
        };
        let token = token(Kind::Raise, 0, 0, 0, 0);
        out.push(Effect::Io { token, io });
    }

    /// Continues after a write or a flush of the rewrite.
    pub(super) fn raise_completed(&mut self, ok: bool, out: &mut Vec<Effect>) {
        let step = self.raise.step.take();
        if !ok || self.failed.is_some() {
            return self.fail(Failure::Metadata, out);
        }
        match step.expect("the rewrite should be under way") {
            RaiseStep::Copy => self.begin_raise_step(RaiseStep::CopyFlush, out),
            RaiseStep::CopyFlush => self.begin_raise_step(RaiseStep::First, out),
            RaiseStep::First => self.begin_raise_step(RaiseStep::FirstFlush, out),
            RaiseStep::FirstFlush => {
                self.layout.superblock.format = self.raise.format;
                self.ops.journal_moved();
            }
        }
    }

    /// Ends a rewrite that waits for a flush: the disk has failed.
    pub(super) fn forget_raise(&mut self) {
        self.raise
            .step
            .take_if(|step| matches!(step, RaiseStep::CopyFlush | RaiseStep::FirstFlush));
    }
}
