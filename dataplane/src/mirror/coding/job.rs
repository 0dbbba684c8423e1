//! The state of a job: the visit of a region, or the mend of a row.
//!
//! A job gets the digests of its row from the locations of the group. Then it works on a few stripes at a time, so that it needs
//! little memory and the reactor never computes for long. It sends a round of requests, and goes on when all are answered.

use super::group::Cause;
use super::sheet::Sheet;
use crate::code::{ColumnMask, Group};
use crate::ids::{BlockMask, EXTENTS_PER_REGION, Version};
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::resync::Errand;
use crate::replica::ChunkRef;
use crate::stripe::{self, Plan, Record};

/// Most stripes of a round.
pub(super) const ROUND_MAX: usize = 4;

/// A location that takes part in a job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) column: usize,
    pub(super) disk: u16,
    pub(super) chunk: ChunkRef,
    pub(super) is_whole: bool,
    /// The epoch of the last digest that it was asked for.
    pub(super) epoch: Version,
    pub(super) in_doubt: bool,
    /// It may lack records in the row.
    pub(super) is_suspect: bool,
    pub(super) is_given_up: bool,
    pub(super) is_changed: bool,
    /// A mend has left it with another version of a stripe than the newest.
    pub(super) is_behind: bool,
    /// Its disk had no room for a repair.
    pub(super) is_full: bool,
}

impl Member {
    /// Whether it has a record wherever it should.
    pub(super) fn is_sure(&self) -> bool {
        self.is_whole && !self.is_suspect
    }
}

/// A record of a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) member: usize,
    pub(super) record: Record,
    /// The blocks that are lost, or were found bad.
    pub(super) bad: BlockMask,
}

/// What the requests in flight are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// There is no job.
    Idle,
    Digesting,
    /// The changes of the stripe before the present one.
    Writing,
    Reading,
    /// What has to be durable before the row is settled, or the records are shed.
    Securing,
    Ending,
    /// It has ended, and waits for requests that are stuck.
    Left,
}

/// The part of a job that works on the mirror. It has the lock of its region.
#[derive(Debug)]
pub(super) struct Visit {
    pub(super) place: (ChunkNo, u8),
    pub(super) errand: Errand,
    /// The replicas, as a mask.
    pub(super) replicas: u8,
    /// The records of each extent, newest first.
    pub(super) records: [Vec<Record>; EXTENTS_PER_REGION],
    /// The last version before the visit. No later one is stable while the replicas may differ.
    pub(super) since: Version,
    /// By the stripe in the row.
    pub(super) plans: [Plan; EXTENTS_PER_REGION],
    /// It takes several stripes in a round, and shares its flushes with other visits. That takes slots sooner and frees them later.
    pub(super) is_batched: bool,
    /// It may also send a [`Merge`](crate::replica::Request::Merge).
    pub(super) may_merge: bool,
    /// It has moved a record out of epoch zero in that way.
    pub(super) has_raised: bool,
    /// The records to shed at the end, by their extent in the chunk.
    pub(super) sheds: Vec<(u16, Record)>,
    /// The replicas were flushed.
    pub(super) is_held: bool,
    /// The changes of replicas that have not succeeded so far.
    pub(super) unconfirmed: u32,
    /// What follows: a visit at once, one when the stripes are ripe, and one when the region is cold again.
    pub(super) goes_on: bool,
    pub(super) ripens: bool,
    pub(super) is_postponed: bool,
    pub(super) lacks_room: bool,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) stage: Stage,
    pub(super) group: Group,
    pub(super) row: u8,
    /// Without a visit it is a mend, for this cause.
    pub(super) visit: Option<Box<Visit>>,
    pub(super) cause: Cause,
    /// It builds one stripe at a time.
    pub(super) is_gentle: bool,
    pub(super) members: Vec<Member>,
    /// The records of each stripe of the row.
    pub(super) parts: [Vec<Part>; EXTENTS_PER_REGION],
    /// The rows in which a member has records above epoch zero.
    pub(super) layered: u64,
    /// The stripes that are left, the present one first.
    pub(super) stripes: std::ops::Range<usize>,
    /// The version of the present stripe, and the columns that were asked for it.
    pub(super) version: Version,
    pub(super) asked: ColumnMask,
    pub(super) sheet: Sheet,
    /// The same for the other stripes of the round.
    pub(super) aside: [(Version, ColumnMask, Sheet); ROUND_MAX],
    pub(super) out: u32,
    /// When the last round began.
    pub(super) at: u64,
    pub(super) failed: bool,
    /// It has failed because of a member that the next job will not have.
    pub(super) has_lost_member: bool,
    /// A read has met a bad block that the digests did not name.
    pub(super) surprised: bool,
    /// A mend has left a stripe for later.
    pub(super) is_partial: bool,
    /// The stripes that a mend has checked, and those of them whose parity is wrong.
    pub(super) checked: (u64, u64),
}

