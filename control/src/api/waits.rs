//! Serves what the requests of guests wait for.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use serde::Deserialize;
use unibody_client::waits::{Explanation, Interval, Readings};
use utoipa::IntoParams;

use super::extract::{Path, Query};
use super::{Api, Reply};
use crate::cluster::handle::waits::read;
use crate::stream::PASSED_ON;

/// The time for which the requests of a VM are watched.
const WATCHED: Duration = Duration::from_secs(2);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Choice {
    /// The volumes that are reported one by one, with commas between their names.
    volumes: Option<String>,
}

/// What requests have waited for, and the work of disks, links and reactors, as totals. A rate is the difference of two answers.
#[utoipa::path(get, path = "/v1/waits", params(Choice), responses((status = 200, body = Readings)))]
pub(super) async fn waits(
    State(api): State<Api>,
    headers: HeaderMap,
    Query(choice): Query<Choice>,
) -> Json<Readings> {
    let volumes = choice.volumes.unwrap_or_default();
    let volumes = Vec::from_iter(volumes.split_terminator(',').map(str::to_owned));
    Json(read(&api, &volumes, !headers.contains_key(PASSED_ON)).await)
}

/// Watches the requests of a VM for two seconds, and says what they have waited for.
#[utoipa::path(get, path = "/v1/vms/{name}/waits", params(("name" = String, Path)), responses((status = 200, body = Explanation)))]
pub(super) async fn vm_waits(State(api): State<Api>, Path(name): Path<String>) -> Reply<Explanation> {
    let volumes = api.cluster.view().state.vm(&name)?.spec.volumes.clone();
    let before = read(&api, &volumes, true).await;
    tokio::time::sleep(WATCHED).await;
    let now = read(&api, &volumes, true).await;
    Ok(Json(Interval::between(&before, &now).explain(Some(&volumes))))
}
