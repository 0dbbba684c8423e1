//! Tells the disks of this node which of their replicas are in sync (`disks::standing`).
//!
//! Invariant: a disk in service was told the state of its replicas as of the last reconciliation. So it is enough to
//! tell it what has changed since.

use unibody_dataplane::plane::DiskService;
use unibody_state::{Changed, State};

use super::context::Context;
use super::disks::Disks;
use crate::disks::restored::{DiskContents, later_owner};
use crate::disks::{Opened, standing};

impl Disks {
    /// Tells a disk that is put into service what has changed for its replicas while it was out of service. While the
    /// disk may know more than the control state, this is postponed, and the records of the disk are returned.
    pub(super) fn tell_missed(&self, opened: &mut Opened) -> DiskContents {
        let holds = std::mem::take(&mut opened.contents);
        if !self.catching_up.is_over() {
            return holds;
        }
        if let DiskService::Store(store, _) = &mut opened.service {
            store.tell_standing(standing::missing(&self.last_state, opened.uuid, &holds));
        }
        DiskContents::default()
    }

    /// Tells the disks in service what has changed since they were last reconciled. `changes`: what has changed in the
    /// state, or `None` if everything may have changed.
    pub(super) fn tell_changed(&self, context: &Context, state: &State, changes: Option<&Changed>) {
        let names: Box<dyn Iterator<Item = &String>> = match changes {
            Some(changes) => Box::new(changes.volumes.iter()),
            None => Box::new(state.volumes.keys()),
        };
        for name in names {
            let (Some(current), before) = (state.volumes.get(name), self.last_state.volumes.get(name)) else {
                continue;
            };
            if before.is_some_and(|before| std::sync::Arc::ptr_eq(before, current)) {
                continue;
            }
            // Keep the records of the disks until the state has adopted them.
            if !self.catching_up.is_over() && later_owner(&self.up(), current).is_some() {
                continue;
            }
            let chunks = standing::changed(before.map(|before| &**before), current);
            if !chunks.is_empty() {
                let disks = self.entries.iter().map(|entry| &entry.disk);
                standing::tell(&context.plane, disks, current, &chunks);
            }
        }
    }
}
