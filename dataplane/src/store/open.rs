//! Opening a disk: replay into memory, scan the records, one checkpoint that starts a new chain, then serve.
//!
//! The code is sequential and crash-safe: after a crash at any point the disk opens the same way again. Pages only
//! receive changes from the journal, and the journal stays valid until the new header is durable. Chunks are durably
//! marked suspect before the corrupt record that shows the damage is overwritten.
//!
//! All metadata is read before anything is written, and is read twice if anything is damaged. Otherwise a transient
//! read error could cause an older state to be mistaken for the newest one and to overwrite it.

use std::collections::VecDeque;

use super::admit::BACKLOG_ROOM;
use super::background::Background;
use super::cache::{Cache, FRAMES_MIN};
use super::carry::{self, Carry};
use super::checkpoint::{self, Checkpoint};
use super::codec::{CheckpointHeader, ChunkState, FORMAT_LOG, NO_WINDOW, RECORDS_PER_PAGE, WINDOWS};
use super::commit::{commit, place_log, reserve_log, write_carried, zero_windows};
use super::findings::{Finding, Findings};
use super::flush::Flusher;
use super::journal::{self, Journal};
use super::load::{LoadError, Loaded, copy_is_intact};
use super::log::Log;
use super::loss_mark::Marker;
use super::ops::Ops;
use super::position::{Age, Position};
use super::replay::{Logged, load};
use super::retry::RetryingDisk;
use super::scan::{Scanned, read_back, scan};
use super::slots::WINDOW;
use super::standing::Standings;
use super::stats::Counters;
use super::window::Windows;
use super::{Store, loss_mark};
use crate::disk::{BlockIo, IoError};
use crate::ids::{BLOCK, BootId, PowerId};
use crate::memory::Arena;
use crate::planted::{self, Bug};

/// How to open.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenOptions {
    /// A new random id for each boot.
    pub boot: BootId,
    /// The machine's present power cycle.
    pub power: PowerId,
    /// Memory for record pages, at least 32 KiB; 4 KiB of it covers 2 MiB of data.
    pub cache_bytes: usize,
    /// The last [`Store::position`] of the disk that was recorded elsewhere, or zero if there is none.
    pub recorded: Position,
    /// An older position, as reported by [`OpenError::Older`], at which the disk may be used anyway.
    pub accepted: Option<Position>,
    /// Raise the disk to format 3, which older programs refuse. A disk of that format gets a log if it has room for one.
    pub upgrade: bool,
}

/// Maximum number of damage messages in an [`OpenReport`].
const DAMAGE_MAX: usize = 1000;

/// What was found when the disk was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// The disk had been closed.
    pub clean: bool,
    /// The position before this opening.
    pub found: Position,
    /// The id of the previous boot.
    pub previous_boot: BootId,
    /// The power cycle of the previous boot.
    pub previous_power: PowerId,
    /// Journal blocks replayed.
    pub replayed_blocks: u64,
    /// Record pages changed by the journal.
    pub pages_home: u64,
    /// Replicas held, ones that are being dropped included.
    pub chunks: u64,
    /// Most replicas that the disk can hold.
    pub replicas_max: u64,
    /// The disk has a log.
    pub has_log: bool,
    /// Extents held.
    pub extents: u64,
    /// Regions in doubt now.
    pub in_doubt_regions: u64,
    /// Damage was found now or earlier, and is not settled.
    pub suspect: bool,
    /// Human-readable descriptions of the damage, at most 1000.
    pub damage: Vec<String>,
}