impl Job {
    pub(super) fn works(&self) -> bool {
        !matches!(self.stage, Stage::Idle | Stage::Left)
    }

    pub(super) fn is_paced(&self) -> bool {
        self.visit.is_some() || self.cause.backlog().is_some()
    }

    pub(super) fn visit(&mut self) -> &mut Visit {
        self.visit.as_mut().expect("the job should be a visit")
    }

    /// The records of the present stripe.
    pub(super) fn parts(&self) -> &[Part] {
        &self.parts[self.stripes.start]
    }

    /// The extent of the present stripe in its columns.
    pub(super) fn extent(&self) -> u16 {
        (usize::from(self.row) * EXTENTS_PER_REGION + self.stripes.start) as u16
    }

    /// A member's record of the present stripe's version.
    pub(super) fn part_of(&self, member: usize) -> Option<&Part> {
        self.parts()
            .iter()
            .find(|part| part.member == member && part.record.image.version == self.version)
    }

    /// The best record to read a column from.
    pub(super) fn source(&self, column: usize) -> Option<Part> {
        let members = (0..self.members.len()).filter(|&member| self.members[member].column == column);
        members
            .filter_map(|member| self.part_of(member).copied())
            .min_by_key(|part| part.bad.count_ones())
    }

    /// The columns that certainly have no record of the present stripe.
    pub(super) fn blank(&self) -> ColumnMask {
        let sure = self
            .members
            .iter()
            .enumerate()
            .filter(|(_, member)| member.is_sure());
        let blank = sure.filter(|(n, _)| self.parts().iter().all(|part| part.member != *n));
        blank.fold(0, |all, (_, member)| all | 1 << member.column)
    }

    /// The newest record of the present stripe on a whole column, or an empty one if there is no stripe. `None` if nobody knows.
    pub(super) fn find(&self) -> Option<Record> {
        let whole = self
            .parts()
            .iter()
            .filter(|part| self.members[part.member].is_whole);
        let newest = whole
            .map(|part| part.record)
            .max_by_key(|record| record.image.version)
            .unwrap_or_default();
        let version = stripe::find(self.group.scheme, self.blank(), newest.image.version)?;
        Some(if version == Version::ZERO {
            Record::default()
        } else {
            newest
        })
    }

    /// Forgets the records of stripes that k columns do not have. An outdated column has kept them, or the mirror hides them.
    /// Fails the job if one column stands against others, and one of the `whole` ones that could decide is away.
    pub(super) fn forget_removed(&mut self, whole: ColumnMask) {
        let is_any_away =
            self.members.iter().filter(|member| member.is_whole).count() < whole.count_ones() as usize;
        let all = self.stripes.clone();
        for stripe in all.clone() {
            self.stripes.start = stripe;
            if self.blank().count_ones() >= self.group.scheme.data() {
                self.parts[stripe].clear();
            } else if let [only] = *self.parts() {
                let opposed = self.blank() & stripe::stored(self.group.scheme, only.record.image.version);
                self.failed |= is_any_away && opposed != 0;
            }
        }
        self.stripes = all;
    }

    /// Whether a crash may have interrupted the writing of the present stripe.
    pub(super) fn may_be_torn(&self) -> bool {
        let stored = stripe::stored(self.group.scheme, self.version);
        let mut whole = self
            .members
            .iter()
            .enumerate()
            .filter(|(_, member)| member.is_sure());
        whole.any(|(n, member)| {
            member.in_doubt || stored >> member.column & 1 != 0 && self.part_of(n).is_none()
        })
    }

    /// Makes another stripe of the round the present one.
    pub(super) fn turn_to(&mut self, stripe: usize) {
        for n in [std::mem::replace(&mut self.stripes.start, stripe), stripe] {
            let (version, asked, sheet) = &mut self.aside[n % ROUND_MAX];
            std::mem::swap(&mut self.version, version);
            std::mem::swap(&mut self.asked, asked);
            std::mem::swap(&mut self.sheet, sheet);
        }
    }

    /// The stripes that are worked on together with the present one. For a visit they are those of half a region.
    pub(super) fn round(&self) -> std::ops::Range<usize> {
        let count = match &self.visit {
            Some(visit) if visit.is_batched => 2 * ROUND_MAX / self.group.scheme.data() as usize,
            None if self.cause.builds() && !self.is_gentle => ROUND_MAX,
            _ => 1,
        };
        let first = self.stripes.start / count * count;
        first..first + count
    }

    /// Empties the sheet for the stripe of a version.
    pub(super) fn begin_stripe(&mut self, version: Version) {
        (self.version, self.asked, self.sheet.good, self.stage) =
            (version, 0, Default::default(), Stage::Reading);
    }

    pub(super) fn end_stripe(&mut self) {
        self.stripes.next();
        self.stage = Stage::Writing;
    }
}
