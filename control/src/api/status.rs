//! Serves the status of the cluster.

use axum::Json;
use axum::extract::State;
use unibody_client::api::ClusterStatus;

use super::Api;
use crate::cluster::handle::status;

/// Nodes, disks, volumes and VMs of the cluster, and the progress of healing and balancing.
#[utoipa::path(get, path = "/v1/status", responses((status = 200, body = ClusterStatus)))]
pub(super) async fn status(State(api): State<Api>) -> Json<ClusterStatus> {
    Json(status::read(&api).await)
}
