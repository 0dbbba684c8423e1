//! The status of a node by itself.

use unibody_client::status::{DiskStatus, NodeStatus, VolumeStatus};
use unibody_dataplane::plane::{DiskIndex, ShardStatus};
use unibody_state::Disk;

use super::{Node, settings};
use crate::disks::NodeDisk;
use crate::status::{disk_status, mirrors, reactor_status, volume_status};

impl Node {
    /// The answer to `unibody status`.
    pub(super) fn status(&self) -> NodeStatus {
        let shards = self.plane.status();
        let mut volumes = self.volume_status(&shards);
        self.heal_eta.set_estimates(&mut volumes);
        let backups = crate::backups::warnings(&self.control.state().backups, crate::snapshots::now());
        NodeStatus {
            disks: self
                .disks
                .iter()
                .map(|disk| self.disk_status(disk, &shards))
                .chain(self.missing().iter().map(settings::Missing::status))
                .collect(),
            volumes,
            reactors: shards.iter().map(reactor_status).collect(),
            notices: (self.later_volumes.iter().cloned())
                .chain(crate::verify::notices(
                    self.control.state(),
                    unibody_state::NodeId::LOCAL,
                ))
                .chain(backups)
                .collect(),
            ..NodeStatus::default()
        }
    }

    pub(super) fn disk_status(&self, disk: &NodeDisk, shards: &[ShardStatus]) -> DiskStatus {
        let state = self.control.state();
        let mut status = disk_status(disk, state, shards);
        let record = self.identity(disk).and_then(|uuid| state.disks.get(&Disk(uuid)));
        if let Some(record) = record {
            record.domain.clone_into(&mut status.domain);
        }
        if record.is_some_and(|record| record.out) {
            let why = "it was replaced: it gets no new data, and keeps only replicas that have no place on other disks";
            status.reason.get_or_insert_with(|| why.into());
        }
        status
    }

    /// The capacity of a disk in service and its free space, both in bytes, and the number of its replicas.
    pub(super) fn space(&self, index: DiskIndex) -> (u64, u64, u64) {
        let shards = self.plane.status_without_volumes();
        let mut disks = shards.iter().flat_map(|shard| &shard.disks);
        let found = disks.find(|(disk, ..)| *disk == index);
        // A null disk never fills up.
        found.map_or((u64::MAX, u64::MAX, 0), |(_, stats, _)| {
            (stats.capacity_bytes, stats.free_bytes, stats.chunks)
        })
    }

    pub(super) fn volume_status(&self, shards: &[ShardStatus]) -> Vec<VolumeStatus> {
        let mirrors = mirrors(shards);
        self.volumes
            .iter()
            .map(|volume| {
                let state = self.control.state();
                let Some(record) = state.volumes.get(&volume.name) else {
                    // The volume was deleted, but its last I/O has not ended.
                    return VolumeStatus {
                        name: volume.name.clone(),
                        state: "offline".into(),
                        ..VolumeStatus::default()
                    };
                };
                let mirror = mirrors.get(&volume.index).copied();
                let mut status = volume_status(&volume.name, record, volume.export.as_ref(), mirror);
                status.socket = volume.socket.clone();
                status.reason = self.waiting.why(&volume.name).map(str::to_owned);
                status
            })
            .chain(self.waiting.unattached().iter().map(|(name, why)| {
                let record = self.control.state().volumes.get(name);
                VolumeStatus {
                    name: name.clone(),
                    size: record.map_or(0, |record| record.size),
                    mirror: record.map_or(0, |record| record.mirror),
                    state: "offline".into(),
                    reason: Some(why.clone()),
                    ..VolumeStatus::default()
                }
            }))
            .collect()
    }
}
