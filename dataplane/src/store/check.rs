//! Checking a disk offline: every structure, every record, every block that holds data and every one that must be zero.
//! Nothing is written, and memory does not grow with the disk's data.

use std::collections::BTreeMap;

use super::codec::{ChunkState, ExtentRecord, RECORD, RECORDS_PER_PAGE, Record};
use super::findings::Findings;
pub use super::findings::{FINDINGS_MAX, Finding};
use super::layout::Layout;
use super::load::{LoadError, copy_is_intact};
use super::replay::{Logged, load};
use super::slots::WINDOW;
use crate::disk::{BlockIo, IoError};
use crate::ids::{BLOCK, DiskUuid, EXTENT, EXTENTS_PER_REGION};

/// The outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Nothing is wrong.
    Clean,
    /// The disk is damaged, but can be opened.
    Damaged,
    /// The disk cannot be opened.
    Unusable,
}

/// What a check found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// The outcome.
    pub verdict: Verdict,
    /// The problems found, at most [`FINDINGS_MAX`].
    pub findings: Vec<Finding>,
    /// The number of problems, including those not listed.
    pub findings_total: u64,
    /// The disk, if its superblock could be read.
    pub uuid: Option<DiskUuid>,
    /// The disk had been closed.
    pub closed: bool,
    /// Journal blocks that an opening would replay.
    pub journal_blocks: u64,
    /// Replicas held.
    pub chunks: u64,
    /// Extents held.
    pub extents: u64,
    /// Blocks of data read and checked.
    pub blocks: u64,
    /// Checksum mismatches in regions that a crash left dirty or in doubt. They are not damage, and will be settled
    /// with the other replicas.
    pub in_doubt: u64,
    /// Slots quarantined earlier.
    pub quarantined: u64,
}

/// Checks a whole disk. `progress(done, all)` counts slots.
pub fn check(io: &mut dyn BlockIo, progress: &mut dyn FnMut(u64, u64)) -> CheckReport {
    let mut report = CheckReport {
        verdict: Verdict::Clean,
        findings: Vec::new(),
        findings_total: 0,
        uuid: None,
        closed: false,
        journal_blocks: 0,
        chunks: 0,
        extents: 0,
        blocks: 0,
        in_doubt: 0,
        quarantined: 0,
    };
    let mut findings = Findings::default();
    let usable = walk(io, &mut report, &mut findings, progress);
    if let Err(e) = usable {
        report.verdict = Verdict::Unusable;
        findings.push(Finding::Unusable(match e {
            LoadError::Io(_) => "the disk failed",
            LoadError::Blank => "the disk is blank",
            LoadError::Foreign => "the disk begins with something that is not Unibody's",
            LoadError::Newer(_) => "the disk has a newer format than this program knows",
            LoadError::Superblock => "both superblocks are damaged",
            LoadError::Short { .. } => "the disk is shorter than its format says",
            LoadError::Checkpoints => "neither checkpoint is intact",
        }));
    } else if findings.total > 0 {
        report.verdict = Verdict::Damaged;
    }
    report.findings_total = findings.total;
    report.findings = findings.kept;
    report
}

