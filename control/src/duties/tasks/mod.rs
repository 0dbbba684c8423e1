//! Runs tasks. `unibody_state` has their rules.
//!
//! * `supervisor`: runs the tasks of this node, and takes those of lost nodes away
//! * `process`: the processes that do the work; `browsers`: those that read the files of guests

pub(crate) mod browsers;
pub(crate) mod process;
pub(crate) mod supervisor;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use unibody_client::tasks::runner::Assignment;
use unibody_client::tasks::{Progress, VmVerb, Work};
use unibody_state::{Attempt, NodeId, Secret, State};

use crate::cluster::handle::ClusterHandle;

/// Time for a short process.
const LIST_TIMEOUT: Duration = Duration::from_secs(55);

/// What the runner of a task has reported.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reports {
    pub(crate) progress: Option<Progress>,
    pub(crate) steps: Vec<String>,
    pub(crate) notes: Vec<String>,
}

/// The running tasks by id.
pub(crate) type Running = BTreeMap<String, Reports>;

pub(crate) fn attempt(id: &str, number: u32) -> Attempt {
    Attempt {
        task: id.into(),
        number,
    }
}

/// The numbers of the volumes of the VMs that are to be deleted. They are stored beside the work, since another VM may have such a name
/// when the task begins.
pub(crate) fn doomed(state: &State, work: &Work) -> Vec<u32> {
    let vms = match work {
        Work::DeleteVm(deletion) => std::slice::from_ref(&deletion.name),
        Work::EachVm(each) if each.verb == VmVerb::Delete => &each.vms,
        _ => &[],
    };
    vms.iter()
        .filter_map(|name| state.vms.get(name))
        .flat_map(|vm| &vm.spec.volumes)
        .filter_map(|name| Some(state.volumes.get(name)?.id))
        .collect()
}

/// The node for a task: this one, unless it is a witness or is being vacated.
pub(crate) fn choose_node(handle: &ClusterHandle, state: &State) -> NodeId {
    let silence = |id: NodeId| {
        if id == handle.me {
            0
        } else {
            handle
                .cluster
                .last_answer(id)
                .map_or(u64::MAX, |at| at.elapsed().as_secs() / 5)
        }
    };
    let best = state
        .nodes
        .iter()
        .min_by_key(|(id, node)| (node.witness, silence(**id), node.is_vacating(), **id != handle.me));
    best.map_or(handle.me, |(id, _)| *id)
}

/// Has the short process `unibody task VERB` answer a question. It may read repositories.
pub(crate) async fn ask(
    handle: &ClusterHandle,
    verb: &str,
    work: impl Serialize,
) -> Result<serde_json::Value, String> {
    let assignment = Assignment {
        task: String::new(),
        work,
        address: handle.address.clone(),
        token: Secret(
            handle
                .keys
                .get()
                .lister(crate::clock::now() + LIST_TIMEOUT.as_secs()),
        ),
        import_hosts: None,
    };
    process::run(verb, &assignment, tokio::time::sleep(LIST_TIMEOUT), drop).await
}
