//! The volatile write cache of a faulty disk: blocks that were written and not yet flushed.
//!
//! A block is `fresh` from its write until a flush begins, and then `leaving` until it is written to the inner disk.
//! Dropping the cache loses only the fresh blocks. A read prefers fresh blocks, then leaving ones, then the inner disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Io;
use crate::checksum;
use crate::ids::BLOCK;
use crate::memory::{Payload, Seg};
use crate::replica::Crcs;

#[repr(C, align(4096))]
struct Block([u8; BLOCK]);

/// A block of memory at a stable address, with the segment list for its payload.
pub(super) struct Staged {
    segs: [Seg; 1],
    block: Box<Block>,
}

impl Staged {
    pub(super) fn new() -> Box<Self> {
        let mut block = Box::new(Block([0; BLOCK]));
        let ptr = (&raw mut block.0).cast();
        Box::new(Staged {
            segs: [Seg {
                ptr,
                len: BLOCK as u32,
            }],
            block,
        })
    }

    /// A payload that refers to the block.
    pub(super) fn payload(&self) -> Payload {
        Payload::new(&self.segs)
    }

    /// The block's address.
    pub(super) fn block(&mut self) -> *mut u8 {
        (&raw mut self.block.0).cast()
    }
}

/// `None` is a block of zeros.
type Blocks = BTreeMap<u64, Option<Arc<Staged>>>;

/// The cached blocks of a read at the time it started, each with its index in the read.
pub(super) type Seen = Vec<(usize, Option<Arc<Staged>>)>;

/// The unflushed blocks, by disk offset.
#[derive(Default)]
pub(super) struct Cache {
    fresh: Blocks,
    leaving: Blocks,
    /// Blocks of `leaving` below this have been handed out.
    handed_out: u64,
}

fn range(offset: u64, len: u32) -> impl Iterator<Item = u64> {
    (offset..offset + u64::from(len)).step_by(BLOCK)
}

impl Cache {
    pub(super) fn is_empty(&self) -> bool {
        self.fresh.is_empty() && self.leaving.is_empty()
    }

    /// Whether any block of the range is cached.
    pub(super) fn holds(&self, offset: u64, len: u32) -> bool {
        let range = offset..offset + u64::from(len);
        self.fresh.range(range.clone()).next().is_some() || self.leaving.range(range).next().is_some()
    }

    /// # Safety
    /// The payload is alive and readable.
    pub(super) unsafe fn write(&mut self, offset: u64, len: u32, data: Payload) {
        for (i, at) in range(offset, len).enumerate() {
            let mut staged = Staged::new();
            // SAFETY: the caller keeps the payload; the block is new and ours.
            unsafe { checksum::gather(data.advance(i * BLOCK), BLOCK, staged.block()) };
            self.fresh.insert(at, Some(Arc::from(staged)));
        }
    }

    pub(super) fn zero(&mut self, offset: u64, len: u32) {
        self.fresh.extend(range(offset, len).map(|at| (at, None)));
    }

    /// Discards the fresh blocks of the range.
    pub(super) fn forget(&mut self, offset: u64, len: u32) {
        self.fresh
            .retain(|&at, _| at < offset || at >= offset + u64::from(len));
    }

    /// Discards all fresh blocks, and returns their number.
    pub(super) fn drop_fresh(&mut self) -> usize {
        std::mem::take(&mut self.fresh).len()
    }

    /// Moves the fresh blocks to `leaving`. The previous flush must have ended.
    pub(super) fn begin_flush(&mut self) {
        debug_assert!(self.leaving.is_empty());
        self.leaving = std::mem::take(&mut self.fresh);
        self.handed_out = 0;
    }

    /// The next block to write to the inner disk: its offset, and its data (`None` for zeros).
    pub(super) fn next_to_write(&mut self) -> Option<(u64, Option<Payload>)> {
        let (&at, block) = self.leaving.range(self.handed_out..).next()?;
        self.handed_out = at + 1;
        Some((at, block.as_ref().map(|staged| staged.payload())))
    }

    /// Drops the leaving blocks after all of them were written.
    pub(super) fn end_flush(&mut self) {
        self.leaving.clear();
    }

    /// Takes a snapshot of the cached blocks for a read that starts now. A lookup at completion would be too late: a
    /// block may have left the cache by then, but reached the inner disk only after that was read.
    pub(super) fn look(&self, io: &Io) -> Seen {
        match *io {
            Io::Read { offset, len, .. } | Io::Verify { offset, len, .. } if !self.is_empty() => {
                range(offset, len)
                    .enumerate()
                    .filter_map(|(i, at)| {
                        let block = self.fresh.get(&at).or_else(|| self.leaving.get(&at))?;
                        Some((i, block.clone()))
                    })
                    .collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Copies a read's cached blocks over the data that the inner disk returned.
///
/// # Safety
/// The payload of `io` is alive, writable and used by nobody else.
pub(super) unsafe fn overlay(seen: &Seen, io: &Io, crcs: &mut Crcs) {
    const ZEROS: &Block = &Block([0; BLOCK]);
    let (data, summed) = match *io {
        Io::Read { data, crcs, .. } => (Some(data), crcs),
        Io::Verify { crc_u, .. } => (None, Some(crc_u)),
        _ => return,
    };
    for &(i, ref block) in seen {
        let bytes = block.as_ref().map_or(&ZEROS.0, |staged| &staged.block.0);
        if let Some(data) = data {
            // SAFETY: the caller's obligations; the source is a whole block of ours.
            unsafe { checksum::scatter(bytes.as_ptr(), data.advance(i * BLOCK), BLOCK) };
        }
        if let Some(crc_u) = summed {
            crcs[i] = checksum::Crc::at(crc_u, i).of(bytes);
        }
    }
}
