//! The salvage of a volume. `crate::salvage` does the work.

use axum::Json;
use axum::extract::State;
use unibody_client::salvage::{SalvagePlan, SalvageRequest};

use super::extract::{JsonBody, Path};
use super::failure::Failure;
use super::site::blocking;
use super::{Api, disks};

async fn perform(
    api: Api,
    name: String,
    request: Option<SalvageRequest>,
) -> Result<Json<SalvagePlan>, Failure> {
    let (view, _) = api.upgraded_view().await;
    let outage = disks::outage(&view.state, &api.disk_reports(&view.state).await);
    blocking(api, move |site| {
        crate::salvage::perform(site, &view.state, &outage, &name, request.as_ref())
    })
    .await
    .map(Json)
}

/// Which parts of a volume and of its bases a salvage would take back, and to about when.
#[utoipa::path(get, path = "/v1/volumes/{name}/salvage", params(("name" = String, Path)), responses((status = 200, body = SalvagePlan), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn salvage_plan(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<SalvagePlan>, Failure> {
    perform(api, name, None).await
}

/// Serves the newest data that is left of a volume, erases it, or acknowledges a loss. Returns the plan from before.
#[utoipa::path(post, path = "/v1/volumes/{name}/salvage", params(("name" = String, Path)), request_body = SalvageRequest, responses((status = 200, body = SalvagePlan), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn salvage_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(request): JsonBody<SalvageRequest>,
) -> Result<Json<SalvagePlan>, Failure> {
    perform(api, name, Some(request)).await
}
