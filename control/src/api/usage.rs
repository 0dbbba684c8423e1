//! Serves the counters of volumes and VMs.

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use unibody_client::usage::Usage;

use super::Api;
use crate::cluster::handle::usage;
use crate::stream::PASSED_ON;

/// The requests of each volume, and the CPU time and memory of each VM, as totals. A rate is the difference of two
/// answers.
#[utoipa::path(get, path = "/v1/usage", responses((status = 200, body = Usage)))]
pub(super) async fn usage(State(api): State<Api>, headers: HeaderMap) -> Json<Usage> {
    Json(usage::read(&api, !headers.contains_key(PASSED_ON)).await)
}
