//! Sends requests to nodes: to this node through its agent, to the others through their API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use unibody_client::api::{ErrorCode, Problem};
use unibody_client::definition::Definition;
use unibody_client::local_request::LocalRequest;
use unibody_client::status::NodeStatus;
use unibody_client::vm_control::VmAct;
use unibody_state::{NodeId, State};
use unibody_vmm_adapter::freeze_timeout;

use super::ClusterHandle;
use super::peers::{Call, STATUS_TIMEOUT};
use crate::failure::{Effects, busy, unconfirmed};

/// How long a node may take to carry out an action. The time that a guest has for it is added.
pub(crate) const ACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// The reports of the nodes that have answered.
pub(crate) type Reported = BTreeMap<NodeId, NodeStatus>;

/// What another node can answer.
pub(crate) trait Answer: DeserializeOwned + Send + 'static {}

impl<T: DeserializeOwned + Send + 'static> Answer for T {}

/// The time that a snapshot of a volume may need beyond [`ACTION_TIMEOUT`], because its guest is slow to freeze. It may also wait for
/// the freeze of another snapshot.
fn longer_freeze(state: &State, volume: &str) -> Duration {
    let vm = state.vm_using(volume).and_then(|name| state.vms.get(name));
    let definition = vm.and_then(|vm| Definition::parse(&vm.spec.definition).ok());
    let is_windows = definition.is_some_and(|definition| definition.spec.machine.windows);
    2 * (freeze_timeout(is_windows) - freeze_timeout(false))
}

fn timeout(state: &State, request: &LocalRequest) -> Duration {
    match request {
        LocalRequest::Status
        | LocalRequest::Disks
        | LocalRequest::Pressure
        | LocalRequest::Quiet
        | LocalRequest::Lacks { .. }
        | LocalRequest::Volume { .. }
        | LocalRequest::Vm {
            act: VmAct::Status, ..
        } => STATUS_TIMEOUT,
        LocalRequest::Cut { volumes, .. } => {
            let longer = volumes.iter().map(|volume| longer_freeze(state, &volume.name));
            ACTION_TIMEOUT + longer.max().unwrap_or_default()
        }
        _ => ACTION_TIMEOUT + request.guest_timeout(),
    }
}

/// Notes for the present request that a change was made, or may have been.
fn noting<T>(changes: bool, answer: Result<T, Problem>) -> Result<T, Problem> {
    if changes
        && answer
            .as_ref()
            .err()
            .is_none_or(|why| why.code == Some(ErrorCode::Undecided))
    {
        Effects::note_change();
    }
    answer
}

impl ClusterHandle {
    /// Sends a request to a node, which may be this one, and returns its answer.
    pub(crate) async fn ask(
        &self,
        state: &State,
        node: NodeId,
        request: LocalRequest,
    ) -> Result<Value, Problem> {
        if node != self.me {
            return self.ask_other(state, node, request).await;
        }
        if let LocalRequest::Vm { act, .. } = &request {
            // The agent may restart the VM right after this action. It then needs the newest definition, so a majority
            // has to confirm that this node's state is current.
            let (_, confirmed) = self.view().await;
            if act.needs_newest_state() && !confirmed {
                return Err(unconfirmed());
            }
        }
        let changes = !request.only_reads();
        let code = ErrorCode::unanswered(changes);
        let answer = match tokio::time::timeout(timeout(state, &request), self.agent.ask(request)).await {
            Ok(Some(answer)) => answer,
            Ok(None) => Err(code.because("the node is shutting down")),
            Err(_) => Err(code.because(busy().error)),
        };
        noting(changes, answer)
    }

    /// Sends a request to another node. The answer is parsed directly as `T`, without an intermediate JSON value,
    /// because a status can be long.
    async fn ask_other<T: Answer>(
        &self,
        state: &State,
        node: NodeId,
        request: LocalRequest,
    ) -> Result<T, Problem> {
        let call = Call {
            path: format!("/v1/nodes/{node}/command"),
            body: Some(json!(request)),
            timeout: timeout(state, &request),
            only_reads: request.only_reads(),
        };
        self.forward(state, node, call).await
    }

    /// Gets a path of another node's API.
    pub(crate) async fn get<T: Answer>(
        &self,
        state: &State,
        node: NodeId,
        path: String,
    ) -> Result<T, Problem> {
        let call = Call {
            path,
            body: None,
            timeout: STATUS_TIMEOUT,
            only_reads: true,
        };
        self.forward(state, node, call).await
    }

    /// Posts nothing to a path of another node's API.
    pub(crate) async fn post_empty<T: Answer>(
        &self,
        state: &State,
        node: NodeId,
        path: String,
    ) -> Result<T, Problem> {
        let call = Call {
            path,
            body: Some(Value::Null),
            timeout: ACTION_TIMEOUT,
            only_reads: false,
        };
        self.forward(state, node, call).await
    }

    /// Gets a path from all other nodes but witnesses, concurrently.
    pub(crate) async fn get_from_others<T: Answer>(
        &self,
        state: &State,
        path: &str,
    ) -> Vec<(NodeId, Result<T, Problem>)> {
        let others = Vec::from_iter(
            state
                .nodes
                .keys()
                .copied()
                .filter(|node| *node != self.me && !state.is_witness(*node)),
        );
        join_all(
            others
                .into_iter()
                .map(|node| async move { (node, self.get(state, node, path.into()).await) }),
        )
        .await
    }

    async fn forward<T: Answer>(&self, state: &State, node: NodeId, call: Call) -> Result<T, Problem> {
        let peer = self.peers.get(state, node, self.credentials.get());
        let peer = peer.ok_or_else(|| format!("there is no node {node}"))?;
        if self.cluster.is_outdated(node) {
            let name = &state.nodes[&node].name;
            return Err(format!("node {name} runs a program that is too old for this cluster").into());
        }
        let changes = !call.only_reads;
        let answer = tokio::task::spawn_blocking(move || peer.send(&call)).await;
        noting(changes, answer.map_err(|error| error.to_string())?)
    }

    /// The status of this node. `None` if its agent is too busy to answer in time.
    pub(crate) async fn own_status(&self) -> Option<NodeStatus> {
        let status = tokio::time::timeout(STATUS_TIMEOUT, self.agent.status()).await;
        let mut status = status.ok().flatten()?;
        status.notices.extend_from_slice(&self.notices.borrow());
        Some(status)
    }

    /// The status of all nodes that answer in time. They are asked concurrently.
    pub(crate) async fn reports(&self, state: &Arc<State>) -> Reported {
        self.ask_all(state, LocalRequest::Status).await
    }

    /// Like [`ClusterHandle::reports`], but without volumes .
    pub(crate) async fn disk_reports(&self, state: &Arc<State>) -> Reported {
        self.ask_all(state, LocalRequest::Disks).await
    }

    async fn ask_all(&self, state: &Arc<State>, request: LocalRequest) -> Reported {
        let mut asking = JoinSet::new();
        for &node in state.nodes.keys() {
            let (handle, state, request) = (self.clone(), Arc::clone(state), request.clone());
            asking.spawn(async move {
                let status = match request {
                    _ if node != handle.me => handle.ask_other(&state, node, request).await.ok(),
                    LocalRequest::Status => handle.own_status().await,
                    _ => {
                        let answer = handle.ask(&state, node, request).await.ok();
                        answer.and_then(|value| serde_json::from_value(value).ok())
                    }
                };
                (node, status)
            });
        }
        let mut reported = Reported::new();
        while let Some(answer) = asking.join_next().await {
            if let Ok((node, Some(status))) = answer {
                reported.insert(node, status);
            }
        }
        reported
    }
}
