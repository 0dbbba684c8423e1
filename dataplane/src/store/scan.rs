//! Scanning the records of a disk that is being opened: where every extent lies, and which records are damaged.
//!
//! The slot of a damaged record is never used again, so the record is read several times: in both passes over the
//! metadata, and again before it is overwritten. If it turns out to be intact, opening fails, and the next attempt uses
//! the record.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::OpenError;
use super::cache::Cache;
use super::codec::{ChunkState, ExtentRecord, RECORD, RECORDS_PER_PAGE, Record};
use super::epochs::Upper;
use super::findings::{Finding, Findings};
use super::load::{Loaded, Pages, STRIDE, read_blocks};
use super::slots::{Slots, WINDOW};
use super::tables::{ABSENT, Chunk, EMPTY, Tables};
use crate::checksum::Crc;
use crate::disk::{BlockIo, IoError};
use crate::ids::{BLOCK, EXTENTS_PER_REGION, Version};
use crate::memory::Arena;
use crate::planted::{self, Bug};

const PER_PAGE: u32 = RECORDS_PER_PAGE as u32;

/// The slots whose records do not count, in order.
#[derive(Default, Hash)]
pub(super) struct Damage {
    /// The record cannot be read or is not valid.
    rotten: Vec<u32>,
    /// The record is intact, but belongs to no chunk or is a superseded duplicate.
    strays: Vec<u32>,
}

/// The result of scanning the records.
pub(super) struct Scanned {
    pub(super) tables: Tables,
    pub(super) slots: Slots,
    pub(super) damage: Damage,
    /// Pages that log and journal change, in order: each page's first slot, and the checksum of its new contents.
    pub(super) changed_pages: Vec<(u32, u32)>,
    /// The cache has all these pages, and all with a record in the journal.
    pub(super) has_frames: bool,
    /// The slots that are quarantined, or will be. Those with new damage come first.
    pub(super) quarantined: Vec<u32>,
    pub(super) extents: u64,
    /// No window from this one on has had a record.
    pub(super) reach: u32,
}

/// Reads the first `pages` of records and finds out where every extent lies. Fills the cache, if it is given one: pages that are
/// changed or have a record in the journal come first.
pub(super) fn scan(
    io: &mut dyn BlockIo,
    loaded: &Loaded,
    pages: u64,
    mut cache: Option<(&mut Cache, &mut Arena)>,
    findings: &mut Findings,
) -> Result<Scanned, OpenError> {
    let mut scanned = Scanned {
        tables: Tables::new(loaded.chunks.clone(), loaded.volumes.clone()),
        slots: Slots::new(loaded.layout.superblock.slots),
        damage: Damage::default(),
        changed_pages: Vec::new(),
        has_frames: cache.is_some(),
        quarantined: Vec::new(),
        extents: 0,
        reach: loaded.reach(),
    };
    let s = &mut scanned;
    for slot in loaded.header.log.iter().flat_map(|log| log.used_runs()).flatten() {
        if !planted::on(Bug::LogNotListed) {
            s.slots.mark(slot);
        }
    }
    let mut spare = loaded.overlay.pages();
    let mut is_journaled = vec![false; loaded.layout.record_pages as usize];
    for slot in &loaded.journaled.slots {
        is_journaled[(slot / PER_PAGE) as usize] = true;
    }
    // Cache the last lookup: adjacent slots mostly belong to the same chunk.
    let mut last = None;
    loaded.scan(io, Pages::Used(pages), |io, first, page, changed| {
        if first / WINDOW >= s.reach && (changed || *page != [0; BLOCK]) {
            s.reach = first / WINDOW + 1;
        }
        if changed {
            s.changed_pages.push((first, Crc::U.of(page)));
        }
        if let Some((cache, arena)) = &mut cache {
            let number = first / PER_PAGE;
            spare -= usize::from(loaded.overlay.touches(number..number + 1));
            let is_needed = changed || is_journaled[number as usize];
            if (is_needed || *page != [0; BLOCK])
                && let Some(frame) = cache.fill(number, if is_needed { 0 } else { spare })
            {
                arena.bytes_mut(frame as usize, 1).copy_from_slice(page);
            } else if is_needed {
                s.has_frames = false;
            }
        }
        for (slot, bytes) in loaded.layout.slots_of(first).zip(page.as_chunks::<RECORD>().0) {
            // A slot of the log holds no extent, whatever its record says.
            let is_log = !s.slots.is_free(slot);
            let record = match Record::decode(&loaded.seed, slot, bytes) {
                Ok(Record::Free) => continue,
                Ok(Record::Extent(record)) => Some(record),
                Ok(Record::Quarantined) if is_log => continue,
                Ok(Record::Quarantined) => {
                    s.slots.mark(slot);
                    s.quarantined.push(slot);
                    continue;
                }
                Err(_) => None,
            };
            if !is_log {
                s.slots.mark(slot);
            }
            let placed = record.filter(|_| !is_log).and_then(|record| {
                if last.is_none_or(|(chunk, _)| chunk != record.chunk) {
                    last = s.tables.replica(record.chunk).map(|place| (record.chunk, place));
                }
                Some((record, last?.1))
            });
            let Some((record, place)) = placed else {
                let stray = record.is_some();
                findings.push(Finding::Record { slot, stray });
                if stray {
                    &mut s.damage.strays
                } else {
                    &mut s.damage.rotten
                }
                .push(slot);
                continue;
            };
            s.add_extent(io, loaded, slot, place, &record, findings)?;
        }
        Ok(())
    })?;
    scanned.sort_uppers(io, loaded, findings)?;
    scanned.damage.strays.sort_unstable();
    let log = Vec::from_iter(loaded.header.log.iter().flat_map(|log| log.used_runs()));
    let damaged = scanned.damage.rotten.iter().chain(&scanned.damage.strays);
    let outside_log = damaged.filter(|&slot| !log.iter().any(|run| run.contains(slot)));
    scanned.quarantined.splice(0..0, outside_log.copied());
    Ok(scanned)
}

