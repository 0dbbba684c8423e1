//! Makes a volume equal to a disk of a backup. Only what differs or cannot be read is fetched and written.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::Serialize;
use unibody_client::Target;

use super::manifest::{Disk, PIECE};
use super::repository::{Files, Index};
use crate::caller::Caller;
use crate::image;
use crate::volume_io::Client;

/// The bytes that were moved.
#[derive(Default, Serialize)]
pub(super) struct Traffic {
    /// From the repository, uncompressed.
    pub(super) fetched: u64,
    /// From volumes.
    pub(super) read: u64,
    pub(super) written: u64,
}

/// What a volume has before.
#[derive(Default)]
pub(super) struct Local<'a> {
    pub(super) size: u64,
    /// The backed-up disk whose data the volume holds. `None` means zeros.
    pub(super) equals: Option<(&'a Disk, &'a Files)>,
    /// The MiBs of each piece that may differ from `equals`.
    pub(super) unknown: BTreeMap<u64, u16>,
}

/// Connects to the volume of a disk, and first enlarges it from `size` if it is too small.
pub(super) fn connect(target: &Target, name: &str, wanted: u64, size: u64) -> Result<Client> {
    if size < wanted {
        target.resize_volume(name, wanted)?;
    }
    let volume = image::connect(&target.socket_to_fill(name)?)?;
    ensure!(
        volume.capacity() == size.max(wanted),
        "the size of volume {name} is changing: try again"
    );
    Ok(volume)
}

/// All pieces of a volume, for [`Local::unknown`].
pub(super) fn everything(size: u64) -> BTreeMap<u64, u16> {
    (0..size.div_ceil(PIECE)).map(|piece| (piece, u16::MAX)).collect()
}

/// Fails unless these pieces of a volume can be read, and equal the backup.
pub(super) fn read_back(
    index: &Index,
    new: (&Disk, &Files),
    unknown: BTreeMap<u64, u16>,
    volume: &mut Client,
    caller: &Caller,
) -> Result<()> {
    let mut refuse = |bytes| {
        ensure!(
            bytes == 0,
            "volume {} does not return what was written: see `unibody status`",
            new.0.name
        );
        Ok(())
    };
    let local = Local {
        unknown,
        ..Local::default()
    };
    run(
        index,
        new,
        local,
        volume,
        &mut Traffic::default(),
        &mut refuse,
        caller,
    )
}

/// Writes and flushes the volume. It cannot shrink, so its end becomes zeros. `admit` gets the size of each write, and may refuse it.
pub(super) fn run(
    index: &Index,
    (disk, files): (&Disk, &Files),
    Local {
        equals, mut unknown, ..
    }: Local<'_>,
    volume: &mut Client,
    traffic: &mut Traffic,
    admit: &mut dyn FnMut(u64) -> Result<()>,
    caller: &Caller,
) -> Result<()> {
    let (name, size) = (&disk.name, volume.capacity());
    for &piece in disk
        .pieces
        .iter()
        .chain(equals.iter().flat_map(|(old, _)| &old.pieces))
    {
        unknown.entry(piece).or_default();
    }
    for ((&piece, &mask), done) in unknown.iter().zip(1..) {
        caller.check()?;
        let (at, path) = (piece * PIECE, disk.path(piece));
        let both = [equals, Some((disk, files))].map(|one| {
            one.filter(|(disk, _)| disk.pieces.binary_search(&piece).is_ok())
                .map(|(_, files)| (files, &*path))
        });
        let read = |mask, bytes: &mut [u8]| {
            let parts = image::read_parts(volume, at, mask, bytes)?;
            traffic.read += parts.bytes as u64;
            Ok(parts.failed)
        };
        let patch = index.patch(both, size.saturating_sub(at).min(PIECE) as usize, mask, read)?;
        ensure!(
            patch.mask == 0 || !volume.is_read_only(),
            "volume {name} is read-only here, and differs at the other site: remove the standby and this volume, and follow again"
        );
        admit(u64::from(patch.mask.count_ones()) << 20)?;
        traffic.fetched += patch.fetched as u64;
        traffic.written += image::overwrite_parts(volume, at, patch.mask, &patch.bytes)?;
        caller.progress(name, done, unknown.len() as u64);
    }
    caller.end_stage();
    if !volume.is_read_only() {
        volume.flush(0);
        volume.finish(1)?;
    }
    Ok(())
}
