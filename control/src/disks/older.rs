//! Help for both agents in handling older copies of disks.

use std::collections::BTreeSet;

use unibody_dataplane::ids::DiskUuid;
use unibody_state::{Disk, ReplicaState, State};

/// The other disks with in-sync replicas of the chunks that are in sync on `disk`.
pub(crate) fn partners(state: &State, disk: DiskUuid) -> Vec<Disk> {
    let lists = state.volumes.values().flat_map(|volume| volume.chunks.lists());
    let shared = lists.map(|(slots, _)| slots).filter(|slots| {
        slots
            .iter()
            .any(|slot| slot.disk.0 == disk && slot.state == ReplicaState::InSync)
    });
    let others = shared
        .flatten()
        .filter(|slot| slot.state == ReplicaState::InSync && slot.disk.0 != disk);
    let others: BTreeSet<Disk> = others.map(|slot| slot.disk).collect();
    others.into_iter().collect()
}
