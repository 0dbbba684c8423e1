//! Reads a disk's metadata, for both opening and checking. This module never writes.

use std::collections::{BTreeSet, VecDeque};

use super::codec::{
    CHUNK_ENTRY, CheckpointHeader, ChunkEntry, RECORD, RECORDS_PER_PAGE, Record, RecordDamaged, Seed,
    SuperError, Superblock, VOLUME_ENTRY, VolumeEntry,
};
use super::findings::{Finding, Findings};
use super::layout::{CHUNKS_PER_BLOCK, Layout, VOLUMES_PER_BLOCK};
use super::overlay::Overlay;
use super::slots::WINDOW;
use crate::disk::{BlockIo, IoError};
use crate::ids::BLOCK;

/// Bytes read at once.
pub(super) const STRIDE: usize = 1 << 20;

/// Stands for each byte of a record page that cannot be read, so that all its records count as damaged.
const NO_RECORD: u8 = 0xff;

/// Why a disk's metadata cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadError {
    Io(IoError),
    Blank,
    Foreign,
    Newer(u32),
    Superblock,
    Short { needed: u64, found: u64 },
    Checkpoints,
}

impl From<IoError> for LoadError {
    fn from(error: IoError) -> Self {
        LoadError::Io(error)
    }
}

/// A block of data in the journal.
#[derive(Clone, Copy)]
pub(super) struct CarriedBlock {
    pub(super) sequence: u64,
    /// Its place in its slot.
    pub(super) offset: u64,
    pub(super) crc: u32,
}

/// What the journal has changed, with repetitions: records by slot, and entries of the two tables.
#[derive(Default)]
pub(super) struct Journaled {
    pub(super) slots: Vec<u32>,
    pub(super) chunks: Vec<u32>,
    pub(super) volumes: Vec<u32>,
    /// The freed slots that may not be zeroed yet, each after the sequence of its journal block.
    pub(super) vacated: std::collections::VecDeque<(u64, u32)>,
}

/// A disk's metadata with log and journal replayed over it, in memory.
pub(super) struct Loaded {
    pub(super) layout: Layout,
    pub(super) seed: Seed,
    /// The superblock at the start must be written anew.
    pub(super) superblock_lost: bool,
    pub(super) header: CheckpointHeader,
    pub(super) area: usize,
    /// Both areas have an intact header, or the disk was never opened and has only one.
    pub(super) both_headers: bool,
    pub(super) chunks: Vec<ChunkEntry>,
    pub(super) volumes: Vec<VolumeEntry>,
    /// Records that log and journal have.
    pub(super) overlay: Overlay,
    pub(super) journaled: Journaled,
    /// The blocks in the journal that may not be in their slots, oldest first.
    pub(super) carried: VecDeque<CarriedBlock>,
    /// A block of the log is damaged, in one copy or both.
    pub(super) is_log_damaged: bool,
    /// A block of the log is damaged in both copies.
    pub(super) is_log_cut: bool,
    /// The journal has lost blocks that were flushed.
    pub(super) is_journal_cut: bool,
    /// The block behind the replayed ones is unreadable, or a damaged one with the next sequence.
    pub(super) is_end_damaged: bool,
    /// Windows that slots may have been taken from: their free slots may hold anything.
    pub(super) windows: BTreeSet<u32>,
    /// Blocks replayed.
    pub(super) replayed: u64,
    /// A sequence above that of every journal block ever written.
    pub(super) next_sequence: u64,
    /// The tables or the journal are corrupt, so the loaded state may be outdated.
    pub(super) rot: bool,
}

