//! Whether a VM fits on a node. The leader, `vm start --on` and the status all go by the same obstacles and lacks, so they agree.
//!
//! Only a node knows whether it has the networks, the VMM, the firmware and the files of a VM. The nodes are asked when
//! a VM needs a node, so an idle cluster checks nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use unibody_client::status::Lacks;
use unibody_state::planner::hosts::{Hosts, obstacles};
use unibody_state::{NodeId, State, Vm};

/// VMs that need a node, and the nodes to ask about them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Question {
    pub(crate) vms: BTreeMap<String, Arc<Vm>>,
    pub(crate) nodes: Vec<NodeId>,
}

/// What nodes lack for VMs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survey {
    pub(crate) question: Question,
    /// The answers of the nodes, by VM.
    pub(crate) answers: BTreeMap<NodeId, BTreeMap<String, Lacks>>,
}

impl Survey {
    /// What a node lacks for a VM.
    pub(crate) fn missing(&self, name: &str, vm: &Vm, node: NodeId) -> Vec<String> {
        match self.lacks(name, vm, node) {
            Some(lacks) => lacks.missing.clone(),
            None => vec!["it has not answered whether it can run the VM".into()],
        }
    }

    /// A node's answer about a VM, unless the VM has another definition by now.
    pub(super) fn lacks(&self, name: &str, vm: &Vm, node: NodeId) -> Option<&Lacks> {
        let asked = self.question.vms.get(name)?;
        let lacks = self.answers.get(&node)?.get(name);
        lacks.filter(|_| asked.spec.definition == vm.spec.definition)
    }
}

/// A node that may get a VM.
#[derive(Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    /// Whether it answers.
    pub(crate) is_up: bool,
    /// Its unreserved memory for VMs, in bytes.
    pub(crate) free: u64,
}

/// Whether a VM can be placed on a node. If not, returns all reasons.
pub(crate) fn fits(
    state: &State,
    survey: &Survey,
    name: &str,
    vm: &Vm,
    on: Candidate,
) -> Result<(), Vec<String>> {
    let Some(node) = state.nodes.get(&on.node).filter(|_| on.is_up) else {
        return Err(vec!["it does not answer".into()]);
    };
    let mut reasons = obstacles(node, on.free, vm, vm.spec.memory);
    if !node.witness {
        reasons.extend(survey.missing(name, vm, on.node));
    }
    reasons.is_empty().then_some(()).ok_or(reasons)
}

/// Chooses nodes for the VMs of one round, and counts the memory that they will need.
pub(crate) struct VmPlacer<'a> {
    state: &'a State,
    survey: &'a Survey,
    hosts: Hosts<'a>,
}

impl<'a> VmPlacer<'a> {
    pub(crate) fn new(state: &'a State, survey: &'a Survey, is_up: impl Fn(NodeId) -> bool) -> Self {
        let hosts = Hosts::new(state, is_up);
        VmPlacer { state, survey, hosts }
    }

    /// Reserves a node for the start of a VM. Its home is preferred, or else the given node. Nodes on which it has recently
    /// failed to start come last.
    pub(super) fn reserve(&mut self, name: &str, vm: &Vm, preferred: Option<NodeId>) -> Option<NodeId> {
        let VmPlacer { state, survey, hosts } = self;
        let preferred = state.home_of(vm).or(preferred);
        hosts.reserve(name, vm, vm.spec.memory, |node| {
            let has_failed = survey
                .lacks(name, vm, node)
                .is_some_and(|lacks| lacks.failed.is_some());
            survey
                .missing(name, vm, node)
                .is_empty()
                .then_some((!has_failed, Some(node) == preferred))
        })
    }

    /// Reserves a target for the move of a VM. After a failed move the nodes take turns, by their numbers.
    pub(crate) fn reserve_target(&mut self, name: &str, vm: &Vm) -> Option<NodeId> {
        let VmPlacer { state, survey, hosts } = self;
        let can = |node| Some(node) != vm.node && survey.missing(name, vm, node).is_empty();
        let Some(failed) = vm.last_move.as_ref().filter(|_| vm.drawn > 0) else {
            return hosts.reserve(name, vm, vm.memory(), |node| {
                can(node).then_some((true, Some(node) == state.home_of(vm)))
            });
        };
        let mut nodes: Vec<_> = state.nodes.keys().copied().filter(|node| can(*node)).collect();
        nodes.sort_by_key(|node| (hosts.rival(name, vm, *node).is_some(), *node <= failed.order.to));
        nodes.into_iter().find_map(|next| {
            hosts.reserve(name, vm, vm.memory(), |node| {
                (node == next).then_some((true, false))
            })
        })
    }
}

/// The VMs that should run and need a node: those that have none, those that are to leave theirs, and those that may be
/// taken from a silent node soon.
pub(crate) fn question(state: &State, is_up: impl Fn(NodeId) -> bool) -> Question {
    let counts = state.vms.counts();
    let mut names: Vec<&String> = counts.waiting.iter().chain(&counts.leaving).collect();
    for (node, placed) in &counts.nodes {
        if !is_up(*node) {
            names.extend(
                placed
                    .vms
                    .iter()
                    .filter(|name| state.vms[*name].failover_wait().is_some()),
            );
        } else if state.nodes[node].is_vacating() {
            names.extend(&placed.vms);
        }
    }
    let vms = names
        .into_iter()
        .map(|name| (name.clone(), Arc::clone(&state.vms[name])));
    Question {
        vms: vms.filter(|(_, vm)| vm.spec.run).collect(),
        nodes: state.nodes.keys().copied().filter(|node| is_up(*node)).collect(),
    }
}
