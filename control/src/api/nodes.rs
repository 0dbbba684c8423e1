//! Changes, empties and removes nodes, and forwards requests that only one particular node can fulfil.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use serde_json::Value;
use tokio::time::Instant;
use unibody_client::api::{Drain, FailOver, Maintenance, NodeMemory};
use unibody_client::local_request::LocalRequest;
use unibody_client::socket::Answer;
use unibody_client::status::NodeStatus;
use unibody_client::vm_control::VmAct;
use unibody_dataplane::disk::spec::{DiskSpec, SpecError};
use unibody_state::{BATCH_MAX, Command, MigrationCommand, Node, NodeId, Role, State as Control};

use super::admit::require;
use super::extract::{JsonBody, Path};
use super::{Api, Done, Reply, disks, web};
use crate::access::Identity;
use crate::cluster::handle::ask::ACTION_TIMEOUT;
use crate::cluster::handle::needed::why_needed;
use crate::disks::file_path;
use crate::failure::{Failure, busy, conflict, find_node, name_of, unavailable, unconfirmed};
use crate::stream::PASSED_ON;

/// Pause between two checks of whether a new disk is in service.
const PAUSE: Duration = Duration::from_millis(100);

/// Proposes a command that starts or ends the vacating of a node. A start first says what becomes of VMs that cannot move.
async fn vacate(api: &Api, node: NodeId, on: bool, live_only: bool, command: Command) -> Done {
    let view = api.cluster.view();
    if on
        && view
            .state
            .nodes
            .get(&node)
            .is_some_and(|node| node.live_only != live_only)
    {
        api.propose(Command::Migration(MigrationCommand::LiveOnly {
            node,
            on: live_only,
        }))
        .await?;
    }
    api.propose_no_content(command).await
}

/// Starts or ends the draining of a node. While a node is being drained, its data and its VMs move to other nodes.
#[utoipa::path(post, path = "/v1/nodes/{node}/drain", params(("node" = String, Path)), request_body = Drain, responses((status = 204)))]
pub(super) async fn drain_node(
    State(api): State<Api>,
    Path(node): Path<String>,
    JsonBody(Drain { on, live_only }): JsonBody<Drain>,
) -> Done {
    let (view, _) = api.view().await;
    let node = find_node(&view.state, &node)?;
    vacate(&api, node, on, live_only, Command::Drain { node, on }).await
}

/// Starts or ends the maintenance of a node. Its VMs move to other nodes, and its data stays. Without `force` it is refused
/// while the majority or an only copy of data needs the node.
#[utoipa::path(post, path = "/v1/nodes/{node}/maintenance", params(("node" = String, Path)), request_body = Maintenance, responses((status = 204)))]
pub(super) async fn maintain_node(
    State(api): State<Api>,
    Path(node): Path<String>,
    JsonBody(Maintenance { on, live_only, force }): JsonBody<Maintenance>,
) -> Done {
    let (view, _) = api.view().await;
    let node = find_node(&view.state, &node)?;
    let must_check = on && !force;
    if must_check {
        check_not_needed(&api, &view.state, node).await?;
    }
    let done = vacate(&api, node, on, live_only, Command::Maintenance { node, on }).await?;
    // Of requests for several nodes at once, the one that is committed later sees the others now.
    let (after, _) = api.view().await;
    let is_new = |(other, record): (&NodeId, &Node)| {
        *other != node && record.maintenance && view.state.nodes.get(other).is_none_or(|old| !old.maintenance)
    };
    if must_check
        && after.state.nodes.iter().any(is_new)
        && let Err(refusal) = check_not_needed(&api, &after.state, node).await
    {
        let on = view.state.nodes[&node].maintenance;
        api.propose(Command::Maintenance { node, on }).await?;
        return Err(refusal);
    }
    Ok(done)
}

/// Refuses a node that the majority or an only copy of data needs.
async fn check_not_needed(api: &Api, state: &Arc<Control>, node: NodeId) -> Result<(), Failure> {
    let reported = api.disk_reports(state).await;
    let voters = Vec::from_iter(api.cluster.status().voters.iter().copied());
    let reasons = why_needed(state, &voters, &reported, node);
    if reasons.is_empty() {
        return Ok(());
    }
    Err(conflict(format!(
        "node {} must not go down now: {}. Mend that first, or add --force if guests may wait for the node",
        name_of(state, node),
        reasons.join("; ")
    )))
}

