//! Whether a VM fits on a node. The leader, `vm start --on` and the status all use [`fits`], so they agree.
//!
//! Only a node knows whether it has the networks, the VMM, the firmware and the files of a VM. The nodes are asked when
//! a VM needs a node, so an idle cluster checks nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use unibody_client::status::Lacks;
use unibody_state::{FORMAT_WITH_NETWORKS, NodeId, State, Vm};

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
    let mut reasons = Vec::new();
    if node.drain {
        reasons.push(format!(
            "it is being drained (`unibody node drain {} --off` ends that)",
            node.name
        ));
    }
    if node.maintenance {
        reasons.push(format!(
            "it is in maintenance (`unibody node maintenance {} --off` ends that)",
            node.name
        ));
    }
    if on.free < vm.spec.memory {
        reasons.push(format!(
            "it has {} MiB of memory left for VMs, {} MiB are needed (stop a VM there, or use `unibody node memory`)",
            on.free >> 20,
            vm.spec.memory.div_ceil(1 << 20)
        ));
    }
    match survey.lacks(name, vm, on.node) {
        Some(lacks) => reasons.extend(lacks.missing.iter().cloned()),
        // Older programs cannot be asked. They pass on a VM that does not start.
        None if state.format < FORMAT_WITH_NETWORKS => {}
        None => reasons.push("it has not answered whether it can run the VM".into()),
    }
    reasons.is_empty().then_some(()).ok_or(reasons)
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
