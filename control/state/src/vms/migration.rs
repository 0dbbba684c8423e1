//! The rules for moving a running VM from its source node to a target.
//!
//! * A move ends once: by the switch, which gives the target the VM and all its volumes, or by keeping the VM where it is.
//!   Every other change of the VM's placement or definition keeps it.
//! * Only the source proposes the switch, when its guest stands still. Both nodes then follow [`State::verdict`].
//! * The number of a move is the placement that the target gets. It is never given again, so the VMM of a failed move
//!   cannot pass for a later placement.
//! * A node takes part in one move at a time.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::storage::owners::GENERATIONS_END;
use crate::{Applied, EVENT_BYTES_MAX, NodeId, Refused, State, Vm, check_range};

/// How long a guest may stand still by default before its move is given up, milliseconds.
pub const PAUSE_MAX_MS: u32 = 2_000;
/// The possible values of that limit.
pub const PAUSE_LIMITS_MS: RangeInclusive<u32> = 100..=600_000;
/// The possible rates of a move, bytes a second.
pub const BANDWIDTHS: RangeInclusive<u64> = 64 << 10..=1 << 40;
/// For so many seconds the balancer does not return a VM to a node that it has left.
pub const NO_RETURN_S: u64 = 7 * DAY_S;
const DAY_S: u64 = 24 * 3600;

/// Why a VM is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveCause {
    /// An operator has asked for it.
    Operator,
    /// Its node is being drained, or is in maintenance.
    Vacate,
    /// The balancer has chosen it. Such a move never slows the guest down.
    Balance,
}

/// What a move is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveOrder {
    /// The target.
    pub to: NodeId,
    /// Why.
    pub cause: MoveCause,
    /// When it was proposed, seconds since 1970.
    pub at: u64,
    /// The most bytes a second, unless the source is to choose.
    pub bandwidth: Option<u64>,
    /// See [`PAUSE_MAX_MS`].
    pub pause_max_ms: u32,
}

impl MoveOrder {
    /// An order with the default limits.
    pub fn new(to: NodeId, cause: MoveCause, at: u64) -> Self {
        MoveOrder {
            to,
            cause,
            at,
            bandwidth: None,
            pause_max_ms: PAUSE_MAX_MS,
        }
    }
}

/// How a move has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveOutcome {
    /// It has not.
    Open,
    /// The target has the VM.
    Switched,
    /// The target has not got the VM, for this reason.
    Kept(String),
}

/// A reason for a failed move for which maintenance does not shut the VM down: it might not start on another node, or its user
/// wants to keep its memory.
///
/// The released formats have no key for it. It is stored as a fixed phrase in [`MoveOutcome::Kept`], which `Display` writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A machine lacks real memory for the guest.
    LacksMemory,
    /// The guest is paused.
    Paused,
}

impl Obstacle {
    fn stored(self) -> &'static str {
        match self {
            Obstacle::LacksMemory => "of memory, more than the machine can spare",
            Obstacle::Paused => "it is paused: `unibody vm resume",
        }
    }
}

impl std::fmt::Display for Obstacle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.stored())
    }
}

impl MoveOutcome {
    /// The obstacle at which the move has failed, if any.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let MoveOutcome::Kept(why) = self else { return None };
        [Obstacle::LacksMemory, Obstacle::Paused]
            .into_iter()
            .find(|one| why.contains(one.stored()))
    }
}

/// The present or last move of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmMove {
    /// The number of the placement on the target.
    pub number: u32,
    /// The source.
    pub from: NodeId,
    /// What it is to do.
    pub order: MoveOrder,
    /// How it has ended.
    pub outcome: MoveOutcome,
    /// How many moves with this cause came right before it: failed ones off the same node, or any of the balancer with less
    /// than a day in between.
    pub repeats: u32,
    /// When the VM last left each node, unless that node had to be vacated. Entries older than [`NO_RETURN_S`] are dropped.
    pub left: BTreeMap<NodeId, u64>,
}

/// What the balancer does about load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Balancing {
    /// It moves VMs.
    On,
    /// It records in events what it would move.
    #[default]
    Advise,
    /// Nothing.
    Off,
}

/// A command that concerns moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum MigrationCommand {
    /// Begins a move, and reserves the VM's memory on the target.
    Begin {
        /// The VM.
        name: String,
        /// [`Vm::next_epoch`], as the caller has seen it.
        number: u32,
        /// What to do.
        order: MoveOrder,
    },
    /// Gives the target the VM and its volumes. The source has stopped the guest and all its I/O.
    Switch {
        /// The VM.
        name: String,
        /// The move.
        number: u32,
        /// The generation in which the source has served each volume since the copy began.
        generations: BTreeMap<String, u32>,
    },
    /// Ends a move without a switch.
    Keep {
        /// The VM.
        name: String,
        /// The move.
        number: u32,
        /// The reason, for the operator.
        why: String,
    },
    /// Sets whether VMs that cannot leave a node alive stay there while it is vacated.
    LiveOnly {
        /// The node.
        node: NodeId,
        /// True keeps them, false shuts them down.
        on: bool,
    },
    /// Sets what the balancer does.
    SetBalancing(Balancing),
}

