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
use super::codec::{
    CheckpointHeader, ChunkState, FORMAT_LOG, LogPlace, NO_WINDOW, RECORDS_PER_PAGE, WINDOWS,
};
use super::commit::{commit, place_log, reserve_log, write_carried, zero_windows};
use super::findings::{Finding, Findings};
use super::flush::Flusher;
use super::journal::{self, Journal};
use super::load::{LoadError, Loaded, copy_is_intact};
use super::log::Log;
use super::loss_mark::Marker;
use super::min_seal::MinSeals;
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
#[derive(Clone, Debug, Default)]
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
    /// What the owners must know, if the disk was ever found below its position.
    pub min_seals: MinSeals,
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
        let Metadata {
            mut loaded,
            mut scanned,
            mut cache,
            arena,
            logged,
        } = read_steadily(io, options, &mut findings)?;
        let has_bad_records = scanned.damaged();
        let found = loaded.position();
        let age = judge_age(&mut loaded, options, &mut findings)?;
        let power = read_power_cycle(io, &loaded, options)?;
        // A killed process may have left journal blocks in the device's cache. They must be durable before the pages
        // that reflect them are written.
        io.flush()?;
        // A journal that is cut may lack the block which says that carried data is home, and was overwritten since.
        if !loaded.is_journal_cut {
            write_carried(io, &loaded)?;
        }
        let is_damaged = loaded.rot || loaded.is_log_damaged || has_bad_records || logged == Logged::All;
        // The log goes on if its pages can stay in memory. Otherwise they are written, and it begins anew.
        let log_goes_on = loaded.header.log.is_some() && !is_damaged && scanned.has_frames;
        if !log_goes_on {
            scanned.write_changed_pages(io, &loaded)?;
            read_back(io, &loaded)?;
        }
        if has_bad_records {
            // Its pages would lack the quarantines.
            cache = Cache::new(cache.frames(), loaded.layout.record_pages);
        }
        let copy_lost = !copy_is_intact(io, &loaded.layout, &mut findings)?;
        let mut report = OpenReport::of(&loaded, &scanned, found);
        let doubts = doubt_chunks(&loaded, &mut scanned, age, &mut report);
        // Add the findings after the chunk messages, because damaged records alone could fill the list.
        let room = DAMAGE_MAX - report.damage.len();
        let sentences = findings.kept.iter().take(room).map(ToString::to_string);
        report.damage.extend(sentences);
        // If records are missing, any slot without one may hold the bytes of an extent.
        let zeroed = if doubts.missed { 0 } else { loaded.header.zeroed };
        zero_windows(io, &loaded, &scanned.slots)?;
        let so_far = Position {
            journal: loaded.next_sequence,
            ..found
        };
        let next = so_far.next(options.recorded, matches!(age, Age::Accepted | Age::Damaged));
        let wants_log = options.upgrade || loaded.layout.superblock.format >= FORMAT_LOG;
        let mut start = Start {
            boot: options.boot,
            power,
            area: 1 - loaded.area,
            sequence: next.checkpoint,
            tail: next.journal,
            tail_hash: loaded.seed.chain_start(options.boot.0, next.journal),
            zeroed,
            log: loaded.header.log,
        };
        match &mut start.log {
            Some(log) => {
                reserve_log(io, &loaded.layout, log)?;
                if !log_goes_on {
                    log.tail = log.head;
                }
            }
            None => start.commit_without_log(io, &loaded, &mut scanned, wants_log)?,
        }
        if let Age::Older(recorded) = age
            && planted::on(Bug::OldCopyCreeps)
        {
            return Err(OpenError::Older { found, recorded });
        }
        write_superblocks(io, &mut loaded, copy_lost, wants_log)?;
        report.has_log = start.log.is_some();
        report.replicas_max = loaded.layout.replicas_max(report.has_log);
        scanned.tables.most = report.replicas_max as usize;
        let damage = std::mem::take(&mut scanned.damage);
        let changed_pages = std::mem::take(&mut scanned.changed_pages);
        let mut store = Store::assemble(&loaded, scanned, cache, arena, &start, options);
        store.background = Background::new(doubts.is_dropping);
        if report.has_log {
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
            missing: doubts.missing,
            ..Counters::default()
        };
        Ok((store, report))
    }

    /// Makes the store of a disk whose metadata is in order.
    fn assemble(
        loaded: &Loaded,
        scanned: Scanned,
        cache: Cache,
        arena: Arena,
        start: &Start,
        options: &OpenOptions,
    ) -> Store {
        let frames = cache.frames();
        let ring = loaded.layout.superblock.journal_blocks;
        let own_pages = frames + journal::BUFFERS + checkpoint::PAGES;
        Store {
            cache,
            journal: Journal::new(frames, ring, start.tail, start.boot.0, start.tail_hash),
            carry: Carry::new(own_pages + 2),
            log: start.log.map(Log::new),
            checkpoint: Checkpoint::new(frames + journal::BUFFERS, start.area, start.sequence, frames),
            seed: loaded.seed.clone(),
            layout: loaded.layout,
            boot: start.boot,
            power: start.power,
            marker: Marker::new(options.boot, options.power, own_pages),
            raise: super::Raise::new(own_pages + 1),
            first_writes: super::FirstWrites::new(),
            arena,
            tables: scanned.tables.counted(),
            windows: Windows::new(scanned.slots, start.zeroed, scanned.reach),
            quarantined: scanned.quarantined,
            thin: None,
            spares_room: false,
            ops: Ops::new(),
            backlog: VecDeque::with_capacity(BACKLOG_ROOM),
            flusher: Flusher::new(),
            background: Background::new(false),
            standings: Standings::default(),
            min_seals: options.min_seals.clone(),
            records: Default::default(),
            guard_need: 0,
            failed: None,
            closing: false,
            counters: Counters::default(),
        }
    }
}

