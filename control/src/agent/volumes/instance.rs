//! Decides whether a volume of a node by itself gets a new instance number when it is attached.
//!
//! A guest that reconnects after a restart of this process is served only if the number is the same. In a cluster the
//! owner finds out whether writes were lost, and the volume is served afterwards. A node by itself serves at once, so it
//! judges by its own disks.

use unibody_state::{Replica, ReplicaState, State, Volume};

use crate::agent::disks::Disks;
use crate::disks::power;

/// Whether some chunk has no in-sync replica on a disk that keeps data and has not lost power. A disk that is not in
/// service yet counts as not having lost power.
pub(super) fn may_have_lost_writes(state: &State, disks: &Disks, record: &Volume) -> bool {
    let has_kept = |replica: &Replica| {
        let is_same = |power: u128| replica.power == 0 || replica.power == power;
        match disks.iter().find(|disk| disk.uuid == Some(replica.disk.0)) {
            Some(disk) => disk.keeps_data() && disk.up.is_none_or(|up| is_same(up.power.0)),
            None => {
                let known = state
                    .disks
                    .get(&replica.disk)
                    .filter(|_| disks.places.has(replica.disk));
                known.is_some_and(|record| is_same(power(record.distrust).0))
            }
        }
    };
    record.chunks.lists().any(|(replicas, _)| {
        let mut in_sync = replicas
            .iter()
            .filter(|replica| replica.state == ReplicaState::InSync);
        !in_sync.any(has_kept)
    })
}
