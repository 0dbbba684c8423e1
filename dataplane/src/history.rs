//! Which past states of a volume are retained, and which records each of them shows. Pure functions.
//!
//! A snapshot is a version: it shows the writes up to that one. An extent has one record for each *epoch* in which it was
//! written. An epoch is named by the first version that can belong to it: one above a snapshot, or the start of a fork.
//! A volume that never had a snapshot has only epoch zero.
//!
//! A *view* shows a set of epochs, and reads each block from the newest of their records that knows it. A restore starts a
//! *fork*: its views skip the epochs between the restored snapshot and the restore.

use crate::ids::{Generation, Version};
use crate::planted::{self, Bug};

/// Most gaps in a view. A gap is the range of writes that a restore has abandoned. It lasts while a snapshot has some of
/// them. Gaps add up if each restore goes back to a snapshot that was taken after the restore before.
pub const GAPS_MAX: usize = 6;

/// The version of the head, above all others.
pub const HEAD: Version = Version(u64::MAX);

/// The start of a fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The first generation that writes to the fork.
    pub start: Generation,
    /// The version that the volume was restored to.
    pub from: Version,
}

impl Fork {
    /// The fork's first epoch.
    pub fn first(self) -> Version {
        Version(u64::from(self.start.0) << Version::COUNTER_BITS)
    }

    /// Whether a version lies between the restored snapshot and the restore.
    pub fn skips(self, version: Version) -> bool {
        self.from < version && version < self.first()
    }
}

/// The epochs that a view shows: all up to its version, except those in its gaps.
///
/// Versions are stored in halves, so that a read request is no larger than a write request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epochs {
    top: [u32; 2],
    /// The start and the origin of each fork, newest first. Unused entries are zero.
    gaps: [(u32, [u32; 2]); GAPS_MAX],
}

fn halves(version: Version) -> [u32; 2] {
    [version.0 as u32, (version.0 >> 32) as u32]
}

fn whole([low, high]: [u32; 2]) -> Version {
    Version(u64::from(high) << 32 | u64::from(low))
}

impl Epochs {
    /// The epochs up to `top` on these forks. `None` if there are more than [`GAPS_MAX`].
    pub fn new(top: Version, forks: impl IntoIterator<Item = Fork>) -> Option<Self> {
        let mut gaps = [(0, [0; 2]); GAPS_MAX];
        for (n, fork) in forks.into_iter().enumerate() {
            *gaps.get_mut(n)? = (fork.start.0, halves(fork.from));
        }
        let top = halves(top);
        Some(Epochs { top, gaps })
    }

    /// The view's version.
    pub fn top(&self) -> Version {
        whole(self.top)
    }

    /// The forks that the view passes, newest first.
    pub fn forks(&self) -> impl Iterator<Item = Fork> {
        let used = self.gaps.iter().take_while(|(start, _)| *start != 0);
        used.map(|&(start, from)| Fork {
            start: Generation(start),
            from: whole(from),
        })
    }

    /// Whether the view shows the records of an epoch.
    pub fn shows(&self, epoch: Version) -> bool {
        epoch <= self.top() && !self.forks().any(|fork| fork.skips(epoch))
    }
}

/// What the control state knows about the past of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The versions that snapshots name or clones are based on, ascending.
    pub retained: Vec<Version>,
    /// Ascending by start. No view passes more than [`GAPS_MAX`] of them.
    pub forks: Vec<Fork>,
    /// The highest version that was ever retained. No lower one will be added.
    pub latest: Version,
    /// The volume is a clone: blocks that it never wrote are read from its bases.
    pub has_base: bool,
    /// The volume is coded, or was: blocks that its replicas lack may be in stripes.
    pub is_coded: bool,
    /// Clones read this volume's replicas.
    pub has_clones: bool,
    /// The volume was deleted and is kept for its clones: only retained versions are shown.
    pub is_kept: bool,
    /// Snapshots will be deleted if a disk is nearly full.
    pub has_expiring: bool,
    /// Views have gone since the last sweep. The number changes whenever another one goes.
    pub unswept: Option<u32>,
}

