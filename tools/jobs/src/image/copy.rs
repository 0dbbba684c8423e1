//! Copies raw images to and from volumes. Zeros are skipped, so they take no space in a volume or file.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use anyhow::{Result, bail};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use unibody_dataplane::ids::BLOCK;

use super::fill;
use crate::allocation::Allocation;
use crate::caller::Caller;
use crate::volume_io::{Client, zeros};

/// The length of one transfer in bytes, and the number of transfers in flight.
const PIECE: usize = 1 << 20;
const PIECES: usize = 16;
/// The granularity of zero detection. It equals an extent, the unit of allocation of a volume.
pub(crate) const UNIT: usize = 64 << 10;
/// Request lengths are multiples of the sector size.
pub(crate) const SECTOR: usize = 512;

/// Most bytes of [`read_range`] and [`write_range`].
pub(crate) const RANGE_MAX: usize = PIECES * PIECE;

/// Connects to a volume's socket for an import or export.
pub(crate) fn connect(socket: &std::path::Path) -> Result<Client> {
    // At worst every other unit of a piece is data.
    Client::connect(socket, PIECES * PIECE / UNIT / 2, PIECES * PIECE)
}

/// A reader of a raw image that may be able to skip holes.
pub(super) trait Source: Read {
    /// Skips a hole at `at`, if the source can detect it. Returns the new offset, or `None` if only zeros remain.
    fn data_from(&mut self, at: u64) -> Result<Option<u64>> {
        Ok(Some(at))
    }
}

impl Source for super::bytes::Cursor<'_> {
    fn data_from(&mut self, at: u64) -> Result<Option<u64>> {
        let data = self.0.next_data(at).map(|data| at.max(data - data % UNIT as u64));
        self.1 = data.unwrap_or(at);
        Ok(data)
    }
}

impl Source for File {
    fn data_from(&mut self, at: u64) -> Result<Option<u64>> {
        match rustix::fs::seek(&*self, SeekFrom::Data(at)) {
            Ok(data) => {
                let begin = data - data % UNIT as u64;
                Ok(Some(rustix::fs::seek(&*self, SeekFrom::Start(begin.max(at)))?))
            }
            Err(Errno::NXIO) => Ok(None),
            // Some file systems do not report holes.
            Err(_) => Ok(Some(rustix::fs::seek(&*self, SeekFrom::Start(at))?)),
        }
    }
}

/// Writes a raw image to a new volume, which is all zeros. Returns the number of bytes written.
pub(super) fn import(
    caller: &Caller,
    volume: &mut Client,
    from: &mut impl Source,
    mut progress: impl FnMut(u64),
) -> Result<u64> {
    let size = volume.capacity();
    let (mut at, mut written) = (0, 0);
    let mut left = [0; PIECES];
    for slot in (0..PIECES).cycle() {
        caller.check()?;
        while left[slot] > 0 {
            complete(volume, &mut left)?;
        }
        let Some(data) = from.data_from(at)? else { break };
        at = data;
        let memory = volume.memory(slot * PIECE, PIECE);
        let got = fill(from, memory)?;
        if got == 0 {
            break;
        }
        let whole = got.next_multiple_of(SECTOR);
        memory[got..whole].fill(0);
        if at + whole as u64 > size {
            bail!("the image is larger than its volume: give a larger size, or none");
        }
        written += write_slot(volume, at, slot, whole, &mut left);
        at += got as u64;
        progress(at);
    }
    complete_all(volume, &mut left)?;
    volume.flush(0);
    volume.finish(1)?;
    Ok(written)
}

/// Queues writes for the first `whole` bytes of a slot, except for zeros. Returns their length.
fn write_slot(volume: &mut Client, at: u64, slot: usize, whole: usize, left: &mut [usize; PIECES]) -> u64 {
    let memory = volume.memory(slot * PIECE, whole);
    let is_data: Vec<_> = memory.chunks(UNIT).map(|unit| !zeros(unit)).collect();
    let (mut offset, mut written) = (0, 0);
    for run in is_data.chunk_by(|one, next| one == next) {
        let len = (run.len() * UNIT).min(whole - offset);
        if run[0] {
            volume.write(at + offset as u64, slot * PIECE + offset, len, slot);
            left[slot] += 1;
            written += len as u64;
        }
        offset += len;
    }
    written
}