/// What a node does with a VMM that takes part in a move, and whose guest stands still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing: the move is open.
    Wait,
    /// It lets the guest go on.
    Run,
    /// It kills the VMM.
    End,
}

impl Vm {
    /// Its move, if that is open.
    pub fn moving(&self) -> Option<&VmMove> {
        self.last_move
            .as_ref()
            .filter(|last| last.outcome == MoveOutcome::Open)
    }

    /// The number of its next placement or move.
    pub fn next_epoch(&self) -> u32 {
        self.epoch.wrapping_add(self.drawn).wrapping_add(1)
    }

    /// Its last move, if that has failed to vacate the node under the present placement, and not long before `now`.
    pub fn failed_to_vacate(&self, now: u64) -> Option<&VmMove> {
        self.last_move.as_ref().filter(|last| {
            self.drawn > 0
                && last.order.cause == MoveCause::Vacate
                && matches!(last.outcome, MoveOutcome::Kept(_))
                && now.abs_diff(last.order.at) < DAY_S
        })
    }

    /// Ends its move without a switch, if that is open.
    pub(crate) fn keep(&mut self, why: &str) {
        if let Some(last) = self
            .last_move
            .as_mut()
            .filter(|last| last.outcome == MoveOutcome::Open)
        {
            last.outcome = MoveOutcome::Kept(why[..why.floor_char_boundary(EVENT_BYTES_MAX)].to_owned());
        }
    }
}

impl State {
    /// What `node` does with its VMM of the move `number`, which was started for `placement`. The state must be at least as
    /// new as the beginning of that move.
    pub fn verdict(&self, name: &str, number: u32, node: NodeId, placement: u32) -> Verdict {
        match self.vms.get(name) {
            Some(vm) if vm.moving().is_some_and(|open| open.number == number) => Verdict::Wait,
            Some(vm) if vm.node == Some(node) && vm.epoch == placement && !vm.stranded => Verdict::Run,
            _ => Verdict::End,
        }
    }

    /// The open moves, by VM.
    pub fn open_moves(&self) -> Vec<(&String, &VmMove)> {
        let counts = self.vms.counts();
        let vms = counts
            .moving
            .iter()
            .filter_map(|name| self.vms.get_key_value(name));
        vms.filter_map(|(name, vm)| Some((name, vm.moving()?))).collect()
    }

    /// The VM that moves from or to a node.
    pub fn moving_on(&self, node: NodeId) -> Option<&String> {
        let mut open = self.open_moves().into_iter();
        Some(
            open.find(|(_, open)| open.from == node || open.order.to == node)?
                .0,
        )
    }

    pub(crate) fn apply_migration(&mut self, command: &MigrationCommand) -> Result<Applied, Refused> {
        match command {
            MigrationCommand::Begin { name, number, order } => self.begin_move(name, *number, *order)?,
            MigrationCommand::Switch {
                name,
                number,
                generations,
            } => self.switch(name, *number, generations)?,
            MigrationCommand::Keep { name, number, why } => {
                self.open_move(name, *number)?;
                self.vm_mut(name)?.keep(why);
            }
            MigrationCommand::LiveOnly { node, on } => {
                self.nodes.get_mut(node).ok_or(Refused::NoNode(*node))?.live_only = *on;
            }
            MigrationCommand::SetBalancing(balancing) => self.balancing = *balancing,
        }
        Ok(Applied::Done)
    }

    fn open_move(&self, name: &str, number: u32) -> Result<&VmMove, Refused> {
        let vm = self.vm(name)?;
        vm.moving()
            .filter(|open| open.number == number)
            .ok_or_else(|| Refused::overtaken(name))
    }

