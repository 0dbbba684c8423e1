//! Creates, resizes, attaches and deletes volumes.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use tokio::time::Instant;
use unibody_client::api::{Attached, NewVolume, OnNode, Resize};
use unibody_client::local_request::LocalRequest;
use unibody_client::status::{NodeStatus, VolumeStatus};
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::VolumeId;
use unibody_state::{Applied, Command, NodeId, Refused, State as Control, VOLUME_BYTES_MAX, Volume, planner};

use super::ask::{ACTION_TIMEOUT, FORMAT_WITH_VOLUME_REQUEST};
use super::extract::{JsonBody, Making, Path};
use super::failure::{Failure, bad_request, conflict, unavailable};
use super::names::{find_optional, name_of};
use super::{Api, Done, room};

/// Most attempts to plan a placement. An attempt fails if disks were added or removed in the meantime.
const PLAN_ATTEMPTS_MAX: u32 = 5;
/// Pause between two checks of whether a volume is served.
const PAUSE: Duration = Duration::from_millis(20);

/// Creates a volume.
#[utoipa::path(post, path = "/v1/volumes", request_body = NewVolume, responses((status = 204), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn create_volume(Making(api): Making, JsonBody(new): JsonBody<NewVolume>) -> Done {
    for attempt in 1.. {
        let (view, _) = if new.layout.is_empty() {
            api.view().await
        } else {
            api.upgraded_view().await
        };
        let state = &*view.state;
        let near = find_optional(state, new.near.as_deref())?;
        let stripe_width = new.stripe_width.unwrap_or_else(|| planner::default_width(state));
        let geometry =
            Geometry::new(new.stripe_unit, stripe_width).map_err(|error| bad_request(error.to_string()))?;
        let (layout, mirror) = crate::layout::of_new(state, &new.layout, new.mirror)?;
        check_size(new.size)?;
        let count = geometry.chunks(new.size);
        let chunks = room::plan(&api, &view.state, count, mirror, layout.class.as_deref(), near).await?;
        let instance = crate::raft::random();
        let create = Command::CreateVolume {
            name: new.name.clone(),
            size: new.size,
            mirror,
            stripe_unit: new.stripe_unit,
            stripe_width,
            read_only: new.read_only,
            instance,
            chunks,
        };
        match api.propose_raw(layout.around(create)).await? {
            Err(Refused::Placement { .. }) if attempt < PLAN_ATTEMPTS_MAX => continue,
            outcome => confirm(&api, outcome, &new.name, |volume| volume.instance == instance).await?,
        }
        let (view, _) = api.view().await;
        let created = view.state.volumes.get(&new.name);
        if let (Some(node), Some(volume)) = (near, created.filter(|volume| volume.instance == instance)) {
            let attach = Command::Attach {
                name: new.name.clone(),
                node,
                generation: 0,
            };
            // This fails if the leader has already attached the volume to another node. Then the volume can be attached
            // to the requested node later.
            api.propose(attach.of(VolumeId(volume.id))).await.ok();
        }
        return Ok(StatusCode::NO_CONTENT);
    }
    unreachable!("the last attempt returns its outcome")
}

fn check_size(size: u64) -> Result<(), Failure> {
    match (1..=VOLUME_BYTES_MAX).contains(&size) {
        true => Ok(()),
        false => Err(Refused::Size(size).into()),
    }
}

/// Turns the outcome of a change of a volume into a result. A refusal as overtaken counts as success if `is_done` finds
/// the change in the volume: an earlier attempt may have made it, and the volume may have been attached since.
async fn confirm(
    api: &Api,
    outcome: Result<Applied, Refused>,
    name: &str,
    is_done: impl Fn(&Volume) -> bool,
) -> Result<(), Failure> {
    match outcome {
        Ok(_) => Ok(()),
        Err(overtaken @ Refused::Overtaken { .. }) => {
            let (view, _) = api.view().await;
            let is_done = view.state.volumes.get(name).is_some_and(|volume| is_done(volume));
            is_done.then_some(()).ok_or(overtaken.into())
        }
        Err(refused) => Err(refused.into()),
    }
}

/// Grows a volume.
#[utoipa::path(post, path = "/v1/volumes/{name}/resize", params(("name" = String, Path)), request_body = Resize, responses((status = 204), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn resize_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(Resize { size }): JsonBody<Resize>,
) -> Done {
    let (view, _) = api.view().await;
    let state = &*view.state;
    let volume = state.volumes.get(&name).ok_or(Refused::NoVolume(name.clone()))?;
    check_size(size)?;
    let more = volume
        .geometry()
        .chunks(size)
        .saturating_sub(volume.chunks.len() as u32);
    let chunks = room::plan(
        &api,
        &view.state,
        more,
        volume.mirror,
        planner::classes::of_mirrors(state, volume, volume.mirror),
        None,
    )
    .await?;
    let resize = Command::ResizeVolume {
        name: name.clone(),
        size,
        chunks,
    };
    let outcome = api.propose_raw(state.bind(resize)).await?;
    confirm(&api, outcome, &name, |volume| volume.size >= size).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Deletes a volume and all of its data.
#[utoipa::path(delete, path = "/v1/volumes/{name}", params(("name" = String, Path)), responses((status = 204), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn delete_volume(Making(api): Making, Path(name): Path<String>) -> Done {
    let (view, _) = api.view().await;
    api.check_maker(&view.state, &name, true)?;
    check_unused(&api, &view.state, &name).await?;
    let delete = view.state.bind(Command::DeleteVolume { name });
    api.propose_no_content(delete).await
}

