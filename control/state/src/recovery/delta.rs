//! The difference between two states, as a ledger stores it. A whole state is its difference from the empty one.
//!
//! Events are left out.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Access, Backups, DiskRecord, Standby, State, Task, Vm, Volume};

/// Rows that have changed. `None` stands for one that was removed.
type Changes<T> = BTreeMap<String, Option<Arc<T>>>;

/// What has changed from one state to another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Delta {
    /// All but the following, whether it has changed or not.
    rest: State,
    volumes: Changes<Volume>,
    vms: Changes<Vm>,
    tasks: Changes<Task>,
    standbys: Changes<Standby>,
    backups: Option<Arc<Backups>>,
    access: Option<Arc<Access>>,
}

/// Both tables are sorted.
fn changes<'a, T: Eq + 'a, I: IntoIterator<Item = (&'a String, &'a Arc<T>)>>(
    before: I,
    now: I,
) -> Changes<T> {
    let (mut before, mut changes) = (before.into_iter().peekable(), Changes::new());
    for (key, row) in now {
        while let Some((gone, _)) = before.next_if(|(old, _)| *old < key) {
            changes.insert(gone.clone(), None);
        }
        if before
            .next_if(|(old, _)| *old == key)
            .is_none_or(|(_, old)| old != row)
        {
            changes.insert(key.clone(), Some(Arc::clone(row)));
        }
    }
    changes.extend(before.map(|(gone, _)| (gone.clone(), None)));
    changes
}

fn rows<T, C: FromIterator<(String, Arc<T>)>>(changes: Changes<T>) -> C {
    changes
        .into_iter()
        .filter_map(|(key, row)| Some((key, row?)))
        .collect()
}

fn rest(state: &State) -> State {
    State {
        volumes: Default::default(),
        vms: Default::default(),
        tasks: Arc::default(),
        standbys: Arc::default(),
        backups: Arc::default(),
        access: Arc::default(),
        events: Default::default(),
        ..state.clone()
    }
}

impl Delta {
    /// Compares two states.
    pub fn between(before: &State, now: &State) -> Self {
        Delta {
            rest: rest(now),
            volumes: changes(&before.volumes, &now.volumes),
            vms: changes(&before.vms, &now.vms),
            tasks: changes(&*before.tasks, &*now.tasks),
            standbys: changes(&*before.standbys, &*now.standbys),
            backups: (before.backups != now.backups).then(|| Arc::clone(&now.backups)),
            access: (before.access != now.access).then(|| Arc::clone(&now.access)),
        }
    }

    /// Whether nothing has changed but the positions of disks, which every write advances.
    pub fn is_minor(&self, before: &State) -> bool {
        let unmoved = |state: &State| State {
            disks: (state.disks.iter())
                .map(|(disk, record)| {
                    (
                        *disk,
                        DiskRecord {
                            position: Default::default(),
                            ..record.clone()
                        },
                    )
                })
                .collect(),
            recovery: Default::default(),
            ..rest(state)
        };
        self.volumes.len() + self.vms.len() + self.tasks.len() + self.standbys.len() == 0
            && (self.backups.is_none() && self.access.is_none())
            && self.rest.recovery.is_like(&before.recovery)
            && unmoved(&self.rest) == unmoved(before)
    }

    /// Adds the next difference.
    pub fn extend(&mut self, next: Delta) {
        self.rest = next.rest;
        self.volumes.extend(next.volumes);
        self.vms.extend(next.vms);
        self.tasks.extend(next.tasks);
        self.standbys.extend(next.standbys);
        self.backups = next.backups.or(self.backups.take());
        self.access = next.access.or(self.access.take());
    }

    /// The state that has this difference from the empty one. It is not checked.
    pub fn into_state(self) -> State {
        State {
            volumes: rows(self.volumes),
            vms: rows(self.vms),
            tasks: Arc::new(rows(self.tasks)),
            standbys: Arc::new(rows(self.standbys)),
            backups: self.backups.unwrap_or_default(),
            access: self.access.unwrap_or_default(),
            ..self.rest
        }
    }
}
