//! A volume and its replicas, as the control state keeps them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_dataplane::columns::{Columns, Location, LocationState};
use unibody_dataplane::config::{self, Code, VolumeConfig};
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::history::History;
use unibody_dataplane::ids::{BootId, ChunkKey, DiskUuid, Generation, LayerId, PowerId, VolumeId};
use unibody_dataplane::replica::ChunkRef;
use unibody_dataplane::stamp::Stamp;

use crate::ids::hex_u128;
use crate::{Chunks, Disk, NodeId, Past, Verification};

/// A boot and a power cycle that no disk has. They make the owner compare a replica with the others of its chunk before
/// reading it.
pub(crate) const UNVERIFIED: u128 = 1;

/// The state of a replica, as in the data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaState {
    /// The replica has every acknowledged write.
    InSync,
    /// The replica missed a write.
    Stale,
    /// The replica is being brought up to date.
    Rebuilding,
}

/// One replica of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// The disk that it is on.
    pub disk: Disk,
    /// Its state.
    pub state: ReplicaState,
    /// The volume's configuration number when the replica was given to this disk.
    pub incarnation: u32,
    /// The boot of the disk in which the replica was last known to be in sync.
    #[serde(with = "hex_u128")]
    pub boot: u128,
    /// The power cycle of the disk in which the replica was last known to be in sync.
    #[serde(with = "hex_u128")]
    pub power: u128,
    /// The disk had no space for the replica, so the planner looks for another disk.
    pub no_space: bool,
    /// The last in-sync replica of the chunk was given up. This replica counts as in sync. Its owner creates it with
    /// all content marked as lost until it is written again, and then clears this flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// The last complete copy of this slot, until the slot is recorded as in sync again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old: Option<crate::OldCopy>,
    /// A rebuild has begun, and has not ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub begun: bool,
}

impl Replica {
    /// An in-sync replica of a chunk that was never written.
    pub(crate) fn fresh(disk: DiskUuid, incarnation: u32) -> Self {
        Replica {
            disk: Disk(disk),
            state: ReplicaState::InSync,
            incarnation,
            boot: 0,
            power: 0,
            no_space: false,
            lost: false,
            old: None,
            begun: false,
        }
    }

    /// A replica that has to be rebuilt from the others of its chunk.
    pub(crate) fn stale(disk: DiskUuid, incarnation: u32) -> Self {
        Replica {
            state: ReplicaState::Stale,
            ..Replica::fresh(disk, incarnation)
        }
    }

    /// A replica of a chunk whose content is lost.
    pub(crate) fn lost(disk: DiskUuid, incarnation: u32) -> Self {
        Replica {
            lost: true,
            ..Replica::fresh(disk, incarnation)
        }
    }

    /// Whether the replica can be assigned to another disk at once, because it is not in sync or has no content.
    pub(crate) fn is_free(&self) -> bool {
        self.state != ReplicaState::InSync || self.lost && !self.begun
    }
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// Its number. It is never used for another volume.
    pub id: u32,
    /// The number of the layer that takes writes. It is never used for another layer.
    pub head: u32,
    /// Identifies the contents, so that front ends can recognise them after a restart.
    #[serde(with = "hex_u128")]
    pub instance: u128,
    /// Bytes.
    pub size: u64,
    /// The number of replicas that each chunk should have.
    pub mirror: u32,
    /// Stripe unit, bytes.
    pub stripe_unit: u64,
    /// Stripe width, chunks.
    pub stripe_width: u32,
    /// Whether writes are refused.
    pub read_only: bool,
    /// The number of the present or last term of ownership. It grows with each attach, even by the same node.
    pub generation: u32,
    /// The configuration number. It grows with each change of the volume.
    pub config: u32,
    /// The node that may do I/O on the volume.
    pub owner: Option<NodeId>,
    /// The replicas of each chunk.
    pub chunks: Chunks,
    /// Its snapshots, forks and base.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub past: Arc<Past>,
    /// What is known about the equality of its replicas.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub verification: Arc<Verification>,
    /// What it has lost, and what is left of that.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub salvage: Arc<crate::Salvage>,
    /// The number of copies that it was created with, if that has been changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_mirror: Option<u32>,
    /// The highest rates of its guest.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub limit: crate::Limit,
    /// Its code and classes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub layout: Arc<crate::Layout>,
    /// The node whose disks should have one copy, see `planner::homes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<NodeId>,
    /// It is coded, or was.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_coded: bool,
    /// The homes of each column.
    #[serde(
        default,
        skip_serializing_if = "Columns::is_empty",
        with = "crate::storage::placement::columns"
    )]
    pub columns: Columns<Disk>,
    /// What its owner stores on the disks, see `stamps`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stamp: Stamp,
    /// The disks know more of it than this record, see `restored`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Arc<crate::Held>>,
}

impl Volume {
    /// The stripe geometry.
    pub fn geometry(&self) -> Geometry {
        Geometry::new(self.stripe_unit, self.stripe_width)
            .expect("the geometry was checked when the volume was created")
    }

