//! Failover: volumes and VMs of dead nodes continue on other nodes. Every volume without an owner gets one, so that it
//! heals, and every VM that should run gets a node. Disks are less urgent, and are planned only when there is nothing
//! to do here: see `evacuate` and `balancing`.
//!
//! The plan depends only on the control state and on what is known of the nodes. The state checks each command again
//! when it is applied, so a plan from an old state does no harm.
//!
//! This module does not decide when a lease is over. `raft` does (see [`Action::Take`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use unibody_dataplane::plane::VOLUMES_MAX;
use unibody_state::planner::NodeHealth;
use unibody_state::planner::hosts::{by_precedence, vms_on};
use unibody_state::{Command, NodeId, ReplicaState, State, Vm, Volume};

use super::fit::{Survey, VmPlacer};
use super::vacate;
use crate::cluster::COMMANDS_PER_ENTRY;

/// A planned command, with the condition under which it may be proposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Takes volumes and VMs from this node. Allowed only after the node's lease is over.
    Take(NodeId, Command),
    /// Allowed at any time.
    Do(Command),
}

/// What the leader needs to know, beyond the health of the nodes, to move VMs.
#[derive(Default)]
pub(crate) struct VmFacts {
    /// For each silent node, the whole seconds for which it has certainly had no lease.
    pub(super) waited: BTreeMap<NodeId, u64>,
    pub(super) survey: Arc<Survey>,
    /// Seconds since 1970.
    pub(super) now: u64,
}

/// Plans the next actions.
pub(crate) fn plan(state: &State, health: &BTreeMap<NodeId, NodeHealth>, facts: &VmFacts) -> Vec<Action> {
    let health = |node: NodeId| health.get(&node).copied().unwrap_or(NodeHealth::Suspect);
    let mut placer = VmPlacer::new(state, &facts.survey, |node| health(node) == NodeHealth::Up);
    let mut actions =
        Vec::from_iter(vacate::end_orphaned(state, |node| health(node) == NodeHealth::Up).map(Action::Do));
    let is_down = |node: &&NodeId| matches!(health(**node), NodeHealth::Down | NodeHealth::Out);
    for &node in state.nodes.keys().filter(is_down) {
        let mut commands = take_volumes(state, node);
        let waited = facts.waited.get(&node).copied().unwrap_or(0);
        commands.extend(take_vms(state, node, waited, &mut placer));
        if health(node) == NodeHealth::Out {
            commands.extend(strand_vms(state, node));
        }
        let batches = commands.chunks(COMMANDS_PER_ENTRY);
        actions.extend(batches.map(|batch| Action::Take(node, Command::Batch(batch.to_vec()))));
    }
    actions.extend(assign_owners(state, &health).into_iter().map(Action::Do));
    actions.extend(
        place_vms(state, &health, &mut placer, facts.now)
            .into_iter()
            .map(Action::Do),
    );
    actions
}

/// Whether a server answers, and nothing is left to take from the others. A new leader would begin its waits anew.
pub(super) fn is_over(state: &State, health: &BTreeMap<NodeId, NodeHealth>) -> bool {
    let is_settled = |(&node, health): (&NodeId, &NodeHealth)| match health {
        NodeHealth::Up => true,
        NodeHealth::Suspect => false,
        NodeHealth::Down | NodeHealth::Out => vms_on(state, [node])
            .iter()
            .all(|(_, vm)| vm.failover_wait().is_none()),
    };
    health.iter().all(is_settled)
        && state
            .servers()
            .any(|(node, _)| health.get(node) == Some(&NodeHealth::Up))
}

/// Takes the volumes from a node that is down, except those that [`Command::TakeVm`] takes with their VMs.
fn take_volumes(state: &State, node: NodeId) -> Vec<Command> {
    let is_owned = |volume: &Volume| volume.owner == Some(node);
    let goes_with_vm = |name: &str| state.node_using(name) == Some(node);
    // VMs can stay on a lost node for long. Counting their volumes avoids a loop over all volumes in each round.
    let of_vms = vms_on(state, [node])
        .into_iter()
        .flat_map(|(_, vm)| &vm.spec.volumes);
    let kept = of_vms
        .filter(|name| goes_with_vm(name) && is_owned(&state.volumes[*name]))
        .count();
    if state
        .volumes
        .counts()
        .owned
        .get(&node)
        .is_none_or(|owned| *owned == kept)
    {
        return Vec::new();
    }
    let volumes = state.volumes.iter();
    volumes
        .filter(|(name, volume)| is_owned(volume) && !goes_with_vm(name))
        .map(|(name, volume)| Command::Revoke {
            name: name.clone(),
            generation: volume.generation,
        })
        .collect()
}

