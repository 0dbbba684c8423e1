//! Finds out how much data an image has. Zeros take no space in a volume.

use std::fs::File;

use anyhow::Result;

use super::bytes::{Bytes, Cursor};
use super::input::{Image, Stored};
use super::{Format, Import, UNIT, fill, whole};
use crate::caller::Caller;
use crate::space::{Amount, Data};
use crate::volume_io::zeros;

/// Bytes that are read at once.
const PIECE: u64 = 1 << 20;
/// Most ranges of an image that are read. Their list has to fit into memory.
const RANGES_MAX: usize = 1 << 22;

/// The bytes of a range, without its units of zeros.
fn count(bytes: &dyn Bytes, mut at: u64, length: u64, caller: &Caller) -> Result<u64> {
    let size = bytes.size()?;
    let (end, mut piece, mut found) = (
        at.saturating_add(length).min(size),
        vec![0; length.min(PIECE) as usize],
        0,
    );
    while let Some(start) = bytes.next_data(at).filter(|start| *start < end) {
        caller.check()?;
        at = end.min(start + PIECE);
        let got = fill(&mut Cursor(bytes, start), &mut piece[..(at - start) as usize])?;
        let units = piece[..got].chunks(UNIT).filter(|unit| !zeros(unit));
        found += units.map(|unit| unit.len() as u64).sum::<u64>();
        caller.progress("measure", at, size);
    }
    Ok(found)
}

/// The bytes of a file or device, without its units of zeros.
pub(crate) fn data_in(file: &File, caller: &Caller) -> Result<u64> {
    count(file, 0, u64::MAX, caller)
}

/// The bytes that the tables of an image list as data, and those of them that are known not to be zeros.
fn mapped(file: &Stored, caller: &Caller) -> Result<Amount> {
    let (mut listed, mut found, mut unread) = (0, 0, 0);
    let mut stored = Vec::new();
    file.with_qemu_img(caller, |command, source| {
        whole::map(command, source, caller, |range| {
            listed += range.length;
            match range.offset {
                Some(offset) if stored.len() < RANGES_MAX => stored.push((offset, range.length)),
                Some(_) => unread += range.length,
                None => found += range.length,
            }
        })
    })?;
    // Some programs compress zeros into it.
    if file.format == Format::Vmdk {
        return Ok(Amount {
            least: 0,
            most: listed,
        });
    }
    for (offset, length) in stored {
        found += count(file.container.bytes(), offset, length, caller)?;
    }
    Ok(Amount {
        least: found,
        most: found + unread,
    })
}

impl Data for Import {
    fn most(&self) -> u64 {
        match &self.image {
            Image::Stream(_) => 0,
            Image::File(_) => self.own,
        }
    }

    fn measure(&self, caller: &Caller) -> Result<Amount> {
        let amount = match &self.image {
            Image::Stream(_) => Ok(Amount::default()),
            Image::File(file) if file.format == Format::Raw => {
                count(file.container.bytes(), 0, self.own, caller).map(|found| Amount {
                    least: found,
                    most: found,
                })
            }
            Image::File(file) => mapped(file, caller),
        };
        caller.end_stage();
        amount
    }
}
