//! Lists each kind of thing, and reads one by its name, for tools that keep a desired state. These are parts of other answers.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use unibody_client::access::{TokenSummary, UserSummary};
use unibody_client::alerts::ReceiverSummary;
use unibody_client::api::{DiskSummary, NetworkSummary, NodeSummary, VmSummary, VolumeSummary};
use unibody_client::standby::StandbySummary;

use super::extract::Path;
use super::{Api, Reply, alerts, networks, users};
use crate::cluster::handle::status;
use crate::failure::{Failure, unavailable, unconfirmed};

/// A tool takes a 404 as a reason to create the thing, so a node with an old state gives none.
async fn one<T>(api: &Api, all: Vec<T>, (what, name): (&str, &str), key: fn(&T) -> &String) -> Reply<T> {
    match all.into_iter().find(|one| key(one) == name) {
        Some(found) => Ok(Json(found)),
        None if !api.view().await.1 => Err(unavailable(unconfirmed())),
        None => Err(Failure(
            StatusCode::NOT_FOUND,
            format!("there is no {what} {name}").into(),
        )),
    }
}

/// All VMs.
#[utoipa::path(get, path = "/v1/vms", responses((status = 200, body = Vec<VmSummary>)))]
pub(super) async fn list_vms(State(api): State<Api>) -> Json<Vec<VmSummary>> {
    Json(status::read(&api).await.vms)
}

/// All nodes.
#[utoipa::path(get, path = "/v1/nodes", responses((status = 200, body = Vec<NodeSummary>)))]
pub(super) async fn list_nodes(State(api): State<Api>) -> Json<Vec<NodeSummary>> {
    Json(status::read(&api).await.nodes)
}

/// All disks.
#[utoipa::path(get, path = "/v1/disks", responses((status = 200, body = Vec<DiskSummary>)))]
pub(super) async fn list_disks(State(api): State<Api>) -> Json<Vec<DiskSummary>> {
    Json(status::read(&api).await.disks)
}

/// All volumes and images.
#[utoipa::path(get, path = "/v1/volumes", responses((status = 200, body = Vec<VolumeSummary>)))]
pub(super) async fn list_volumes(State(api): State<Api>) -> Json<Vec<VolumeSummary>> {
    Json(status::read(&api).await.volumes)
}

/// All standbys.
#[utoipa::path(get, path = "/v1/standbys", responses((status = 200, body = Vec<StandbySummary>)))]
pub(super) async fn list_standbys(State(api): State<Api>) -> Json<Vec<StandbySummary>> {
    Json(status::read(&api).await.standbys)
}

/// One node.
#[utoipa::path(get, path = "/v1/nodes/{node}", params(("node" = String, Path)), responses((status = 200, body = NodeSummary)))]
pub(super) async fn get_node(State(api): State<Api>, Path(name): Path<String>) -> Reply<NodeSummary> {
    let all = status::read(&api).await.nodes;
    one(&api, all, ("node", &name), |one| &one.name).await
}

/// One disk, by its identity.
#[utoipa::path(get, path = "/v1/disks/{disk}", params(("disk" = String, Path)), responses((status = 200, body = DiskSummary)))]
pub(super) async fn get_disk(State(api): State<Api>, Path(name): Path<String>) -> Reply<DiskSummary> {
    let all = status::read(&api).await.disks;
    one(&api, all, ("disk", &name), |one| &one.disk.uuid).await
}

/// One volume or image.
#[utoipa::path(get, path = "/v1/volumes/{name}", params(("name" = String, Path)), responses((status = 200, body = VolumeSummary)))]
pub(super) async fn get_volume(State(api): State<Api>, Path(name): Path<String>) -> Reply<VolumeSummary> {
    let all = status::read(&api).await.volumes;
    one(&api, all, ("volume", &name), |one| &one.volume.name).await
}

/// One network.
#[utoipa::path(get, path = "/v1/networks/{name}", params(("name" = String, Path)), responses((status = 200, body = NetworkSummary)))]
pub(super) async fn get_network(State(api): State<Api>, Path(name): Path<String>) -> Reply<NetworkSummary> {
    let all = networks::list_networks(State(api.clone())).await.0;
    one(&api, all, ("network", &name), |one| &one.name).await
}

/// One user.
#[utoipa::path(get, path = "/v1/users/{name}", params(("name" = String, Path)), responses((status = 200, body = UserSummary)))]
pub(super) async fn get_user(State(api): State<Api>, Path(name): Path<String>) -> Reply<UserSummary> {
    let all = users::list_users(State(api.clone())).await.0;
    one(&api, all, ("user", &name), |one| &one.name).await
}

/// One token, without its secret.
#[utoipa::path(get, path = "/v1/tokens/{name}", params(("name" = String, Path)), responses((status = 200, body = TokenSummary)))]
pub(super) async fn get_token(State(api): State<Api>, Path(name): Path<String>) -> Reply<TokenSummary> {
    let all = users::list_tokens(State(api.clone())).await.0;
    one(&api, all, ("token", &name), |one| &one.name).await
}

/// One receiver of alerts, without its secrets.
#[utoipa::path(get, path = "/v1/alerts/receivers/{name}", params(("name" = String, Path)), responses((status = 200, body = ReceiverSummary)))]
pub(super) async fn get_receiver(State(api): State<Api>, Path(name): Path<String>) -> Reply<ReceiverSummary> {
    let all = alerts::alert_settings(State(api.clone())).await.0.receivers;
    one(&api, all, ("receiver", &name), |one| &one.name).await
}