/// Why a disk cannot be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The disk is blank.
    #[error("the disk is blank: format it first")]
    Blank,
    /// The disk holds foreign data.
    #[error(
        "the disk begins with something that is not Unibody's: is it the right disk? Format it with force to destroy its contents"
    )]
    Foreign,
    /// The disk was written by a newer program.
    #[error("the disk has format {0}, newer than this program knows: upgrade the program")]
    Newer(u32),
    /// Both superblocks are damaged.
    #[error("both superblocks of the disk are damaged: replace or format it and let its copies be rebuilt")]
    Superblock,
    /// The disk is smaller than its format needs.
    #[error("the disk has {found} bytes and its format needs {needed}: was it cut off?")]
    Short {
        /// Bytes needed.
        needed: u64,
        /// Bytes found.
        found: u64,
    },
    /// Neither checkpoint is intact.
    #[error("neither checkpoint of the disk is intact: replace or format it and let its copies be rebuilt")]
    Checkpoints,
    /// The disk was replaced by an older copy, or damage has taken changes that were flushed. Nothing was written.
    #[error(
        "the disk is an older copy of itself, or damage has set it back: it is at journal block {}, and block {} had been written to it; nothing on it was changed",
        .found.journal, .recorded.journal
    )]
    Older {
        /// The disk's current position.
        found: Position,
        /// A later position that it is known to have reached.
        recorded: Position,
    },
    /// The boot id was already used for this disk.
    #[error("the boot id was used for this disk before: draw a new one")]
    BootReused,
    /// The store's memory could not be allocated.
    #[error("no memory for the disk's cache: give it less")]
    Memory,
    /// The disk failed.
    #[error("the disk failed while it was opened: {0}; the kernel's log may say more")]
    Io(IoError),
    /// A flush failed, so completed writes may be lost.
    #[error("a flush failed while the disk was opened: {0}; the kernel's log may say more")]
    Flush(IoError),
    /// Written data read back differently.
    #[error("the disk returned other data than was written to it: replace it")]
    ReadBack,
}

impl From<IoError> for OpenError {
    fn from(error: IoError) -> Self {
        OpenError::Io(error)
    }
}

impl From<LoadError> for OpenError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Io(error) => OpenError::Io(error),
            LoadError::Blank => OpenError::Blank,
            LoadError::Foreign => OpenError::Foreign,
            LoadError::Newer(version) => OpenError::Newer(version),
            LoadError::Superblock => OpenError::Superblock,
            LoadError::Short { needed, found } => OpenError::Short { needed, found },
            LoadError::Checkpoints => OpenError::Checkpoints,
        }
    }
}

impl Store {
    /// Reads the disk's UUID from the superblock or its copy.
    ///
    /// # Errors
    /// The errors of [`Store::open`] about superblocks.
    pub fn identify(io: &mut dyn BlockIo) -> Result<super::DiskUuid, OpenError> {
        let io = &mut RetryingDisk::new(io);
        let (layout, _) = super::load::superblock(io, &mut Findings::default())?;
        Ok(super::DiskUuid(layout.superblock.uuid))
    }

    /// Opens a disk.
    ///
    /// # Errors
    /// See [`OpenError`]. A failed attempt does not harm later ones. If the error shows that the disk lost writes, the
    /// loss mark is written if possible, which gives the disk a new power cycle.
    pub fn open(io: &mut dyn BlockIo, options: &OpenOptions) -> Result<(Store, OpenReport), OpenError> {
        let mut retrying = RetryingDisk::new(io);
        let mut opened = Self::open_retrying(&mut retrying, options);
        if let (true, Err(OpenError::Io(e))) = (retrying.lost, &opened) {
            opened = Err(OpenError::Flush(*e));
        }
        if matches!(opened, Err(OpenError::Flush(_) | OpenError::ReadBack)) {
            loss_mark::mark(io, options.boot, options.power).ok();
        }
        opened
    }

