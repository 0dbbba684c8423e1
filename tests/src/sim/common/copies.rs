//! Older copies of the control state, as backups and as ledgers, and what disks record so that they can be compared with them.

use std::collections::BTreeMap;
use std::sync::Arc;

use unibody_dataplane::ids::{DiskUuid, VolumeId};
use unibody_dataplane::store::Store;
use unibody_state::{Delta, Disk, DiskContents, FoundDisk, Rescue, Secret, State, standing};

use super::random::Random;

/// A ledger lacks fewer changes than this.
const LAG_MAX: usize = 6;

#[derive(Default)]
pub(crate) struct Copies {
    /// Each state in which a volume has changed.
    pub(crate) states: Vec<State>,
    /// The boot in which each disk was last told.
    boots: BTreeMap<DiskUuid, u64>,
}

impl Copies {
    /// Tells open disks which replicas are in sync, and keeps every changed state.
    pub(crate) fn follow<'a>(
        &mut self,
        state: &State,
        stores: impl Iterator<Item = (DiskUuid, u64, &'a mut Store)>,
    ) {
        let changed = state
            .volumes
            .iter()
            .map(|(name, now)| (self.states.last().and_then(|told| told.volumes.get(name)), now));
        let changed = Vec::from_iter(
            changed.filter(|(before, now)| before.is_none_or(|before| !Arc::ptr_eq(before, now))),
        );
        for (uuid, boot, store) in stores {
            if self.boots.insert(uuid, boot) != Some(boot) {
                store.tell_standing(standing::missing(state, uuid, &DiskContents::read(store)));
            }
            for (before, now) in &changed {
                let chunks = standing::changed(before.map(|before| &**before), now);
                store.tell_standing(standing::of_chunks(now, &chunks, uuid));
            }
        }
        if !changed.is_empty() {
            self.states.push(state.clone());
        }
    }

    /// A recent state, made from differences.
    pub(crate) fn ledger(&self, random: &mut Random) -> State {
        let count = self.states.len();
        let states = &self.states[..count - random.below(count.min(LAG_MAX) as u64) as usize];
        let mut sum = Delta::between(&State::default(), &states[0]);
        states
            .windows(2)
            .for_each(|pair| sum.extend(Delta::between(&pair[0], &pair[1])));
        sum.into_state()
    }
}

pub(crate) fn found(uuid: DiskUuid, store: &Store) -> (Disk, FoundDisk) {
    (
        Disk(uuid),
        FoundDisk {
            position: store.position(),
            contents: DiskContents::read(store),
        },
    )
}

/// A change that none of these disks has heard of is lost with the state, but the checker expects it.
pub(crate) fn have_heard(disks: &[(Disk, FoundDisk)], state: &State) -> bool {
    state.volumes.values().all(|volume| {
        disks
            .iter()
            .any(|(_, disk)| disk.contents.stamps.get(&VolumeId(volume.id)) == Some(&volume.stamp))
    })
}

/// Rescues a state with all its nodes. The id of its shutdown is zero.
pub(crate) fn rescue(state: State, disks: &[(Disk, FoundDisk)]) -> Result<State, String> {
    let rescue = Rescue {
        disks: disks.iter().map(|(disk, found)| (*disk, found)).collect(),
        nodes: state
            .nodes
            .iter()
            .map(|(id, node)| (*id, node.addresses[0].clone()))
            .collect(),
        secret: Secret("1".repeat(64)),
        random: 0,
    };
    let (state, _) = state.rescued(&rescue).map_err(|refused| refused.to_string())?;
    state.check().and(state.check_counts()).map(|()| state)
}
