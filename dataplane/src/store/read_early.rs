//! A read whose record is not in memory fetches record and data side by side, since the index names the slot.
//!
//! The data counts only where the record turns out to have it, with the same CRC-32U. All other blocks are read as usual.

use super::op_id::OpId;
use super::ops::Early;
use super::{Effect, Kind, Store, token};
use crate::disk::{Completion, Io};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask};
use crate::replica::Request;

impl Store {
    /// Reads all blocks of a request that waits for its first record.
    #[cold]
    pub(super) fn read_early(&mut self, id: OpId, slot: u32, out: &mut Vec<Effect>) {
        let op = &self.ops[id];
        let Some(Request::Read { span, data, .. }) = op.request else {
            unreachable!()
        };
        if op.early != Early::No
            || !self.is_upgraded()
            || self.ops.is_carrying(op.place, op.extent)
            || self.needs_record(op.place, op.extent)
        {
            return;
        }
        let op = &mut self.ops[id];
        (op.early, op.slot, op.ios) = (Early::Reading, slot, op.ios + 1);
        out.push(Effect::Io {
            token: token(Kind::Early, 0, span.first, span.count, id.0),
            io: Io::Read {
                offset: self.layout.block_at(slot, span.first),
                len: u32::from(span.count) * BLOCK as u32,
                data,
                crcs: Some(BlockMask::MAX),
            },
        });
    }

    #[cold]
    pub(super) fn early_completed(&mut self, id: OpId, first: u8, count: u8, completion: &Completion) {
        if self.ops[id].early == Early::Awaited {
            self.ops.wake(id);
        }
        let op = &mut self.ops[id];
        op.early = Early::Over;
        if completion.result.is_ok() {
            op.early = Early::Read;
            op.found[first.into()..][..count.into()].copy_from_slice(&completion.crcs[..count.into()]);
        }
    }

    /// Those of the valid blocks of a slot that still have to be read.
    #[cold]
    pub(super) fn take_early(&mut self, id: OpId, slot: u32, mut valid: BlockMask) -> BlockMask {
        let op = &mut self.ops[id];
        op.early = Early::Over;
        for b in 0..BLOCKS_PER_EXTENT {
            match op.slot == slot && (valid & op.crc_u) >> b & 1 == 1 && op.found[b] == op.expected[b] {
                true => valid &= !(1 << b),
                false => op.found[b] = 0,
            }
        }
        valid
    }
}
