//! Begins, shows and cancels the moves of running VMs.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use hyper_util::rt::TokioIo;
use unibody_client::api::{ErrorCode, Problem};
use unibody_client::local_request::LocalRequest;
use unibody_client::moves::{MoveStatus, NewMove};
use unibody_client::status::NodeStatus;
use unibody_state::{
    Command, MigrationCommand, MoveCause, MoveOrder, NodeId, PAUSE_MAX_MS, State as Control,
};

use super::extract::{JsonBody, Path};
use super::{Api, Done, Reply, web};
use crate::cluster::handle::{placement, status};
use crate::cluster::leader::fit::{Question, VmPlacer};
use crate::failure::{Failure, conflict, find_optional, name_of};
use crate::relay::{check_upgrade, upgraded};

/// The target of a move: the wanted node, or the best one.
async fn target(api: &Api, state: &Control, name: &str, wanted: Option<NodeId>) -> Result<NodeId, Failure> {
    let vm = &state.vms[name];
    if let Some(node) = wanted {
        // The state refuses the VM's own node with a better message.
        if vm.node != wanted
            && let Err(reasons) = api.fits_on_chosen(state, name, node).await
        {
            return Err(conflict(reasons.reworded(format!(
                "VM {name} can not migrate to node {}: {reasons}",
                name_of(state, node)
            ))));
        }
        return Ok(node);
    }
    let question = Question {
        vms: [(name.to_owned(), Arc::clone(vm))].into(),
        nodes: state.nodes.keys().copied().collect(),
    };
    let survey = api.survey(state, question).await;
    let best =
        |is_open: &dyn Fn(NodeId) -> bool| VmPlacer::new(state, &survey, is_open).reserve_target(name, vm);
    best(&|node| state.moving_on(node).is_none())
        .or_else(|| best(&|_| true))
        .ok_or_else(|| {
            let nodes = placement::waits_for(state, &survey, name).into_iter();
            let reasons: String = nodes
                .map(|(node, reasons)| format!(". Node {node}: {}", reasons.join("; ")))
                .collect();
            let is_late = state.servers().any(|(node, _)| {
                vm.node != Some(*node) && survey.answers.get(node).is_some_and(|answer| answer.is_empty())
            });
            conflict(Problem::new(
                format!("VM {name} fits on no other node{reasons}"),
                is_late.then_some(ErrorCode::NodeLate),
            ))
        })
}

/// Begins to move a running VM to another node. Its guest goes on there after a short pause, or where it is if the move
/// fails.
#[utoipa::path(post, path = "/v1/vms/{name}/move", params(("name" = String, Path)), request_body = NewMove, responses((status = 200, body = MoveStatus)))]
pub(super) async fn move_vm(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(new): JsonBody<NewMove>,
) -> Reply<MoveStatus> {
    let (view, _) = api.view().await;
    let state = &*view.state;
    let vm = state.vm(&name)?;
    if vm.node.is_none() {
        return Err(conflict(format!(
            "VM {name} does not run: `unibody vm start {name} --on NODE` starts it on a node"
        )));
    }
    if let Some(open) = vm.moving() {
        let to = name_of(state, open.order.to);
        return Err(conflict(format!(
            "VM {name} is migrating to node {to}: wait, or cancel that with `unibody vm migrate {name} --cancel`"
        )));
    }
    let to = target(&api, state, &name, find_optional(state, new.to.as_deref())?).await?;
    let order = MoveOrder {
        bandwidth: new.bandwidth,
        pause_max_ms: new.pause_max_ms.unwrap_or(PAUSE_MAX_MS),
        ..MoveOrder::new(to, MoveCause::Operator, crate::clock::now())
    };
    let begin = MigrationCommand::Begin {
        name: name.clone(),
        number: vm.next_epoch(),
        order,
    };
    api.propose(Command::Migration(begin)).await?;
    last_move(State(api), Path(name)).await
}

/// The present or last move of a VM.
#[utoipa::path(get, path = "/v1/vms/{name}/move", params(("name" = String, Path)), responses((status = 200, body = MoveStatus)))]
pub(super) async fn last_move(State(api): State<Api>, Path(name): Path<String>) -> Reply<MoveStatus> {
    let (view, _) = api.view().await;
    let last = view.state.vm(&name)?.last_move.as_ref();
    let last = last.ok_or_else(|| {
        Failure(
            StatusCode::NOT_FOUND,
            format!("VM {name} has never been migrated").into(),
        )
    })?;
    let source = api.ask(&view.state, last.from, LocalRequest::Disks).await.ok();
    let source: Option<NodeStatus> = source.and_then(|value| serde_json::from_value(value).ok());
    Ok(Json(status::of_move(&view.state, &name, last, source.as_ref())))
}

/// Ends the move of a VM, which stays on its node.
#[utoipa::path(delete, path = "/v1/vms/{name}/move", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn cancel_move(State(api): State<Api>, Path(name): Path<String>) -> Done {
    let (view, _) = api.view().await;
    let over = || {
        conflict(format!(
            "VM {name} is not migrating: see `unibody vm status {name}`"
        ))
    };
    let number = view.state.vm(&name)?.moving().ok_or_else(over)?.number;
    let keep = MigrationCommand::Keep {
        name: name.clone(),
        number,
        why: "the migration was cancelled".into(),
    };
    api.propose_raw(Command::Migration(keep))
        .await?
        .map_err(|_| over())?;
    Ok(StatusCode::NO_CONTENT)
}

/// The stream by which the source of a move sends the VM to its target. Nodes ask this.
#[utoipa::path(get, path = "/v1/vms/{name}/arrival", params(("name" = String, Path)), responses((status = 101, description = "From here on the connection carries the VM.")))]
pub(super) async fn arrival(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    if request.extensions().get::<web::AtWeb>().is_some() {
        return Err(web::only_for_nodes());
    }
    check_upgrade(&request)?;
    let upgrade = hyper::upgrade::on(request);
    let (view, _) = api.view().await;
    let open = view
        .state
        .vm(&name)?
        .moving()
        .filter(|open| open.order.to == api.me);
    let number = open
        .ok_or_else(|| {
            conflict(format!(
                "the target knows of no migration of VM {name}: try again"
            ))
        })?
        .number;
    tokio::spawn(async move {
        if let Ok(stream) = upgrade.await {
            api.agent.arrive(name, number, Box::new(TokioIo::new(stream)));
        }
    });
    Ok(upgraded())
}
