//! What the owner knows about the columns of each group, and which of their rows need a mend.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use crate::code::{COLUMNS_MAX, Group};
use crate::mirror::Backlog;
use crate::mirror::parts::resync::Unreadable;
use crate::mirror::parts::schedule::Compares;
use crate::mirror::parts::set::ChunkSet;

/// How far this owner has got with a location since its disk was sealed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Progress {
    #[default]
    Unknown,
    /// It is being created or mapped.
    Asked,
    Mapped,
    /// It is built, and is being made durable.
    Closing,
    Closed,
    /// Its disk does not have it, or has no room for it.
    Failed,
}

/// Why a row is mended, the most urgent first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Cause {
    /// It is in doubt, has a bad block, or is scrubbed. All its blocks are verified, at once.
    #[default]
    Repair,
    /// It waits for its comparison, and is being read.
    Read,
    /// A column is built, in a group that would not survive another loss.
    Rescue,
    Build,
    /// It waits for its comparison, and one of its disks was found to lack stripes.
    Outdated,
    /// It may have stripes that no view shows.
    Sweep,
    /// The hash pass encodes its stripes again.
    Prove,
    /// A disk has returned, and may be an older copy.
    Compare,
}

impl Cause {
    pub(super) const ALL: [Cause; 8] = [
        Cause::Repair,
        Cause::Read,
        Cause::Rescue,
        Cause::Build,
        Cause::Outdated,
        Cause::Sweep,
        Cause::Prove,
        Cause::Compare,
    ];

    pub(super) fn builds(self) -> bool {
        matches!(self, Cause::Rescue | Cause::Build)
    }

    /// The kind of allowance that it needs, if any.
    pub(super) fn backlog(self) -> Option<Backlog> {
        match self {
            Cause::Repair | Cause::Read | Cause::Compare => None,
            Cause::Rescue => Some(Backlog::OneCopy),
            Cause::Build | Cause::Outdated => Some(Backlog::Rebuild),
            Cause::Sweep => Some(Backlog::Sweep),
            Cause::Prove => Some(Backlog::Hashing),
        }
    }
}

/// The work that damage holds up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trouble {
    Mending,
    Leaving,
    Coding,
}

/// A group. The masks are of its rows.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    /// For each column, of its whole location and of the other one.
    pub(super) progress: [[Progress; 2]; COLUMNS_MAX],
    /// Grows when a location or its disk changes.
    pub(super) turn: u32,
    /// The rows in which a column has records. They are all rows with stripes once k whole columns were mapped.
    pub(super) striped: u64,
    pub(super) is_known: bool,
    /// The rows in which this owner has written a stripe above epoch zero.
    pub(super) layered: u64,
    pub(super) repair: u64,
    pub(super) build: u64,
    pub(super) sweep: u64,
    pub(super) prove: u64,
    pub(super) compare: u64,
    /// The comparisons that are brought forward, see [`Cause::Read`] and [`Cause::Outdated`].
    pub(super) read: u64,
    pub(super) outdated: u64,
    /// For each whole column, the rows in which it has agreed with the others since its disk was sealed.
    pub(super) current: [u64; COLUMNS_MAX],
    /// The rows whose mend has failed within the last second.
    pub(super) paused: u64,
    /// Its part of [`Groups::tally`].
    pub(super) counted: [u8; 4],
}

impl State {
    /// The rows that may have stripes.
    #[inline]
    pub(super) fn rows(&self) -> u64 {
        if self.is_known { self.striped } else { u64::MAX }
    }
}

