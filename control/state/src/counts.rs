//! Sums over all volumes and VMs, which `rows` keeps up to date: volumes by owner, chunks that need attention, replicas
//! by disk, VMs by node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use unibody_dataplane::columns::LocationState;
use unibody_dataplane::placement::Placement;

use super::rows::Row;
use super::{Disk, DiskRecord, Network, Node, NodeId, Replica, ReplicaState, Vm, Volume};

impl Row for Node {
    type Key = NodeId;
    type Counts = ();

    fn count(_: &mut (), _: &NodeId, _: Option<&Self>, _: Option<&Self>) {}
}

impl Row for DiskRecord {
    type Key = Disk;
    type Counts = ();

    fn count(_: &mut (), _: &Disk, _: Option<&Self>, _: Option<&Self>) {}
}

impl Row for Network {
    type Key = String;
    type Counts = ();

    fn count(_: &mut (), _: &String, _: Option<&Self>, _: Option<&Self>) {}
}

/// Numbers of replicas on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// All of them.
    pub replicas: u64,
    /// Those in sync.
    pub in_sync: u64,
    /// Those for which the disk had no space.
    pub refused: u64,
    /// The columns. They are not among the replicas.
    pub columns: u64,
    /// Those that have a successor.
    pub columns_leaving: u64,
    /// Those that are being built.
    pub columns_arriving: u64,
}

impl Load {
    /// The entries that it takes of the disk's chunk table.
    pub fn entries(&self) -> u64 {
        self.replicas + self.columns
    }
}

/// Sums over all volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeCounts {
    /// The number of volumes that each node owns.
    pub owned: BTreeMap<NodeId, usize>,
    /// The volumes without an owner.
    pub free: BTreeSet<String>,
    /// The volumes that have a class, or are or were coded.
    pub with_layout: BTreeSet<String>,
    /// The volumes that are held back, by number.
    pub held: BTreeMap<u32, String>,
    /// For each volume, the number of chunks that have too many or too few replicas, or one that is not in sync.
    /// Volumes without such chunks are not listed.
    pub unhealthy: BTreeMap<String, u32>,
    /// The space, in bytes, that all replicas would need if all volumes were fully written.
    pub promised: u128,
    /// The replicas on each disk that has any.
    pub disks: BTreeMap<Disk, Load>,
    /// For each pair of disks, the number of chunks that have replicas on both. The lesser disk comes first.
    pub pairs: BTreeMap<(Disk, Disk), u32>,
    /// For each node and disk, the replicas on the disk of the volumes whose home is the node.
    pub by_home: BTreeMap<(NodeId, Disk), u32>,
    /// For each node, the chunks of those volumes.
    pub with_home: BTreeMap<NodeId, u32>,
}

/// The VMs on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placed {
    /// Their names.
    pub vms: BTreeSet<String>,
    /// Bytes of memory that are reserved for them, and for a VM that is moving there.
    pub memory: u128,
}

/// Sums over all VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VmCounts {
    /// The VM of each volume that belongs to one.
    pub users: BTreeMap<String, String>,
    /// The VMs on each node that has any.
    pub nodes: BTreeMap<NodeId, Placed>,
    /// The VMs that should run but are placed on no node.
    pub waiting: BTreeSet<String>,
    /// The VMs that should move to another node but have not been stopped yet.
    pub leaving: BTreeSet<String>,
    /// The VMs with an open move.
    pub moving: BTreeSet<String>,
    /// The placed VMs with each word for `apart`.
    pub apart: BTreeMap<String, BTreeSet<String>>,
    /// The VM that publishes each port of the nodes.
    pub ports: BTreeMap<u16, String>,
}

/// Changes the value of a key. Removes the key if the value becomes the default.
fn update<K: Ord + Clone, V: Default + PartialEq>(
    counts: &mut BTreeMap<K, V>,
    key: &K,
    change: impl FnOnce(&mut V),
) {
    let count = counts.entry(key.clone()).or_default();
    change(count);
    if *count == V::default() {
        counts.remove(key);
    }
}

fn is_healthy_chunk(volume: &Volume, slots: &[Replica]) -> bool {
    let is_healthy = |slot: &Replica| slot.state == ReplicaState::InSync && !slot.no_space && !slot.lost;
    slots.len() == volume.mirror as usize && slots.iter().all(is_healthy)
}

impl VolumeCounts {
    /// Counts `chunks` more chunks that have these replicas, or fewer if the number is negative.
    fn add_chunks(&mut self, name: &String, volume: &Volume, slots: &[Replica], chunks: i64) {
        let add_if = |count: &mut u64, counts: bool| {
            *count = count.strict_add_signed(if counts { chunks } else { 0 });
        };
        let add_chunks = |count: &mut u32| *count = count.strict_add_signed(chunks as i32);
        if !is_healthy_chunk(volume, slots) {
            update(&mut self.unhealthy, name, add_chunks);
        }
        if let Some(home) = &volume.home {
            update(&mut self.with_home, home, add_chunks);
        }
        for (at, slot) in slots.iter().enumerate() {
            update(&mut self.disks, &slot.disk, |load| {
                add_if(&mut load.replicas, true);
                add_if(&mut load.in_sync, slot.state == ReplicaState::InSync);
                add_if(&mut load.refused, slot.no_space);
            });
            if let Some(home) = volume.home {
                update(&mut self.by_home, &(home, slot.disk), add_chunks);
            }
            for other in &slots[at + 1..] {
                let pair = (slot.disk.min(other.disk), slot.disk.max(other.disk));
                update(&mut self.pairs, &pair, add_chunks);
            }
        }
    }
}