/// Sets the memory that VMs may reserve on a node. VMs that run there keep theirs.
#[utoipa::path(post, path = "/v1/nodes/{node}/memory", params(("node" = String, Path)), request_body = NodeMemory, responses((status = 204)))]
pub(super) async fn set_memory(
    State(api): State<Api>,
    Path(node): Path<String>,
    JsonBody(NodeMemory { memory }): JsonBody<NodeMemory>,
) -> Done {
    let node = find_node(&api.view().await.0.state, &node)?;
    api.propose_no_content(Command::SetMemory { node, memory }).await
}

/// Lets other nodes start the VMs of a silent node, also those that the cluster does not move by itself. The caller has
/// made sure that they no longer run. The answer names the VMs.
#[utoipa::path(post, path = "/v1/nodes/{node}/fail-over", params(("node" = String, Path)), request_body = FailOver, responses((status = 200, body = FailOver)))]
pub(super) async fn fail_over(
    State(api): State<Api>,
    Path(node): Path<String>,
    JsonBody(FailOver { mut vms }): JsonBody<FailOver>,
) -> Reply<FailOver> {
    let (view, _) = api.view().await;
    let state = &*view.state;
    let id = find_node(state, &node)?;
    if id == api.me || api.ask(state, id, LocalRequest::Status).await.is_ok() {
        return Err(conflict(format!(
            "node {node} answers: `unibody node maintenance {node}` migrates its VMs"
        )));
    }
    let placed = state.vms.counts().nodes.get(&id).cloned().unwrap_or_default().vms;
    if let Some(vm) = vms.iter().find(|vm| !placed.contains(*vm)) {
        return Err(conflict(format!(
            "there is no VM {vm} on node {node}: see `unibody vm list`"
        )));
    }
    if vms.is_empty() {
        vms.extend(placed);
    }
    for names in vms.chunks(BATCH_MAX) {
        let abandon = |name: &String| Command::AbandonVm {
            name: name.clone(),
            epoch: state.vms[name].epoch,
        };
        // A command is refused only if its VM has left the node meanwhile.
        let batch = Command::Batch(names.iter().map(abandon).collect());
        api.propose(batch).await?;
    }
    Ok(Json(FailOver { vms }))
}

/// Takes a node and its disks out of the state. See [`super::removal`].
pub(super) async fn remove_node(State(api): State<Api>, Path(node): Path<String>) -> Done {
    let (view, _) = api.view().await;
    let node = find_node(&view.state, &node)?;
    if let Some(why) = in_use(&view.state, node) {
        return Err(conflict(why));
    }
    api.propose_no_content(Command::RemoveNode { node }).await
}

/// Explains what is still on a node, and how to empty it. `None` if the node is empty. Also `None` for the last node,
/// because the control state itself refuses to remove that one.
fn in_use(state: &Control, node: NodeId) -> Option<String> {
    let is_there = |disk| state.disks.get(disk).is_some_and(|record| record.node == node);
    let counts = state.volumes.counts();
    let loads = counts.disks.iter();
    let replicas: u64 = loads
        .filter(|(disk, _)| is_there(disk))
        .map(|(_, load)| load.entries())
        .sum();
    let volumes = counts.owned.get(&node).copied().unwrap_or_default();
    let vms = state
        .vms
        .counts()
        .nodes
        .get(&node)
        .map_or(0, |placed| placed.vms.len());
    if replicas == 0 && volumes + vms == 0 || state.nodes.len() == 1 {
        return None;
    }
    let name = name_of(state, node);
    let what = format!(
        "node {name} can not be removed yet: it has {replicas} chunks, {volumes} attached volumes and {vms} VMs"
    );
    let mut placed = state.vms.values().filter(|vm| vm.node == Some(node));
    let what = match placed.any(|vm| vm.failover_wait().is_none()) {
        true => {
            format!("{what}. If its machine is off, `unibody node fail-over {name}` starts the VMs elsewhere")
        }
        false => what,
    };
    Some(match state.nodes.get(&node).is_some_and(|node| node.drain) {
        true => format!(
            "{what}. It is being drained: `unibody node drain {name} --wait` returns when it is empty"
        ),
        false => format!("{what}. `unibody node drain {name} --wait` takes them to other nodes"),
    })
}