/// All groups. The sets have the numbers of their first columns.
#[derive(Debug)]
pub(super) struct Groups {
    states: Vec<State>,
    /// Those to tend at the next ticks, and those to tend in a second.
    pub(super) due: ChunkSet<u32>,
    pub(super) paused: ChunkSet<u32>,
    pub(super) resumed_at: u64,
    /// Those with rows to mend, by cause. Comparisons have a pace of their own.
    pub(super) queues: [ChunkSet<u32>; Cause::Compare as usize],
    pub(super) compares: Compares<u32>,
    /// Those with a location whose state has to be proposed.
    pub(super) changed: ChunkSet<u32>,
    /// Those that the sweep with this number waits for, and those that the hash pass waits for.
    pub(super) unswept: ChunkSet<u32>,
    pub(super) sweep: Option<u32>,
    pub(super) unproved: ChunkSet<u32>,
    /// For how long each kind of work has met damage in a row.
    pub(super) troubled: BTreeMap<(u32, u8, Trouble), Unreadable>,
    /// Where the search for the next group to sweep begins.
    pub(super) next_to_sweep: u32,
    pub(super) unripe: super::ripen::Unripe,
    /// Requests that create, map or close locations.
    pub(super) asking: u32,
    /// The groups with exactly k readable columns, those with fewer, the rows to build, and the columns without a location.
    pub(super) tally: [u32; 4],
}

impl Default for Groups {
    fn default() -> Self {
        Groups {
            states: Vec::new(),
            due: ChunkSet::default(),
            paused: ChunkSet::default(),
            resumed_at: 0,
            queues: Default::default(),
            compares: Compares::new(true),
            changed: ChunkSet::default(),
            unswept: ChunkSet::default(),
            sweep: None,
            unproved: ChunkSet::default(),
            troubled: BTreeMap::new(),
            next_to_sweep: 0,
            unripe: Default::default(),
            asking: 0,
            tally: [0; 4],
        }
    }
}

/// The least distance between the first columns of two groups.
const NARROWEST: usize = COLUMNS_MAX / 2;

impl Index<Group> for Groups {
    type Output = State;

    #[inline]
    fn index(&self, group: Group) -> &State {
        &self.states[group.first as usize / NARROWEST]
    }
}

impl IndexMut<Group> for Groups {
    fn index_mut(&mut self, group: Group) -> &mut State {
        &mut self.states[group.first as usize / NARROWEST]
    }
}

impl Groups {
    pub(super) fn grow(&mut self, columns: usize) {
        self.states
            .resize(self.states.len().max(columns / NARROWEST), State::default());
    }

    pub(super) fn count(&mut self, group: Group, new: [u8; 4]) {
        let old = std::mem::replace(&mut self[group].counted, new);
        self.tally = std::array::from_fn(|n| self.tally[n] + u32::from(new[n]) - u32::from(old[n]));
    }

    /// Forgets a group whose columns were dropped.
    pub(super) fn remove(&mut self, group: Group) {
        self.count(group, [0; 4]);
        self[group] = State {
            turn: self[group].turn + 1,
            ..State::default()
        };
        let sets = [
            &mut self.due,
            &mut self.paused,
            &mut self.changed,
            &mut self.unswept,
            &mut self.unproved,
        ];
        sets.into_iter()
            .chain(&mut self.queues)
            .for_each(|set| _ = set.remove(group.first));
        self.compares.chunks.remove(group.first);
        self.troubled.retain(|(first, ..), _| *first != group.first);
    }

    /// The first column of the next group that may have a row to mend for this cause.
    pub(super) fn next(&self, cause: Cause) -> Option<u32> {
        match cause {
            Cause::Compare => self.compares.chunks.next().filter(|_| self.compares.may_begin()),
            Cause::Sweep => [self.next_to_sweep, 0]
                .into_iter()
                .find_map(|from| self.queues[cause as usize].next(from)),
            _ => self.queues[cause as usize].next(0),
        }
    }

    pub(super) fn set_queued(&mut self, group: Group, cause: Cause, is: bool) {
        match (cause, is) {
            (Cause::Compare, true) => self.compares.chunks.insert(group.first),
            (Cause::Compare, false) => self.compares.chunks.remove(group.first),
            (_, true) => _ = self.queues[cause as usize].insert(group.first),
            (_, false) => _ = self.queues[cause as usize].remove(group.first),
        }
    }

    pub(super) fn backlog(&self) -> Option<Backlog> {
        (Cause::ALL.iter().zip(&self.queues))
            .find_map(|(cause, queue)| cause.backlog().filter(|_| !queue.is_empty()))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.asking > 0
            || [&self.due, &self.paused, &self.changed]
                .iter()
                .any(|set| !set.is_empty())
    }
}