impl Row for Arc<Volume> {
    type Key = String;
    type Counts = VolumeCounts;

    fn count(counts: &mut VolumeCounts, name: &String, before: Option<&Self>, now: Option<&Self>) {
        for (volume, is_old) in before
            .map(|volume| (volume, true))
            .into_iter()
            .chain(now.map(|volume| (volume, false)))
        {
            let bytes = volume.promised();
            match is_old {
                true => counts.promised -= bytes,
                false => counts.promised += bytes,
            }
            match (volume.owner, is_old) {
                (Some(owner), _) => update(&mut counts.owned, &owner, |owned| match is_old {
                    true => *owned -= 1,
                    false => *owned += 1,
                }),
                (None, true) => drop(counts.free.remove(name)),
                (None, false) => drop(counts.free.insert(name.clone())),
            }
        }
        // A volume that is kept for its clones has its number under a new key.
        if let Some(before) = before.filter(|before| counts.held.get(&before.id) == Some(name)) {
            counts.held.remove(&before.id);
        }
        counts.held.extend(
            now.filter(|now| now.held.is_some())
                .map(|now| (now.id, name.clone())),
        );
        match now.is_some_and(|volume| volume.is_coded || volume.layout.class.is_some()) {
            true => counts.with_layout.insert(name.clone()),
            false => counts.with_layout.remove(name),
        };
        for (volume, sign) in [(now, 1), (before, -1)] {
            for (homes, columns) in volume.iter().flat_map(|volume| volume.columns.lists()) {
                for home in homes {
                    update(&mut counts.disks, &home.disk, |load| {
                        let add = |count: &mut u64, is: bool| {
                            *count = count.strict_add_signed(sign * i64::from(columns) * i64::from(is))
                        };
                        add(&mut load.columns, true);
                        add(&mut load.columns_leaving, home.is_whole() && homes.len() > 1);
                        add(&mut load.columns_arriving, home.state == LocationState::Unbuilt);
                    });
                }
            }
        }
        if let Some(volume) = now.or(before) {
            let empty = Placement::default();
            let old = before.map_or(&empty, |volume| &*volume.chunks);
            let new = now.map_or(&empty, |volume| &*volume.chunks);
            // With another home, the unchanged chunks count differently too.
            let is_rehomed = before.is_some_and(|before| before.home != volume.home);
            let steps = [(new, old), (new, &empty), (&empty, old)];
            let steps = if is_rehomed { &steps[1..] } else { &steps[..1] };
            // Add before subtracting, so that no number goes below zero.
            let changes = || steps.iter().flat_map(|(new, old)| new.changes(old));
            for (slots, chunks) in changes().filter(|(_, chunks)| *chunks > 0) {
                counts.add_chunks(name, volume, slots, chunks);
            }
            for (slots, chunks) in changes().filter(|(_, chunks)| *chunks < 0) {
                // The number of copies may have changed.
                counts.add_chunks(name, before.unwrap_or(volume), slots, chunks);
            }
        }
    }
}

impl Row for Arc<Vm> {
    type Key = String;
    type Counts = VmCounts;

    fn count(counts: &mut VmCounts, name: &String, before: Option<&Self>, now: Option<&Self>) {
        let is_waiting = |vm: &Vm| vm.spec.run && vm.node.is_none();
        let is_leaving = |vm: &Vm| vm.spec.run && vm.leaves;
        if let Some(vm) = before {
            for volume in &vm.spec.volumes {
                if counts.users.get(volume) == Some(name) {
                    counts.users.remove(volume);
                }
            }
            if let Some(node) = &vm.node {
                update(&mut counts.nodes, node, |placed| {
                    placed.vms.remove(name);
                    placed.memory -= u128::from(vm.memory());
                });
            }
            for publish in &vm.publish {
                counts.ports.remove(&publish.node_port);
            }
            if let Some(open) = vm.moving() {
                update(&mut counts.nodes, &open.order.to, |placed| {
                    placed.memory -= u128::from(vm.memory())
                });
                counts.moving.remove(name);
            }
            if let Some(word) = &vm.rules.apart {
                update(&mut counts.apart, word, |vms| {
                    vms.remove(name);
                });
            }
            counts.waiting.remove(name);
            counts.leaving.remove(name);
        }
        if let Some(vm) = now {
            for volume in &vm.spec.volumes {
                counts.users.insert(volume.clone(), name.clone());
            }
            if let Some(node) = &vm.node {
                update(&mut counts.nodes, node, |placed| {
                    placed.vms.insert(name.clone());
                    placed.memory += u128::from(vm.memory());
                });
            }
            for publish in &vm.publish {
                counts.ports.insert(publish.node_port, name.clone());
            }
            if let Some(open) = vm.moving() {
                update(&mut counts.nodes, &open.order.to, |placed| {
                    placed.memory += u128::from(vm.memory())
                });
                counts.moving.insert(name.clone());
            }
            if let Some(word) = vm.rules.apart.as_ref().filter(|_| vm.node.is_some()) {
                counts.apart.entry(word.clone()).or_default().insert(name.clone());
            }
            if is_waiting(vm) {
                counts.waiting.insert(name.clone());
            }
            if is_leaving(vm) {
                counts.leaving.insert(name.clone());
            }
        }
    }
}