/// The version of a slot's record; zero if it has none.
fn version_at(io: &mut dyn BlockIo, loaded: &Loaded, slot: u32) -> Result<Version, IoError> {
    Ok(match loaded.read_record(io, slot)? {
        Ok(Record::Extent(record)) => record.image.version,
        _ => Version::ZERO,
    })
}

impl Scanned {
    /// Enters an intact record of the chunk at `place`. Of two records of one extent in epoch zero, the older is a stray.
    fn add_extent(
        &mut self,
        io: &mut dyn BlockIo,
        loaded: &Loaded,
        slot: u32,
        place: u32,
        record: &ExtentRecord,
        findings: &mut Findings,
    ) -> Result<(), IoError> {
        let chunk = &mut self.tables.chunks[place as usize];
        let (version, region) = (record.image.version, record.extent / EXTENTS_PER_REGION as u16);
        chunk.newest_found = chunk.newest_found.max(version);
        if record.image.valid != 0 && (chunk.entry.dirty | chunk.entry.in_doubt) >> region & 1 == 0 {
            chunk.settled_found = chunk.settled_found.max((version, region as u8));
        }
        if record.epoch != Version::ZERO {
            let (epoch, extent, known) = (record.epoch, record.extent, record.image.known());
            if record.image.valid | record.image.lost == 0 {
                chunk.note_hollow(extent);
            }
            chunk.uppers.collect(Upper {
                epoch,
                slot,
                extent,
                known,
            });
            self.extents += 1;
            return Ok(());
        }
        let present = chunk.slot(record.extent);
        if present != ABSENT {
            let other = present & !EMPTY;
            findings.push(Finding::Twice { slots: [other, slot] });
            if version_at(io, loaded, other)? >= record.image.version {
                self.damage.strays.push(slot);
                return Ok(());
            }
            self.damage.strays.push(other);
            chunk.empties -= u32::from(present & EMPTY != 0);
            self.extents -= 1;
        }
        let empty = record.image.valid | record.image.lost == 0;
        chunk.empties += u32::from(empty);
        chunk.set_slot(record.extent, if empty { slot | EMPTY } else { slot });
        self.extents += 1;
        Ok(())
    }

    /// Sorts the records above epoch zero. Of two records of one extent and epoch, the older is a stray.
    fn sort_uppers(
        &mut self,
        io: &mut dyn BlockIo,
        loaded: &Loaded,
        findings: &mut Findings,
    ) -> Result<(), IoError> {
        for chunk in &mut self.tables.chunks {
            for twin in chunk.uppers.sort() {
                let other = chunk.slot_at(twin.extent, twin.epoch);
                findings.push(Finding::Twice {
                    slots: [other, twin.slot],
                });
                let is_newer = version_at(io, loaded, twin.slot)? > version_at(io, loaded, other)?;
                if is_newer {
                    chunk.uppers.set(twin);
                }
                self.damage.strays.push(if is_newer { other } else { twin.slot });
                self.extents -= 1;
            }
        }
        Ok(())
    }

    /// Whether any record is damaged, stray or missing.
    pub(super) fn damaged(&self) -> bool {
        let miscounted = |chunk: &Chunk| {
            chunk.entry.state != ChunkState::Free && chunk.entry.extents != chunk.extents_found()
        };
        !self.damage.rotten.is_empty() || self.has_strays() || self.tables.in_use().iter().any(miscounted)
    }

