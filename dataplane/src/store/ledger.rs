//! Reads the [ledger](crate::ledger) of a store that was just opened.

use super::Store;
use super::tables::ABSENT;
use crate::disk::BlockIo;
use crate::ids::{BLOCK, EXTENT, EXTENTS_PER_CHUNK};

impl Store {
    /// Both copies, each up to its first missing extent. The reader has its own checksums. Unreadable blocks are all ones.
    pub fn read_ledger(&self, io: &mut dyn BlockIo) -> [Vec<u8>; 2] {
        [0, 1].map(|copy| {
            let Some(place) = self.tables.chunk(crate::ledger::key(copy)) else {
                return Vec::new();
            };
            let slots =
                (0..EXTENTS_PER_CHUNK as u16).map(|extent| self.tables.chunks[place as usize].slot(extent));
            let slots = Vec::from_iter(slots.take_while(|&slot| slot != ABSENT));
            let mut bytes = vec![0; slots.len() * EXTENT];
            for (slot, extent) in slots.into_iter().zip(bytes.chunks_mut(EXTENT)) {
                let offset = self.layout.block_at(slot, 0);
                if io.read(offset, extent).is_err() {
                    for (offset, block) in (offset..).step_by(BLOCK).zip(extent.chunks_mut(BLOCK)) {
                        if io.read(offset, block).is_err() {
                            block.fill(0xff);
                        }
                    }
                }
            }
            bytes
        })
    }
}