/// Writes whole sectors to a range of a volume that is all zeros.
pub(crate) fn write_range(volume: &mut Client, at: u64, data: &[u8]) -> Result<()> {
    let mut left = [0; PIECES];
    for (slot, piece) in data.chunks(PIECE).enumerate() {
        volume.memory(slot * PIECE, piece.len()).copy_from_slice(piece);
        write_slot(volume, at + (slot * PIECE) as u64, slot, piece.len(), &mut left);
    }
    complete_all(volume, &mut left)
}

/// Writes the MiBs of `data` that have a bit in `wanted` over whatever a volume has there. Returns how many bytes were not zeros.
pub(crate) fn overwrite_parts(volume: &mut Client, at: u64, wanted: u16, data: &[u8]) -> Result<u64> {
    let (mut left, mut written) = ([0; PIECES], 0);
    for (slot, piece) in data
        .chunks(PIECE)
        .enumerate()
        .filter(|(slot, _)| wanted >> slot & 1 != 0)
    {
        // The queue has room for the units of half of the slots.
        while left.iter().sum::<usize>() > (PIECES / 2 - 1) * PIECE / UNIT {
            complete(volume, &mut left)?;
        }
        let at = at + (slot * PIECE) as u64;
        volume.memory(slot * PIECE, piece.len()).copy_from_slice(piece);
        written += write_slot(volume, at, slot, piece.len(), &mut left);
        for (at, unit) in (at..)
            .step_by(UNIT)
            .zip(piece.chunks(UNIT))
            .filter(|(_, unit)| zeros(unit))
        {
            volume.zero(at, unit.len() as u64, slot);
            left[slot] += 1;
        }
    }
    complete_all(volume, &mut left).map(|()| written)
}

/// Reads whole sectors of a volume.
pub(crate) fn read_range(volume: &mut Client, at: u64, len: usize) -> Result<&[u8]> {
    match read_each(volume, at, &slots(len, u16::MAX))?.first() {
        Some(failed) => bail!(unreadable(volume, at + failed.start as u64)),
        None => Ok(volume.memory(0, len)),
    }
}

/// The MiBs of `len` bytes that have a bit in `wanted`.
fn slots(len: usize, wanted: u16) -> Vec<Range<usize>> {
    let wanted = split(0..len, PIECE).filter(|slot| wanted >> (slot.start / PIECE) & 1 != 0);
    wanted.collect()
}

fn split(range: Range<usize>, len: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(len).map(move |start| start..end.min(start + len))
}

/// Reads up to 16 ranges that count from `at` into the same ranges of the shared memory. Returns those that have failed, in order.
fn read_each(volume: &mut Client, at: u64, ranges: &[Range<usize>]) -> Result<Vec<Range<usize>>> {
    for (tag, range) in ranges.iter().enumerate() {
        volume.read(at + range.start as u64, range.start, range.len(), tag);
    }
    let (mut left, mut has_failed) = (ranges.len(), [false; PIECES]);
    while left > 0 {
        volume.wait(|tag, result| (left, has_failed[tag]) = (left - 1, result < 0))?;
    }
    let failed = ranges
        .iter()
        .zip(has_failed)
        .filter(|(_, has_failed)| *has_failed);
    Ok(failed.map(|(range, _)| range.clone()).collect())
}

/// What [`read_parts`] has done.
#[derive(Default)]
pub(crate) struct Parts {
    pub(crate) bytes: usize,
    /// The bits of the MiBs that could not be read.
    pub(crate) failed: u16,
}

/// Like [`read_range`], but fills only the MiBs of `bytes` that have a bit in `wanted`, and can be read.
pub(crate) fn read_parts(volume: &mut Client, at: u64, wanted: u16, bytes: &mut [u8]) -> Result<Parts> {
    const { assert!(PIECE as u64 == unibody_client::snapshots::CHANGE_PART_BYTES) };
    let (slots, mut parts) = (slots(bytes.len(), wanted), Parts::default());
    let failed = read_each(volume, at, &slots)?;
    for slot in slots {
        if failed.contains(&slot) {
            parts.failed |= 1 << (slot.start / PIECE);
        } else {
            parts.bytes += slot.len();
            bytes[slot.clone()].copy_from_slice(volume.memory(slot.start, slot.len()));
        }
    }
    Ok(parts)
}

