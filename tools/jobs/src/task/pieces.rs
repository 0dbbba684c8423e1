//! Moves one piece of an upload or an export between a volume and a pipe of its node.

use std::io::{Read, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::image::{self, RANGE_MAX, SECTOR, UNIT};
use crate::volume_io::{Client, zeros};

/// Also returns the length in whole sectors.
fn connect(socket: &Path, offset: u64, length: usize) -> Result<(Client, usize)> {
    ensure!(
        offset.is_multiple_of(SECTOR as u64) && length <= RANGE_MAX,
        "a piece begins at a sector, and has at most {RANGE_MAX} bytes"
    );
    let (volume, whole) = (image::connect(socket)?, length.next_multiple_of(SECTOR));
    ensure!(
        offset.saturating_add(whole as u64) <= volume.capacity(),
        "the piece ends beyond its volume"
    );
    Ok((volume, whole))
}

/// Writes `length` bytes to the volume at `socket`, and flushes it. Zeros fill the last sector.
pub fn write(socket: &Path, offset: u64, length: usize, mut from: impl Read) -> Result<()> {
    let (mut volume, whole) = connect(socket, offset, length)?;
    let mut piece = vec![0; whole];
    from.read_exact(&mut piece[..length])
        .context("the piece is incomplete: send it again")?;
    // `write_range` skips zeros, where a failed attempt may have left other bytes. Nothing else is zeroed: this may repeat a piece
    // that is acknowledged by now, and be killed.
    let (units, mut at) = (Vec::from_iter(piece.chunks(UNIT).map(zeros)), 0);
    for run in units.chunk_by(bool::eq) {
        let length = (run.len() * UNIT).min(whole - at);
        if run[0] {
            volume.zero(offset + at as u64, length as u64, 0);
            finish(&mut volume)?;
        }
        at += length;
    }
    image::write_range(&mut volume, offset, &piece)?;
    volume.flush(0);
    finish(&mut volume)
}

/// Waits for one request without spinning: the node needs the core.
fn finish(volume: &mut Client) -> Result<()> {
    let mut result = 0;
    volume.wait(|_, ended| result = ended)?;
    ensure!(result >= 0, "the piece can not be stored: see `unibody status`");
    Ok(())
}

/// Reads `length` bytes of the volume at `socket`.
pub fn read(socket: &Path, offset: u64, length: usize, mut to: impl Write) -> Result<()> {
    let (mut volume, whole) = connect(socket, offset, length)?;
    to.write_all(&image::read_range(&mut volume, offset, whole)?[..length])?;
    Ok(to.flush()?)
}