impl History {
    /// Whether the volume never had a snapshot, a base or a code.
    pub fn is_plain(&self) -> bool {
        self.latest == Version::ZERO && !self.has_beneath()
    }

    /// Whether absent blocks may have data beneath the replicas.
    pub fn has_beneath(&self) -> bool {
        self.has_base || self.is_coded
    }

    /// The forks that the view of a version passes, newest first.
    pub fn path(&self, mut version: Version) -> impl Iterator<Item = Fork> {
        self.forks.iter().rev().copied().filter(move |fork| {
            let is_passed = fork.first() <= version;
            if is_passed {
                version = fork.from;
            }
            is_passed
        })
    }

    /// The epochs that the view of a version shows.
    pub fn epochs(&self, version: Version) -> Epochs {
        let is_forgotten = version == HEAD && planted::on(Bug::HeadShowsAbandoned);
        let path = self.path(version).filter(|_| !is_forgotten);
        Epochs::new(version, path).expect("the control state limits the gaps of a view")
    }

    /// The versions of all views.
    pub fn views(&self) -> impl Iterator<Item = Version> {
        self.retained
            .iter()
            .copied()
            .chain((!self.is_kept).then_some(HEAD))
    }

    /// The lowest epoch that only the head shows. Records from this epoch on are written in place.
    pub fn floor(&self) -> Version {
        let frozen = self.retained.last().map_or(0, |version| version.0 + 1);
        let fork = self.forks.last().map_or(0, |fork| fork.first().0);
        let covers = self.has_beneath() && !planted::on(Bug::WriteInEpochZero);
        Version(frozen.max(fork).max(covers.into()))
    }

    /// Whether no view passes the fork.
    pub fn is_unused(&self, fork: Fork) -> bool {
        !self
            .views()
            .any(|view| self.path(view).any(|passed| passed == fork))
    }

    /// Whether no view shows an epoch that the fork skips. After a sweep such a fork has nothing to skip.
    pub fn skips_nothing(&self, fork: Fork) -> bool {
        // Each range that a view shows ends at its version or at the origin of a fork.
        !self
            .views()
            .any(|view| fork.skips(view) || self.path(view).any(|passed| fork.skips(passed.from)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(generation: u32, counter: u64) -> Version {
        Version::new(Generation(generation), counter)
    }

    fn fork(start: u32, from: Version) -> Fork {
        let start = Generation(start);
        Fork { start, from }
    }

    #[test]
    fn a_view_skips_what_its_restores_left() {
        let (a, b, c) = (version(1, 10), version(1, 20), version(2, 5));
        let history = History {
            retained: vec![a, b, c],
            forks: vec![fork(2, a), fork(3, b)],
            ..History::default()
        };
        let epochs = [
            Version::ZERO,
            version(1, 11),
            version(1, 21),
            version(2, 0),
            version(3, 0),
        ];
        let shown = |view| epochs.map(|epoch| history.epochs(view).shows(epoch));
        assert_eq!(shown(a), [true, false, false, false, false]);
        assert_eq!(shown(b), [true, true, false, false, false]);
        assert_eq!(shown(c), [true, false, false, true, false]);
        assert_eq!(shown(HEAD), [true, true, false, false, true]);
        assert_eq!(history.floor(), version(3, 0));
    }

    #[test]
    fn a_fork_is_needed_while_a_view_shows_what_it_skips() {
        let (a, b) = (version(1, 10), version(1, 20));
        let mut history = History {
            retained: vec![a, b],
            forks: vec![fork(2, a)],
            ..History::default()
        };
        assert!(!history.skips_nothing(fork(2, a)));
        history.retained = vec![a];
        assert!(history.skips_nothing(fork(2, a)) && !history.is_unused(fork(2, a)));
        history.is_kept = true;
        assert!(history.is_unused(fork(2, a)));
    }
}
