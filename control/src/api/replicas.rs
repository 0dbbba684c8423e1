//! The copies of a volume: their number and layout, and whether they are equal. `crate::volumes` does the work.

use std::collections::BTreeMap;

use axum::extract::State;
use unibody_client::layout::LayoutChange;
use unibody_client::replicas::{Copies, LimitChange, Rates, VerifyRequest, VerifySummary};

use super::extract::{JsonBody, Path};
use super::{Api, Reply};
use crate::volumes::{copies, verify};

/// Changes the number of copies of a volume, or of all volumes of a VM. Returns the volumes that have changed.
#[utoipa::path(post, path = "/v1/volumes/{name}/mirror", params(("name" = String, Path)), request_body = Copies, responses((status = 200, body = Vec<String>)))]
pub(super) async fn set_mirror(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(new): JsonBody<Copies>,
) -> Reply<Vec<String>> {
    api.perform(move |any_node| copies::set(any_node, &name, &new))
        .await
}

/// Changes the code or the classes of a volume, or of all volumes of a VM. Returns the volumes that have changed.
#[utoipa::path(post, path = "/v1/volumes/{name}/layout", params(("name" = String, Path)), request_body = LayoutChange,
    responses((status = 200, body = Vec<String>)))]
pub(super) async fn set_layout(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(change): JsonBody<LayoutChange>,
) -> Reply<Vec<String>> {
    api.perform(move |any_node| copies::set_layout(any_node, &name, &change))
        .await
}

/// Changes the limit of a volume, or of each volume of a VM. Returns the new limits, by volume.
#[utoipa::path(post, path = "/v1/volumes/{name}/limit", params(("name" = String, Path)), request_body = LimitChange,
    responses((status = 200, body = BTreeMap<String, Rates>)))]
pub(super) async fn set_limit(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(change): JsonBody<LimitChange>,
) -> Reply<BTreeMap<String, Rates>> {
    api.perform(move |any_node| copies::set_limit(any_node, &name, &change))
        .await
}

/// How far the bytes of a volume's replicas are compared, and what has differed.
#[utoipa::path(get, path = "/v1/volumes/{name}/verify", params(("name" = String, Path)), responses((status = 200, body = VerifySummary)))]
pub(super) async fn verification(State(api): State<Api>, Path(name): Path<String>) -> Reply<VerifySummary> {
    api.perform(move |any_node| verify::perform(any_node, &name, None))
        .await
}

/// Begins to compare the bytes of a volume's replicas, puts saved copies back, or acknowledges what was found.
#[utoipa::path(post, path = "/v1/volumes/{name}/verify", params(("name" = String, Path)), request_body = VerifyRequest, responses((status = 200, body = VerifySummary)))]
pub(super) async fn verify_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(request): JsonBody<VerifyRequest>,
) -> Reply<VerifySummary> {
    api.perform(move |any_node| verify::perform(any_node, &name, Some(&request.action)))
        .await
}
