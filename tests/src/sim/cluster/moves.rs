//! The guest of the first volume moves from node to node. The rules are those of `control/src/cluster/member/migration`.
//!
//! The source neither flushes nor detaches, and its mirror works on until it notices the switch. The checker sees whether the
//! target has all acknowledged writes. A guest's memory is a count of its operations, which shows two guests or an outdated one.

use std::collections::BTreeMap;

use unibody_state::{Command, MigrationCommand, MoveCause, MoveOrder, Verdict, VmSpec};

use super::Cluster;
use super::consensus::Purpose;
use super::world::NAME;
use crate::sim::common::run::{Checked, note};

const VM: &str = "m";

/// A mistake in the rules, to show that the checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveBug {
    /// The source lets its guest go on when the switch takes long.
    SourceGivesUp,
    /// The source proposes the switch while its guest runs.
    SourceNotHeld,
}

/// The moves of a run.
pub(super) struct Moves {
    bug: Option<MoveBug>,
    /// For each boot of a guest, the most operations that it has begun anywhere.
    newest: BTreeMap<u64, u64>,
}

/// The memory of a guest.
#[derive(Clone, Copy, Default)]
pub(super) struct Memory {
    boot: u64,
    ops: u64,
}

/// A node's part in a move. It outlives the node's process, as the VMM does.
#[derive(Clone, Copy)]
pub(super) struct Part {
    number: u32,
    placement: u32,
    /// The length of the log with the beginning of the move.
    begun: usize,
    step: Step,
}

#[derive(Clone, Copy)]
enum Step {
    Stopping { owner: u64, generation: u32, to: usize },
    Proposed,
    Loaded(Memory),
}

impl Cluster {
    /// Turns moves on.
    pub(super) fn create_vm(&mut self, bug: Option<MoveBug>) {
        let vm = VmSpec {
            definition: "{}".into(),
            memory: 1,
            volumes: vec![NAME.into()],
            run: true,
        };
        self.commit_now(Command::CreateVm {
            name: VM.into(),
            vm,
            epoch: 0,
        });
        self.moves = Some(Moves {
            bug,
            newest: BTreeMap::new(),
        });
    }

    fn has_bug(&self, bug: MoveBug) -> bool {
        self.moves.as_ref().is_some_and(|moves| moves.bug == Some(bug))
    }

    /// Whether the guest of a seat stands still for a move.
    pub(super) fn is_held(&self, seat: usize) -> bool {
        self.seats[seat].part.is_some() && !self.has_bug(MoveBug::SourceNotHeld)
    }

    /// Counts an operation of a guest, which must have the newest memory of its boot.
    pub(super) fn check_memory(&mut self, seat: usize) -> Checked {
        let (Some(moves), memory) = (&mut self.moves, &mut self.seats[seat].memory) else {
            return Ok(());
        };
        if memory.ops == 0 {
            memory.boot = moves.newest.len() as u64;
        }
        memory.ops += 1;
        match moves.newest.insert(memory.boot, memory.ops).unwrap_or(0) < memory.ops {
            true => Ok(()),
            false => Err(format!("the guest of seat {seat} has also run elsewhere")),
        }
    }

    /// Takes the next step of a node. Its seat for the first volume has its number.
    pub(super) fn follow_moves(&mut self, node: usize) -> Checked {
        let Some(vm) = self.sites[node].state.vms.get(VM) else {
            return Ok(());
        };
        if let Some(number) = vm.moving().map(|open| open.number)
            && self.random.one_in(16)
        {
            let (name, why) = (VM.into(), "it takes long".into());
            self.propose(
                node,
                Command::Migration(MigrationCommand::Keep { name, number, why }),
                Purpose::Nothing,
            );
        }
        let site = &self.sites[node];
        match self.seats[node].part {
            None => self.begin_move(node),
            Some(part) if site.applied < part.begun => {}
            Some(part) => match site.state.verdict(VM, part.number, site.id, part.placement) {
                Verdict::Wait => self.advance_move(node, part),
                verdict => return self.end_move(node, part, verdict),
            },
        }
        Ok(())
    }

    fn try_commit(&mut self, command: Command) -> bool {
        let is_accepted = self.raft.state.clone().apply(&command).is_ok();
        if is_accepted {
            self.commit_now(command);
        }
        is_accepted
    }

    /// Perhaps has the operator move the guest of this node.
    fn begin_move(&mut self, node: usize) {
        let is_due = self.faulty && self.seats[node].guest && self.random.one_in(4);
        let Some(owner) = self.seats[node]
            .owner
            .filter(|&id| is_due && self.serving(0) == Some(id))
        else {
            return;
        };
        let (vm, here) = (&self.raft.state.vms[VM], Some(self.sites[node].id));
        // After a failover the VM follows its volume.
        if vm.node != here
            && !self.try_commit(Command::PlaceVm {
                name: VM.into(),
                node: here,
                epoch: vm.epoch,
            })
        {
            return;
        }
        let (vm, to) = (
            &self.raft.state.vms[VM],
            self.random.below(self.sites.len() as u64) as usize,
        );
        let (number, placement) = (vm.next_epoch(), vm.epoch);
        let order = MoveOrder::new(self.sites[to].id, MoveCause::Operator, 1);
        if self.try_commit(Command::Migration(MigrationCommand::Begin {
            name: VM.into(),
            number,
            order,
        })) {
            note!(self, "move {number} from node {node} to node {to}");
            let step = Step::Stopping {
                owner,
                generation: self.owners[&owner].generation,
                to,
            };
            self.seats[node].part = Some(Part {
                number,
                placement,
                begun: self.raft.log.len(),
                step,
            });
        }
    }

    /// The source copies its guest as soon as that has no operation in flight, and proposes the switch.
    fn advance_move(&mut self, node: usize, part: Part) {
        let Step::Stopping {
            owner,
            generation,
            to,
        } = part.step
        else {
            if matches!(part.step, Step::Proposed) && self.has_bug(MoveBug::SourceGivesUp) {
                self.seats[node].part = None;
            }
            return;
        };
        let (source, target, number) = (&self.seats[node], &self.seats[to], part.number);
        let is_ready =
            self.sites[to].running() && !target.guest && target.owner.is_none() && target.part.is_none();
        if !is_ready || self.blocked(node, to) || source.owner != Some(owner) || !source.ops.is_empty() {
            return;
        }
        self.seats[to].part = Some(Part {
            placement: number,
            step: Step::Loaded(source.memory),
            ..part
        });
        self.seats[node].part = Some(Part {
            step: Step::Proposed,
            ..part
        });
        let (name, generations) = (VM.into(), [(NAME.into(), generation)].into());
        self.propose(
            node,
            Command::Migration(MigrationCommand::Switch {
                name,
                number,
                generations,
            }),
            Purpose::Nothing,
        );
    }

    fn end_move(&mut self, node: usize, part: Part, verdict: Verdict) -> Checked {
        note!(self, "move {} on node {node}: {verdict:?}", part.number);
        let seat = &mut self.seats[node];
        seat.part = None;
        match (part.step, verdict) {
            (Step::Loaded(memory), Verdict::Run) if !seat.guest => {
                self.count("guest moved");
                self.guest_starts(node);
                self.seats[node].memory = memory;
            }
            (Step::Loaded(_), _) | (Step::Stopping { .. }, Verdict::Run) => {}
            (_, Verdict::Run) => self.count("switch refused"),
            _ => match seat.owner.filter(|_| !seat.ops.is_empty()) {
                Some(id) => self.end_owner(id, true)?,
                None => self.guest_dies(node),
            },
        }
        Ok(())
    }
}
