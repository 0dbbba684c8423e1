//! Creating and dropping replicas in the chunk table. The extents of a dropped replica are freed in the background.

use super::entries::ENTRY_MAX;
use super::op_id::OpId;
use super::ops::Step;
use super::{Effect, Store, Tag};
use crate::ids::{Generation, Version};
use crate::replica::{ChunkRef, Header, Request, Status};

impl Store {
    #[cold]
    pub(super) fn begin_create(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(request @ (Request::CreateChunk(chunk) | Request::CreateInDoubt(chunk))) =
            self.ops[id].request
        else {
            unreachable!()
        };
        let present = self.tables.chunk(chunk.key);
        let incarnation = present.map(|p| self.tables.chunks[p as usize].entry.chunk.incarnation);
        if incarnation == Some(chunk.incarnation) {
            let need = self.journal.end();
            return self.wait_flush(id, need, Step::LastFlush);
        }
        if self.tables.dropped(chunk).is_some() || incarnation > Some(chunk.incarnation) {
            self.refuse(id, Status::NoChunk, out);
            return;
        }
        if !self.tables.has_room() {
            self.refuse(id, Status::NoSpace, out);
            return;
        }
        if !self.make_room(2 * ENTRY_MAX, out) {
            self.ops.await_journal(id);
            return;
        }
        if let Some(old) = present {
            self.drop_chunk(old);
        }
        let place = self.tables.create(chunk).expect("room was found above");
        self.tables.chunks[place as usize].entry.standing = self.standings.of_new(&chunk);
        if matches!(request, Request::CreateInDoubt(_)) {
            let chunk = &mut self.tables.chunks[place as usize];
            (chunk.entry.in_doubt, chunk.is_new) = (u64::MAX, true);
        }
        let need = self.journal_chunk(place);
        self.wait_flush(id, need, Step::LastFlush);
    }

    pub(super) fn begin_drop(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::DropChunk(chunk)) = self.ops[id].request else {
            unreachable!()
        };
        let present = self
            .tables
            .chunk(chunk.key)
            .filter(|&p| self.tables.chunks[p as usize].entry.chunk.incarnation <= chunk.incarnation);
        let need = match present {
            None => self.journal.end(),
            Some(place) => {
                if !self.make_room(ENTRY_MAX, out) {
                    self.ops.await_journal(id);
                    return;
                }
                self.drop_chunk(place)
            }
        };
        self.wait_flush(id, need, Step::LastFlush);
    }

    /// Drops a replica that no owner will use again, under `generation`. Drops nothing if the volume is sealed with a
    /// later generation. Returns false if the journal is full; the caller must retry later.
    pub fn drop_orphan(
        &mut self,
        tag: Tag,
        chunk: ChunkRef,
        generation: Generation,
        out: &mut Vec<Effect>,
    ) -> bool {
        let volume = chunk.key.volume;
        let header = Header {
            volume,
            generation,
            stable: Version::ZERO,
        };
        let sealed = |store: &Store| {
            let place = store.tables.volume(volume);
            place.is_some_and(|v| store.tables.volumes[v as usize].entry.sealed >= generation.0)
        };
        if !sealed(self) {
            self.submit(tag, header, Request::Seal, out);
        }
        let served = self.failed.is_none() && !self.closing;
        if served && !sealed(self) {
            return false;
        }
        self.submit(tag, header, Request::DropChunk(chunk), out);
        true
    }

    /// Marks the chunk as dropped; its extents are freed in the background. The caller has made room in the journal.
    fn drop_chunk(&mut self, place: u32) -> u64 {
        self.tables.begin_drop(place);
        let chunk = &mut self.tables.chunks[place as usize];
        chunk.free_cursor = 0;
        self.background.wake();
        let need = self.journal_chunk(place);
        self.tables.chunks[place as usize].mark_need = need;
        need
    }
}