/// Sends a request to the named node, which alone can fulfil it. Any node accepts the request and forwards it. All but `vmms`
/// and a VM's `last-killed` are for admins.
#[utoipa::path(post, path = "/v1/nodes/{node}/command", params(("node" = String, Path)), request_body = LocalRequest, responses((status = 200, body = serde_json::Value)))]
pub(super) async fn command(
    State(api): State<Api>,
    Path(node): Path<String>,
    headers: HeaderMap,
    Extension(who): Extension<Identity>,
    at_web: Option<Extension<web::AtWeb>>,
    JsonBody(request): JsonBody<LocalRequest>,
) -> Reply<Answer> {
    if at_web.is_some() && !request.is_for_users() {
        return Err(web::only_for_nodes());
    }
    if !matches!(
        request,
        LocalRequest::Vmms
            | LocalRequest::Vm {
                act: VmAct::LastKilled,
                ..
            }
    ) {
        require(&who, Role::Admin)?;
    }
    // This has to work without a leader too, so it uses the last state that this node knows.
    let view = api.cluster.view();
    let node = find_node(&view.state, &node)?;
    if node != api.me {
        if headers.contains_key(PASSED_ON) {
            let why = format!(
                "its address leads to node {}: check `address` in its node.json",
                name_of(&view.state, api.me)
            );
            return Err(Failure(StatusCode::MISDIRECTED_REQUEST, why.into()));
        }
    } else if let LocalRequest::Status = request {
        let status = api.own_status().await;
        let status = status.ok_or_else(|| conflict(busy()))?;
        return Ok(Json(Answer::Status(Box::new(status))));
    } else if let LocalRequest::Lacks { .. } = request {
        // The answer has to be about the newest definitions.
        if !api.view().await.1 {
            return Err(unavailable(unconfirmed()));
        }
    } else if let LocalRequest::DiskFail { disk, force: false } = &request {
        disks::check_copies(&api, &view.state, disk).await?;
    } else if let LocalRequest::DiskReturn { disk } = &request
        && let Some(disk) = disks::find_leaving(&api, &view.state, disk).await
    {
        api.propose(Command::DiskStay { disk }).await?;
        return Ok(Json(Answer::Value(Value::Null)));
    }
    let added = match &request {
        LocalRequest::DiskAdd { spec } => Some(spec.clone()),
        _ => None,
    };
    let answer = api.ask(&view.state, node, request).await.map_err(conflict)?;
    let answer = match added {
        Some(spec) => wait_for_disk(&api, &view.state, node, &spec).await?,
        None => answer,
    };
    Ok(Json(Answer::Value(answer)))
}

/// Waits until a new disk is in service, and returns its status. If the disk cannot be used, the node forgets it
/// again.
async fn wait_for_disk(api: &Api, state: &Control, node: NodeId, spec: &str) -> Result<Value, Failure> {
    let spec: DiskSpec = spec
        .parse()
        .map_err(|error: SpecError| conflict(error.to_string()))?;
    let path = file_path(&spec).map(|path| path.display().to_string());
    let end = Instant::now() + ACTION_TIMEOUT;
    while Instant::now() < end {
        let value = api.ask(state, node, LocalRequest::Status).await;
        let status: NodeStatus =
            serde_json::from_value(value.map_err(conflict)?).map_err(|error| conflict(error.to_string()))?;
        // Only the node knows the name of a disk in memory. The new disk is the last in its list.
        let mut disks = status.disks.into_iter().rev();
        let found = disks.find(|disk| path.as_ref().is_none_or(|path| disk.name == *path));
        match found {
            Some(disk) if disk.state == "online" => {
                return serde_json::to_value(disk).map_err(|error| conflict(error.to_string()));
            }
            Some(disk) if disk.state == "failed" => {
                let forget = LocalRequest::DiskForget { disk: disk.name };
                api.ask(state, node, forget).await.map_err(conflict)?;
                return Err(conflict(disk.reason.unwrap_or_default()));
            }
            _ => tokio::time::sleep(PAUSE).await,
        }
    }
    Err(unavailable(format!(
        "disk {spec} is not in service yet: see `unibody disk list`"
    )))
}
