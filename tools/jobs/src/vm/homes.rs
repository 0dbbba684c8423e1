//! Chooses the homes of new VMs, before their volumes are placed.

use std::collections::BTreeMap;

use unibody_client::api::ClusterStatus;
use unibody_dataplane::ids::CHUNK;
use unibody_state::planner::homes::{FLASH, PLACED_MAX};
use unibody_vmm_adapter::spec::VmSpec;

/// The nodes that can be homes, by name.
pub(crate) struct Homes(BTreeMap<String, Home>);

struct Home {
    /// The memory that would be left if all VMs ran at home. Stopped VMs count, or a batch of new ones would get one home.
    left: i128,
    /// The volumes that are being imported. Their VMs do not exist yet.
    imports: i128,
    /// One of its disks can take a copy.
    has_room: bool,
}

impl Homes {
    pub(crate) fn of(status: &ClusterStatus) -> Self {
        let open = status
            .nodes
            .iter()
            .filter(|node| node.alive && !(node.witness || node.draining || node.maintenance));
        let mut homes = BTreeMap::from_iter(open.map(|node| {
            let (left, imports) = (node.memory.into(), 0);
            let has_room = status.disks.iter().any(|one| {
                let is_flash = one.node == node.name && FLASH.contains(&&*one.disk.class);
                is_flash && one.replicas * CHUNK < one.disk.capacity / 100 * PLACED_MAX
            });
            (
                node.name.clone(),
                Home {
                    left,
                    imports,
                    has_room,
                },
            )
        }));
        for vm in &status.vms {
            let node = vm.home.as_ref().map(|home| &home.node).or(vm.node.as_ref());
            if let Some(home) = node.and_then(|node| homes.get_mut(node)) {
                home.left -= i128::from(vm.memory);
            }
        }
        for volume in status.volumes.iter().filter(|one| one.volume.unfinished) {
            if let Some(home) = volume.home.as_ref().and_then(|home| homes.get_mut(&home.node)) {
                home.imports += 1;
            }
        }
        Homes(homes)
    }

    /// The home of a new VM, which counts for the next ones.
    pub(crate) fn choose(&mut self, spec: &VmSpec) -> Option<String> {
        let memory = i128::from(spec.memory.0);
        let allowed = self
            .0
            .iter_mut()
            .filter(|(node, _)| spec.nodes.is_empty() || spec.nodes.contains(node));
        let (node, home) = allowed.min_by_key(|(_, home)| {
            (
                home.left < memory,
                !home.has_room,
                home.imports * memory - home.left,
            )
        })?;
        home.left -= memory;
        Some(node.clone())
    }
}