    fn begin_move(&mut self, name: &str, number: u32, order: MoveOrder) -> Result<(), Refused> {
        check_range(
            "the longest pause in milliseconds",
            order.pause_max_ms,
            PAUSE_LIMITS_MS,
        )?;
        order.bandwidth.map_or(Ok(()), |rate| {
            check_range("the bandwidth in bytes a second", rate, BANDWIDTHS)
        })?;
        let vm = self.vm(name)?;
        let conflict = |why| Err(Refused::Conflict(why));
        if number != vm.next_epoch() {
            return Err(Refused::overtaken(name));
        }
        let Some(from) = vm.node.filter(|_| vm.spec.run && !vm.leaves && !vm.stranded) else {
            return conflict(format!(
                "VM {name} does not run, or is being stopped: see `unibody vm status {name}`"
            ));
        };
        if from == order.to {
            return conflict(format!("VM {name} is on node {} already", self.nodes[&from].name));
        }
        for node in [from, order.to] {
            if let Some(other) = self.moving_on(node) {
                let node = &self.nodes[&node].name;
                return conflict(format!(
                    "node {node} is busy with the migration of VM {other}: wait for its end"
                ));
            }
        }
        if self
            .running_drill()
            .is_some_and(|drill| !drill.step.disks.is_empty())
        {
            return conflict("a drill has taken disks away: wait for its end".into());
        }
        self.check_takes_vm(order.to, name, vm.memory())?;
        let before = match order.cause {
            MoveCause::Operator => None,
            MoveCause::Vacate => vm.failed_to_vacate(order.at),
            MoveCause::Balance => (vm.last_move.as_ref())
                .filter(|last| last.order.cause == order.cause && order.at.abs_diff(last.order.at) < DAY_S),
        };
        let repeats = before.map_or(0, |last| last.repeats.saturating_add(1));
        let vm = self.vm_mut(name)?;
        let mut left = vm.last_move.take().map(|last| last.left).unwrap_or_default();
        left.retain(|_, at| order.at.abs_diff(*at) < NO_RETURN_S);
        vm.drawn = vm.drawn.wrapping_add(1);
        vm.last_move = Some(VmMove {
            number,
            from,
            order,
            outcome: MoveOutcome::Open,
            repeats,
            left,
        });
        Ok(())
    }

    /// The memory, the retired NICs and the fence stay, since the guest still runs with the definition of its start.
    fn switch(
        &mut self,
        name: &str,
        number: u32,
        generations: &BTreeMap<String, u32>,
    ) -> Result<(), Refused> {
        let mut last = self.open_move(name, number)?.clone();
        let mut volumes = self.vms[name].spec.volumes.clone();
        if self.format >= crate::FORMAT_WITH_GUESTS {
            // After an edit the guest has other volumes than its definition. Those that it lacks follow as after a start.
            generations
                .keys()
                .filter(|name| !volumes.contains(name))
                .try_for_each(|name| self.check_no_vm(name))?;
            volumes = generations.keys().cloned().collect();
        }
        for name in &volumes {
            let volume = self.volume(name)?;
            if volume.owner != Some(last.from) || generations.get(name) != Some(&volume.generation) {
                return Err(Refused::overtaken(name));
            }
            // The switch takes one generation, and the target's attachment takes another.
            if volume.generation + 2 >= GENERATIONS_END {
                return Err(Refused::Generations(name.clone()));
            }
        }
        for name in &volumes {
            self.hand_over(name, generations[name], last.order.to)?;
        }
        last.outcome = MoveOutcome::Switched;
        if last.order.cause != MoveCause::Vacate {
            last.left.insert(last.from, last.order.at);
        }
        let vm = self.vm_mut(name)?;
        (vm.node, vm.epoch, vm.drawn) = (Some(last.order.to), number, 0);
        vm.last_move = Some(last);
        Ok(())
    }

    /// Gives the VMs that have failed to leave a node all their attempts again: their last one counts as long ago.
    /// Since format 28, those that have not shut down yet may stay.
    pub(crate) fn forget_attempts(&mut self, node: NodeId) {
        if self.format >= crate::FORMAT_WITH_SAFE_DEFAULTS {
            self.vms.change_each(
                |vm| vm.node == Some(node) && vm.leaves && !vm.abandoned,
                |vm| std::sync::Arc::make_mut(vm).leaves = false,
            );
        }
        let has_tried = |vm: &Vm| {
            let last = vm.last_move.as_ref();
            vm.node == Some(node)
                && last.is_some_and(|last| {
                    last.order.cause == MoveCause::Vacate && vm.drawn > 0 && last.order.at > 0
                })
        };
        self.vms.change_each(
            |vm| has_tried(vm),
            |vm| {
                std::sync::Arc::make_mut(vm)
                    .last_move
                    .iter_mut()
                    .for_each(|last| last.order.at = 0)
            },
        );
    }

    /// Checks the invariants of moves.
    pub(crate) fn check_migrations(&self) -> Result<(), String> {
        for (name, vm) in &self.vms {
            if let Some(open) = vm.moving()
                && (vm.node != Some(open.from)
                    || !self.nodes.contains_key(&open.order.to)
                    || open.number.wrapping_add(1) != vm.next_epoch())
            {
                return Err(format!("VM {name}: impossible migration"));
            }
        }
        Ok(())
    }
}