/// Reads superblock and checkpoint. Log and journal are still to be replayed.
pub(super) fn load_checkpoint(io: &mut dyn BlockIo, findings: &mut Findings) -> Result<Loaded, LoadError> {
    let (layout, superblock_lost) = superblock(io, findings)?;
    let seed = Seed::new(layout.superblock.uuid);
    let mut rot = false;
    let (mut headers, mut blank) = ([None; 2], false);
    let mut block = vec![0; BLOCK];
    for (area, header) in headers.iter_mut().enumerate() {
        match io.read(layout.checkpoints[area], &mut block) {
            Ok(()) => {
                *header = CheckpointHeader::decode(&seed, area as u32, &block);
                blank |= block.iter().all(|&byte| byte == 0);
            }
            Err(IoError::Media) => {
                findings.push(Finding::CheckpointHeader { area });
                rot = true;
            }
            Err(e) => return Err(e.into()),
        }
    }
    let mut order = [0, 1];
    order.sort_by_key(|&a| std::cmp::Reverse(headers[a].map_or(0, |h: CheckpointHeader| h.sequence)));
    for area in order {
        let Some(header) = headers[area] else { continue };
        let Some((volumes, chunks)) = tables(io, &layout, &seed, area, &header)? else {
            findings.push(Finding::Tables { area });
            rot = true;
            continue;
        };
        return Ok(Loaded {
            layout,
            seed,
            superblock_lost,
            header,
            area,
            both_headers: headers[1 - area].is_some() || blank && header.sequence == 1,
            chunks,
            volumes,
            overlay: Overlay::new(layout.record_pages),
            journaled: Default::default(),
            carried: VecDeque::new(),
            is_log_damaged: false,
            is_log_cut: false,
            is_journal_cut: false,
            is_end_damaged: false,
            windows: header.windows.into_iter().collect(),
            replayed: 0,
            next_sequence: header.tail + 1,
            rot,
        });
    }
    Err(LoadError::Checkpoints)
}

/// Reads the superblock, falling back to its copy. The flag is true if the copy was used.
pub(super) fn superblock(io: &mut dyn BlockIo, findings: &mut Findings) -> Result<(Layout, bool), LoadError> {
    let block = BLOCK as u64;
    let size = io.size() / block * block;
    if size < 2 * block {
        return Err(LoadError::Blank);
    }
    let mut first = vec![0; BLOCK];
    let found = match io.read(0, &mut first) {
        Ok(()) => Superblock::decode(&first),
        Err(IoError::Media) => Err(SuperError::Damaged),
        Err(e) => return Err(e.into()),
    };
    let (superblock, lost) = match found {
        Ok(superblock) => (superblock, false),
        Err(SuperError::Foreign) => return Err(LoadError::Foreign),
        Err(SuperError::Newer(version)) => return Err(LoadError::Newer(version)),
        Err(why) => {
            let mut last = vec![0; BLOCK];
            match io.read(size - block, &mut last) {
                Ok(()) => {}
                Err(IoError::Media) => last.fill(0),
                Err(e) => return Err(e.into()),
            }
            match Superblock::decode(&last) {
                Ok(superblock) => {
                    if !is_half_raised(&first, superblock) {
                        findings.push(Finding::Superblock { copy: false });
                    }
                    (superblock, true)
                }
                Err(SuperError::Newer(version)) => return Err(LoadError::Newer(version)),
                Err(_) if why == SuperError::Blank => return Err(LoadError::Blank),
                Err(_) => return Err(LoadError::Superblock),
            }
        }
    };
    let needed = superblock.blocks.saturating_mul(block);
    if needed > size {
        return Err(LoadError::Short { needed, found: size });
    }
    let layout = Layout::new(superblock).ok_or(LoadError::Superblock)?;
    Ok((layout, lost))
}

/// Whether the copy at the end of the disk matches the superblock. Damage is added to the findings.
pub(super) fn copy_is_intact(
    io: &mut dyn BlockIo,
    layout: &Layout,
    findings: &mut Findings,
) -> Result<bool, IoError> {
    let mut copy = vec![0; BLOCK];
    match io.read(layout.copy, &mut copy) {
        Ok(()) => {}
        Err(IoError::Media) => copy.fill(0),
        Err(e) => return Err(e),
    }
    if !is_half_raised(&copy, layout.superblock) {
        findings.push(Finding::Superblock { copy: true });
    }
    Ok(copy == layout.superblock.encode())
}

/// Whether each sector is that of the superblock in one of the formats, as a crash leaves it while the format is raised.
fn is_half_raised(block: &[u8], superblock: Superblock) -> bool {
    use super::codec::{FORMAT_MERGES, FORMAT_VERSION};
    let all = Vec::from_iter(
        (FORMAT_VERSION..=FORMAT_MERGES).map(|format| Superblock { format, ..superblock }.encode()),
    );
    (0..BLOCK)
        .step_by(512)
        .all(|at| all.iter().any(|whole| whole[at..at + 512] == block[at..at + 512]))
}

type TableEntries = (Vec<VolumeEntry>, Vec<ChunkEntry>);