/// Takes the VMs that can no longer send from a node that has had no lease for `seconds`.
fn take_vms(state: &State, node: NodeId, seconds: u64, placer: &mut VmPlacer<'_>) -> Vec<Command> {
    let take = |(name, vm): (&String, &Vm)| {
        let waited = vm.failover_wait().filter(|wait| u64::from(*wait) <= seconds)?;
        // If a VM should stop, or fits on no other node, it gets no node at all. If it kept the dead node, its volumes
        // would be handed to that node. Each round looks for room again.
        let to = vm.spec.run.then(|| placer.reserve(name, vm, None)).flatten();
        let (name, epoch) = (name.clone(), vm.epoch);
        Some(Command::TakeVm {
            name,
            epoch,
            waited,
            to,
        })
    };
    vms_on(state, [node]).into_iter().filter_map(take).collect()
}

/// Strands the VMs that stay on a node that is out. The next round takes their volumes, which need an owner to heal.
fn strand_vms(state: &State, node: NodeId) -> impl Iterator<Item = Command> {
    vms_on(state, [node])
        .into_iter()
        .filter(|(_, vm)| vm.failover_wait().is_none() && !vm.stranded && !vm.spec.volumes.is_empty())
        .map(|(name, vm)| Command::StrandVm {
            name: name.clone(),
            epoch: vm.epoch,
        })
}

/// Gives an owner to every volume without one, so that it heals. The owner is the node of the VM that uses the volume,
/// or else the node that has the most of its data. A temporary clone goes to the owner of its base, where backups run.
fn assign_owners(state: &State, health: &impl Fn(NodeId) -> NodeHealth) -> Vec<Command> {
    let mut commands = Vec::new();
    let counts = state.volumes.counts();
    let mut load = counts.owned.clone();
    let free = counts.free.iter();
    for (name, volume) in free.filter_map(|name| state.volumes.get_key_value(name)) {
        // A node that shuts down releases its volumes. They stay with a VM that is not taken from it at once.
        let stays = |vm: &&Vm| vm.failover_wait() != Some(0) || vm.node.map(health) == Some(NodeHealth::Up);
        let vm = state.vm_using(name).map(|vm| &*state.vms[vm]);
        let user = vm.filter(stays).and_then(|_| state.node_using(name));
        let nearest = || {
            let local_replicas = replicas_by_node(state, volume);
            let base = volume.past.until.and(volume.past.base.as_ref());
            let reader = base.and_then(|base| state.volumes.get(&base.volume)?.owner);
            state
                .servers()
                .map(|(node, _)| *node)
                .filter(|node| health(*node) == NodeHealth::Up)
                .filter(|node| load.get(node).is_none_or(|&owned| owned < VOLUMES_MAX))
                .max_by_key(|node| {
                    let owned = load.get(node).copied().unwrap_or(0);
                    (
                        !state.nodes[node].is_vacating(),
                        Some(*node) == reader,
                        local_replicas.get(node).copied().unwrap_or(0),
                        std::cmp::Reverse(owned),
                        std::cmp::Reverse(*node),
                    )
                })
        };
        if let Some(node) = user.or_else(nearest) {
            *load.entry(node).or_default() += 1;
            commands.push(Command::Attach {
                name: name.clone(),
                node,
                generation: volume.generation,
            });
        }
    }
    commands
}

/// The number of replicas in sync that each node has of a volume.
fn replicas_by_node(state: &State, volume: &Volume) -> BTreeMap<NodeId, usize> {
    let mut found = BTreeMap::new();
    for (slots, chunks) in volume.chunks.lists() {
        for slot in slots.iter().filter(|slot| slot.state == ReplicaState::InSync) {
            if let Some(record) = state.disks.get(&slot.disk) {
                *found.entry(record.node).or_default() += chunks as usize;
            }
        }
    }
    found
}

/// Gives a node to every VM that should run and has none. Then the next VM leaves a node that is drained or in
/// maintenance.
fn place_vms(
    state: &State,
    health: &impl Fn(NodeId) -> NodeHealth,
    placer: &mut VmPlacer<'_>,
    now: u64,
) -> Vec<Command> {
    let is_up = |node| health(node) == NodeHealth::Up;
    let mut commands = Vec::new();
    let mut is_one_leaving = false;
    let counts = state.vms.counts();
    let leaving = counts
        .leaving
        .iter()
        .filter_map(|name| state.vms.get_key_value(name));
    // A VM that stays on a lost node must not hold up the others.
    for (name, vm) in leaving.filter(|(_, vm)| vm.node.is_some_and(is_up) || vm.failover_wait().is_some()) {
        // The memory that was found for this VM when it was told to leave stays reserved until it has moved.
        placer.reserve(name, vm, None);
        is_one_leaving |= vacate::has_turn(vm, now);
    }
    for (name, vm) in by_precedence(state, &counts.waiting) {
        let owner = |volume: &String| state.volumes.get(volume)?.owner;
        let preferred = vm.spec.volumes.first().and_then(owner);
        if let Some(node) = placer.reserve(name, vm, preferred) {
            commands.push(Command::PlaceVm {
                name: name.clone(),
                node: Some(node),
                epoch: vm.epoch,
            });
        }
    }
    if !is_one_leaving {
        commands.extend(vacate::next(state, is_up, placer, now));
    }
    commands
}

#[cfg(test)]
#[path = "tests/failover.rs"]
pub(in crate::cluster) mod tests;
