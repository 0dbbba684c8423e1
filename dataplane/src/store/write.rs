//! Changing blocks: write and zero, and the steps that every change of an extent shares.
//!
//! A change checks these preconditions in order: the chunk still exists, the extent has a slot, its region is durably
//! marked dirty, its record page is cached, and the journal has room. A step that must wait parks the operation, which
//! later restarts from the top. Then the record is updated in memory and in the open batch, and the data is written in
//! parallel. A small write that would wait for a flush is carried instead (`carry.rs`).

use super::codec::{ExtentRecord, FORMAT_EPOCHS, FORMAT_LOG, RECORD, RECORDS_PER_PAGE, Record};
use super::entries::{ENTRY_MAX, Entry};
use super::op_id::OpId;
use super::ops::{NIL, Step, Wipe};
use super::tables::{ABSENT, EMPTY};
use super::thin::ZEROS;
use super::window::Taken;
use super::{Effect, Failure, Kind, Store, cache, token};
use crate::checksum::Crc;
use crate::disk::Io;
use crate::ids::{BLOCK, BlockMask, EXTENTS_PER_REGION, Version};
use crate::planted::{self, Bug};
use crate::replica::{ChunkRef, Cover, ExtentImage, Reply, Request, Status, copy_crcs};

/// The outcome of a step that may have to wait.
pub(super) enum Found<T> {
    /// The step is done, with this result.
    Here(T),
    /// The operation was parked or has ended.
    Later,
}

