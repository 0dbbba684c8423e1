//! Reads only those parts of a file that a local copy lacks.

use std::ops::Range;
use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use rustic_core::DataId;

use super::cipher::hash;
use super::index::{Files, Index};

/// What a bit of a mask stands for.
const MIB: usize = unibody_client::snapshots::CHANGE_PART_BYTES as usize;

/// A range of a file, and the hash of its bytes.
type Part = (Range<usize>, DataId);

/// A file of a backup. Without one, all bytes are zero.
type File<'a> = Option<(&'a Files, &'a str)>;

fn zeros(len: usize) -> DataId {
    static USUAL: LazyLock<DataId> = LazyLock::new(|| hash(&vec![0; MIB]).into());
    if len == MIB {
        *USUAL
    } else {
        hash(&vec![0; len]).into()
    }
}

fn mask(range: &Range<usize>) -> u16 {
    (range.start / MIB..range.end.div_ceil(MIB))
        .map(|bit| 1 << bit)
        .sum()
}

/// What has to be written.
#[derive(Default)]
pub(in crate::backup) struct Patch {
    /// The file, but only the MiBs in `mask` count.
    pub(in crate::backup) bytes: Vec<u8>,
    pub(in crate::backup) mask: u16,
    /// The bytes that were read from the repository, uncompressed.
    pub(in crate::backup) fetched: usize,
}

impl Index {
    /// The parts of a file, with zeros up to `len`.
    fn padded(&self, file: File<'_>, len: usize) -> Result<Vec<Part>> {
        let (mut parts, mut at) = (Vec::new(), 0);
        if let Some((files, path)) = file {
            for (id, length) in files.parts(path)?.iter().zip(self.lengths(files, path)?) {
                parts.push((at..at + length, *id));
                at += length;
            }
            ensure!(at <= len, "{path} has a wrong size");
        }
        while at < len {
            let end = (at + 1).next_multiple_of(MIB).min(len);
            parts.push((at..end, zeros(end - at)));
            at = end;
        }
        Ok(parts)
    }

    /// How `len` local bytes become the file `new`. They equal `old`, except for the MiBs in `unknown`. `read` fills the MiBs of a mask,
    /// and returns those that it could not read.
    pub(in crate::backup) fn patch(
        &self,
        [old, new]: [File<'_>; 2],
        len: usize,
        unknown: u16,
        read: impl FnOnce(u16, &mut [u8]) -> Result<u16>,
    ) -> Result<Patch> {
        let (old, mut new) = (self.padded(old, len).unwrap_or_default(), self.padded(new, len)?);
        let may_differ = |part: &Part| mask(&part.0) & unknown != 0 || !old.contains(part);
        if !new.iter().any(may_differ) {
            return Ok(Patch::default());
        }
        // A repository that restic has created cuts files by their content. Whole MiBs are written, so the rest must be read.
        let is_odd = |(range, _): &Part| range.start % MIB != 0 || range.end != (range.start + MIB).min(len);
        let wanted = match new.iter().any(|part| may_differ(part) && is_odd(part)) {
            true => u16::MAX,
            false => unknown,
        };
        let mut patch = Patch {
            bytes: vec![0; len],
            ..Patch::default()
        };
        let unreadable = read(wanted, &mut patch.bytes)?;
        new.retain(|part @ (range, id)| {
            let differs = || mask(range) & wanted == 0 || hash(&patch.bytes[range.clone()]) != **id;
            mask(range) & unreadable != 0 || may_differ(part) && differs()
        });
        for (range, _) in &new {
            patch.mask |= mask(range);
            patch.bytes[range.clone()].fill(0);
        }
        let (ranges, ids): (Vec<_>, Vec<_>) = new
            .into_iter()
            .filter(|(range, id)| *id != zeros(range.len()))
            .unzip();
        for (range, part) in ranges.into_iter().zip(self.read_parts(&ids)?) {
            let part =
                part.context("the backup is damaged or can not be read: see `unibody backup verify`")?;
            ensure!(
                part.len() == range.len(),
                "the index of the repository has a wrong size"
            );
            patch.fetched += part.len();
            patch.bytes[range].copy_from_slice(&part);
        }
        Ok(patch)
    }
}
