//! An operation of a guest, and its memory, as the data plane's driver handles them.
//!
//! `content` has the bytes that it writes. When the memory is released, it is overwritten. The simulators keep it until the end
//! of the run, so that late accesses are detected.

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::{Effect, Mirror, OpError, OpId, OpKind};

use super::SECTOR;
use super::buffer::Buffer;
use super::content::{SECTORS, stamp, writer_of};
use super::disk::gather;
use super::profile::Profile;
use super::run::Checked;
use crate::checker::Checker;

/// An operation on the sectors `first..end`.
pub(crate) struct Op {
    pub(crate) kind: OpKind,
    pub(crate) first: u64,
    pub(crate) end: u64,
    /// When it began, by the checker's clock.
    pub(crate) begun: u64,
    id: u64,
    crc: Crc,
    memory: Buffer,
    pub(crate) answered: bool,
    /// On one node: the owner and configuration under which it was submitted, if each of its chunks had only one replica left.
    pub(crate) last_replicas: Option<(u64, u32)>,
}

impl Op {
    /// Begins an operation. A write stamps its sectors with `id`.
    pub(crate) fn begin(
        kind: OpKind,
        (first, end): (u64, u64),
        id: u64,
        begun: u64,
        checker: &mut Checker,
    ) -> Self {
        let blocks = (end.div_ceil(SECTORS) - first / SECTORS) as usize;
        let memory = Buffer::new(if matches!(kind, OpKind::Read | OpKind::Write) {
            blocks
        } else {
            1
        });
        let op = Op {
            kind,
            first,
            end,
            begun,
            id,
            crc: Crc::C,
            memory,
            answered: false,
            last_replicas: None,
        };
        if let Some(id) = op.new_id() {
            (first..end).for_each(|sector| checker.begin(sector, id, begun));
        }
        op
    }

    /// The id that the sectors have after this operation, if it changes them.
    pub(crate) fn new_id(&self) -> Option<u64> {
        match self.kind {
            OpKind::Write => Some(self.id),
            OpKind::Zero { .. } | OpKind::Discard => Some(0),
            OpKind::Read | OpKind::Flush => None,
        }
    }

    /// Fills the memory. Returns what submits the operation to a mirror.
    pub(crate) fn prepare(
        &mut self,
        slot: u32,
        profile: &Profile,
    ) -> impl FnOnce(&mut Mirror, &mut Vec<Effect>) + use<> {
        let (kind, first, end, pages) = (self.kind, self.first, self.end, self.memory.pages());
        let bytes = self.memory.bytes_mut(0, pages);
        let crc = profile.crc(self.id);
        self.crc = crc;
        let mut crcs = Vec::new();
        match kind {
            OpKind::Read => bytes.fill(0xee),
            OpKind::Write => {
                bytes.fill(0xdd);
                for sector in first..end {
                    let at = (sector - first / SECTORS * SECTORS) as usize * SECTOR;
                    stamp(&mut bytes[at..at + SECTOR], self.id, sector);
                }
                crcs.extend(bytes.chunks(BLOCK).map(|block| crc.of(block)));
            }
            OpKind::Zero { .. } | OpKind::Discard | OpKind::Flush => {}
        }
        let (offset, len) = (first * SECTOR as u64, (end - first) * SECTOR as u64);
        let data = self.memory.payload();
        move |mirror, out| {
            mirror.use_crc(crc);
            mirror.submit(OpId(slot), kind, offset, len, data, &crcs, out)
        }
    }

    /// Whether the faults of a profile explain an error in either simulator.
    pub(crate) fn is_excused(&self, error: OpError, profile: &Profile) -> bool {
        match error {
            OpError::Io => profile.has_io_errors(),
            OpError::NoSpace => profile.device_full != 0,
            OpError::TimedOut => profile.io_timeout_ms != 0,
            // A driver would submit the read again.
            OpError::Late => self.kind == OpKind::Read,
            OpError::Gone | OpError::Invalid => false,
        }
    }

    /// Checks the answer. No operation that is still open began before `horizon`.
    pub(crate) fn answer(
        &mut self,
        result: Result<(), OpError>,
        excused: bool,
        now: u64,
        horizon: u64,
        checker: &mut Checker,
    ) -> Checked {
        let (kind, begun, sectors) = (self.kind, self.begun, self.first..self.end);
        if std::mem::replace(&mut self.answered, true) {
            return Err(format!("{kind:?} of {sectors:?} was answered twice"));
        }
        if let (Err(error), false) = (result, excused) {
            return Err(format!(
                "{kind:?} of {sectors:?} failed, and no fault explains the error {error:?}"
            ));
        }
        match (self.new_id(), result) {
            // A discard leaves blocks as they are if a snapshot has their data.
            (Some(id), Ok(())) if kind != OpKind::Discard => {
                sectors.for_each(|sector| checker.acked(sector, id, begun, now, horizon))
            }
            (Some(id), _) => sectors.for_each(|sector| checker.failed(sector, id, begun, now)),
            (None, Ok(())) if kind == OpKind::Flush => checker.flushed(begun),
            (None, Ok(())) => {
                let bytes = self.memory.bytes(0, self.memory.pages());
                for (sector, bytes) in sectors.zip(bytes.chunks(SECTOR)) {
                    checker.read(sector, writer_of(bytes, sector)?, begun, now)?;
                }
            }
            (None, Err(_)) => {}
        }
        Ok(())
    }

    /// Takes the memory back from the mirror.
    pub(crate) fn release(mut self) -> Result<Self, String> {
        if !self.answered {
            return Err("an operation was released before it was answered".into());
        }
        let pages = self.memory.pages();
        self.memory.bytes_mut(0, pages).fill(0x77);
        Ok(self)
    }

    /// Completes the edge blocks of an unaligned write with their old content. Returns their checksums.
    pub(crate) fn merge(&mut self, head: Option<Payload>, tail: Option<Payload>) -> [Option<u32>; 2] {
        let (first, end) = (self.first, self.end);
        let last = self.memory.pages() - 1;
        let mut complete = |page: Payload, block: usize| {
            let old = gather(page, BLOCK);
            let bytes = self.memory.bytes_mut(block, 1);
            for (i, part) in bytes.chunks_mut(SECTOR).enumerate() {
                let sector = (first / SECTORS + block as u64) * SECTORS + i as u64;
                if sector < first || sector >= end {
                    part.copy_from_slice(&old[i * SECTOR..(i + 1) * SECTOR]);
                }
            }
            self.crc.of(bytes)
        };
        [
            head.map(|page| complete(page, 0)),
            tail.map(|page| complete(page, last)),
        ]
    }
}

/// Fills the memory of a payload with zeros.
pub(crate) fn fill_zeros(data: Payload, len: u32) {
    // SAFETY: the memory belongs to an operation that has not been released, and no device reads into this part, which is a
    // hole.
    let missing = unsafe { data.pieces(len as usize, |ptr, n| ptr.write_bytes(0, n)) };
    assert_eq!(missing, 0, "a hole must be within the memory of the read");
}

/// Carries out [`Effect::Copy`].
pub(crate) fn copy(from: Payload, to: Payload, len: u32) {
    // SAFETY: as in `fill_zeros`, and the mirror keeps `from` until it is called again.
    unsafe { to.copy_from(from, len as usize) }
}
