//! Shares a reactor's allowance among the volumes that have something to copy.
//!
//! The most urgent volumes get it, and among equals the same ones until they are done. So few volumes hold memory for
//! copies at a time. Only sweeps take turns.
//!
//! A volume that can do nothing with its part is *stalled*, as when a chunk is unavailable. Its part goes to the next volume
//! at once, whatever their classes are. It keeps its rank, and is asked again at each tick.

use super::{RESYNCS_MAX, UNPACED};
use crate::ids::{VOLUMES_MAX, VolumeIndex};
use crate::mirror::{Allowance, Backlog, Mirror};

/// Volumes that sweep take turns of this length, since a sweep may take days.
const SWEEP_TURN_MS: u64 = 10_000;

/// Against the moves of other reactors, the rebuild of a last copy counts so many times.
const ONE_COPY_WEIGHT: u64 = 16;

/// A volume with a backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Waiting {
    backlog: Backlog,
    index: VolumeIndex,
    /// Its writes wait for room or for the coding.
    is_crowded: bool,
    waits_for_coding: bool,
}

impl Waiting {
    fn class(&self) -> Backlog {
        match self.backlog {
            Backlog::UrgentSweep => Backlog::Sweep,
            other => other,
        }
    }
}

/// At each tick: [`Shares::begin`], [`Shares::note`] for each volume, then [`Shares::give`]. The default is only a placeholder.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    waiting: Vec<Waiting>,
    /// The volumes that have a part, and those that had one before.
    allowed: Vec<VolumeIndex>,
    former: Vec<VolumeIndex>,
    /// By the index of the volume.
    is_stalled: Vec<bool>,
    /// Bytes that were copied by volumes with a part or with a last copy, and by the others.
    spent: u64,
    spent_beside: u64,
    /// See [`Tick`](super::Tick).
    pub(super) to_rebuild: u64,
    pub(super) ended: u32,
    pub(super) silence: u64,
}

impl Shares {
    pub(crate) fn new() -> Self {
        Shares {
            waiting: Vec::with_capacity(VOLUMES_MAX),
            allowed: Vec::with_capacity(RESYNCS_MAX.into()),
            former: Vec::with_capacity(RESYNCS_MAX.into()),
            is_stalled: vec![false; VOLUMES_MAX],
            ..Shares::default()
        }
    }

    pub(crate) fn begin(&mut self) {
        self.waiting.clear();
        (
            self.spent,
            self.spent_beside,
            self.to_rebuild,
            self.ended,
            self.silence,
        ) = Default::default();
    }

