//! The ranges that a backup lacks because its volumes could not read them, and which older backups are kept for them.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use unibody_client::text::size;

/// Most ranges in a message.
const NAMED_MAX: usize = 3;

/// A range of a volume that is lost. Lists of them are sorted, and their ranges do not touch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// The volume.
    pub volume: String,
    /// Where it begins.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
}

impl Lost {
    pub(super) fn new(volume: &str, range: &Range<u64>) -> Self {
        Lost {
            volume: volume.into(),
            offset: range.start,
            bytes: range.end - range.start,
        }
    }

    fn end(&self) -> u64 {
        self.offset + self.bytes
    }
}

pub(super) fn total(all: &[Lost]) -> u64 {
    all.iter().map(|one| one.bytes).sum()
}

/// The amount, and the first ranges.
pub(super) fn describe(all: &[Lost]) -> String {
    let name = |one: &Lost| format!("{} at byte {} of {}", size(one.bytes), one.offset, one.volume);
    let named = Vec::from_iter(all.iter().take(NAMED_MAX).map(name)).join(", ");
    match all.len() {
        ..=NAMED_MAX => named,
        count => format!("{} in {count} ranges, the first being {named}", size(total(all))),
    }
}

/// Sorts ranges, and joins those that touch.
pub(super) fn joined(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        last.end = if touches { last.end.max(next.end) } else { last.end };
        touches
    });
    ranges
}

/// What both lists have.
fn common(mut a: &[Lost], mut b: &[Lost]) -> Vec<Lost> {
    let mut both = Vec::new();
    while let ([x, after_x @ ..], [y, after_y @ ..]) = (a, b) {
        let range = x.offset.max(y.offset)..x.end().min(y.end());
        if x.volume == y.volume && !range.is_empty() {
            both.push(Lost::new(&x.volume, &range));
        }
        match (&x.volume, x.end()) < (&y.volume, y.end()) {
            true => a = after_x,
            false => b = after_y,
        }
    }
    both
}

/// For each range that a kept backup lacks, also keeps the last earlier backup that has it. So it does the last complete backup, since
/// only that can mend a VM or a standby. Both lists begin with the oldest backup.
pub(super) fn keep_last_copies(lacks: &[Vec<Lost>], kept: &mut [bool]) {
    let mut wanted = Vec::new();
    for (lacks, is_kept) in lacks.iter().zip(&mut *kept).rev() {
        if *is_kept {
            wanted.clone_from(lacks);
        } else {
            let left = common(&wanted, lacks);
            *is_kept = total(&left) < total(&wanted);
            wanted = left;
        }
    }
    if let Some(complete) = lacks.iter().rposition(Vec::is_empty) {
        kept[complete] = true;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// One byte for each bit, in two volumes.
    fn ranges(bits: u8) -> Vec<Lost> {
        let of = |(volume, bits): (&'static str, u8)| {
            let set = (0..4).filter(|bit| bits >> bit & 1 != 0).map(|bit| bit..bit + 1);
            (joined(set.rev().collect()).into_iter()).map(move |range| Lost::new(volume, &range))
        };
        [("a", bits), ("b", bits >> 4)].into_iter().flat_map(of).collect()
    }

    proptest! {
        #[test]
        fn exactly_the_last_backup_with_each_lacking_byte_is_kept_too(backups in prop::collection::vec((prop_oneof![1 => Just(0), 4 => any::<u8>()], any::<bool>()), 0..10)) {
            let (lacks, mut kept): (Vec<_>, Vec<_>) = backups.iter().map(|&(bits, is_kept)| (ranges(bits), is_kept)).unzip();
            let mut right = kept.clone();
            for (at, (bits, _)) in backups.iter().enumerate().filter(|(_, (_, is_kept))| *is_kept) {
                for bit in (0..8).map(|bit| 1 << bit).filter(|bit| bits & bit != 0) {
                    if let Some(last) = backups[..at].iter().rposition(|(bits, _)| bits & bit == 0) {
                        right[last] = true;
                    }
                }
            }
            if let Some(complete) = backups.iter().rposition(|(bits, _)| *bits == 0) {
                right[complete] = true;
            }
            keep_last_copies(&lacks, &mut kept);
            prop_assert_eq!(kept, right);
        }
    }
}
