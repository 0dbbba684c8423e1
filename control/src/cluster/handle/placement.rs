//! Asks the nodes what they lack for VMs, for the leader and for users.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use unibody_client::api::{ErrorCode, Problem};
use unibody_client::local_request::LocalRequest;
use unibody_client::status::Lacks;
use unibody_state::{NodeId, State};

use super::ClusterHandle;
use crate::cluster::leader::fit::{Candidate, Question, Survey, fits};

/// Pause before the leader's question is asked again. An operator may have installed what was missing.
pub(crate) const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// How long the node that a user has chosen for a VM is asked again if it does not answer.
const CHOSEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Most VMs in one request, so that its body is short enough.
const VMS_PER_REQUEST: usize = 1024;

impl ClusterHandle {
    /// Asks all nodes of a question concurrently.
    pub(crate) async fn survey(&self, state: &State, question: Question) -> Survey {
        let names: Vec<String> = question.vms.keys().cloned().collect();
        let asked = question.nodes.iter().map(|node| self.lacks(state, *node, &names));
        let all = join_all(asked).await;
        let answers = question.nodes.iter().copied().zip(all).collect();
        Survey { question, answers }
    }

    /// Whether a VM of the state fits on the node that a user has chosen. A busy node or an election only delays this.
    pub(crate) async fn fits_on_chosen(
        &self,
        state: &State,
        name: &str,
        node: NodeId,
    ) -> Result<(), Problem> {
        let question = Question {
            vms: [(name.to_owned(), Arc::clone(&state.vms[name]))].into(),
            nodes: vec![node],
        };
        let end = Instant::now() + CHOSEN_TIMEOUT;
        loop {
            let survey = self.survey(state, question.clone()).await;
            let is_silent = survey.answers.get(&node).is_some_and(BTreeMap::is_empty);
            if !is_silent || Instant::now() >= end {
                return fits_on(state, &survey, name, node).map_err(|reasons| {
                    Problem::new(reasons.join("; "), is_silent.then_some(ErrorCode::NodeLate))
                });
            }
            tokio::time::sleep(SURVEY_INTERVAL).await;
        }
    }

    /// A node's answers, as far as they arrive.
    async fn lacks(&self, state: &State, node: NodeId, names: &[String]) -> BTreeMap<String, Lacks> {
        let mut all = BTreeMap::new();
        for vms in names.chunks(VMS_PER_REQUEST) {
            let answer = self
                .ask(state, node, LocalRequest::Lacks { vms: vms.to_vec() })
                .await;
            match answer.ok().and_then(|value| serde_json::from_value(value).ok()) {
                Some(mut part) => all.append(&mut part),
                None => break,
            }
        }
        all
    }
}

/// Whether a VM of the state fits on a node. Nodes that the survey has not asked count as silent.
fn fits_on(state: &State, survey: &Survey, name: &str, node: NodeId) -> Result<(), Vec<String>> {
    let is_up = survey.question.nodes.contains(&node);
    let free = state.memory_free(node);
    let candidate = Candidate { node, is_up, free };
    fits(state, survey, name, &state.vms[name], candidate)
}

/// Why each other node cannot take a VM that needs one, by the name of the node. Empty if any can.
pub(crate) fn waits_for(state: &State, survey: &Survey, name: &str) -> BTreeMap<String, Vec<String>> {
    let Some(vm) = survey.question.vms.get(name) else {
        return BTreeMap::new();
    };
    let others = state.nodes.iter().filter(|(id, _)| Some(**id) != vm.node);
    let reasons =
        others.map(|(id, node)| Some((node.name.clone(), fits_on(state, survey, name, *id).err()?)));
    reasons.collect::<Option<_>>().unwrap_or_default()
}
