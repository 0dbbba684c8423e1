//! The copies of a volume: their number and layout, and whether they are equal. `crate::copies`, `crate::layout` and `crate::verify` do the work.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use unibody_client::layout::LayoutChange;
use unibody_client::replicas::{Copies, LimitChange, Rates, VerifyRequest, VerifySummary};

use super::Api;
use super::extract::{JsonBody, Path};
use super::failure::Failure;
use super::site::{ClusterSite, blocking};
use crate::verify::Keeper;
use crate::{copies, verify};

/// Changes the number of copies of a volume, or of all volumes of a VM. Returns the volumes that have changed.
#[utoipa::path(post, path = "/v1/volumes/{name}/mirror", params(("name" = String, Path)), request_body = Copies, responses((status = 200, body = Vec<String>), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn set_mirror(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(new): JsonBody<Copies>,
) -> Result<Json<Vec<String>>, Failure> {
    blocking(api, move |site| copies::set(site, &name, &new))
        .await
        .map(Json)
}

/// Changes the code or the classes of a volume, or of all volumes of a VM. Returns the volumes that have changed.
#[utoipa::path(post, path = "/v1/volumes/{name}/layout", params(("name" = String, Path)), request_body = LayoutChange,
    responses((status = 200, body = Vec<String>), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn set_layout(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(change): JsonBody<LayoutChange>,
) -> Result<Json<Vec<String>>, Failure> {
    blocking(api, move |site| crate::copies::set_layout(site, &name, &change))
        .await
        .map(Json)
}

/// Changes the limit of a volume, or of each volume of a VM. Returns the new limits, by volume.
#[utoipa::path(post, path = "/v1/volumes/{name}/limit", params(("name" = String, Path)), request_body = LimitChange,
    responses((status = 200, body = BTreeMap<String, Rates>), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn set_limit(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(change): JsonBody<LimitChange>,
) -> Result<Json<BTreeMap<String, Rates>>, Failure> {
    blocking(api, move |site| copies::set_limit(site, &name, &change))
        .await
        .map(Json)
}

/// How far the bytes of a volume's replicas are compared, and what has differed.
#[utoipa::path(get, path = "/v1/volumes/{name}/verify", params(("name" = String, Path)), responses((status = 200, body = VerifySummary), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn verification(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<VerifySummary>, Failure> {
    blocking(api, move |site| verify::perform(site, &name, None))
        .await
        .map(Json)
}

/// Begins to compare the bytes of a volume's replicas, puts saved copies back, or acknowledges what was found.
#[utoipa::path(post, path = "/v1/volumes/{name}/verify", params(("name" = String, Path)), request_body = VerifyRequest, responses((status = 200, body = VerifySummary), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn verify_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(request): JsonBody<VerifyRequest>,
) -> Result<Json<VerifySummary>, Failure> {
    let perform =
        move |site: &dyn crate::snapshots::Site| verify::perform(site, &name, Some(&request.action));
    blocking(api, perform).await.map(Json)
}

/// Drives the verification of the volumes that this node owns.
pub(super) async fn keep(api: Api, mut keeper: Keeper) {
    loop {
        tokio::time::sleep(verify::INTERVAL).await;
        let (site, view) = (ClusterSite::new(api.clone()), api.0.cluster.view());
        let step = tokio::task::spawn_blocking(move || {
            keeper.step(&site, &view.state);
            keeper
        });
        let Ok(back) = step.await else { return };
        keeper = back;
    }
}
