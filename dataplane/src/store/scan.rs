//! Scanning the records of a disk that is being opened: where every extent lies, and which records are damaged.
//!
//! The slot of a damaged record is never used again, so the record is read several times: in both passes over the
//! metadata, and again before it is overwritten. If it turns out to be intact, opening fails, and the next attempt uses
//! the record.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::OpenError;
use super::codec::{ChunkState, RECORD, RECORDS_PER_PAGE, Record};
use super::epochs::Upper;
use super::findings::{Finding, Findings};
use super::load::{Loaded, Pages};
use super::slots::Slots;
use super::tables::{ABSENT, Chunk, EMPTY, Tables};
use crate::disk::{BlockIo, IoError};
use crate::ids::{BLOCK, Version};

const PER_PAGE: u32 = RECORDS_PER_PAGE as u32;

/// The result of scanning the records.
pub(super) struct Scanned {
    pub(super) tables: Tables,
    pub(super) slots: Slots,
    /// Slots whose record cannot be read or is not valid, in order.
    rotten: Vec<u32>,
    /// Slots whose record is intact, but belongs to no chunk or is a superseded duplicate.
    strays: Vec<u32>,
    /// Pages that the journal changes, in order: each page's first slot, and the hash of its new contents.
    pub(super) changed_pages: Vec<(u32, blake3::Hash)>,
    pub(super) quarantined: u64,
    pub(super) extents: u64,
}

/// Reads all records and finds out where every extent lies.
pub(super) fn scan(
    io: &mut dyn BlockIo,
    loaded: &Loaded,
    findings: &mut Findings,
) -> Result<Scanned, OpenError> {
    let mut scanned = Scanned {
        tables: Tables::new(loaded.chunks.clone(), loaded.volumes.clone()),
        slots: Slots::new(loaded.layout.superblock.slots),
        rotten: Vec::new(),
        strays: Vec::new(),
        changed_pages: Vec::new(),
        quarantined: 0,
        extents: 0,
    };
    let s = &mut scanned;
    // Cache the last lookup: adjacent slots mostly belong to the same chunk.
    let mut last = None;
    loaded.scan(io, Pages::Used, |io, first, page, changed| {
        if changed {
            s.changed_pages.push((first, blake3::hash(page)));
        }
        for (slot, bytes) in loaded.layout.slots_of(first).zip(page.chunks_exact(RECORD)) {
            let record = match Record::decode(&loaded.seed, slot, bytes) {
                Ok(Record::Free) => continue,
                Ok(Record::Extent(record)) => Some(record),
                Ok(Record::Quarantined) => {
                    s.slots.mark(slot);
                    s.quarantined += 1;
                    continue;
                }
                Err(_) => None,
            };
            s.slots.mark(slot);
            let placed = record.and_then(|record| {
                if last.is_none_or(|(chunk, _)| chunk != record.chunk) {
                    last = s.tables.replica(record.chunk).map(|place| (record.chunk, place));
                }
                Some((record, last?.1))
            });
            let Some((record, place)) = placed else {
                let stray = record.is_some();
                findings.push(Finding::Record { slot, stray });
                if stray { &mut s.strays } else { &mut s.rotten }.push(slot);
                continue;
            };
            let chunk = &mut s.tables.chunks[place as usize];
            if record.epoch != Version::ZERO {
                let (epoch, extent, known) = (record.epoch, record.extent, record.image.known());
                chunk.uppers.collect(Upper {
                    epoch,
                    slot,
                    extent,
                    known,
                });
                s.extents += 1;
                continue;
            }
            let present = chunk.slot(record.extent);
            if present != ABSENT {
                let other = present & !EMPTY;
                findings.push(Finding::Twice { slots: [other, slot] });
                if version_at(io, loaded, other)? >= record.image.version {
                    s.strays.push(slot);
                    continue;
                }
                s.strays.push(other);
                chunk.empties -= u32::from(present & EMPTY != 0);
                s.extents -= 1;
            }
            let empty = record.image.valid | record.image.lost == 0;
            chunk.empties += u32::from(empty);
            chunk.set_slot(record.extent, if empty { slot | EMPTY } else { slot });
            s.extents += 1;
        }
        Ok(())
    })?;
    for chunk in &mut scanned.tables.chunks {
        for twin in chunk.uppers.sort() {
            let other = chunk.slot_at(twin.extent, twin.epoch);
            findings.push(Finding::Twice {
                slots: [other, twin.slot],
            });
            let is_newer = version_at(io, loaded, twin.slot)? > version_at(io, loaded, other)?;
            if is_newer {
                chunk.uppers.set(twin);
            }
            scanned.strays.push(if is_newer { other } else { twin.slot });
            scanned.extents -= 1;
        }
    }
    scanned.strays.sort_unstable();
    scanned.quarantined += (scanned.rotten.len() + scanned.strays.len()) as u64;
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
    /// Whether any record is damaged, stray or missing.
    pub(super) fn damaged(&self) -> bool {
        let miscounted = |chunk: &Chunk| {
            chunk.entry.state != ChunkState::Free && chunk.entry.extents != chunk.extents_found()
        };
        !self.rotten.is_empty() || self.has_strays() || self.tables.in_use().iter().any(miscounted)
    }

    /// Whether any record is stray, which means that old metadata has reappeared.
    pub(super) fn has_strays(&self) -> bool {
        !self.strays.is_empty()
    }

    /// A hash of all that was found, to compare two scans: the maps of a large disk need not fit into memory twice.
    pub(super) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for chunk in self.tables.in_use() {
            (chunk.map(), &chunk.uppers).hash(&mut hasher);
        }
        (&self.rotten, &self.strays, &self.changed_pages, self.quarantined).hash(&mut hasher);
        hasher.finish()
    }

    /// Writes the pages that the journal changes. Fails if a page reads differently than during the scan.
    pub(super) fn write_changed_pages(&self, io: &mut dyn BlockIo, loaded: &Loaded) -> Result<(), OpenError> {
        let mut pages = self.changed_pages.iter();
        loaded.scan(io, Pages::Changed, |io, first, page, changed| {
            if !changed {
                return Ok(());
            }
            if pages.next() != Some(&(first, blake3::hash(page))) {
                return Err(IoError::Media);
            }
            io.write(loaded.layout.page_at(first / PER_PAGE), page)
        })?;
        if pages.next().is_some() {
            return Err(OpenError::Io(IoError::Media));
        }
        Ok(io.flush()?)
    }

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
                .zip(page.chunks_exact(RECORD))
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
    let mut page = vec![0; BLOCK];
    let mut held = None;
    for (&slot, record) in &loaded.overlay {
        let number = slot / PER_PAGE;
        if held != Some(number) {
            io.read(loaded.layout.page_at(number), &mut page)?;
            held = Some(number);
        }
        let at = slot as usize % RECORDS_PER_PAGE * RECORD;
        if page[at..at + RECORD] != record[..] {
            return Err(OpenError::ReadBack);
        }
    }
    Ok(())
}
