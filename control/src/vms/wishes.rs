//! What the control state asks of the VMs on a node, as pure functions.

use std::collections::BTreeMap;
use std::time::Duration;

use unibody_state::{NodeId, State};

/// How long a guest has to shut down whose machine an operator has declared off.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(60);

/// How a VM that runs here is to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Its guest is asked to shut down, and is killed after this time.
    Within(Duration),
    /// Its guest is asked until it shuts down.
    Stop,
    /// The same, but not while it is paused: no user has asked for this.
    Leave,
}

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

/// How a VM that runs here is to end, or `None` if it should keep running. `placement`: the placement for which the VM was
/// started.
pub(super) fn end_of(state: &State, me: NodeId, name: &str, placement: Option<u32>) -> Option<End> {
    let placed = state
        .vms
        .get(name)
        .filter(|vm| vm.node == Some(me) && placement == Some(vm.epoch) && !vm.stranded);
    // A moved or stranded VM is killed at once. Its volumes have had another owner, so its I/O can only fail.
    let Some(vm) = placed else {
        return Some(End::Within(Duration::ZERO));
    };
    match vm.seconds.filter(|_| !vm.spec.run) {
        Some(seconds) => Some(End::Within(Duration::from_secs(seconds.into()))),
        None if vm.abandoned => Some(End::Within(ABANDONED_TIMEOUT)),
        None if !vm.spec.run => Some(End::Stop),
        // The leader has decided whether the VM should leave, because it knows whether another node has room.
        None => vm.leaves.then_some(End::Leave),
    }
}

/// Whether another node has room for a VM.
pub(super) fn fits_elsewhere(state: &State, me: NodeId, memory: u64) -> bool {
    let mut others = state.nodes.iter().filter(|(id, node)| **id != me && !node.drain);
    others.any(|(id, _)| state.memory_free(*id) >= memory)
}