impl Store {
    #[inline(never)]
    pub(super) fn begin_write(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::Write {
            span,
            version,
            epoch,
            crc,
            data,
            ..
        }) = self.ops[id].request
        else {
            unreachable!()
        };
        if crc == Crc::U && !self.has_format(id, FORMAT_LOG, out) {
            return;
        }
        let epoch = self.tables.chunks[self.ops[id].place as usize].target(span.extent, epoch, version);
        self.ops[id].epoch = epoch;
        let Found::Here((slot, frame)) = self.prepare_change(id, &span.chunk, span.extent, true, out) else {
            return;
        };
        let mask = span.mask();
        let Some(mut record) = self.extent_record(frame, slot, &span.chunk, span.extent, epoch) else {
            return self.fail(Failure::MetadataRead, out);
        };
        let is_carried = self.ops[id].may_carry && self.would_wait(id, slot, &record);
        if is_carried {
            // A crash must not leave a record without its data over unknown bytes, even if the journal rots.
            if record.image.lost & mask != 0 || self.unknown(self.ops[id].place, span.extent) {
                return self.write_in_place(id, out);
            }
            self.note_above(id, slot, &mut record);
        } else if epoch != Version::ZERO {
            if !self.may_rewrite(id, (slot, frame), &record, mask, 0) {
                return;
            }
            self.note_above(id, slot, &mut record);
            if !planted::on(Bug::FirstWriteUnmarked) {
                (self.ops[id].slot, self.ops[id].marks) = (slot, mask & !record.image.known());
                record.first |= self.ops[id].marks;
            }
        }
        if record.image.lost & mask != 0 && self.ops[id].step != Step::FreeJournal {
            // A lost block has unknown bytes in its place. If a loss of power kept only the new record, they would be
            // taken for the data. So the data is made durable before the record changes.
            (self.ops[id].step, self.ops[id].may_carry) = (Step::Zeroing, false);
            return self.write_data(id, slot, span.first, span.count, data, out);
        }
        let image = &mut record.image;
        image.version = image.version.max(version);
        image.valid |= mask;
        image.zero &= !mask;
        image.lost &= !mask;
        let blocks = usize::from(span.first)..usize::from(span.first + span.count);
        let Some(Request::Write { crcs, .. }) = &self.ops[id].request else {
            unreachable!()
        };
        copy_crcs(&mut image.crcs[blocks.clone()], &crcs[blocks]);
        image.crc_u = image.crc_u & !mask | crc.mask() & mask;
        if is_carried {
            return self.carry(id, (slot, frame), record, out);
        }
        self.counters.writes += 1;
        self.change_record(id, frame, slot, Record::Extent(record));
        self.fill_batch(self.ops[id].place);
        self.wait_journal(id);
        self.write_data(id, slot, span.first, span.count, data, out);
    }

    #[inline(never)]
    pub(super) fn begin_zero(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let Some(Request::Zero {
            span,
            version,
            epoch,
            cover,
        }) = self.ops[id].request
        else {
            unreachable!()
        };
        let place = self.ops[id].place;
        let chunk = &self.tables.chunks[place as usize];
        let epoch = chunk.target(span.extent, epoch, version);
        // An absent extent is zero already, unless its contents are unknown or something lies beneath.
        let unknown = self.unknown(place, span.extent);
        let has_data = || chunk.slot(span.extent) & EMPTY == 0 || !chunk.uppers.of(span.extent).is_empty();
        let create = match cover {
            _ if epoch == Version::ZERO => unknown,
            Cover::Data => unknown || has_data(),
            Cover::Base | Cover::Stripe => true,
            Cover::Nothing => false,
        };
        if self.is_upgraded() && self.alive(place, &span.chunk) {
            if !create && chunk.slot_at(span.extent, epoch) == ABSENT {
                return self.end(id, Reply::Durable, out);
            }
            // It has waited for all earlier changes of the extent by now.
            self.ops[id].may_carry = span.mask() == BlockMask::MAX && !self.needs_record(place, span.extent);
        }
        self.ops[id].epoch = epoch;
        let Found::Here((slot, frame)) = self.prepare_change(id, &span.chunk, span.extent, create, out)
        else {
            return;
        };
        let mut mask = span.mask();
        let Some(mut record) = self.extent_record(frame, slot, &span.chunk, span.extent, epoch) else {
            return self.fail(Failure::MetadataRead, out);
        };
        let is_carried = self.ops[id].may_carry && self.would_wait(id, slot, &record);
        if epoch != Version::ZERO {
            if cover == Cover::Nothing {
                // A write of other blocks may have made the record on some replicas only. The result must not depend on that.
                mask &= record.image.known();
            }
            if mask == 0 {
                self.undo_slot(id, frame, slot);
                return self.end(id, Reply::Done, out);
            }
            if !is_carried && !self.may_rewrite(id, (slot, frame), &record, mask, 0) {
                return;
            }
            self.note_above(id, slot, &mut record);
        }
        let blocks = self.blocks_to_empty(&record.image);
        let image = &mut record.image;
        image.version = image.version.max(version);
        image.valid &= !mask;
        image.lost &= !mask;
        image.zero |= mask;
        image.crcs[usize::from(span.first)..usize::from(span.first + span.count)].fill(0);
        image.crc_u &= !mask;
        if is_carried {
            let Some(at) = self.room_to_carry(id, 0, out) else {
                return;
            };
            self.counters.zeroes += 1;
            self.journal_mark(place, 1 << (usize::from(span.extent) / EXTENTS_PER_REGION));
            record.first = 0;
            let need = self.change_record(id, frame, slot, Record::Extent(record));
            self.ops[id].wipe = Wipe {
                blocks,
                vacated: None,
            };
            return self.enqueue(id, slot, need, (at, 0));
        }
        let (first, count) = match self.thin.is_some() && self.is_upgraded() && image.valid | image.lost == 0
        {
            true => (0, BlockMask::BITS as u8),
            false => (span.first, span.count),
        };
        self.counters.zeroes += 1;
        self.change_record(id, frame, slot, Record::Extent(record));
        self.wait_journal(id);
        self.zero_data(id, slot, first, count, out);
    }

    /// The blocks to zero so that the slot of a record outside of doubt is empty. A thin file gets back only the space of whole slots.
    pub(super) fn blocks_to_empty(&self, image: &ExtentImage) -> BlockMask {
        match self.thin {
            Some(_) => BlockMask::MAX,
            None => image.valid | image.lost,
        }
    }

    /// Whether a write in place would wait: for its dirty mark, for carried writes, or for the marks of first writes.
    #[inline]
    fn would_wait(&self, id: OpId, slot: u32, record: &ExtentRecord) -> bool {
        let op = &self.ops[id];
        let is_held = || self.ops.blocks_of(op.place, op.extent, |other| other.copy != NIL) & op.mask != 0;
        self.tables.chunks[op.place as usize].marked >> (usize::from(op.extent) / EXTENTS_PER_REGION) & 1 == 0
            || self.carry.len() > 0 && is_held() && !planted::on(Bug::WritePassesCarried)
            || record.epoch != Version::ZERO && self.is_first_write(slot, record, op.mask)
    }

    /// Links a new record to the next newer one.
    pub(super) fn note_above(&self, id: OpId, slot: u32, record: &mut ExtentRecord) {
        if self.windows.is_taken(slot) {
            let uppers = &self.tables.chunks[self.ops[id].place as usize].uppers;
            record.above = uppers.above(record.extent, record.epoch);
        }
    }

    /// Establishes the preconditions of a change of the record of the operation's epoch. If there is none, it gets a slot
    /// if `create` is set; otherwise the operation completes at once.
    #[inline(always)]
    pub(super) fn prepare_change(
        &mut self,
        id: OpId,
        chunk: &ChunkRef,
        extent: u16,
        create: bool,
        out: &mut Vec<Effect>,
    ) -> Found<(u32, u32)> {
        let place = self.ops[id].place;
        if !self.alive(place, chunk) {
            self.refuse(id, Status::NoChunk, out);
            return Found::Later;
        }
        let epoch = self.ops[id].epoch;
        let mut slot = self.tables.chunks[place as usize].slot_at(extent, epoch);
        if slot == ABSENT {
            if !create {
                self.end(id, Reply::Done, out);
                return Found::Later;
            }
            if epoch != Version::ZERO && !self.has_format(id, FORMAT_EPOCHS, out) {
                return Found::Later;
            }
            slot = match self.take_slot(id, out) {
                Taken::Slot(slot) => slot,
                Taken::Full => {
                    if !self.begin_reclaiming(id, out) {
                        self.refuse(id, Status::NoSpace, out);
                    }
                    return Found::Later;
                }
                Taken::Wait(need) => {
                    self.wait_flush(id, need, Step::Begin);
                    return Found::Later;
                }
                Taken::NoRoom => {
                    self.ops.await_journal(id);
                    return Found::Later;
                }
            };
            self.tables.chunks[place as usize].set_slot_at(extent, epoch, slot, 0);
        }
        slot &= !EMPTY;
        let (version, data) = match self.ops[id].request {
            Some(Request::Write { version, .. }) => (version, true),
            Some(Request::Zero { version, .. }) => (version, false),
            Some(Request::Install { image, write, .. }) => (image.version, write != 0),
            _ => (Version::ZERO, false),
        };
        // A new slot needs room for its record, too.
        if self.thin.is_some() && (data || self.windows.is_taken(slot)) && !self.has_space(id, slot, out) {
            return Found::Later;
        }
        self.count_writer(id, version);
        let region = usize::from(extent) / EXTENTS_PER_REGION;
        if self.tables.chunks[place as usize].marked >> region & 1 == 0
            && !self.ops[id].may_carry
            && !planted::on(Bug::SkipDirtyMark)
            && !self.mark_region(id, region, out)
        {
            return Found::Later;
        }
        if epoch != Version::ZERO && self.windows.is_taken(slot) && !self.link(id, chunk, epoch, out) {
            return Found::Later;
        }
        let Some(frame) = self.find_page(id, slot, out) else {
            return Found::Later;
        };
        if !self.make_room(ENTRY_MAX, out) {
            self.ops.await_journal(id);
            return Found::Later;
        }
        Found::Here((slot, frame))
    }

    /// The frame of a slot's record page. Returns `None` and parks the operation if the page is not loaded yet.
    #[inline(always)]
    pub(super) fn find_page(&mut self, id: OpId, slot: u32, out: &mut Vec<Effect>) -> Option<u32> {
        let page = slot / RECORDS_PER_PAGE as u32;
        match self.cache.find(page) {
            cache::Found::Here(frame) => return Some(frame),
            cache::Found::Loading(frame) => self.ops.push(self.cache.waiters(frame), id),
            cache::Found::Absent => return self.load_page(id, page, out),
        }
        None
    }

    /// Parks the operation until a page is loaded, or until a frame is free for it. A page without records is not read.
    #[cold]
    fn load_page(&mut self, id: OpId, page: u32, out: &mut Vec<Effect>) -> Option<u32> {
        let Some(frame) = self.cache.assign(page) else {
            self.ops.await_frame(id);
            return None;
        };
        let mut slots = self.layout.slots_of(page * RECORDS_PER_PAGE as u32);
        if self.log.is_some() && slots.all(|slot| self.windows.has_no_record(slot)) {
            self.arena.bytes_mut(frame as usize, 1).fill(0);
            self.cache.loaded(frame);
            return Some(frame);
        }
        self.ops.push(self.cache.waiters(frame), id);
        out.push(Effect::Io {
            token: token(Kind::Page, 0, 0, 0, frame),
            io: Io::Read {
                offset: self.layout.page_at(page),
                len: BLOCK as u32,
                data: self.arena.payload(frame as usize),
                crcs: None,
            },
        });
        None
    }

    /// The record of a slot, from its loaded page.
    #[inline(always)]
    pub(super) fn record(&self, frame: u32, slot: u32) -> Record {
        let at = slot as usize % RECORDS_PER_PAGE * RECORD;
        let bytes: &[u8; RECORD] = self.arena.bytes(frame as usize, 1)[at..at + RECORD]
            .try_into()
            .expect("a record");
        Record::decode_trusted(bytes).expect("pages are checked when they are loaded")
    }

    /// The record of the extent in `slot`, or an empty record for a new extent. Returns `None` if the device returned a
    /// wrong page.
    #[inline(always)]
    pub(super) fn extent_record(
        &self,
        frame: u32,
        slot: u32,
        chunk: &ChunkRef,
        extent: u16,
        epoch: Version,
    ) -> Option<ExtentRecord> {
        match self.record(frame, slot) {
            // Only a newly taken slot has no record. Otherwise the device returned zeros instead of the page.
            Record::Free => self
                .windows
                .is_taken(slot)
                .then(|| ExtentRecord::new(*chunk, extent, epoch)),
            // Another extent's record means that the device lost a write of this page, or returned an old page.
            Record::Extent(record) => {
                (record.chunk == *chunk && record.extent == extent && record.epoch == epoch).then_some(record)
            }
            Record::Quarantined => None,
        }
    }

    /// Changes a slot's record in memory and in the journal. The caller must have made room in the journal.
    #[inline(always)]
    pub(super) fn change_record(&mut self, id: OpId, frame: u32, slot: u32, record: Record) -> u64 {
        let (place, extent) = (self.ops[id].place, self.ops[id].extent);
        let at = slot as usize % RECORDS_PER_PAGE * RECORD;
        let was_free = super::codec::get_u16(self.arena.bytes(frame as usize, 1), at) == 0;
        if was_free {
            self.windows.recorded(slot);
        }
        let chunk = &mut self.tables.chunks[place as usize];
        let (epoch, known, empty) = match record {
            Record::Extent(r) => (r.epoch, r.image.known(), r.image.valid | r.image.lost == 0),
            Record::Free | Record::Quarantined => (self.ops[id].epoch, 0, false),
        };
        if empty && epoch != Version::ZERO {
            chunk.note_hollow(extent);
        }
        // Above epoch zero, zeros hide older data, so their record stays.
        let was_empty = epoch == Version::ZERO && chunk.slot(extent) & EMPTY != 0;
        let empty = epoch == Version::ZERO && empty;
        chunk.entry.extents += u32::from(was_free);
        chunk.empties += u32::from(empty);
        chunk.empties -= u32::from(was_empty);
        if record == Record::Free {
            chunk.entry.extents -= 1;
            chunk.set_slot_at(extent, epoch, ABSENT, 0);
        } else {
            chunk.set_slot_at(extent, epoch, if empty { slot | EMPTY } else { slot }, known);
        }
        if empty {
            self.tables.watch(place);
        }
        if was_free || record == Record::Free {
            self.tables.changed_chunks.note(place);
            self.count_record(place, i32::from(was_free) - i32::from(record == Record::Free));
        }
        self.put_record(place, frame, slot, record)
    }

    /// Stores a record in its page and in the journal. The chunk's index must be up to date.
    #[inline(always)]
    pub(super) fn put_record(&mut self, place: u32, frame: u32, slot: u32, record: Record) -> u64 {
        let (mut bytes, at) = ([0; RECORD], slot as usize % RECORDS_PER_PAGE * RECORD);
        record.encode(&self.seed, slot, &mut bytes);
        self.arena.bytes_mut(frame as usize, 1)[at..at + RECORD].copy_from_slice(&bytes);
        self.cache.mark_dirty(frame);
        if self.log.is_some() {
            self.cache.note_change(frame, slot);
        }
        let extents = self.tables.chunks[place as usize].entry.extents;
        self.journal.append(
            &mut self.arena,
            &Entry::Record {
                slot,
                chunk: place,
                extents,
                bytes: &bytes,
            },
        )
    }

    /// The operation ends no sooner than its journal block has been written.
    #[inline]
    pub(super) fn wait_journal(&mut self, id: OpId) {
        self.ops[id].step = Step::Under;
        if planted::on(Bug::AckBeforeJournal) {
            return;
        }
        self.ops[id].journaling = true;
        self.ops.push(self.journal.waiters(), id);
    }

    /// Sends blocks to a slot.
    #[inline]
    pub(super) fn write_data(
        &mut self,
        id: OpId,
        slot: u32,
        first: u8,
        count: u8,
        data: crate::memory::Payload,
        out: &mut Vec<Effect>,
    ) {
        self.ops[id].ios += 1;
        self.counters.data_writes += 1;
        out.push(Effect::Io {
            token: token(Kind::Data, 0, first, count, id.0),
            io: Io::Write {
                offset: self.layout.block_at(slot, first),
                len: u32::from(count) * BLOCK as u32,
                data,
            },
        });
    }

    /// Zeroes blocks of a slot.
    pub(super) fn zero_data(&mut self, id: OpId, slot: u32, first: u8, count: u8, out: &mut Vec<Effect>) {
        self.ops[id].ios += 1;
        out.push(Effect::Io {
            token: token(Kind::Data, ZEROS, first, count, id.0),
            io: Io::WriteZeroes {
                offset: self.layout.block_at(slot, first),
                len: u32::from(count) * BLOCK as u32,
            },
        });
    }

    /// Whether the contents of the extent's missing blocks are unknown. This is the case if its region is suspect
    /// (damaged and not settled since) or given up.
    #[inline]
    pub(super) fn unknown(&self, place: u32, extent: u16) -> bool {
        let entry = &self.tables.chunks[place as usize].entry;
        (entry.suspect | entry.given_up) >> (usize::from(extent) / EXTENTS_PER_REGION) & 1 == 1
    }

    /// Whether the extent's region may lack records.
    pub(super) fn is_suspect(&self, place: u32, extent: u16) -> bool {
        self.tables.chunks[place as usize].entry.suspect >> (usize::from(extent) / EXTENTS_PER_REGION) & 1
            == 1
    }

    /// The blocks with unknown contents, in an extent for which `unknown` is true.
    pub(super) fn unknown_blocks(&self, place: u32, extent: u16, image: &ExtentImage) -> BlockMask {
        // If a newer record may be missing, a block that this record marks as zero may have had data.
        let sure = !self.is_suspect(place, extent);
        !(image.valid | image.lost | if sure { image.zero } else { 0 })
    }
}