fn tables(
    io: &mut dyn BlockIo,
    layout: &Layout,
    seed: &Seed,
    area: usize,
    header: &CheckpointHeader,
) -> Result<Option<TableEntries>, LoadError> {
    let superblock = &layout.superblock;
    if header.volumes > superblock.volume_capacity
        || header.chunks > superblock.chunk_capacity
        || header.log.is_some_and(|log| !layout.fits(&log))
    {
        return Ok(None);
    }
    let mut volumes = vec![VolumeEntry::FREE; superblock.volume_capacity as usize];
    let mut chunks = vec![ChunkEntry::default(); superblock.chunk_capacity as usize];
    let mut hasher = seed.table_hasher();
    let base = layout.checkpoints[area] + BLOCK as u64;
    let mut block = vec![0; BLOCK];
    let mut sane = true;
    let read = |io: &mut dyn BlockIo, offset: u64, block: &mut [u8]| match io.read(offset, block) {
        Ok(()) => Ok(true),
        Err(IoError::Media) => Ok(false),
        Err(e) => Err(LoadError::from(e)),
    };
    for (n, places) in volumes[..header.volumes as usize]
        .chunks_mut(VOLUMES_PER_BLOCK)
        .enumerate()
    {
        sane &= read(io, base + (n * BLOCK) as u64, &mut block)?;
        hasher.update(&block);
        for (place, bytes) in places.iter_mut().zip(block.as_chunks::<VOLUME_ENTRY>().0) {
            match VolumeEntry::decode(bytes) {
                Some(entry) => *place = entry,
                None => sane = false,
            }
        }
    }
    let base = base + layout.volume_blocks * BLOCK as u64;
    for (n, places) in chunks[..header.chunks as usize]
        .chunks_mut(CHUNKS_PER_BLOCK)
        .enumerate()
    {
        sane &= read(io, base + (n * BLOCK) as u64, &mut block)?;
        hasher.update(&block);
        for (place, bytes) in places.iter_mut().zip(block.as_chunks::<CHUNK_ENTRY>().0) {
            match ChunkEntry::decode(bytes) {
                Some(entry) => *place = entry,
                None => sane = false,
            }
        }
    }
    let intact = sane && *hasher.finalize().as_bytes() == header.tables;
    Ok(intact.then_some((volumes, chunks)))
}

/// Reads blocks. Those that cannot be read are filled with `filler`. Returns whether all could.
pub(super) fn read_blocks(
    io: &mut dyn BlockIo,
    offset: u64,
    bytes: &mut [u8],
    filler: u8,
) -> Result<bool, IoError> {
    match io.read(offset, bytes) {
        Err(IoError::Media) => {}
        read => return read.map(|()| true),
    }
    // Retry block by block, so that one bad block does not hide the others.
    let mut all = true;
    for (n, one) in bytes.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
        match io.read(offset + (n * BLOCK) as u64, one) {
            Err(IoError::Media) => {
                one.fill(filler);
                all = false;
            }
            read => read?,
        }
    }
    Ok(all)
}

/// A buffer for reading so many blocks, a stride at a time.
pub(super) fn stride_for(blocks: u64) -> Vec<u8> {
    vec![0; blocks.min((STRIDE / BLOCK) as u64) as usize * BLOCK]
}

/// Keeps the disk busy with the two strides from block `next` on, of an area of `blocks` that begins at byte `area`.
pub(super) fn read_ahead(io: &mut dyn BlockIo, area: u64, next: u64, blocks: u64) {
    let stride = (STRIDE / BLOCK) as u64;
    for first in [next, next + stride].into_iter().filter(|&first| first < blocks) {
        let len = (blocks - first).min(stride) as usize * BLOCK;
        io.read_ahead(area + first * BLOCK as u64, len);
    }
}

/// The record pages that [`Loaded::scan`] visits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pages {
    All,
    /// So many pages from the first. Those with only free slots may be left out.
    Used(u64),
    /// Pages that the journal does not change may be left out.
    Changed,
}

/// Reads a page of records.
fn read_records(io: &mut dyn BlockIo, offset: u64, page: &mut [u8]) -> Result<(), IoError> {
    match io.read(offset, page) {
        Err(IoError::Media) => {
            page.fill(NO_RECORD);
            Ok(())
        }
        read => read,
    }
}