    /// Takes what a volume has copied since the last tick, and notes its backlog.
    pub(crate) fn note(&mut self, index: VolumeIndex, mirror: &mut Mirror) {
        let backlog = mirror.backlog();
        self.ended += mirror.take_ended();
        self.silence = self.silence.max(mirror.silence());
        self.to_rebuild += match backlog {
            Some(Backlog::OneCopy) => ONE_COPY_WEIGHT * mirror.rebuild_work().max(1),
            Some(Backlog::Rebuild) => mirror.rebuild_work().max(1),
            _ => 0,
        };
        match backlog == Some(Backlog::OneCopy) || self.allowed.contains(&index) {
            true => self.spent += mirror.take_spent(),
            false => self.spent_beside += mirror.take_spent(),
        }
        self.waiting.extend(backlog.map(|backlog| Waiting {
            backlog,
            index,
            is_crowded: mirror.waits_for_room() || mirror.waits_for_coding(),
            waits_for_coding: mirror.waits_for_coding(),
        }));
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn only_sweeps(&self) -> bool {
        self.waiting.iter().all(|one| one.backlog == Backlog::Sweep)
    }

    pub(crate) fn is_crowded(&self) -> bool {
        self.waiting.iter().any(|one| one.is_crowded)
    }

    /// The bytes that count against the rate. The due work of other volumes must not use up the rate of more urgent work.
    pub(crate) fn spent(&self) -> u64 {
        match self.only_sweeps() && !self.is_crowded() {
            true => self.spent + self.spent_beside,
            false => self.spent,
        }
    }

    /// Gives out `all` until the next tick. `allow` replaces the allowance of a volume, and returns [`Mirror::is_copying`].
    pub(crate) fn give(
        &mut self,
        all: Allowance,
        now: u64,
        mut allow: impl FnMut(VolumeIndex, Allowance) -> bool,
    ) {
        std::mem::swap(&mut self.allowed, &mut self.former);
        self.waiting.sort_unstable();
        let mut left = all;
        for equals in self.waiting.chunk_by_mut(|a, b| a.class() == b.class()) {
            let are_sweeps = equals[0].class() == Backlog::Sweep;
            if are_sweeps {
                take_turns(equals, now);
            }
            let mut others = equals
                .iter()
                .filter(|one| !self.is_stalled[usize::from(one.index.0)])
                .count() as u16;
            for one in equals {
                if left.resyncs == 0 {
                    break;
                }
                let is_stalled = &mut self.is_stalled[usize::from(one.index.0)];
                others -= u16::from(!*is_stalled);
                let parts = left.resyncs.min(1 + others);
                let (resyncs, bytes) = (left.resyncs / parts, left.bytes / u64::from(parts));
                let part = match are_sweeps && one.waits_for_coding {
                    // Writes that wait for the coding are slow because of the pace, so a lower pace would not help them.
                    true => UNPACED,
                    // A stall ends with one region on credit: the debts of less urgent work may never be paid.
                    false => Allowance {
                        resyncs,
                        bytes: bytes.max(u64::from(*is_stalled)),
                    },
                };
                *is_stalled = !allow(one.index, part) && part.bytes > 0;
                if *is_stalled {
                    allow(one.index, Allowance::default());
                } else {
                    (left.resyncs, left.bytes) = (left.resyncs - resyncs, left.bytes - bytes);
                    self.allowed.push(one.index);
                }
            }
            // A more urgent class shares with no other.
            if !self.allowed.is_empty() {
                break;
            }
        }
        while let Some(index) = self.former.pop() {
            if !self.allowed.contains(&index) {
                allow(index, Allowance::default());
            }
        }
    }
}

/// Orders sweeps by their turns, behind one whose writes wait.
fn take_turns(sweeps: &mut [Waiting], now: u64) {
    let turn = (now / SWEEP_TURN_MS) as usize % sweeps.len();
    sweeps.rotate_left(turn);
    if let Some(needy) = sweeps.iter().position(|one| one.is_crowded) {
        sweeps[..=needy].rotate_right(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mirror::Backlog::{Hashing, OneCopy, Rebuild, Sweep, UrgentSweep, Verifying};

    /// The resyncs that each volume has after two ticks. Those in `stuck` begin nothing.
    fn resyncs_of(
        backlogs: &[Backlog],
        resyncs: u16,
        turn: u64,
        crowded: Option<u16>,
        stuck: &[u16],
    ) -> Vec<u16> {
        let (mut shares, mut given) = (Shares::new(), vec![0; backlogs.len()]);
        shares
            .waiting
            .extend(backlogs.iter().zip(0u16..).map(|(&backlog, n)| Waiting {
                backlog,
                index: VolumeIndex(n),
                is_crowded: crowded == Some(n),
                waits_for_coding: false,
            }));
        for _ in 0..2 {
            shares.give(
                Allowance { resyncs, ..UNPACED },
                turn * SWEEP_TURN_MS,
                |index, part| {
                    given[usize::from(index.0)] = part.resyncs;
                    !stuck.contains(&index.0)
                },
            );
        }
        given
    }

    #[test]
    fn sweeps_take_turns_behind_rebuilds_and_one_whose_writes_wait_comes_first() {
        let sweeps = [Sweep, Hashing, UrgentSweep, Sweep];
        assert_eq!(
            [0, 1, 2, 3].map(|turn| resyncs_of(&sweeps, 1, turn, None, &[])),
            [[0, 0, 1, 0], [1, 0, 0, 0], [0, 0, 0, 1], [0, 0, 1, 0]]
        );
        assert_eq!(resyncs_of(&sweeps, 1, 0, Some(3), &[]), [0, 0, 0, 1]);
        assert_eq!(resyncs_of(&sweeps, 9, 0, Some(3), &[]), [3, 0, 3, 3]);
        assert_eq!(
            resyncs_of(&[Sweep, Rebuild, Rebuild], 8, 1, Some(0), &[]),
            [0, 4, 4]
        );
        assert!(resyncs_of(&[], 9, 1, None, &[]).is_empty());
    }

    #[test]
    fn stalled_work_of_any_class_leaves_all_resyncs_to_any_other() {
        let all = [OneCopy, Rebuild, UrgentSweep, Sweep, Hashing, Verifying];
        for (stuck, other) in all.into_iter().flat_map(|stuck| all.map(|other| (stuck, other))) {
            for resyncs in [1, RESYNCS_MAX] {
                let given = resyncs_of(&[stuck, stuck, other, stuck], resyncs, 0, Some(0), &[0, 1, 3]);
                assert_eq!(given, [0, 0, resyncs, 0], "{other:?} beside {stuck:?}");
            }
        }
        let turns = [1, 2].map(|turn| resyncs_of(&[Sweep; 3], 1, turn, Some(0), &[0]));
        assert_eq!(turns, [[0, 1, 0], [0, 0, 1]]);
    }
}