    /// The volume's configuration, as its owner needs it.
    pub fn to_config(&self) -> VolumeConfig {
        let slot = |replica: &Replica| config::Replica {
            disk: replica.disk.0,
            state: match replica.state {
                ReplicaState::InSync => config::ReplicaState::InSync,
                ReplicaState::Stale => config::ReplicaState::Stale,
                ReplicaState::Rebuilding => config::ReplicaState::Rebuilding,
            },
            incarnation: replica.incarnation,
            boot: BootId(replica.boot),
            power: PowerId(replica.power),
            lost: replica.lost && replica.state == ReplicaState::InSync,
            past: config::ReplicaPast {
                is_old: replica.is_old(),
                has_left_old: replica.old.is_some() && !replica.is_old(),
                is_begun: replica.begun,
            },
        };
        VolumeConfig {
            id: VolumeId(self.id),
            head: LayerId(self.head),
            size: self.size,
            geometry: self.geometry(),
            generation: Generation(self.generation),
            config: self.config,
            stamp: self.stamp,
            chunks: self.chunks.map(slot),
            history: Arc::new(History {
                is_coded: self.is_coded,
                ..self.past.history()
            }),
            salvage: self.salvage.to_config(crate::Point(u64::MAX)),
            code: Code {
                scheme: self.layout.code,
                cold_ms: 1_000
                    * u64::from(self.layout.cold_after.unwrap_or(if self.read_only {
                        10
                    } else {
                        crate::COLD_AFTER
                    })),
                columns: self.columns.map(
                    |&Location {
                         disk,
                         scheme,
                         state,
                         incarnation,
                     }| Location {
                        disk: disk.0,
                        scheme,
                        state,
                        incarnation,
                    },
                ),
            },
        }
    }

    /// The bytes that it takes on disks once it is written, and has gone cold.
    pub fn promised(&self) -> u128 {
        let (parts, data) = self
            .layout
            .code
            .map_or((self.mirror, 1), |scheme| (scheme.width(), scheme.data()));
        u128::from(self.size) * u128::from(parts) / u128::from(data)
    }

    /// Whether any replica matches.
    pub fn has_replica(&self, matches: impl Fn(&Replica) -> bool) -> bool {
        self.chunks.lists().any(|(slots, _)| slots.iter().any(&matches))
    }

    /// How many replicas match.
    pub fn count_replicas(&self, matches: impl Fn(&Replica) -> bool) -> u64 {
        let matches = |slots: &[Replica]| slots.iter().filter(|slot| matches(slot)).count() as u64;
        let lists = self.chunks.lists();
        lists
            .map(|(slots, chunks)| matches(slots) * u64::from(chunks))
            .sum()
    }

    /// Whether every chunk has at least as many in-sync replicas as the volume should have copies, and no column is missing.
    pub fn is_full(&self) -> bool {
        let is_missing =
            |home: &Location<Disk>| matches!(home.state, LocationState::Unbuilt | LocationState::Refused);
        !self
            .columns
            .lists()
            .any(|(homes, _)| homes.first().is_some_and(is_missing))
            && self.chunks.lists().all(|(slots, _)| {
                let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
                in_sync.count() >= self.mirror as usize
            })
    }

    /// Whether a chunk has more replicas than the volume should have copies.
    pub(crate) fn has_spare(&self, slots: &[Replica]) -> bool {
        slots.len() > self.mirror as usize
    }

    fn chunk_ref(&self, chunk: u32, slot: &Replica) -> ChunkRef {
        ChunkRef {
            key: ChunkKey {
                volume: VolumeId(self.id),
                layer: LayerId(self.head),
                chunk,
            },
            incarnation: slot.incarnation,
        }
    }

    /// The replicas that are assigned to a disk.
    pub fn replicas_on(&self, disk: DiskUuid) -> impl Iterator<Item = ChunkRef> {
        (0u32..).zip(&self.chunks).filter_map(move |(chunk, slots)| {
            let slot = slots.iter().find(|slot| slot.disk == Disk(disk))?;
            Some(self.chunk_ref(chunk, slot))
        })
    }

    /// The replica of a chunk that is assigned to a disk, and whether it is in sync.
    pub fn replica(&self, chunk: u32, disk: Disk) -> Option<(ChunkRef, bool)> {
        let slots = self.chunks.get(chunk as usize)?;
        let slot = slots.iter().find(|slot| slot.disk == disk)?;
        Some((self.chunk_ref(chunk, slot), slot.state == ReplicaState::InSync))
    }

    /// The old copy of a chunk that is kept on a disk.
    pub fn old_copy(&self, chunk: u32, disk: Disk) -> Option<ChunkRef> {
        self.chunks.get(chunk as usize)?.iter().find_map(|slot| {
            let incarnation = slot.old.filter(|old| old.disk == disk)?.incarnation;
            Some(ChunkRef {
                incarnation,
                ..self.chunk_ref(chunk, slot)
            })
        })
    }

    /// Whether a replica of this volume that was found on a disk is assigned to that disk, or kept there.
    pub fn holds(&self, disk: DiskUuid, found: &ChunkRef) -> bool {
        let is_its = |home: &Location<Disk>| {
            (home.disk.0, home.scheme.layer()) == (disk, found.key.layer)
                && home.incarnation <= found.incarnation
        };
        if self.columns.locations(found.key.chunk).iter().any(is_its) {
            return true;
        }
        if self.old_copy(found.key.chunk, Disk(disk)) == Some(*found) {
            return true;
        }
        let slots = self.chunks.get(found.key.chunk as usize);
        found.key.layer.0 == self.head
            && slots
                .into_iter()
                .flatten()
                .any(|slot| slot.disk.0 == disk && slot.incarnation <= found.incarnation)
    }
}
