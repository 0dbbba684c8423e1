//! Finds out whether an image is cut off. `qemu-img` would read its missing end as zeros.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde::Deserialize;
use unibody_client::text::size;

use super::NO_QEMU_IMG;
use super::content::Place;
use crate::caller::Caller;

/// The bytes at the beginning of a disk that [`check`] looks at.
pub(super) const HEAD: usize = 64 << 10;

/// A range of a disk in an image.
#[derive(Deserialize)]
pub(super) struct Range {
    pub(super) length: u64,
    data: bool,
    /// Its place in a file. Compressed data has none.
    pub(super) offset: Option<u64>,
}

/// Passes each range with data to `take`. Returns whether the tables of the image can be read.
pub(super) fn map(
    mut command: Command,
    source: &str,
    caller: &Caller,
    mut take: impl FnMut(Range),
) -> Result<bool> {
    command
        .args(["map", "--output=json", source])
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn().context(NO_QEMU_IMG)?;
    // Each range has a line. All of them may not fit into memory.
    for line in BufReader::new(child.stdout.take().context("its output is piped")?).lines() {
        if let Ok(range @ Range { data: true, .. }) =
            serde_json::from_str(line?.trim_matches(['[', ']', ',']))
        {
            take(range);
        }
    }
    let status = child.wait()?;
    caller.check()?;
    Ok(status.success())
}

/// Whether the tables of an image can be read, and point to nothing beyond the end of its `place`.
pub(super) fn has_its_data(command: Command, source: &str, place: &Place, caller: &Caller) -> Result<bool> {
    let mut is_there = true;
    let is_readable = map(command, source, caller, |range| {
        // Compressed data cannot be unpacked if it is cut off.
        if let Some(offset) = range.offset {
            is_there &= offset.saturating_add(range.length) <= place.offset + place.size;
        }
    })?;
    Ok(is_there && is_readable)
}

/// The size that the partition table or file system at the beginning of a disk claims, and which of them does.
fn claim(head: &[u8]) -> Option<(u64, &'static str)> {
    let has = |at: usize, mark: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(mark));
    let fold = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
    let little = |at: usize, len: usize| Some(head.get(at..at + len)?.iter().rev().fold(0, fold));
    let big = |at: usize, len: usize| Some(head.get(at..at + len)?.iter().fold(0, fold));
    if let Some(sector) = [512, 4096].into_iter().find(|at| has(*at, b"EFI PART")) {
        // The second header is in the last sector.
        return Some((
            little(sector + 32, 8)?
                .checked_add(1)?
                .checked_mul(sector as u64)?,
            "partition table",
        ));
    }
    if has(0x8000, b"\x01CD001") {
        return Some((little(0x8050, 4)? * little(0x8080, 2)?, "ISO file system"));
    }
    if has(0, b"XFSB") {
        return Some((big(8, 8)?.checked_mul(big(4, 4)?)?, "XFS"));
    }
    let entries = [446, 462, 478, 494].into_iter();
    if has(510, &[0x55, 0xaa]) && entries.clone().all(|at| head[at] & 0x7f == 0) {
        let used = entries.filter(|at| ![0, 0xee].contains(&head[at + 4]));
        let end = used
            .filter_map(|at| Some(little(at + 8, 4)? + little(at + 12, 4)?))
            .max();
        return Some((end? * 512, "partition table"));
    }
    if has(1080, &[0x53, 0xef]) {
        return Some((
            little(1028, 4)? << (10 + little(1048, 4).filter(|shift| *shift <= 6)?),
            "ext file system",
        ));
    }
    None
}

/// Refuses a disk of `len` bytes with this beginning if it seems to be cut off.
pub(super) fn check(head: &[u8], len: u64, name: &str, caller: &Caller) -> Result<()> {
    sign_of_cut(head, len).map_or(Ok(()), |why| {
        caller.doubt(
            &format!("{name} seems to be cut off, because {why}"),
            "fetch it again",
        )
    })
}

/// What speaks for a disk of `len` bytes with this beginning being cut off. It may have been shrunk on purpose.
fn sign_of_cut(head: &[u8], len: u64) -> Option<String> {
    match claim(head) {
        Some((claimed, by)) if claimed > len => Some(format!(
            "it has {}, which is {} less than its {by} says",
            size(len),
            size(claimed - len)
        )),
        _ if !len.is_multiple_of(512) => Some(format!("its {len} bytes end within a sector")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_is_shorter_than_it_says_is_noticed() {
        let kinds: [&[(usize, &[u8])]; 6] = [
            &[(512, b"EFI PART"), (544, &[0xff, 0x07])],
            &[(4096, b"EFI PART"), (4128, &[0xff])],
            &[(0x8000, b"\x01CD001"), (0x8050, &[0, 2]), (0x8080, &[0, 8])],
            &[(0, b"XFSB\0\0\x10\0"), (14, &[1, 0])],
            &[
                (466, &[0x83]),
                (470, &[0, 4]),
                (474, &[0, 4]),
                (510, &[0x55, 0xaa]),
            ],
            &[(1028, &[0, 1]), (1048, &[2]), (1080, &[0x53, 0xef])],
        ];
        for fields in kinds {
            let mut head = vec![0; HEAD];
            fields
                .iter()
                .for_each(|(at, bytes)| head[*at..][..bytes.len()].copy_from_slice(bytes));
            assert_eq!(sign_of_cut(&head, 1 << 20), None, "{fields:?}");
            assert!(
                sign_of_cut(&head, (1 << 20) - 512)
                    .unwrap()
                    .contains("512 B less"),
                "{fields:?}"
            );
            // No number overflows, and no field lies outside of a short disk.
            let (at, _) = fields[1];
            head[at..at + 8].fill(0xff);
            (0..0x8100).for_each(|len| drop(sign_of_cut(&head[..len], 0)));
        }
        assert!(sign_of_cut(&[], 513).is_some() && sign_of_cut(&[], 512).is_none());
    }
}