impl OpenReport {
    /// The report of a disk whose chunks were not looked at yet.
    fn of(loaded: &Loaded, scanned: &Scanned, found: Position) -> Self {
        OpenReport {
            found,
            clean: loaded.header.clean,
            previous_boot: BootId(loaded.header.boot),
            previous_power: PowerId(loaded.header.power),
            replayed_blocks: loaded.replayed,
            pages_home: scanned.changed_pages.len() as u64,
            extents: scanned.extents,
            ..OpenReport::default()
        }
    }
}

/// Where the new boot begins.
struct Start {
    boot: BootId,
    power: PowerId,
    /// The area and the sequence of the next checkpoint.
    area: usize,
    sequence: u64,
    /// The sequence of the first journal block, and the hash that its chain starts with.
    tail: u64,
    tail_hash: [u8; 32],
    /// The free slots of the windows below this one are zero.
    zeroed: u32,
    log: Option<LogPlace>,
}

impl Start {
    /// Writes the checkpoint that starts the new chain on a disk without a log. With `wants_log` it also finds a place for one, which
    /// the next checkpoint lists.
    fn commit_without_log(
        &mut self,
        io: &mut dyn BlockIo,
        loaded: &Loaded,
        scanned: &mut Scanned,
        wants_log: bool,
    ) -> Result<(), IoError> {
        if wants_log {
            self.log = place_log(io, &loaded.layout, &scanned.slots)?;
        }
        let log = self.log;
        let runs = || log.iter().flat_map(|log| log.used_runs());
        // Until a header lists the log, its slots are free, and not zero.
        let zeroed = runs().map(|run| run.start / WINDOW).fold(self.zeroed, u32::min);
        commit(
            io,
            loaded,
            &scanned.tables,
            self.area,
            |volumes, chunks, tables| CheckpointHeader {
                sequence: self.sequence,
                tail: self.tail,
                tail_hash: self.tail_hash,
                boot: self.boot.0,
                power: self.power.0,
                volumes,
                chunks,
                clean: false,
                tables,
                windows: [NO_WINDOW; WINDOWS],
                zeroed,
                reach: Some(scanned.reach),
                log: None,
            },
        )?;
        self.area = 1 - self.area;
        self.sequence += 1;
        runs().flatten().for_each(|slot| scanned.slots.mark(slot));
        Ok(())
    }
}

/// Refuses an older copy of the disk and a boot id that was used. Notes the damage of a disk that is behind its recorded position.
fn judge_age(loaded: &mut Loaded, options: &OpenOptions, findings: &mut Findings) -> Result<Age, OpenError> {
    if loaded.header.boot == options.boot.0 {
        return Err(OpenError::BootReused);
    }
    let found = loaded.position();
    let age = loaded.age(options.recorded, options.accepted);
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
    Ok(age)
}

