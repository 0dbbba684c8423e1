//! Snapshots, schedules, clones and images. `crate::volumes::snapshots` does the work.

use axum::extract::State;
use axum::http::StatusCode;
use serde_json::Value;
use unibody_client::snapshots::{
    Action, Kind, NewClones, NewSnapshot, Restore, SnapshotList, SnapshotRequest,
};
use unibody_state::Schedule;

use super::extract::{JsonBody, Making, OptionalBody, Path};
use super::{Api, Done, Reply};
use crate::volumes::snapshots::perform;

async fn answer(api: Api, kind: Kind, name: String, action: Action) -> Reply<Value> {
    if kind != Kind::Vm
        && matches!(
            action,
            Action::Take(_) | Action::Clone(_) | Action::MakeImage | Action::Schedule(_)
        )
    {
        api.check_maker(&api.view().await.0.state, &name, false)?;
    }
    let request = SnapshotRequest { kind, name, action };
    api.perform(move |any_node| perform(any_node, &request)).await
}

async fn done(api: Api, kind: Kind, name: String, action: Action) -> Done {
    let answer = answer(api, kind, name, action).await;
    answer.map(|_| StatusCode::NO_CONTENT)
}

/// The snapshots of a VM or a volume, and the space that they take.
#[utoipa::path(get, path = "/v1/snapshots/{kind}/{name}", params(("kind" = Kind, Path), ("name" = String, Path)), responses((status = 200, body = SnapshotList)))]
pub(super) async fn list_snapshots(
    State(api): State<Api>,
    Path((kind, name)): Path<(Kind, String)>,
) -> Reply<Value> {
    answer(api, kind, name, Action::List).await
}

/// Takes a snapshot of a volume, or of all volumes of a VM at one instant.
#[utoipa::path(post, path = "/v1/snapshots/{kind}/{name}", params(("kind" = Kind, Path), ("name" = String, Path)), request_body = NewSnapshot, responses((status = 204)))]
pub(super) async fn take_snapshot(
    State(api): State<Api>,
    Path((kind, name)): Path<(Kind, String)>,
    JsonBody(new): JsonBody<NewSnapshot>,
) -> Done {
    done(api, kind, name, Action::Take(new)).await
}

/// Deletes a snapshot. Its space is freed in the background, unless clones need it.
#[utoipa::path(delete, path = "/v1/snapshots/{kind}/{name}/{snapshot}", params(("kind" = Kind, Path), ("name" = String, Path), ("snapshot" = String, Path)), responses((status = 204)))]
pub(super) async fn delete_snapshot(
    State(api): State<Api>,
    Path((kind, name, snapshot)): Path<(Kind, String, String)>,
) -> Done {
    done(api, kind, name, Action::Delete(snapshot)).await
}

/// Goes back to a snapshot, and returns the volumes that have it. They must not be in use.
#[utoipa::path(post, path = "/v1/snapshots/{kind}/{name}/{snapshot}/restore", params(("kind" = Kind, Path), ("name" = String, Path), ("snapshot" = String, Path)), request_body = Option<Restore>, responses((status = 200, body = Vec<String>)))]
pub(super) async fn restore_snapshot(
    State(api): State<Api>,
    Path((kind, name, snapshot)): Path<(Kind, String, String)>,
    OptionalBody(how): OptionalBody<Restore>,
) -> Reply<Value> {
    let how = how.unwrap_or_default();
    answer(api, kind, name, Action::Restore(snapshot, how)).await
}

/// Sets how many hourly, daily and weekly snapshots are kept.
#[utoipa::path(put, path = "/v1/schedules/{kind}/{name}", params(("kind" = Kind, Path), ("name" = String, Path)), request_body = Schedule, responses((status = 204)))]
pub(super) async fn set_schedule(
    State(api): State<Api>,
    Path((kind, name)): Path<(Kind, String)>,
    JsonBody(schedule): JsonBody<Schedule>,
) -> Done {
    done(api, kind, name, Action::Schedule(schedule)).await
}

/// Makes clones of a volume, of one of its snapshots, or of an image.
#[utoipa::path(post, path = "/v1/volumes/{name}/clone", params(("name" = String, Path)), request_body = NewClones, responses((status = 204)))]
pub(super) async fn clone_volume(
    Making(api): Making,
    Path(name): Path<String>,
    JsonBody(new): JsonBody<NewClones>,
) -> Done {
    done(api, Kind::Volume, name, Action::Clone(new)).await
}

/// Makes a volume an image: it never changes again, and other snapshots of it are deleted.
#[utoipa::path(post, path = "/v1/volumes/{name}/image", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn make_image(Making(api): Making, Path(name): Path<String>) -> Done {
    done(api, Kind::Volume, name, Action::MakeImage).await
}

/// Records that a volume which was created as `unfinished` has all its data.
#[utoipa::path(post, path = "/v1/volumes/{name}/finish", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn finish_volume(Making(api): Making, Path(name): Path<String>) -> Done {
    api.check_maker(&api.view().await.0.state, &name, false)?;
    done(api, Kind::Volume, name, Action::Finish).await
}

/// Deletes a volume or an image with its snapshots. What clones need of it stays until they are deleted.
#[utoipa::path(delete, path = "/v1/volumes/{name}/with-snapshots", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn delete_with_snapshots(State(api): State<Api>, Path(name): Path<String>) -> Done {
    done(api, Kind::Volume, name, Action::DeleteVolume).await
}

/// Where a snapshot of a volume differs from an earlier one. With `-` for that one: where it has data.
#[utoipa::path(get, path = "/v1/volumes/{name}/changes/{since}/{snapshot}", params(("name" = String, Path), ("since" = String, Path), ("snapshot" = String, Path)), responses((status = 200, body = unibody_client::snapshots::Changes)))]
pub(super) async fn find_changes(
    State(api): State<Api>,
    Path((name, since, snapshot)): Path<(String, String, String)>,
) -> Reply<Value> {
    let since = Some(since).filter(|since| since != "-");
    answer(api, Kind::Volume, name, Action::Changes(snapshot, since)).await
}