/// Fills what can be read of the MiBs that [`read_parts`] has left. Returns the other blocks, as bytes of the volume.
pub(crate) fn read_around(
    volume: &mut Client,
    at: u64,
    failed: u16,
    bytes: &mut [u8],
) -> Result<Vec<Range<u64>>> {
    let mut failed = slots(bytes.len(), failed);
    for len in [UNIT, BLOCK] {
        for range in std::mem::take(&mut failed) {
            let parts = Vec::from_iter(split(range, len));
            let again = read_each(volume, at, &parts)?;
            for part in parts.into_iter().filter(|part| !again.contains(part)) {
                bytes[part.clone()].copy_from_slice(volume.memory(part.start, part.len()));
            }
            failed.extend(again);
        }
    }
    let place = |block: Range<usize>| at + block.start as u64..at + block.end as u64;
    Ok(failed.into_iter().map(place).collect())
}

fn unreadable(volume: &Client, at: u64) -> String {
    format!(
        "{} answered with an I/O error in the MiB from byte {at} on: see `unibody status`",
        volume.path().display()
    )
}

fn complete_all(volume: &mut Client, left: &mut [usize; PIECES]) -> Result<()> {
    while left.iter().any(|&left| left > 0) {
        complete(volume, left)?;
    }
    Ok(())
}

fn complete(volume: &mut Client, left: &mut [usize; PIECES]) -> Result<()> {
    let mut failed = false;
    volume.wait(|slot, result| {
        left[slot] -= 1;
        failed |= result < 0;
    })?;
    if failed {
        bail!(
            "{} answered with an I/O error: see `unibody status`",
            volume.path().display()
        );
    }
    Ok(())
}

/// Gets a piece of a volume, with its offset.
pub(super) type Take<'a> = &'a mut dyn FnMut(u64, &[u8]) -> Result<()>;

/// A volume on this machine or elsewhere.
pub(super) trait Exportable {
    fn size(&self) -> u64;

    /// Reads the parts that may have data, and passes them to `take` in order.
    fn export(&mut self, caller: &Caller, allocation: &Allocation, take: Take<'_>) -> Result<()>;
}

impl Exportable for Client {
    fn size(&self) -> u64 {
        self.capacity()
    }

    fn export(&mut self, caller: &Caller, allocation: &Allocation, take: Take<'_>) -> Result<()> {
        let size = self.capacity();
        let len = |at: u64| (size - at).min(PIECE as u64) as usize;
        let (mut left, mut asked) = ([0; PIECES], VecDeque::new());
        let (mut next, mut free, mut has_failed) = (0, 0, [false; PIECES]);
        loop {
            caller.check()?;
            while next < size && asked.len() < PIECES {
                if let (false, hole) = allocation.run(next, size) {
                    next += hole;
                    continue;
                }
                self.read(next, free * PIECE, len(next), free);
                left[free] += 1;
                asked.push_back((next, free));
                (next, free) = (next + len(next) as u64, (free + 1) % PIECES);
            }
            let Some((at, slot)) = asked.pop_front() else {
                return Ok(());
            };
            while left[slot] > 0 {
                self.wait(|slot, result| (left[slot], has_failed[slot]) = (0, result < 0))?;
            }
            if has_failed[slot] {
                bail!(unreadable(self, at));
            }
            take(at, self.memory(slot * PIECE, len(at)))?;
        }
    }
}

/// Exports a volume to a raw file that has holes where the volume has zeros.
pub(super) fn to_file(
    caller: &Caller,
    volume: &mut dyn Exportable,
    allocation: &Allocation,
    file: &File,
    mut progress: impl FnMut(u64),
) -> Result<()> {
    volume.export(caller, allocation, &mut |at, piece| {
        for (number, unit) in piece.chunks(UNIT).enumerate().filter(|(_, unit)| !zeros(unit)) {
            file.write_all_at(unit, at + (number * UNIT) as u64)?;
        }
        progress(at + piece.len() as u64);
        Ok(())
    })?;
    Ok(file.set_len(volume.size())?)
}

/// Exports a volume to a pipe, including its zeros.
pub(super) fn to_pipe(
    caller: &Caller,
    volume: &mut dyn Exportable,
    allocation: &Allocation,
    pipe: &mut impl Write,
) -> Result<()> {
    let (zeros, mut done) = (vec![0; PIECE], 0);
    let mut write = |at: u64, piece: &[u8]| {
        for from in (done..at).step_by(PIECE) {
            pipe.write_all(&zeros[..(at - from).min(PIECE as u64) as usize])?;
        }
        done = at + piece.len() as u64;
        Ok(pipe.write_all(piece)?)
    };
    volume.export(caller, allocation, &mut write)?;
    write(volume.size(), &[])?;
    Ok(pipe.flush()?)
}
