//! The reads that decode blocks whose column is away or bad, or cross-check one that may be outdated. Each has memory of its
//! own, so no disk that hangs holds a guest's.

use std::collections::VecDeque;

use super::sheet::{SPARE, Sheet};
use crate::code::{COLUMNS_MAX, ColumnMask, Group, those};
use crate::ids::{BlockMask, Version};
use crate::mirror::parts::index::PieceId;
use crate::planted::{self, Bug};
use crate::stripe;

/// Most decoders of a volume. Each has 448 KiB, of which it touches what it reads.
/// Half of them work at a time, so that a disk that hangs cannot hold all.
const DECODERS_MAX: usize = 256;

/// What the answers so far say about the blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// They are in the spare place.
    Decoded,
    Absent,
    /// The answers do not suffice.
    Open,
}

/// What the other columns say about the answer of one that may be outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    /// All parity columns agree with it.
    Confirmed,
    /// k columns agree, or all that are left. Two of any k have a record of each stripe.
    Unopposed,
    /// One disagrees, or the column could not give the blocks.
    Disputed,
    /// The answers do not suffice.
    Open,
}

/// Which columns a decoder asks first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    /// k others than that of the blocks.
    #[default]
    Decode,
    /// All, because some may be outdated.
    DecodeFromAll,
    /// That of the blocks, and others only for their versions.
    CrossCheck,
}

#[derive(Debug, Default)]
pub(super) struct Decoder {
    pub(super) mode: Mode,
    /// A disk may have been opened again since it answered.
    pub(super) is_overtaken: bool,
    /// The piece, and the group that it reads. `None` once the piece has its answer.
    pub(super) reader: Option<(PieceId, Group)>,
    pub(super) sheet: Sheet,
    /// The columns that were asked, those whose requests are outstanding, and those that have answered.
    pub(super) asked: ColumnMask,
    pub(super) out: ColumnMask,
    pub(super) answered: ColumnMask,
    /// Of these, the ones that certainly have no record, and the versions of the others.
    pub(super) blank: ColumnMask,
    pub(super) versions: [Version; COLUMNS_MAX],
    pub(super) at: u64,
}

impl Decoder {
    fn is_free(&self) -> bool {
        self.reader.is_none() && self.out == 0
    }

    fn newest(&self) -> Version {
        self.versions.into_iter().max().unwrap_or_default()
    }

    /// Whether the stripe was being rewritten.
    pub(super) fn is_mixed(&self) -> bool {
        self.versions
            .iter()
            .any(|&version| version != Version::ZERO && version != self.newest())
    }

    /// Compares the answer of a column with the versions of the others.
    pub(super) fn check(&self, group: Group, whole: ColumnMask, column: usize, blocks: BlockMask) -> Check {
        let recorded = those(self.answered, |other| self.versions[other] != Version::ZERO);
        let has_blocks = recorded >> column & 1 != 0 && blocks & !self.sheet.good[column] == 0;
        let own = self.versions[column];
        // A torn stripe does not concern an extent that is in neither of its versions.
        let opposed = self.blank & stripe::stored(group.scheme, own)
            | those(recorded, |other| match own {
                Version::ZERO => stripe::filled(self.versions[other]) >> column & 1 != 0,
                _ => self.versions[other] != own,
            });
        if self.out >> column & 1 != 0 {
            Check::Open
        } else if opposed != 0 || !has_blocks && self.blank >> column & 1 == 0 {
            Check::Disputed
        } else if group.scheme.parity_mask() & !(recorded | self.blank) == 0 {
            Check::Confirmed
        } else if (recorded | self.blank).count_ones() >= group.scheme.data() || whole & !self.answered == 0 {
            Check::Unopposed
        } else {
            Check::Open
        }
    }

    /// Decodes blocks of a column, once k columns have answered, or all `whole` ones.
    pub(super) fn judge(
        &mut self,
        group: Group,
        whole: ColumnMask,
        column: usize,
        blocks: BlockMask,
    ) -> Verdict {
        let scheme = group.scheme;
        let has_enough = self.answered.count_ones() >= scheme.data() || whole & !self.answered == 0;
        let Some(version) = stripe::find(scheme, self.blank, self.newest()).filter(|_| has_enough) else {
            return Verdict::Open;
        };
        let ignored = if planted::on(Bug::FilledIgnored) && version != Version::ZERO {
            1 << column
        } else {
            0
        };
        let filled = stripe::filled(version) | ignored;
        if filled >> column & 1 == 0 {
            return Verdict::Absent;
        }
        let from = those(self.answered, |other| {
            self.versions[other] == version || planted::on(Bug::DecodeMixedVersions)
        });
        // One column against another: either the stripe was removed, or the other one has missed it.
        if from == 1 << column && self.blank & stripe::stored(scheme, version) != 0 {
            return Verdict::Open;
        }
        self.sheet.good[SPARE] = 0;
        if self
            .sheet
            .restore((scheme, filled), from, (column, SPARE), blocks)
        {
            Verdict::Decoded
        } else {
            Verdict::Open
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Decoders {
    pub(super) all: Vec<Decoder>,
    /// The pieces that have found none free since the last tick.
    pub(super) waiting: VecDeque<PieceId>,
}

impl Decoders {
    pub(super) fn take(&mut self, piece: PieceId, group: Group, mode: Mode, now: u64) -> Option<usize> {
        if self.all.iter().filter(|decoder| decoder.reader.is_some()).count() == DECODERS_MAX / 2 {
            return None;
        }
        let n = self
            .all
            .iter()
            .position(Decoder::is_free)
            .unwrap_or(self.all.len());
        if n == self.all.len() && n < DECODERS_MAX {
            self.all.push(Decoder::default());
        }
        let decoder = self.all.get_mut(n)?;
        decoder.sheet.take_memory(SPARE + 1).then(|| {
            *decoder = Decoder {
                reader: Some((piece, group)),
                sheet: std::mem::take(&mut decoder.sheet),
                mode,
                at: now,
                ..Decoder::default()
            };
            n
        })
    }

    pub(super) fn has_memory(&self) -> bool {
        !self.all.is_empty()
    }

    /// Frees the memory that was not used since then.
    pub(super) fn shrink(&mut self, since: u64) {
        while self
            .all
            .pop_if(|decoder| decoder.is_free() && decoder.at < since)
            .is_some()
        {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::code::Scheme;

    #[test]
    fn a_parity_that_may_have_lost_its_record_confirms_nothing() {
        let check = |blank| {
            let decoder = Decoder {
                answered: 0b101,
                blank,
                ..Decoder::default()
            };
            decoder.check(Scheme::TwoOne.group(0), 0b111, 0, 1)
        };
        assert_eq!([0b101, 0b001].map(check), [Check::Confirmed, Check::Open]);
    }

    /// Only a clone meets this, when its base rewrites the stripe between two answers.
    #[test]
    fn columns_of_different_versions_decode_nothing() {
        let judge = |parity| {
            let mut decoder = Decoder {
                answered: 0b110,
                ..Decoder::default()
            };
            assert!(decoder.sheet.take_memory(SPARE + 1));
            decoder.versions[1..3].copy_from_slice(&[Version(0x13), Version(parity)]);
            decoder.sheet.good[1..3].fill(1);
            decoder.judge(Scheme::TwoOne.group(0), 0b111, 0, 1)
        };
        assert_eq!([0x13, 0x23].map(judge), [Verdict::Decoded, Verdict::Open]);
        #[cfg(feature = "planted")]
        {
            planted::set(Some(Bug::DecodeMixedVersions));
            assert_eq!(judge(0x23), Verdict::Decoded);
        }
    }
}
