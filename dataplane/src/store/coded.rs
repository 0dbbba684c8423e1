//! What the owner of a coded volume needs from a store. A column itself is an ordinary chunk.

use super::codec::{ExtentRecord, FORMAT_STRIPES, Record};
use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::ops::Step;
use super::tables::ABSENT;
use super::{Effect, Store};
use crate::code::role;
use crate::ids::{BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, Version};
use crate::planted::{self, Bug};
use crate::replica::{ChunkRef, Reply, Request, Status};

impl Store {
    pub(super) fn answer_map(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let chunk = &self.tables.chunks[self.ops[id].place as usize];
        let in_doubt = chunk.entry.in_doubt;
        let mut records = chunk.uppers.regions() | in_doubt | chunk.entry.given_up;
        for (region, slots) in chunk
            .map()
            .iter()
            .flat_map(|map| map.chunks(EXTENTS_PER_REGION))
            .enumerate()
        {
            records |= u64::from(slots.iter().any(|&slot| slot != ABSENT)) << region;
        }
        let extents = chunk.entry.extents;
        self.end(
            id,
            Reply::Map {
                records,
                in_doubt,
                extents,
            },
            out,
        );
    }

    pub(super) fn answer_room(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let (free, slots, volume) = (
            self.windows.free() as u32,
            self.slots() as u32,
            self.ops[id].header.volume,
        );
        if self.ops[id].request == Some(Request::Space) {
            let is_full = self.thin.as_ref().is_some_and(super::Thin::is_full);
            let (free, records) = (if is_full { 0 } else { free }, [0; 3]);
            return self.end(id, Reply::Room { free, slots, records }, out);
        }
        let records = *self.records.entry(volume).or_insert_with(|| {
            let entries = self
                .tables
                .chunks_of(volume)
                .into_iter()
                .map(|place| &self.tables.chunks[place as usize].entry);
            let mut records = [0; 3];
            entries.for_each(|entry| records[role(entry.chunk.key) as usize] += entry.extents);
            records
        });
        self.end(id, Reply::Room { free, slots, records }, out);
    }

    /// Counts a record that a chunk has gained or lost, if the owner of its volume has asked for their numbers.
    #[cold]
    pub(super) fn count_record(&mut self, place: u32, change: i32) {
        let key = self.tables.chunks[place as usize].entry.chunk.key;
        if let Some(records) = self.records.get_mut(&key.volume) {
            records[role(key) as usize] = records[role(key) as usize].saturating_add_signed(change);
            if *records == [0; 3] {
                self.records.remove(&key.volume);
            }
        }
    }

    pub(super) fn begin_guard(&mut self, id: OpId, chunk: &ChunkRef, config: u32, out: &mut Vec<Effect>) {
        let place = self.ops[id].place;
        if !self.alive(place, chunk) {
            return self.refuse(id, Status::NoChunk, out);
        }
        if self.tables.chunks[place as usize].entry.guard >= config {
            if self.journal.durable() < self.guard_need {
                return self.wait_flush(id, self.journal.end(), Step::LastFlush);
            }
            return self.end(id, Reply::Done, out);
        }
        if !self.has_format(id, FORMAT_STRIPES, out) {
            return;
        }
        if !self.make_room(ENTRY_MAX, out) {
            return self.ops.await_journal(id);
        }
        self.tables.chunks[place as usize].entry.guard = config;
        self.guard_need = self.journal_chunk(place);
        self.wait_flush(id, self.guard_need, Step::LastFlush);
    }

    /// Makes blocks of a guarded replica durably absent, before their data is zeroed. Otherwise a crash could leave a valid record
    /// over zeros, and the owner would adopt them in place of the stripe's data. Returns false if the operation was parked.
    pub(super) fn uncover(
        &mut self,
        id: OpId,
        (slot, frame): (u32, u32),
        mut record: ExtentRecord,
        blocks: BlockMask,
    ) -> bool {
        let is_guarded = self.tables.chunks[self.ops[id].place as usize].entry.guard != 0;
        if !is_guarded
            || record.epoch == Version::ZERO
            || record.image.valid & blocks == 0
            || planted::on(Bug::ZerosBeforeRecord)
        {
            return true;
        }
        let image = &mut record.image;
        for mask in [
            &mut image.valid,
            &mut image.zero,
            &mut image.lost,
            &mut record.first,
        ] {
            *mask &= !blocks;
        }
        for b in (0..BLOCKS_PER_EXTENT).filter(|b| blocks >> b & 1 != 0) {
            image.set_sum(b, Default::default());
        }
        let need = self.change_record(id, frame, slot, Record::Extent(record));
        self.wait_flush(id, need, Step::Begin);
        false
    }
}