/// Record pages of a window.
const WINDOW_PAGES: u64 = WINDOW as u64 / RECORDS_PER_PAGE as u64;

impl Loaded {
    /// The number of leading windows that have had records, as far as header and journal tell.
    pub(super) fn reach(&self) -> u32 {
        let windows = self.layout.record_pages.div_ceil(WINDOW_PAGES) as u32;
        let announced = self
            .windows
            .range(..windows)
            .next_back()
            .map_or(0, |last| last + 1);
        announced.max(self.header.reach.unwrap_or(0).min(windows))
    }

    /// The number of leading record pages that an opening reads unless it finds damage. They include a window beyond the
    /// reach: windows are first used in order, so records there reveal a header that is outdated.
    pub(super) fn pages_in_reach(&self) -> u64 {
        let all = self.layout.record_pages;
        let pages = (u64::from(self.reach()) + 1) * WINDOW_PAGES;
        let pages = pages.next_multiple_of((STRIDE / BLOCK) as u64).min(all);
        // A store without a log reads unused pages, and fails if one has rotted since it was formatted.
        let is_known =
            self.header.reach.is_some() && (self.header.log.is_some() || self.header.sequence == 1);
        let is_intact = self.both_headers && !self.rot && !self.overlay.touches(pages as u32..all as u32);
        if is_known && is_intact { pages } else { all }
    }

    /// Calls `visit(io, first slot, page bytes, changed)` for record pages in order, with the journal applied.
    pub(super) fn scan(
        &self,
        io: &mut dyn BlockIo,
        wanted: Pages,
        mut visit: impl FnMut(&mut dyn BlockIo, u32, &[u8], bool) -> Result<(), IoError>,
    ) -> Result<(), IoError> {
        let pages = match wanted {
            Pages::Used(pages) => pages,
            Pages::All | Pages::Changed => self.layout.record_pages,
        };
        let mut page = 0;
        let mut stride = stride_for(pages);
        while page < pages {
            let count = (pages - page).min((STRIDE / BLOCK) as u64) as usize;
            let is_changed = self.overlay.touches(page as u32..page as u32 + count as u32);
            if wanted == Pages::Changed && !is_changed {
                page += count as u64;
                continue;
            }
            let bytes = &mut stride[..count * BLOCK];
            let offset = self.layout.page_at(page as u32);
            if matches!(wanted, Pages::Used(_)) && !is_changed && io.skip_zeros(offset, bytes.len()) {
                page += count as u64;
                read_ahead(io, self.layout.page_at(0), page, pages);
                continue;
            }
            read_blocks(io, offset, bytes, NO_RECORD)?;
            if wanted != Pages::Changed {
                read_ahead(io, self.layout.page_at(0), page + count as u64, pages);
            }
            for (n, one) in bytes.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
                let first = (page as u32 + n as u32) * RECORDS_PER_PAGE as u32;
                let changed = self.overlay.apply(page as u32 + n as u32, one);
                visit(io, first, one, changed)?;
            }
            page += count as u64;
        }
        Ok(())
    }

    /// The page that begins with slot `first`, as it is after replay.
    pub(super) fn read_page(&self, io: &mut dyn BlockIo, first: u32, page: &mut [u8]) -> Result<(), IoError> {
        read_records(io, self.layout.page_at(first / RECORDS_PER_PAGE as u32), page)?;
        self.overlay.apply(first / RECORDS_PER_PAGE as u32, page);
        Ok(())
    }

    /// One record, as it is after replay.
    pub(super) fn read_record(
        &self,
        io: &mut dyn BlockIo,
        slot: u32,
    ) -> Result<Result<Record, RecordDamaged>, IoError> {
        let mut records = self.overlay.of(slot / RECORDS_PER_PAGE as u32);
        if let Some((_, bytes)) = records.find(|&(index, _)| index == slot as usize % RECORDS_PER_PAGE) {
            return Ok(Record::decode(&self.seed, slot, bytes));
        }
        let mut page = vec![0; BLOCK];
        io.read(self.layout.page_at(slot / RECORDS_PER_PAGE as u32), &mut page)?;
        let at = slot as usize % RECORDS_PER_PAGE * RECORD;
        Ok(Record::decode(&self.seed, slot, &page[at..at + RECORD]))
    }
}
