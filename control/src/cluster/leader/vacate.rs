//! Takes VMs off nodes that are drained or in maintenance, one at a time and the smallest first. A VM is moved alive, and
//! shut down only if that keeps failing for a reason that a new start would not have. Its guest is only asked to, and never killed.

use unibody_state::planner::hosts::vms_on;
use unibody_state::{
    Command, MigrationCommand, MoveCause, MoveOrder, NodeId, PAUSE_MAX_MS, State, Vm, VmMove,
};

use super::fit::VmPlacer;

/// Moves that are tried before a VM is shut down. Each may pause the guest twice as long as the one before.
const ATTEMPTS: u32 = 3;
/// Seconds from the beginning of each to that of the next. They outlast a guest's boot or a VMM's reconnection. The last
/// is for a VM that may not be shut down.
const RETRY_S: [u64; ATTEMPTS as usize] = [5, 20, 300];

/// Seconds from the beginning of its last move for which a guest that is to shut down holds up the other VMs.
const SHUTDOWN_S: u64 = 90;

/// Whether a VM that was told to leave still has its turn. A guest may never shut down.
pub(super) fn has_turn(vm: &Vm, now: u64) -> bool {
    vm.failed_to_vacate(now)
        .is_some_and(|last| now.abs_diff(last.order.at) < SHUTDOWN_S)
}

/// The next step, if a VM fits on another node.
pub(super) fn next(
    state: &State,
    is_up: impl Fn(NodeId) -> bool,
    placer: &mut VmPlacer<'_>,
    now: u64,
) -> Option<Command> {
    let vacating = state
        .nodes
        .iter()
        .filter(|(id, node)| node.is_vacating() && is_up(**id));
    let mut vms = vms_on(state, vacating.map(|(id, _)| *id));
    vms.retain(|(_, vm)| {
        vm.spec.run && !vm.leaves && vm.node.is_some_and(|node| state.moving_on(node).is_none())
    });
    vms.sort_by_key(|(_, vm)| vm.memory());
    if state
        .open_moves()
        .iter()
        .any(|(_, open)| open.order.cause == MoveCause::Vacate)
    {
        return None;
    }
    vms.into_iter()
        .find_map(|(name, vm)| step(state, placer, name, vm, now))
}

/// Whether the reason for which a move was refused also forbids a shutdown.
fn forbids_shutdown(failed: &VmMove) -> bool {
    failed.outcome.obstacle().is_some()
}

/// The attempts that a VM has used up with this failed move. Its limit on the pause tells those before it.
fn attempts_used(failed: &VmMove) -> u32 {
    let before = (failed.order.pause_max_ms / PAUSE_MAX_MS).checked_ilog2();
    before.unwrap_or(0) + u32::from(!forbids_shutdown(failed))
}

/// Whether a VM stays for the time being after this failed move.
pub(crate) fn is_unmovable(state: &State, failed: &VmMove) -> bool {
    failed.repeats + 1 >= ATTEMPTS && (state.nodes[&failed.from].live_only || forbids_shutdown(failed))
}

fn step(state: &State, placer: &mut VmPlacer<'_>, name: &str, vm: &Vm, now: u64) -> Option<Command> {
    let (failed, is_live_only) = (vm.failed_to_vacate(now), state.nodes[&vm.node?].live_only);
    let attempts = failed.map_or(0, attempts_used);
    if !vm.stranded && (attempts < ATTEMPTS || is_live_only) {
        let pause = |last: &VmMove| RETRY_S[last.repeats.min(ATTEMPTS - 1) as usize];
        if failed.is_some_and(|last| now.abs_diff(last.order.at) < pause(last))
            || state.running_drill().is_some()
        {
            return None;
        }
        if let Some(to) = placer.reserve_target(name, vm) {
            let mut order = MoveOrder::new(to, MoveCause::Vacate, now);
            order.pause_max_ms <<= attempts.min(ATTEMPTS - 1);
            let (name, number) = (name.to_owned(), vm.next_epoch());
            return state
                .moving_on(to)
                .is_none()
                .then_some(Command::Migration(MigrationCommand::Begin {
                    name,
                    number,
                    order,
                }));
        }
    }
    let stays = is_live_only || !vm.stranded && failed.is_some_and(forbids_shutdown);
    // A new definition may need less memory than the running guest has.
    (!stays && placer.reserve(name, vm, None).is_some()).then(|| Command::LeaveVm {
        name: name.to_owned(),
        epoch: vm.epoch,
    })
}

/// Ends the moves of which a node is silent. They would keep the other node's memory and its one move.
pub(super) fn end_orphaned(state: &State, is_up: impl Fn(NodeId) -> bool) -> impl Iterator<Item = Command> {
    state.open_moves().into_iter().filter_map(move |(name, open)| {
        let silent = [open.from, open.order.to]
            .into_iter()
            .find(|node| !is_up(*node))?;
        Some(Command::Migration(MigrationCommand::Keep {
            name: name.clone(),
            number: open.number,
            why: format!("node {} does not answer", state.nodes[&silent].name),
        }))
    })
}
