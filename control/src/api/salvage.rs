//! The salvage of a volume. `crate::volumes::salvage` does the work.

use axum::extract::State;
use unibody_client::salvage::{SalvagePlan, SalvageRequest};

use super::extract::{JsonBody, Path};
use super::{Api, Reply};
use crate::cluster::handle::outage::outage;

async fn perform(api: Api, name: String, request: Option<SalvageRequest>) -> Reply<SalvagePlan> {
    let (view, _) = api.view().await;
    let outage = outage(&view.state, &api.disk_reports(&view.state).await);
    api.perform(move |any_node| {
        crate::volumes::salvage::perform(any_node, &view.state, &outage, &name, request.as_ref())
    })
    .await
}

/// Which parts of a volume and of its bases a salvage would take back, and to about when.
#[utoipa::path(get, path = "/v1/volumes/{name}/salvage", params(("name" = String, Path)), responses((status = 200, body = SalvagePlan)))]
pub(super) async fn salvage_plan(State(api): State<Api>, Path(name): Path<String>) -> Reply<SalvagePlan> {
    perform(api, name, None).await
}

/// Serves the newest data that is left of a volume, erases it, or acknowledges a loss. Returns the plan from before.
#[utoipa::path(post, path = "/v1/volumes/{name}/salvage", params(("name" = String, Path)), request_body = SalvageRequest, responses((status = 200, body = SalvagePlan)))]
pub(super) async fn salvage_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(request): JsonBody<SalvageRequest>,
) -> Reply<SalvagePlan> {
    perform(api, name, Some(request)).await
}