    /// Whether any record is stray, which means that old metadata has reappeared.
    pub(super) fn has_strays(&self) -> bool {
        !self.damage.strays.is_empty()
    }

    /// A hash of all that was found, to compare two scans: the maps of a large disk need not fit into memory twice.
    pub(super) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for chunk in self.tables.in_use() {
            (chunk.map(), &chunk.uppers).hash(&mut hasher);
        }
        (&self.damage, &self.changed_pages, &self.quarantined).hash(&mut hasher);
        hasher.finish()
    }

    /// Writes the pages that the journal changes. Fails if a page reads differently than during the scan.
    pub(super) fn write_changed_pages(&self, io: &mut dyn BlockIo, loaded: &Loaded) -> Result<(), OpenError> {
        let (mut pages, mut run) = (self.changed_pages.iter().peekable(), Vec::new());
        loaded.scan(io, Pages::Changed, |io, first, page, changed| {
            if !changed {
                return Ok(());
            }
            if pages.next() != Some(&(first, Crc::U.of(page))) {
                return Err(IoError::Media);
            }
            run.extend_from_slice(page);
            if run.len() == STRIDE || pages.peek().is_none_or(|(next, _)| *next != first + PER_PAGE) {
                let last = loaded.layout.page_at(first / PER_PAGE);
                io.write(last - (run.len() - BLOCK) as u64, &run)?;
                run.clear();
            }
            Ok(())
        })?;
        if pages.next().is_some() {
            return Err(OpenError::Io(IoError::Media));
        }
        Ok(io.flush()?)
    }
}

impl Damage {
    /// Marks damaged records as quarantined, so that the next boot does not treat them as new damage.
    pub(super) fn quarantine(&self, io: &mut dyn BlockIo, loaded: &Loaded) -> Result<(), OpenError> {
        if self.rotten.is_empty() && self.strays.is_empty() {
            return Ok(());
        }
        let give_up = |io: &mut dyn BlockIo, first: u32, page: &mut [u8], slots: &[u32]| {
            for &slot in slots {
                let at = (slot - first) as usize * RECORD;
                Record::Quarantined.encode(&loaded.seed, slot, &mut page[at..at + RECORD]);
            }
            io.write(loaded.layout.page_at(first / PER_PAGE), page)
        };
        let mut page = vec![0; BLOCK];
        for slots in pages(&self.rotten) {
            let first = slots[0] / PER_PAGE * PER_PAGE;
            loaded.read_page(io, first, &mut page)?;
            let rotten = loaded
                .layout
                .slots_of(first)
                .zip(page.as_chunks::<RECORD>().0)
                .filter(|&(slot, bytes)| Record::decode(&loaded.seed, slot, bytes).is_err())
                .map(|(slot, _)| slot);
            if !rotten.eq(slots.iter().copied()) {
                return Err(OpenError::Io(IoError::Media));
            }
            give_up(io, first, &mut page, slots)?;
        }
        for slots in pages(&self.strays) {
            let first = slots[0] / PER_PAGE * PER_PAGE;
            io.read(loaded.layout.page_at(first / PER_PAGE), &mut page)?;
            give_up(io, first, &mut page, slots)?;
        }
        Ok(io.flush()?)
    }
}

/// Groups sorted slots by record page.
fn pages(slots: &[u32]) -> impl Iterator<Item = &[u32]> {
    slots.chunk_by(|a, b| a / PER_PAGE == b / PER_PAGE)
}

/// Reads back the pages that the journal changed, and verifies the changed records.
pub(super) fn read_back(io: &mut dyn BlockIo, loaded: &Loaded) -> Result<(), OpenError> {
    let all = 0..loaded.layout.record_pages as u32;
    let pages: Vec<u32> = all
        .filter(|&number| loaded.overlay.touches(number..number + 1))
        .collect();
    let mut bytes = Vec::new();
    for run in pages
        .chunk_by(|a, b| a + 1 == *b)
        .flat_map(|run| run.chunks(STRIDE / BLOCK))
    {
        bytes.resize(run.len() * BLOCK, 0);
        if !read_blocks(io, loaded.layout.page_at(run[0]), &mut bytes, 0)? {
            return Err(OpenError::Io(IoError::Media));
        }
        let mut read = run.iter().zip(bytes.as_chunks_mut::<BLOCK>().0);
        if read.any(|(&number, page)| loaded.overlay.apply(number, page)) {
            return Err(OpenError::ReadBack);
        }
    }
    Ok(())
}
