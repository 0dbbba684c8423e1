//! What the control state asks of the VMs on a node, as pure functions.

use std::collections::BTreeMap;
use std::time::Duration;

use unibody_state::{NodeId, State};

/// How long a guest may take to shut down by default.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// The limits of the VMs on a node, in percent of a core.
pub(super) fn cpu_limits(state: &State, me: NodeId) -> BTreeMap<String, u32> {
    let counts = state.vms.counts();
    let placed = counts.nodes.get(&me).into_iter().flat_map(|placed| &placed.vms);
    let limit = |name: &String| {
        let percent = state.vms.get(name)?.limit.cpu_percent;
        (percent > 0).then(|| (name.clone(), percent))
    };
    placed.filter_map(limit).collect()
}

/// How long the guest of a VM that runs here may take to shut down, or `None` if the VM should keep running.
/// `placement`: the placement for which the VM was started.
pub(super) fn time_to_end(state: &State, me: NodeId, name: &str, placement: Option<u32>) -> Option<Duration> {
    let placed = state
        .vms
        .get(name)
        .filter(|vm| vm.node == Some(me) && placement == Some(vm.epoch) && !vm.stranded);
    match placed {
        // A moved or stranded VM is killed at once. Its volumes have had another owner, so its I/O can only fail.
        None => Some(Duration::ZERO),
        Some(vm) if !vm.spec.run => {
            let seconds = vm.seconds.map(|seconds| Duration::from_secs(seconds.into()));
            Some(seconds.unwrap_or(SHUTDOWN_TIMEOUT))
        }
        // The leader has decided whether the VM should leave, because it knows whether another node has room.
        Some(vm) => vm.leaves.then_some(SHUTDOWN_TIMEOUT),
    }
}

/// Chooses a random other node with room for a VM. The choice is random so that a node that cannot run the VM either
/// is not chosen again and again.
pub(super) fn choose_other_node(
    state: &State,
    me: NodeId,
    memory: u64,
    random_number: u128,
) -> Option<NodeId> {
    let others = state.nodes.iter().filter(|(id, node)| **id != me && !node.drain);
    let fit: Vec<_> = others
        .map(|(id, _)| *id)
        .filter(|id| state.memory_free(*id) >= memory)
        .collect();
    let at = random_number.checked_rem(fit.len() as u128)?;
    Some(fit[at as usize])
}