    fn open_retrying(
        io: &mut RetryingDisk<'_>,
        options: &OpenOptions,
    ) -> Result<(Store, OpenReport), OpenError> {
        let mut findings = Findings::default();
        let mut logged = Logged::Unwritten;
        let (mut loaded, mut scanned, mut memory) = read_metadata(io, options, logged, &mut findings)?;
        if (loaded.header.log.is_some() || loaded.pages_in_reach() < loaded.layout.record_pages)
            && scanned.damaged()
        {
            drop((loaded, scanned, memory));
            (logged, findings) = (Logged::All, Findings::default());
            (loaded, scanned, memory) = read_metadata(io, options, logged, &mut findings)?;
        }
        let age = |loaded: &Loaded| loaded.age(options.recorded, options.accepted);
        // The second pass finds the same damage, or the opening ends.
        let has_bad_records = scanned.damaged();
        if loaded.rot || io.gave_up || has_bad_records || age(&loaded) != Age::Current {
            let seen = |loaded: &Loaded, scanned: &Scanned| {
                let journal = (
                    loaded.rot,
                    loaded.both_headers,
                    loaded.replayed,
                    loaded.next_sequence,
                );
                (loaded.header, journal, scanned.digest())
            };
            let first = seen(&loaded, &scanned);
            drop((loaded, scanned, memory));
            io.restart();
            (loaded, scanned, memory) = read_metadata(io, options, logged, &mut Findings::default())?;
            if seen(&loaded, &scanned) != first {
                // The two passes differ, so the fault is transient. Another attempt may read more.
                return Err(OpenError::Io(IoError::Media));
            }
        }
        if loaded.header.boot == options.boot.0 {
            return Err(OpenError::BootReused);
        }
        let found = loaded.position();
        let age = age(&loaded);
        match age {
            Age::Current => {}
            Age::Accepted if !loaded.has_rotten_end(options.recorded) => {}
            _ if planted::on(Bug::OldCopyOpened) => {}
            Age::Older(_) if planted::on(Bug::OldCopyCreeps) => {}
            Age::Older(recorded) => return Err(OpenError::Older { found, recorded }),
            Age::Accepted | Age::Damaged => {
                findings.push(Finding::Behind {
                    found,
                    recorded: options.recorded,
                });
                (loaded.rot, loaded.is_journal_cut) = (true, true);
            }
        }
        let mut mark = vec![0; BLOCK];
        match io.read(loaded.layout.mark, &mut mark) {
            // A block that cannot be read may be a mark.
            Err(IoError::Media) => mark.fill(0xff),
            read => read?,
        }
        let power = loss_mark::power_cycle(&mark, &loaded.seed, options.power);
        // A killed process may have left journal blocks in the device's cache. They must be durable before the pages
        // that reflect them are written.
        io.flush()?;
        // A journal that is cut may lack the block which says that carried data is home, and was overwritten since.
        if !loaded.is_journal_cut {
            write_carried(io, &loaded)?;
        }
        let (mut cache, arena) = memory;
        let frames = cache.frames();
        let is_damaged = loaded.rot || loaded.is_log_damaged || has_bad_records || logged == Logged::All;
        // The log goes on if its pages can stay in memory. Otherwise they are written, and it begins anew.
        let log_goes_on = loaded.header.log.is_some() && !is_damaged && scanned.has_frames;
        if !log_goes_on {
            scanned.write_changed_pages(io, &loaded)?;
            read_back(io, &loaded)?;
        }
        if has_bad_records {
            // Its pages would lack the quarantines.
            cache = Cache::new(frames, loaded.layout.record_pages);
        }
        let copy_lost = !copy_is_intact(io, &loaded.layout, &mut findings)?;
        let mut report = OpenReport {
            found,
            clean: loaded.header.clean,
            previous_boot: BootId(loaded.header.boot),
            previous_power: PowerId(loaded.header.power),
            replayed_blocks: loaded.replayed,
            pages_home: scanned.changed_pages.len() as u64,
            extents: scanned.extents,
            ..OpenReport::default()
        };
        let mut dropping = 0;
        // If only records are damaged, the extent counts in the chunk table show which chunks are affected. All chunks
        // are in doubt if the tables may be outdated, or if there is a stray record, since other records may then be
        // old too.
        let doubted = loaded.rot || scanned.has_strays();
        let (mut missed, mut missing) = (doubted, 0);
        for (chunk, place) in scanned.tables.chunks.iter_mut().zip(0..) {
            let found = chunk.extents_found();
            let entry = &mut chunk.entry;
            if entry.state == ChunkState::Free {
                continue;
            }
            if report.damage.len() < DAMAGE_MAX {
                let (there, expected) = (entry.chunk.key, entry.extents);
                if found != expected {
                    report.damage.push(format!(
                        "chunk {} of volume {} (layer {}) has {found} extents and should have {expected}: \
                         what is missing comes from another copy, or is lost",
                        there.chunk, there.volume.0, there.layer.0
                    ));
                } else if entry.suspect != 0 && entry.state == ChunkState::Live {
                    // Report it again: the boot that found the damage may have ended before its report was read.
                    let chunk = entry.chunk;
                    report.damage.push(Finding::Suspect { chunk }.to_string());
                }
            }
            if doubted || found != entry.extents {
                if found != entry.extents {
                    missed = true;
                    missing += u64::from(entry.extents.saturating_sub(found));
                }
                entry.extents = found;
                (entry.suspect, entry.in_doubt) = (u64::MAX, u64::MAX);
            }
            let crashed = if loaded.header.clean { 0 } else { entry.dirty };
            let may_be_torn = entry.in_doubt | crashed;
            entry.in_doubt |= entry.dirty;
            entry.dirty = 0;
            if age == Age::Accepted {
                // Other replicas may be from other points in time: they are compared before any read.
                entry.in_doubt = u64::MAX;
                if entry.standing == Some(0) {
                    // The replica was not in sync then, but counts as in sync from now on: blocks for which it has no
                    // data are unknown.
                    entry.suspect = u64::MAX;
                }
                // The replica was in sync then, and may have missed many writes since.
                entry.standing = Some(0);
            }
            chunk.recent = super::recent::Recent::at_opening(entry.standing);
            chunk.untorn = entry.in_doubt & !(may_be_torn | entry.suspect);
            if *entry != loaded.chunks[place as usize] {
                scanned.tables.changed_chunks.note(place);
            }
            dropping += usize::from(entry.state == ChunkState::Dropping);
            report.chunks += 1;
            report.in_doubt_regions += u64::from(entry.in_doubt.count_ones());
            report.suspect |= entry.suspect != 0;
        }
        report.suspect |= doubted;
        // Add the findings after the chunk messages, because damaged records alone could fill the list.
        let room = DAMAGE_MAX - report.damage.len();
        let sentences = findings.kept.iter().take(room).map(ToString::to_string);
        report.damage.extend(sentences);
        // If records are missing, any slot without one may hold the bytes of an extent.
        let zeroed = if missed { 0 } else { loaded.header.zeroed };
        zero_windows(io, &loaded, &scanned.slots)?;
        let area = 1 - loaded.area;
        let so_far = Position {
            journal: loaded.next_sequence,
            ..found
        };
        let leaps = matches!(age, Age::Accepted | Age::Damaged);
        let next = so_far.next(options.recorded, leaps);
        let (sequence, tail) = (next.checkpoint, next.journal);
        let tail_hash = loaded.seed.chain_start(options.boot.0, tail);
        let wants_log = options.upgrade || loaded.layout.superblock.format >= FORMAT_LOG;
        let mut log = loaded.header.log;
        let mut next_checkpoint = (area, sequence);
        if let Some(log) = &mut log {
            reserve_log(io, &loaded.layout, log)?;
            if !log_goes_on {
                log.tail = log.head;
            }
        } else {
            if wants_log {
                log = place_log(io, &loaded.layout, &scanned.slots)?;
            }
            // Until a header lists the log, its slots are free, and not zero.
            let windows = log
                .iter()
                .flat_map(|log| log.used_runs())
                .map(|run| run.start / WINDOW);
            let zeroed = windows.fold(zeroed, u32::min);
            commit(io, &loaded, &scanned.tables, area, |volumes, chunks, tables| {
                CheckpointHeader {
                    sequence,
                    tail,
                    tail_hash,
                    boot: options.boot.0,
                    power: power.0,
                    volumes,
                    chunks,
                    clean: false,
                    tables,
                    windows: [NO_WINDOW; WINDOWS],
                    zeroed,
                    reach: Some(scanned.reach),
                    log: None,
                }
            })?;
            next_checkpoint = (1 - area, sequence + 1);
            log.iter()
                .flat_map(|log| log.used_runs())
                .flatten()
                .for_each(|slot| scanned.slots.mark(slot));
        }
        if let Age::Older(recorded) = age
            && planted::on(Bug::OldCopyCreeps)
        {
            return Err(OpenError::Older { found, recorded });
        }
        // One after the other, since a loss of power may tear the one that is being written.
        let write_superblock = |io: &mut dyn BlockIo, loaded: &Loaded, offset| {
            io.write(offset, &loaded.layout.superblock.encode())?;
            io.flush()
        };
        let Scanned {
            mut tables,
            slots,
            damage,
            changed_pages,
            quarantined,
            reach,
            ..
        } = scanned;

        for (lost, offset) in [(loaded.superblock_lost, 0), (copy_lost, loaded.layout.copy)] {
            if lost {
                write_superblock(io, &loaded, offset)?;
            }
        }
        if wants_log && loaded.layout.superblock.format < FORMAT_LOG {
            loaded.layout.superblock.format = FORMAT_LOG;
            write_superblock(io, &loaded, loaded.layout.copy)?;
            write_superblock(io, &loaded, 0)?;
        }
        (report.has_log, report.replicas_max) = (log.is_some(), loaded.layout.replicas_max(log.is_some()));
        tables.most = report.replicas_max as usize;
        let ring = loaded.layout.superblock.journal_blocks;
        let own_pages = frames + journal::BUFFERS + checkpoint::PAGES;
        let mut store = Store {
            cache,
            journal: Journal::new(frames, ring, tail, options.boot.0, tail_hash),
            carry: Carry::new(own_pages + 2),
            log: log.map(Log::new),
            checkpoint: Checkpoint::new(
                frames + journal::BUFFERS,
                next_checkpoint.0,
                next_checkpoint.1,
                frames,
            ),
            seed: loaded.seed.clone(),
            layout: loaded.layout,
            boot: options.boot,
            power,
            marker: Marker::new(options.boot, options.power, own_pages),
            raise: super::Raise::new(own_pages + 1),
            first_writes: super::FirstWrites::new(),
            arena,
            tables: tables.counted(),
            windows: Windows::new(slots, zeroed, reach),
            quarantined,
            thin: None,
            spares_room: false,
            ops: Ops::new(),
            backlog: VecDeque::with_capacity(BACKLOG_ROOM),
            flusher: Flusher::new(),
            background: Background::new(dropping > 0),
            standings: Standings::default(),
            records: Default::default(),
            guard_need: 0,
            failed: None,
            closing: false,
            counters: Counters::default(),
        };
        if log.is_some() {
            if log_goes_on {
                store.keep_changes(&loaded, &changed_pages);
            } else {
                store.tables.note_all();
            }
            if !store.checkpoint_now(io)? {
                return Err(OpenError::ReadBack);
            }
        }
        damage.quarantine(io, &loaded)?;
        store.counters = Counters {
            missing,
            ..Counters::default()
        };
        Ok((store, report))
    }
}

