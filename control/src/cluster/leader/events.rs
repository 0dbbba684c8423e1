//! Finds the events that only the leader sees: nodes that are lost or back, disks that fail or return, VMs that move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use unibody_state::planner::NodeHealth;
use unibody_state::{Changed, EventKind, Fence, NodeId, State, Vm};

use super::reports::DiskReport;

/// The kind, subject and text of an event.
pub(super) type Found = (EventKind, String, String);

/// What the leader has recorded so far.
pub(super) struct Recorded {
    /// The names of lost nodes.
    lost: BTreeSet<String>,
    /// The identities of failed disks.
    failed: BTreeSet<String>,
    /// The VMs that should run, as they were when they last had a node.
    placed: BTreeMap<String, Arc<Vm>>,
}

impl Recorded {
    /// Continues from the events of earlier leaders, so that a new leader does not repeat them.
    pub(super) fn new(state: &State) -> Self {
        let open = |begins, ends| {
            let mut subjects = BTreeSet::new();
            for event in state.events.values() {
                if event.is(begins) {
                    subjects.insert(event.subject.clone());
                } else if event.is(ends) {
                    subjects.remove(&event.subject);
                }
            }
            subjects
        };
        let placed = state
            .vms
            .iter()
            .filter(|(_, vm)| vm.spec.run && vm.node.is_some());
        Recorded {
            lost: open(EventKind::NodeLost, EventKind::NodeBack),
            failed: open(EventKind::DiskFailed, EventKind::DiskBack),
            placed: placed.map(|(name, vm)| (name.clone(), Arc::clone(vm))).collect(),
        }
    }

    pub(super) fn nodes(&mut self, state: &State, health: &BTreeMap<NodeId, NodeHealth>) -> Vec<Found> {
        self.lost
            .retain(|name| state.nodes.values().any(|node| node.name == *name));
        let mut found = Vec::new();
        for (id, node) in &state.nodes {
            let name = &node.name;
            match health.get(id) {
                Some(NodeHealth::Up) if self.lost.remove(name) => {
                    found.push((
                        EventKind::NodeBack,
                        name.clone(),
                        format!("node {name} answers again"),
                    ));
                }
                Some(NodeHealth::Down | NodeHealth::Out) if self.lost.insert(name.clone()) => {
                    let planned = if node.maintenance { " (in maintenance)" } else { "" };
                    let text = format!(
                        "node {name}{planned} does not answer or renew its lease, and that has expired"
                    );
                    found.push((EventKind::NodeLost, name.clone(), text));
                }
                _ => {}
            }
        }
        found
    }

    pub(super) fn disks(&mut self, state: &State, report: &DiskReport) -> Vec<Found> {
        let mut found = Vec::new();
        if self.failed.is_empty() && report.failed.is_empty() {
            return found;
        }
        // Disks that were removed from the state are forgotten here too.
        let before = std::mem::take(&mut self.failed);
        for (disk, record) in &state.disks {
            let (uuid, node) = (disk.to_string(), name_of(state, record.node));
            match (before.contains(&uuid), report.failed.get(disk)) {
                (true, _) if report.online.contains(disk) => {
                    found.push((
                        EventKind::DiskBack,
                        uuid,
                        format!("disk {disk} of node {node} is in service again"),
                    ));
                }
                (true, _) => drop(self.failed.insert(uuid)),
                (false, Some(why)) => {
                    self.failed.insert(uuid.clone());
                    found.push((
                        EventKind::DiskFailed,
                        uuid,
                        format!("disk {disk} of node {node} is out of service: {why}"),
                    ));
                }
                (false, None) => {}
            }
        }
        found
    }

    /// `changed`: what has changed since the last call, or `None` if anything may have.
    pub(super) fn vms(&mut self, state: &State, changed: Option<Changed>) -> Vec<Found> {
        let all = || state.vms.keys().chain(self.placed.keys()).cloned().collect();
        let mut found = Vec::new();
        for name in changed.map_or_else(all, |changed| changed.vms) {
            let Some(vm) = state.vms.get(&name).filter(|vm| vm.spec.run) else {
                self.placed.remove(&name);
                continue;
            };
            let before = self
                .placed
                .get(&name)
                .and_then(|before| Some((before.node?, before.fence)));
            let mut add = |kind, text: String| found.push((kind, name.clone(), format!("VM {name} {text}")));
            if let Some((from, Fence::Seconds(seconds))) = before
                && vm.node != Some(from)
                && self.lost.contains(name_of(state, from))
            {
                let from = name_of(state, from);
                add(
                    EventKind::CutOff,
                    format!("is cut off on node {from}, which has had no lease for {seconds} s"),
                );
            }
            let Some(node) = vm.node else {
                // The former node is kept for the event of the move. The VM is cut off only once.
                if let Some(before) = self.placed.get_mut(&name) {
                    Arc::make_mut(before).fence = Fence::NoNics;
                }
                continue;
            };
            let to = name_of(state, node);
            if vm.stranded && self.placed.get(&name).is_none_or(|before| !before.stranded) {
                add(
                    EventKind::Vm,
                    format!("restarts when node {to} returns. Other nodes heal its volumes"),
                );
            }
            match before {
                None => add(EventKind::Vm, format!("was placed on node {to}")),
                Some((from, _)) if from != node => {
                    let is_live = vm.last_move.as_ref().is_some_and(|last| last.number == vm.epoch);
                    let (verb, how) = if is_live {
                        ("migrated", " without a restart")
                    } else {
                        ("moved", "")
                    };
                    add(
                        EventKind::VmMoved,
                        format!("{verb} from node {} to node {to}{how}", name_of(state, from)),
                    );
                }
                Some(_) => {}
            }
            self.placed.insert(name, Arc::clone(vm));
        }
        found
    }
}

fn name_of(state: &State, node: NodeId) -> &str {
    state.nodes.get(&node).map_or("(removed)", |node| &node.name)
}