/// Refuses a request if a guest is connected to the volume. A guest that the cluster does not manage may be connected
/// too, so ask the owner.
pub(super) async fn check_unused(api: &Api, state: &Control, name: &str) -> Result<(), Failure> {
    let volume = state.volumes.get(name).ok_or(Refused::NoVolume(name.into()))?;
    let Some(owner) = volume.owner else {
        return Ok(());
    };
    let status = status_at(api, state, owner, name).await.map_err(|why| {
        conflict(format!(
            "it is not known whether volume {name} is in use, because its node did not answer: {why}. Try again: if the node is dead, \
             another one gets the volume within seconds"
        ))
    })?;
    let connected = status.and_then(|status| status.counters.get("connected"));
    if connected.is_some_and(|connected| connected != 0) {
        let node = name_of(state, owner);
        let why = format!("volume {name} is in use on node {node}: stop the VM first");
        return Err(conflict(why));
    }
    Ok(())
}

/// Asks the owner of a volume for its status. `None` if the owner has not attached the volume yet.
pub(super) async fn status_at(
    api: &Api,
    state: &Control,
    owner: NodeId,
    name: &str,
) -> Result<Option<VolumeStatus>, String> {
    if state.format >= FORMAT_WITH_VOLUME_REQUEST {
        let volume = name.to_owned();
        let status = api.ask(state, owner, LocalRequest::Volume { volume }).await?;
        return serde_json::from_value(status).map_err(|error| error.to_string());
    }
    let value = api.ask(state, owner, LocalRequest::Status).await?;
    let status: NodeStatus = serde_json::from_value(value).map_err(|error| error.to_string())?;
    Ok(status.volumes.into_iter().find(|found| found.name == name))
}

/// Attaches a volume to a node, or moves it there, and waits until it is served.
#[utoipa::path(post, path = "/v1/volumes/{name}/attach", params(("name" = String, Path)), request_body = OnNode, responses((status = 200, body = Attached), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn attach_volume(
    Making(api): Making,
    Path(name): Path<String>,
    JsonBody(on): JsonBody<OnNode>,
) -> Result<Json<Attached>, Failure> {
    api.check_maker(&api.view().await.0.state, &name, false)?;
    attach(&api, &name, on.node.as_deref()).await.map(Json)
}

/// Attaches a volume to the node with this name, and waits until it is served. Without a name the volume stays at its
/// owner. If it has no owner, this node becomes the owner.
pub(super) async fn attach(api: &Api, name: &str, node_name: Option<&str>) -> Result<Attached, Failure> {
    let end = Instant::now() + ACTION_TIMEOUT;
    let mut is_released = false;
    loop {
        let (view, _) = api.view().await;
        let state = &*view.state;
        let volume = state.volumes.get(name).ok_or(Refused::NoVolume(name.into()))?;
        state.check_not_kept(name)?;
        let target = find_optional(state, node_name)?
            .or(volume.owner)
            .unwrap_or(api.0.me);
        state.check_serves(target)?;
        match volume.owner {
            Some(owner) if owner == target => {
                let status = status_at(api, state, owner, name).await;
                if let Ok(Some(socket)) = status.map(|status| status?.socket) {
                    let node = name_of(state, owner);
                    return Ok(Attached { node, socket });
                }
            }
            Some(owner) if !is_released => {
                let release = LocalRequest::Detach {
                    volume: name.to_owned(),
                    to: Some(target),
                };
                // The answer is false if the owner has not attached the volume yet. Then the next round asks again.
                is_released = api.ask(state, owner, release).await.map_err(conflict)? == true;
            }
            Some(_) => {}
            None => {
                let attach = Command::Attach {
                    name: name.to_owned(),
                    node: target,
                    generation: volume.generation,
                };
                match api.propose(state.bind(attach)).await {
                    // Another node took it in the meantime.
                    Err(Failure(StatusCode::CONFLICT, _)) => {}
                    other => drop(other?),
                }
            }
        }
        if Instant::now() >= end {
            return Err(unavailable(format!(
                "volume {name} is not served on node {} yet: see `unibody status`",
                name_of(state, target)
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
