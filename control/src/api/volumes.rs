//! Creates, resizes, renames, attaches and deletes volumes.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use unibody_client::api::{Attached, NewVolume, OnNode, Resize};
use unibody_client::vm_control::VmChange;
use unibody_client::vms::Renaming;
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::VolumeId;
use unibody_state::{
    Applied, Command, DefinitionDigest, Named, Refused, RenameVolume, VOLUME_BYTES_MAX, Volume, planner,
};

use super::extract::{JsonBody, Making, Path, Query};
use super::{Api, Done, Reply};
use crate::cluster::handle::propose::check_format;
use crate::cluster::handle::volumes::{attach, check_unused};
use crate::cluster::handle::{any_node, room};
use crate::failure::{Failure, bad_request, find_optional};

/// Most attempts to plan a placement. An attempt fails if disks were added or removed in the meantime.
const PLAN_ATTEMPTS_MAX: u32 = 5;

/// Creates a volume.
#[utoipa::path(post, path = "/v1/volumes", request_body = NewVolume, responses((status = 204)))]
pub(super) async fn create_volume(Making(api): Making, JsonBody(new): JsonBody<NewVolume>) -> Done {
    for attempt in 1.. {
        let (view, _) = api.view().await;
        let state = &*view.state;
        let near = find_optional(state, new.near.as_deref())?;
        let stripe_width = new.stripe_width.unwrap_or_else(|| planner::default_width(state));
        let geometry =
            Geometry::new(new.stripe_unit, stripe_width).map_err(|error| bad_request(error.to_string()))?;
        let (layout, mirror) = crate::volumes::layout::of_new(state, &new.layout, new.mirror)?;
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
        match api
            .propose_raw(layout.with_home(create, near).unfinished_if(new.unfinished))
            .await?
        {
            Err(Refused::Placement { .. }) if attempt < PLAN_ATTEMPTS_MAX => continue,
            outcome => confirm(&api, outcome, &new.name, |volume| volume.instance == instance).await?,
        }
        let (view, _) = api.view().await;
        let created = view.state.volumes.get(&new.name);
        // Whoever fills a volume attaches it, and must not depend on its home.
        let near = near.filter(|_| !new.unfinished);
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
#[utoipa::path(post, path = "/v1/volumes/{name}/resize", params(("name" = String, Path)), request_body = Resize, responses((status = 204)))]
pub(super) async fn resize_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(Resize { size }): JsonBody<Resize>,
) -> Done {
    let (view, _) = api.view().await;
    let state = &*view.state;
    let volume = state.volume(&name)?;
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
        volume.home,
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

/// Renames a volume that no guest uses. Its VM, which must be stopped, its snapshots, clones, schedules and backups follow.
#[utoipa::path(post, path = "/v1/volumes/{name}/rename", params(("name" = String, Path)), request_body = Renaming, responses((status = 204)))]
pub(super) async fn rename_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(Renaming { to }): JsonBody<Renaming>,
) -> Done {
    let (view, _) = api.view().await;
    let state = &view.state;
    state.check_rename(&name, &to)?;
    let mut vm = None;
    if let Some(user) = state.vm_using(&name) {
        let before = &state.vms[user].spec.definition;
        let change = VmChange::RenameVolume(name.clone(), to.clone());
        let (needs, definition) = api.host.amend(before, &change).map_err(bad_request)?;
        check_format(state, needs.format)?;
        vm = Some((DefinitionDigest::of(before), definition));
    }
    let id = state.volume(&name)?.id;
    let volume = Named { name, id };
    let rename = Command::RenameVolume(RenameVolume { volume, to, vm });
    any_node::blocking(&api, |any_node| any_node.commit(rename)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Deletes a volume and all of its data.
#[utoipa::path(delete, path = "/v1/volumes/{name}", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn delete_volume(Making(api): Making, Path(name): Path<String>) -> Done {
    let (view, _) = api.view().await;
    api.check_maker(&view.state, &name, true)?;
    check_unused(&api, &view.state, &name).await?;
    let delete = view.state.bind(Command::DeleteVolume { name });
    api.propose_no_content(delete).await
}

#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Purpose {
    /// The caller is the import or restore that writes the volume. Otherwise one that is unfinished or partly restored is refused.
    #[serde(default)]
    fill: bool,
}

/// Attaches a volume to a node, or moves it there, and waits until it is served.
#[utoipa::path(post, path = "/v1/volumes/{name}/attach", params(("name" = String, Path), Purpose), request_body = OnNode, responses((status = 200, body = Attached)))]
pub(super) async fn attach_volume(
    Making(api): Making,
    Path(name): Path<String>,
    Query(purpose): Query<Purpose>,
    JsonBody(on): JsonBody<OnNode>,
) -> Reply<Attached> {
    let (view, _) = api.view().await;
    api.check_maker(&view.state, &name, false)?;
    if !purpose.fill {
        view.state.check_filled(&name)?;
        view.state.check_volume_restored(&name)?;
    }
    attach(&api, &name, on.node.as_deref()).await.map(Json)
}
