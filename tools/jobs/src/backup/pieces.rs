//! Finds what may have changed in a volume since the parent backup, and stores its pieces.
//!
//! Data is taken over unread only if the parent was made from a snapshot that the volume still has, the disks say that the
//! data has not changed since, and the repository has the parent's file in full.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, anyhow, ensure};
use rayon::prelude::*;
use unibody_client::Target;

use super::manifest::{DISKS, Disk, GROUP, PIECE, group_name};
use super::repository::{Entry, Files, Writer};
use crate::caller::Caller;
use crate::image;
use crate::volume_io::Client;

/// Most pieces that are worked on at a time.
const THREADS_MAX: usize = 8;

/// The pieces that may have data, ascending. Each has a bit for every MiB that may differ from the parent.
type Plan = Vec<(u64, u16)>;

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
    Ok(pieces.into_iter().collect())
}

/// What the threads of a run share.
pub(super) struct Transfer<'a> {
    /// The parent, or without one the last backup.
    pub(super) earlier: Option<Files>,
    /// The bytes that were read.
    pub(super) read: &'a AtomicU64,
    /// See [`super::watch`].
    pub(super) is_tight: &'a AtomicBool,
    pub(super) caller: &'a Caller,
}

impl Transfer<'_> {
    /// Stores the directory of all disks, and lists in each disk the pieces that have a file.
    pub(super) fn store(
        self,
        writer: &Writer<'_>,
        disks: &mut [Disk],
        sources: Vec<(Plan, Client)>,
    ) -> Result<Entry> {
        // One more thread waits for the volume, and one for the repository.
        let threads = std::thread::available_parallelism().map_or(1, usize::from) + 2;
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(threads.min(THREADS_MAX))
            .build()?;
        let total: u64 = sources.iter().map(|(plan, _)| plan.len() as u64).sum();
        let (mut done, mut directories) = (0, Vec::new());
        for (disk, (plan, client)) in disks.iter_mut().zip(sources) {
            let (client, mut groups) = (Mutex::new(Ok(client)), Vec::new());
            for group in plan.chunk_by(|one, next| one.0 / GROUP == next.0 / GROUP) {
                let pieces = group.iter().inspect(|_| {
                    done += 1;
                    self.caller.progress("backup", done, total);
                });
                let store = |&(piece, changed): &(u64, u16)| -> Result<Option<(u64, Entry)>> {
                    self.caller.check()?;
                    let (path, len) = (disk.path(piece), disk.len(piece));
                    let read = |wanted| self.read_piece(&client, piece, len, wanted);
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
            directories.push(writer.directory(&disk.name, groups)?);
        }
        writer.directory(DISKS, directories)
    }

    /// The first error takes the place of the client, which must not be used again.
    fn read_piece(
        &self,
        client: &Mutex<Result<Client, String>>,
        piece: u64,
        len: usize,
        wanted: u16,
    ) -> Result<Vec<u8>> {
        ensure!(
            !self.is_tight.load(Ordering::Relaxed),
            "a disk is full, and the guest needs the space that the snapshot of this run holds: make room, or stop the guest, and run it again"
        );
        let mut bytes = vec![0; len];
        let mut client = client.lock().unwrap_or_else(PoisonError::into_inner);
        let volume = client.as_mut().map_err(|why| anyhow!(why.clone()))?;
        let read = image::read_parts(volume, piece * PIECE, wanted, &mut bytes);
        let read = read.inspect_err(|why| *client = Err(format!("{why:#}")))?;
        self.read.fetch_add(read as u64, Ordering::Relaxed);
        Ok(bytes)
    }
}