/// Reads the metadata, but no records beyond the reach unless something is amiss. From format 3 on, that fills the cache.
fn read_metadata(
    io: &mut dyn BlockIo,
    options: &OpenOptions,
    logged: Logged,
    findings: &mut Findings,
) -> Result<(Loaded, Scanned, (Cache, Arena)), OpenError> {
    let loaded = load(io, logged, findings)?;
    let frames = (options.cache_bytes / BLOCK)
        .min(loaded.layout.record_pages as usize)
        .max(FRAMES_MIN);
    let mut arena = Arena::new(frames + journal::BUFFERS + checkpoint::PAGES + 2 + carry::PAGES)
        .map_err(|_| OpenError::Memory)?;
    let mut cache = Cache::new(frames, loaded.layout.record_pages);
    let fills = options.upgrade || loaded.layout.superblock.format >= FORMAT_LOG;
    let records: usize = loaded.chunks.iter().map(|chunk| chunk.extents as usize).sum();
    let pages = match (logged, loaded.age(options.recorded, options.accepted)) {
        (Logged::Unwritten, Age::Current) => loaded.pages_in_reach(),
        _ => loaded.layout.record_pages,
    };
    let scanned = match fills {
        true => arena.filling(frames.min(records / RECORDS_PER_PAGE), |arena| {
            scan(io, &loaded, pages, Some((&mut cache, arena)), findings)
        }),
        false => scan(io, &loaded, pages, None, findings),
    }?;
    Ok((loaded, scanned, (cache, arena)))
}
