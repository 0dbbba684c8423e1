//! Finds what may have changed in a volume since the parent backup, and stores its pieces.
//!
//! Data is taken over unread only if the parent was made from a snapshot that the volume still has, the disks say that the
//! data has not changed since, and the repository has the parent's file in full. What the parent lacks is read again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, anyhow, bail, ensure};
use rayon::prelude::*;
use unibody_client::Target;
use unibody_client::snapshots::CHANGE_PART_BYTES;

use super::lost::joined;
use super::manifest::{DISKS, Disk, GROUP, PIECE, group_name};
use super::repository::{Entry, Files, Writer};
use crate::caller::Caller;
use crate::image;
use crate::volume_io::Client;

/// Most pieces that are worked on at a time.
const THREADS_MAX: usize = 8;

/// The pieces that may have data, ascending. Each has a bit for every MiB that may differ from the parent.
type Plan = Vec<(u64, u16)>;

/// For each disk of a backup: what has to be read, and from where.
pub(super) type Origins = Vec<(Plan, Origin)>;

/// Sets the size of a disk, and finds its pieces.
pub(super) fn plan(target: &Target, disk: &mut Disk, parent: Option<(&Disk, &Files)>) -> Result<Plan> {
    let changes = |since| target.changes(&disk.name, &disk.source.snapshot, since);
    // The older snapshot may go at any time.
    let since =
        parent.and_then(|(old, files)| Some((changes(Some(old.source.snapshot.clone())).ok()?, old, files)));
    let Some((changes, old, files)) = since.filter(|(changes, old, _)| changes.size >= old.size) else {
        let all = changes(None)?;
        disk.size = all.size;
        return Ok(all.pieces.into_iter().map(|piece| (piece, u16::MAX)).collect());
    };
    disk.size = changes.size;
    let mut pieces: BTreeMap<_, _> = changes.masks().collect();
    for &piece in &old.pieces {
        let changed = pieces.entry(piece).or_default();
        if files.size(&disk.path(piece)) != Some(disk.len(piece) as u64) {
            *changed = u16::MAX;
        }
    }
    for range in &old.lost {
        for part in range.start / CHANGE_PART_BYTES..range.end.div_ceil(CHANGE_PART_BYTES) {
            let at = part * CHANGE_PART_BYTES;
            *pieces.entry(at / PIECE).or_default() |= 1 << (at % PIECE / CHANGE_PART_BYTES);
        }
    }
    Ok(pieces.into_iter().collect())
}

/// The clone from which a disk is read.
pub(super) struct Origin {
    name: String,
    /// The first error takes the place of the client, which must not be used again.
    client: Result<Client, String>,
    lost: Vec<Range<u64>>,
    /// The number of blocks that were unreadable, and how many of them the node has confirmed.
    blocks: u64,
    confirmed: u64,
}

impl Origin {
    pub(super) fn new(name: &str, client: Client) -> Self {
        Origin {
            name: name.into(),
            client: Ok(client),
            lost: Vec::new(),
            blocks: 0,
            confirmed: 0,
        }
    }

    /// A client sees the same error for a lost block and for a volume that is no longer served. The node counts only the former.
    fn confirm(&mut self, target: &Target) -> Result<()> {
        let status = target.volume(&self.name)?.unwrap_or_default();
        ensure!(
            status.is_served() && status.counters.get("errors_io") >= Some(self.blocks),
            "the snapshot can not be read now: see `unibody status`"
        );
        self.confirmed = self.blocks;
        Ok(())
    }
}

/// What the threads of a run share.
pub(super) struct Transfer<'a> {
    /// The parent, or without one the last backup.
    pub(super) earlier: Option<Files>,
    /// The bytes that were read.
    pub(super) read: &'a AtomicU64,
    /// See [`super::watch`].
    pub(super) is_tight: &'a AtomicBool,
    /// Why a block that cannot be read ends the run, if it does.
    pub(super) needs_all: Option<&'static str>,
    pub(super) target: &'a Target,
    pub(super) caller: &'a Caller,
}

impl Transfer<'_> {
    /// Stores the directory of all disks, and lists in each disk the pieces that have a file, and what is lost.
    pub(super) fn store(self, writer: &Writer<'_>, disks: &mut [Disk], sources: Origins) -> Result<Entry> {
        // One more thread waits for the volume, and one for the repository.
        let threads = std::thread::available_parallelism().map_or(1, usize::from) + 2;
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(threads.min(THREADS_MAX))
            .build()?;
        let total: u64 = sources.iter().map(|(plan, _)| plan.len() as u64).sum();
        let (mut done, mut directories) = (0, Vec::new());
        for (disk, (plan, origin)) in disks.iter_mut().zip(sources) {
            let (origin, mut groups) = (Mutex::new(origin), Vec::new());
            for group in plan.chunk_by(|one, next| one.0 / GROUP == next.0 / GROUP) {
                let pieces = group.iter().inspect(|_| {
                    done += 1;
                    self.caller.progress("backup", done, total);
                });
                let store = |&(piece, changed): &(u64, u16)| -> Result<Option<(u64, Entry)>> {
                    self.caller.check()?;
                    let (path, len) = (disk.path(piece), disk.len(piece));
                    let read = |wanted| self.read_piece(&origin, &disk.name, (piece, len), wanted);
                    let file = writer.piece((&path, len), self.earlier.as_ref(), changed, read)?;
                    Ok(file.map(|file| (piece, file)))
                };
                let files: Result<Vec<_>> = pool.install(|| pieces.par_bridge().map(store).collect());
                let files: BTreeMap<_, _> = files?.into_iter().flatten().collect();
                disk.pieces.extend(files.keys());
                if !files.is_empty() {
                    groups.push(writer.directory(&group_name(group[0].0), files.into_values().collect())?);
                }
            }
            let mut origin = origin.into_inner().unwrap_or_else(PoisonError::into_inner);
            if origin.blocks > origin.confirmed {
                origin.confirm(self.target)?;
            }
            disk.lost = joined(origin.lost);
            directories.push(writer.directory(&disk.name, groups)?);
        }
        writer.directory(DISKS, directories)
    }

    fn read_piece(
        &self,
        origin: &Mutex<Origin>,
        name: &str,
        (piece, len): (u64, usize),
        wanted: u16,
    ) -> Result<Vec<u8>> {
        ensure!(
            !self.is_tight.load(Ordering::Relaxed),
            "a disk is full, and the guest needs the space that the snapshot of this run holds: make room, or stop the guest, and run it again"
        );
        let mut bytes = vec![0; len];
        let origin = &mut *origin.lock().unwrap_or_else(PoisonError::into_inner);
        let volume = origin.client.as_mut().map_err(|why| anyhow!(why.clone()))?;
        let read = image::read_parts(volume, piece * PIECE, wanted, &mut bytes).and_then(|parts| {
            self.read.fetch_add(parts.bytes as u64, Ordering::Relaxed);
            image::read_around(volume, piece * PIECE, parts.failed, &mut bytes)
        });
        let lost = read.inspect_err(|why| origin.client = Err(format!("{why:#}")))?;
        if let Some((first, why)) = lost.first().zip(self.needs_all) {
            bail!(
                "volume {name} can not be read at byte {}, and {why}: see `unibody status`",
                first.start
            );
        }
        origin.blocks += lost.len() as u64;
        origin.lost.extend(joined(lost));
        // So the requests for the status are few, and a volume that is gone is not read to its end.
        if origin.blocks > 2 * origin.confirmed {
            origin.confirm(self.target)?;
        }
        Ok(bytes)
    }
}