fn walk(
    io: &mut dyn BlockIo,
    report: &mut CheckReport,
    findings: &mut Findings,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), LoadError> {
    let loaded = load(io, Logged::All, findings)?;
    report.uuid = Some(DiskUuid(loaded.layout.superblock.uuid));
    report.closed = loaded.header.clean;
    report.journal_blocks = loaded.replayed;
    copy_is_intact(io, &loaded.layout, findings)?;
    let mut places = BTreeMap::new();
    for (i, entry) in loaded.chunks.iter().enumerate() {
        if entry.state != ChunkState::Free && places.insert(entry.chunk, i).is_some() {
            findings.push(Finding::ChunkTwice { chunk: entry.chunk });
        }
    }
    report.chunks = places.len() as u64;
    // The slot of each extent seen so far. There are far fewer chunks in use than slots, so a map per chunk is small.
    let mut seen: BTreeMap<usize, Vec<u32>> = BTreeMap::new();
    let mut uppers = BTreeMap::new();
    let mut found = vec![0u32; loaded.chunks.len()];
    let slots = loaded.layout.superblock.slots;
    let mut data = vec![0; EXTENT];
    let log: Vec<_> = loaded.header.log.iter().flat_map(|log| log.used_runs()).collect();
    let slots_in_reach = loaded.pages_in_reach() * RECORDS_PER_PAGE as u64;
    let vacated =
        std::collections::BTreeSet::from_iter(loaded.journaled.vacated.iter().map(|&(_, slot)| slot));
    loaded.scan(io, super::load::Pages::All, |io, first, page, _| {
        let mut free = Vec::with_capacity(RECORDS_PER_PAGE);
        for (slot, bytes) in loaded.layout.slots_of(first).zip(page.as_chunks::<RECORD>().0) {
            let record = match Record::decode(&loaded.seed, slot, bytes) {
                Ok(Record::Free) => {
                    // Skip free slots that may legitimately hold data. Those of announced windows are zeroed on open.
                    // After a lazy format or lost records, the others are zeroed before their window is announced.
                    let window = slot / WINDOW;
                    if window < loaded.header.zeroed
                        && !loaded.windows.contains(&window)
                        && !vacated.contains(&slot)
                        && !log.iter().any(|run| run.contains(&slot))
                    {
                        free.push(slot);
                    }
                    continue;
                }
                Ok(Record::Quarantined) => {
                    report.quarantined += 1;
                    continue;
                }
                Ok(Record::Extent(record)) => record,
                // No record was ever here, and no opening reads or repairs the page.
                Err(_) if u64::from(slot) >= slots_in_reach => continue,
                Err(_) => {
                    findings.push(Finding::Record { slot, stray: false });
                    continue;
                }
            };
            let Some(&place) = places.get(&record.chunk) else {
                findings.push(Finding::Record { slot, stray: true });
                continue;
            };
            let at = match record.epoch.0 {
                0 => {
                    &mut seen.entry(place).or_insert_with(|| vec![u32::MAX; 1024])[usize::from(record.extent)]
                }
                epoch => uppers
                    .entry((place as u32, record.extent, epoch))
                    .or_insert(u32::MAX),
            };
            if *at != u32::MAX {
                findings.push(Finding::Twice { slots: [*at, slot] });
            }
            *at = slot;
            found[place] += 1;
            report.extents += 1;
            let entry = &loaded.chunks[place];
            let region = usize::from(record.extent) / EXTENTS_PER_REGION;
            let doubtful =
                (entry.dirty | entry.in_doubt) >> region & 1 == 1 || entry.state == ChunkState::Dropping;
            let slot = UsedSlot {
                offset: loaded.layout.block_at(slot, 0),
                record: &record,
                doubtful,
            };
            used_slot(io, slot, &mut data, report, findings)?;
        }
        for run in free.chunk_by(|a, b| a + 1 == *b) {
            free_slots(io, &loaded.layout, run, &mut data, findings)?;
        }
        progress(u64::from(loaded.layout.slots_of(first).end), slots);
        Ok(())
    })?;
    for (entry, found) in loaded.chunks.iter().zip(found) {
        if entry.state == ChunkState::Live && entry.suspect != 0 {
            findings.push(Finding::Suspect { chunk: entry.chunk });
        }
        if entry.state != ChunkState::Free && entry.extents != found && entry.suspect == 0 {
            findings.push(Finding::Count {
                chunk: entry.chunk,
                found,
                expected: entry.extents,
            });
        }
    }
    Ok(())
}

const ZERO: [u8; BLOCK] = [0; BLOCK];

/// Whether a read succeeded. Any error other than a media error aborts the check.
fn readable(read: Result<(), IoError>) -> Result<bool, IoError> {
    match read {
        Ok(()) => Ok(true),
        Err(IoError::Media) => Ok(false),
        Err(e) => Err(e),
    }
}

/// A slot that holds an extent.
struct UsedSlot<'a> {
    offset: u64,
    record: &'a ExtentRecord,
    /// A crash may have torn its blocks, or it is being dropped.
    doubtful: bool,
}

/// Checks the blocks of an extent against its record.
fn used_slot(
    io: &mut dyn BlockIo,
    slot: UsedSlot<'_>,
    data: &mut [u8],
    report: &mut CheckReport,
    findings: &mut Findings,
) -> Result<(), IoError> {
    let UsedSlot {
        offset,
        record,
        doubtful,
    } = slot;
    if record.image.valid == 0 && (doubtful || io.known_zero(offset, EXTENT as u64)) {
        return Ok(());
    }
    let whole = readable(io.read(offset, data))?;
    for (b, block) in data.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
        let valid = record.image.valid >> b & 1 == 1;
        if !valid && doubtful {
            continue;
        }
        report.blocks += u64::from(valid);
        let offset = offset + (b * BLOCK) as u64;
        let (chunk, extent, b) = (record.chunk, record.extent, b as u8);
        if !whole && !readable(io.read(offset, block))? {
            findings.push(Finding::Unreadable { offset });
        } else if !valid {
            if *block != ZERO {
                findings.push(Finding::Hole {
                    chunk,
                    extent,
                    block: b,
                });
            }
        } else if record.image.sum(b.into()).0.of(block) == record.image.crcs[usize::from(b)] {
        } else if doubtful {
            report.in_doubt += 1;
        } else {
            findings.push(Finding::Block {
                chunk,
                extent,
                block: b,
            });
        }
    }
    Ok(())
}

/// Checks that a run of free slots is zero. Ranges that were never written or were deallocated are not read.
fn free_slots(
    io: &mut dyn BlockIo,
    layout: &Layout,
    run: &[u32],
    data: &mut [u8],
    findings: &mut Findings,
) -> Result<(), IoError> {
    if io.known_zero(layout.block_at(run[0], 0), (run.len() * EXTENT) as u64) {
        return Ok(());
    }
    for &slot in run {
        let offset = layout.block_at(slot, 0);
        if io.known_zero(offset, EXTENT as u64) {
            continue;
        }
        let whole = readable(io.read(offset, data))?;
        let mut full = false;
        for (b, block) in data.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
            let offset = offset + (b * BLOCK) as u64;
            if !whole && !readable(io.read(offset, block))? {
                findings.push(Finding::Unreadable { offset });
            } else if *block != ZERO && !full {
                full = true;
                findings.push(Finding::FreeSlot { slot, block: b as u8 });
            }
        }
    }
    Ok(())
}