/// The disk's power cycle: that of the machine, unless the loss mark has ended it.
fn read_power_cycle(
    io: &mut dyn BlockIo,
    loaded: &Loaded,
    options: &OpenOptions,
) -> Result<PowerId, IoError> {
    let mut mark = vec![0; BLOCK];
    match io.read(loaded.layout.mark, &mut mark) {
        // A block that cannot be read may be a mark.
        Err(IoError::Media) => mark.fill(0xff),
        read => read?,
    }
    Ok(loss_mark::power_cycle(&mark, &loaded.seed, options.power))
}

/// What [`doubt_chunks`] has found.
struct Doubts {
    /// Records may be missing, and so many are known to be.
    missed: bool,
    missing: u64,
    /// A replica is being dropped.
    is_dropping: bool,
}

/// Marks the regions that a crash, damage or an older copy has left in doubt, and the chunks that may lack records.
fn doubt_chunks(loaded: &Loaded, scanned: &mut Scanned, age: Age, report: &mut OpenReport) -> Doubts {
    let mut is_dropping = false;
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
                // The replica was not in sync then, but may count as in sync from now on: blocks for which it has no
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
        is_dropping |= entry.state == ChunkState::Dropping;
        report.chunks += 1;
        report.in_doubt_regions += u64::from(entry.in_doubt.count_ones());
        report.suspect |= entry.suspect != 0;
    }
    report.suspect |= doubted;
    Doubts {
        missed,
        missing,
        is_dropping,
    }
}

/// Replaces a lost superblock or copy, and raises a disk that is to have a log to the format for that.
fn write_superblocks(
    io: &mut dyn BlockIo,
    loaded: &mut Loaded,
    copy_lost: bool,
    wants_log: bool,
) -> Result<(), IoError> {
    // One after the other, since a loss of power may tear the one that is being written.
    let write_superblock = |io: &mut dyn BlockIo, loaded: &Loaded, offset| {
        io.write(offset, &loaded.layout.superblock.encode())?;
        io.flush()
    };
    for (lost, offset) in [(loaded.superblock_lost, 0), (copy_lost, loaded.layout.copy)] {
        if lost {
            write_superblock(io, loaded, offset)?;
        }
    }
    if wants_log && loaded.layout.superblock.format < FORMAT_LOG {
        loaded.layout.superblock.format = FORMAT_LOG;
        write_superblock(io, loaded, loaded.layout.copy)?;
        write_superblock(io, loaded, 0)?;
    }
    Ok(())
}

/// One pass over the metadata of a disk.
struct Metadata {
    loaded: Loaded,
    scanned: Scanned,
    cache: Cache,
    arena: Arena,
    /// How much of the log was read.
    logged: Logged,
}

/// Reads the metadata. If anything is damaged it reads all of it twice, and fails unless both passes find the same.
fn read_steadily(
    io: &mut RetryingDisk<'_>,
    options: &OpenOptions,
    findings: &mut Findings,
) -> Result<Metadata, OpenError> {
    let mut read = read_metadata(io, options, Logged::Unwritten, findings)?;
    let loaded = &read.loaded;
    let is_partial = loaded.header.log.is_some() || loaded.pages_in_reach() < loaded.layout.record_pages;
    if is_partial && read.scanned.damaged() {
        drop(read);
        *findings = Findings::default();
        read = read_metadata(io, options, Logged::All, findings)?;
    }
    let age = read.loaded.age(options.recorded, options.accepted);
    if read.loaded.rot || io.gave_up || read.scanned.damaged() || age != Age::Current {
        let seen = |Metadata { loaded, scanned, .. }: &Metadata| {
            let journal = (
                loaded.rot,
                loaded.both_headers,
                loaded.replayed,
                loaded.next_sequence,
            );
            (loaded.header, journal, scanned.damaged(), scanned.digest())
        };
        let (first, logged) = (seen(&read), read.logged);
        drop(read);
        io.restart();
        read = read_metadata(io, options, logged, &mut Findings::default())?;
        if seen(&read) != first {
            // The two passes differ, so the fault is transient. Another attempt may read more.
            return Err(OpenError::Io(IoError::Media));
        }
    }
    Ok(read)
}

/// Reads the metadata, but no records beyond the reach unless something is amiss. From format 3 on, that fills the cache.
fn read_metadata(
    io: &mut dyn BlockIo,
    options: &OpenOptions,
    logged: Logged,
    findings: &mut Findings,
) -> Result<Metadata, OpenError> {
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
    Ok(Metadata {
        loaded,
        scanned,
        cache,
        arena,
        logged,
    })
}
