//! Repositories and schedules of backups. `crate::backups` does the work.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::Value;
use unibody_client::backups::{BackupRequest, BackupSettings, NewBackupSchedule};
use unibody_state::BackupRepository;

use super::extract::{JsonBody, Path};
use super::failure::Failure;
use super::site::{ClusterSite, blocking};
use super::{Api, Done};
use crate::backups::{Runs, perform};
use crate::snapshots::{CHORES_INTERVAL, now};

async fn answer(api: Api, request: BackupRequest) -> Result<Json<Value>, Failure> {
    blocking(api, move |site| perform(site, request)).await.map(Json)
}

async fn done(api: Api, request: BackupRequest) -> Done {
    answer(api, request).await.map(|_| StatusCode::NO_CONTENT)
}

/// The repositories of backups, without their secrets, and the schedules with their last runs.
#[utoipa::path(get, path = "/v1/backups", responses((status = 200, body = BackupSettings), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn backup_settings(State(api): State<Api>) -> Result<Json<Value>, Failure> {
    answer(api, BackupRequest::Settings).await
}

/// Keeps a repository with its secrets, or replaces these. The node does not try them.
#[utoipa::path(put, path = "/v1/backups/repositories", request_body = BackupRepository, responses((status = 204), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn connect_repository(
    State(api): State<Api>,
    JsonBody(repository): JsonBody<BackupRepository>,
) -> Done {
    done(api, BackupRequest::Connect(repository)).await
}

/// A repository with its secrets. Its name is its location, percent-encoded.
#[utoipa::path(get, path = "/v1/backups/repositories/{name}", params(("name" = String, Path)), responses((status = 200, body = BackupRepository), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn repository_secrets(
    State(api): State<Api>,
    Path(location): Path<String>,
) -> Result<Json<Value>, Failure> {
    answer(api, BackupRequest::Secrets(location)).await
}

/// Drops the secrets and schedules of a repository. Its backups stay.
#[utoipa::path(delete, path = "/v1/backups/repositories/{name}", params(("name" = String, Path)), responses((status = 204), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn disconnect_repository(State(api): State<Api>, Path(location): Path<String>) -> Done {
    done(api, BackupRequest::Disconnect(location)).await
}

/// Sets or ends a schedule of backups.
#[utoipa::path(put, path = "/v1/backups/schedules", request_body = NewBackupSchedule, responses((status = 204), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn schedule_backups(
    State(api): State<Api>,
    JsonBody(schedule): JsonBody<NewBackupSchedule>,
) -> Done {
    done(api, BackupRequest::Schedule(schedule)).await
}

/// While this node leads, starts the backups that are due.
pub(super) async fn run_schedules(api: Api) {
    let mut runs = Runs::default();
    loop {
        tokio::time::sleep(CHORES_INTERVAL).await;
        let leads = api.0.cluster.is_leader();
        if runs.have_work(&api.0.cluster.view().state.backups, leads, now()) {
            runs.node = vec![
                ("UNIBODY_API", api.0.address.clone().into()),
                (
                    "UNIBODY_TOKEN",
                    api.0.cluster.keyring().secret().api_token().into(),
                ),
            ];
            let site = ClusterSite::new(api.clone());
            let step = tokio::task::spawn_blocking(move || {
                runs.step(&site, leads, now());
                runs
            });
            runs = step.await.unwrap_or_default();
        }
    }
}
