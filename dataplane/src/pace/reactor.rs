//! Feeds a reactor's [`Pacer`], and passes its allowance on to the volumes. Regions that are due by a deadline need none.

use super::shares::Shares;
use super::{Counts, DueTurns, Pacer, Pressure, Tick};
use crate::ids::{VOLUMES_MAX, VolumeIndex};
use crate::mirror::{Allowance, Effect, Mirror};

/// The volumes of a reactor.
pub trait Volumes {
    /// Those that are awake. A volume that copies, or has something to copy, is.
    fn awake(&self) -> &[VolumeIndex];
    /// The mirror of a volume, for calls without effects.
    fn mirror(&mut self, index: VolumeIndex) -> Option<&mut Mirror>;
    /// Calls into a mirror, and carries out its effects.
    fn call(&mut self, index: VolumeIndex, call: impl FnOnce(&mut Mirror, &mut Vec<Effect>));
}

/// What a reactor knows at a tick, apart from its volumes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// Its time, milliseconds.
    pub now: u64,
    /// The second of the wall clock's minute.
    pub second: u64,
    /// The requests of its guests since the last tick, and whether one of its disks is short of space.
    pub counts: Counts,
    /// The number of its own disks.
    pub own_disks: u16,
    /// The number of disks that its volumes use.
    pub disks: u16,
}

/// The background work of a reactor. The default is only a placeholder.
#[derive(Debug, Default)]
pub struct Pacing {
    pacer: Pacer,
    shares: Shares,
    /// The volumes that had due regions, and whether any of them still has.
    due: Vec<VolumeIndex>,
    is_due_left: bool,
    turns: DueTurns,
}

fn each(volumes: &mut impl Volumes, mut visit: impl FnMut(VolumeIndex, &mut Mirror)) {
    for position in 0..volumes.awake().len() {
        let index = volumes.awake()[position];
        if let Some(mirror) = volumes.mirror(index) {
            visit(index, mirror);
        }
    }
}

/// Replaces the allowance of a volume. Returns whether it has a use for it.
fn allow(volumes: &mut impl Volumes, index: VolumeIndex, part: Allowance) -> bool {
    volumes.call(index, |mirror, out| mirror.allow(part, out));
    volumes.mirror(index).is_some_and(|mirror| mirror.is_copying())
}

impl Pacing {
    /// Takes all memory that it is going to need.
    pub fn new() -> Self {
        Pacing {
            shares: Shares::new(),
            due: Vec::with_capacity(VOLUMES_MAX),
            ..Pacing::default()
        }
    }

    /// Whether a volume waits for the next tick.
    pub fn is_awaited(&self) -> bool {
        self.shares.has_backlog() || self.is_due_left
    }

    /// Whether anything was being copied in the cluster at the last tick.
    pub fn is_copied(&self) -> bool {
        self.pacer.is_copied()
    }

    /// Whether guests hold the rate down.
    pub fn is_yielding(&self) -> bool {
        self.pacer.is_yielding()
    }

    /// Gives out the allowance, and the resyncs for due regions, until the next tick.
    pub fn tick(&mut self, pressure: &Pressure, facts: Facts, volumes: &mut impl Volumes) {
        let shares = &mut self.shares;
        shares.begin();
        each(volumes, |index, mirror| shares.note(index, mirror));
        let tick = Tick {
            now: facts.now,
            second: facts.second,
            counts: Counts {
                tight: facts.counts.tight.max(shares.is_crowded().into()),
                ..facts.counts
            },
            spent: shares.spent(),
            has_backlog: shares.has_backlog(),
            only_sweeps: shares.only_sweeps(),
            to_rebuild: shares.to_rebuild,
            ended: shares.ended,
            silence: shares.silence,
            disks: facts.disks,
        };
        let all = self.pacer.tick(pressure, tick);
        if tick.has_backlog {
            each(volumes, |_, mirror| mirror.copy_gently(self.pacer.is_gentle()));
        }
        shares.give(all, facts.now, |index, part| allow(volumes, index, part));
        self.catch_up(all, facts.own_disks, volumes);
    }

    fn catch_up(&mut self, allowance: Allowance, disks: u16, volumes: &mut impl Volumes) {
        let (due, mut working) = (&mut self.due, 0u16);
        due.clear();
        each(volumes, |index, mirror| {
            working = working.saturating_add(mirror.background_resyncs());
            due.extend(mirror.has_due_regions().then_some(index));
        });
        for (index, resyncs) in self.turns.grant(due, working, disks, allowance) {
            volumes.call(index, |mirror, out| mirror.catch_up(resyncs, out));
        }
        let is_due = |&index: &VolumeIndex| {
            volumes
                .mirror(index)
                .is_some_and(|mirror| mirror.has_due_regions())
        };
        self.is_due_left = due.iter().any(is_due);
    }
}
