//! The control state as a node knows it, and lists of what changed, so that a follower compares only those parts.
//!
//! The lists say what to compare, not what to do, so a list that names too much does no harm. A follower compares
//! everything if it is further behind than the lists reach, or if a snapshot was installed since it last looked.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use unibody_state::{Changed, NodeId, State};

/// The number of views for which lists are kept.
const KEPT: usize = 256;

/// The control state as this node has applied it. It may lag behind the leader's.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The control state.
    pub state: Arc<State>,
    /// The index of the last log entry that is applied in it.
    pub applied: u64,
    /// The number of requests that were ever applied.
    pub count: u64,
    /// Raft's members, with the addresses that they had when they joined.
    pub members: BTreeMap<NodeId, Vec<String>>,
    /// What changed in the latest views.
    pub changes: Changes,
}

/// What changed in the latest views.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// The number of views that this process has published.
    views: u64,
    /// What each of the latest views changed, the newest last.
    lists: VecDeque<Arc<Changed>>,
}

impl Changes {
    /// Records a new view that differs from the previous one only in `changed`.
    pub(crate) fn add(&mut self, changed: Changed) {
        self.views += 1;
        self.lists.push_back(Arc::new(changed));
        self.keep(KEPT);
    }

    /// Forgets all lists but the latest `count`.
    pub(crate) fn keep(&mut self, count: usize) {
        self.lists.drain(..self.lists.len().saturating_sub(count));
    }

    /// Records a new view that may differ from the previous one in anything.
    pub(crate) fn add_unknown(&mut self) {
        self.views += 1;
        self.lists.clear();
    }

    fn since(&self, seen: u64) -> Option<impl Iterator<Item = &Changed>> {
        let behind = usize::try_from(self.views - seen).ok()?;
        let first = self.lists.len().checked_sub(behind)?;
        Some(self.lists.range(first..).map(Arc::as_ref))
    }
}

/// How far a follower has read this process's views.
#[derive(Debug, Default)]
pub struct Follower(Option<u64>);

impl Follower {
    /// What changed between the view passed to the previous call and this one; `None` if anything may have changed.
    pub fn changes(&mut self, view: &View) -> Option<Changed> {
        let seen = self.0.replace(view.changes.views)?;
        let mut all = Changed::default();
        for changed in view.changes.since(seen)? {
            all.extend(changed);
        }
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volumes(names: &[&str]) -> Changed {
        Changed {
            volumes: names.iter().map(|name| (*name).to_owned()).collect(),
            ..Changed::default()
        }
    }

    #[test]
    fn a_follower_gets_every_change_or_is_told_to_compare_everything() {
        let mut view = View::default();
        let mut follower = Follower::default();
        assert_eq!(follower.changes(&view), None, "the follower has seen no view yet");
        assert_eq!(follower.changes(&view), Some(Changed::default()));
        view.changes.add(volumes(&["a"]));
        view.changes.add(volumes(&["b", "a"]));
        assert_eq!(follower.changes(&view), Some(volumes(&["a", "b"])));
        view.changes.add(volumes(&["c"]));
        assert_eq!(follower.changes(&view), Some(volumes(&["c"])));
        view.changes.add_unknown();
        assert_eq!(follower.changes(&view), None, "anything may have changed");
        view.changes.add(volumes(&["d"]));
        assert_eq!(follower.changes(&view), Some(volumes(&["d"])));
        for _ in 0..KEPT {
            view.changes.add(volumes(&["e"]));
        }
        assert_eq!(follower.changes(&view), Some(volumes(&["e"])));
        for _ in 0..=KEPT {
            view.changes.add(volumes(&["e"]));
        }
        assert_eq!(follower.changes(&view), None, "the follower is too far behind");
    }
}
