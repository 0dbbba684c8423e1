//! The volumes of a run. Each has its own owners, guests and checker. They share the disks, the links and the consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::StepBy;
use std::ops::Range;
use std::sync::Arc;

use unibody_dataplane::config::VolumeConfig;
use unibody_dataplane::ids::{CHUNK, DiskUuid, Version};
use unibody_state::{Command, Disk, Named, SnapshotCommand, Volume, planner};

use super::Cluster;
use super::moves::{Memory, Part};
use crate::checker::Checker;
use crate::sim::common::op::Op;
use crate::sim::common::run::{Checked, note};

/// A volume, and what the checks know of it.
#[derive(Default)]
pub(super) struct Tenant {
    pub(super) name: String,
    pub(super) checker: Checker,
    /// What the volume showed at each cut.
    pub(super) cuts: BTreeMap<Version, Checker>,
    /// The newest cut that was reported as stable.
    pub(super) stable_cut: Version,
    /// Whether a chunk has lost power (all its in-sync replicas) while the current owner had the volume.
    pub(super) chunk_lost_power: bool,
}

/// What one node has of one volume.
#[derive(Default)]
pub(super) struct Seat {
    pub(super) node: usize,
    pub(super) tenant: usize,
    /// The volume in the node's control state, and its configuration.
    pub(super) volume: Option<(Arc<Volume>, VolumeConfig)>,
    pub(super) owner: Option<u64>,
    /// The number of the node's pending proposal to become the owner, or to stop being it.
    pub(super) attaching: Option<u64>,
    /// Whether a guest runs.
    pub(super) guest: bool,
    /// Counts guests.
    pub(super) guest_life: u64,
    pub(super) ops: BTreeMap<u32, Op>,
    pub(super) memory: Memory,
    pub(super) part: Option<Part>,
}

impl Cluster {
    /// The committed record of a volume.
    pub(super) fn record(&self, tenant: usize) -> &Volume {
        &self.raft.state.volumes[&self.tenants[tenant].name]
    }

    pub(super) fn named(&self, tenant: usize) -> Named {
        Named {
            name: self.tenants[tenant].name.clone(),
            id: self.record(tenant).id,
        }
    }

    pub(super) fn tenant(&self, name: &str) -> usize {
        let found = self.tenants.iter().position(|tenant| tenant.name == name);
        found.expect("each volume should have a tenant")
    }

    /// The volume that the next fault is aimed at. They take turns.
    pub(super) fn aim(&self) -> usize {
        (self.now / 10_000) as usize % self.tenants.len()
    }

    pub(super) fn seat(&self, tenant: usize, node: usize) -> usize {
        tenant * self.sites.len() + node
    }

    /// The seats of a node.
    pub(super) fn seats_of(&self, node: usize) -> StepBy<Range<usize>> {
        (node..self.seats.len()).step_by(self.sites.len())
    }

    /// The owners on a node.
    pub(super) fn owners_on(&self, node: usize) -> Vec<u64> {
        let seats = self.seats_of(node);
        seats.filter_map(|seat| self.seats[seat].owner).collect()
    }

    fn add_tenant(&mut self, name: String, checker: Checker) {
        let tenant = self.tenants.len();
        self.tenants.push(Tenant {
            name,
            checker,
            ..Tenant::default()
        });
        self.seats.extend((0..self.sites.len()).map(|node| Seat {
            node,
            tenant,
            ..Seat::default()
        }));
    }

    /// Places new chunks. They avoid the disks of destroyed nodes.
    pub(super) fn plan(&self, count: u32, copies: u32) -> Option<Vec<Vec<DiskUuid>>> {
        let gone = (self.drives.iter()).filter(|drive| self.sites[drive.node].gone.is_some());
        let gone: BTreeSet<Disk> = gone.map(|drive| Disk(drive.uuid)).collect();
        planner::plan_chunks_near(&self.raft.state, count, copies, None, None, &gone).ok()
    }

    /// Creates a volume as the profile describes it. Returns its chunks.
    pub(super) fn create_volume(&mut self, name: &str) -> Vec<Vec<DiskUuid>> {
        let base = self.profile.base;
        let chunks = self.plan(base.chunks(), base.mirror);
        let chunks = chunks.expect("there should be enough nodes for a plan");
        self.commit_now(Command::CreateVolume {
            name: name.into(),
            size: u64::from(base.chunks()) * CHUNK,
            mirror: base.mirror,
            stripe_unit: base.unit,
            stripe_width: base.width,
            read_only: false,
            instance: 1,
            chunks: chunks.clone(),
        });
        self.add_tenant(name.into(), Checker::default());
        chunks
    }

    /// Clones the newest snapshot of a volume, if it has one. The guests of both go on.
    pub(super) fn clone_volume(&mut self, tenant: usize) -> Checked {
        let base = self.record(tenant);
        let Some((_, snapshot)) = base.past.snapshots().next_back() else {
            return Ok(());
        };
        let (version, is_of_clone) = (snapshot.version, base.past.base.is_some());
        let count = base.to_config().geometry.chunks(snapshot.size);
        let Some(chunks) = self.plan(count, base.mirror) else {
            return Ok(());
        };
        let name = format!("c{}", self.tenants.len());
        note!(self, "{name} is a clone of volume {tenant} at {version:x?}");
        self.count(if is_of_clone {
            "clone cloned"
        } else {
            "volume cloned"
        });
        self.commit_now(Command::Snapshots(SnapshotCommand::Clone {
            name: name.clone(),
            base: self.named(tenant),
            version,
            until: None,
            instance: 1,
            chunks,
        }));
        self.clock += 1;
        let cut = self.tenants[tenant].cuts.get(&version.version());
        let checker = cut.ok_or("a snapshot has no cut")?.frozen(self.clock);
        self.code_new_volume(&name);
        self.add_tenant(name, checker);
        Ok(())
    }
}
