//! Repositories and schedules of backups. `crate::volumes::backups` does the work.

use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use unibody_client::ancestry::Site;
use unibody_client::backups::{BackupRequest, BackupSettings, NewBackupSchedule, SureTime};
use unibody_state::{BackupRepository, BackupRule, Track};

use super::extract::{JsonBody, Path, Query};
use super::{Api, Done, Reply};
use crate::volumes::backups::perform;

async fn answer(api: Api, request: BackupRequest) -> Reply<Value> {
    api.perform(move |any_node| perform(any_node, request)).await
}

async fn done(api: Api, request: BackupRequest) -> Done {
    answer(api, request).await.map(|_| StatusCode::NO_CONTENT)
}

/// The repositories of backups, without their secrets, and the schedules with their last runs.
#[utoipa::path(get, path = "/v1/backups", responses((status = 200, body = BackupSettings)))]
pub(super) async fn backup_settings(State(api): State<Api>) -> Reply<Value> {
    answer(api, BackupRequest::Settings).await
}

/// The time by which a schedule forgets old backups.
#[utoipa::path(get, path = "/v1/backups/time", responses((status = 200, body = SureTime)))]
pub(super) async fn backup_time(State(api): State<Api>) -> Reply<Value> {
    answer(api, BackupRequest::Time).await
}

/// Keeps a repository with its secrets, or replaces these. The node does not try them.
#[utoipa::path(put, path = "/v1/backups/repositories", request_body = BackupRepository, responses((status = 204)))]
pub(super) async fn connect_repository(
    State(api): State<Api>,
    JsonBody(repository): JsonBody<BackupRepository>,
) -> Done {
    done(api, BackupRequest::Connect(repository)).await
}

/// A repository with its secrets. Its name is its location, percent-encoded.
#[utoipa::path(get, path = "/v1/backups/repositories/{name}", params(("name" = String, Path)), responses((status = 200, body = BackupRepository)))]
pub(super) async fn repository_secrets(State(api): State<Api>, Path(location): Path<String>) -> Reply<Value> {
    answer(api, BackupRequest::Secrets(location)).await
}

/// Drops the secrets and schedules of a repository. Its backups stay.
#[utoipa::path(delete, path = "/v1/backups/repositories/{name}", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn disconnect_repository(State(api): State<Api>, Path(location): Path<String>) -> Done {
    done(api, BackupRequest::Disconnect(location)).await
}

/// Sets or ends a schedule of backups.
#[utoipa::path(put, path = "/v1/backups/schedules", request_body = NewBackupSchedule, responses((status = 204)))]
pub(super) async fn schedule_backups(
    State(api): State<Api>,
    JsonBody(schedule): JsonBody<NewBackupSchedule>,
) -> Done {
    done(api, BackupRequest::Schedule(schedule)).await
}

/// Sets or ends a repository's schedule for all present and future VMs. A VM's own schedule for the repository overrides it.
#[utoipa::path(put, path = "/v1/backups/rules", request_body = BackupRule, responses((status = 204)))]
pub(super) async fn set_backup_rule(State(api): State<Api>, JsonBody(rule): JsonBody<BackupRule>) -> Done {
    done(api, BackupRequest::Rule(rule)).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Named {
    name: Option<String>,
}

/// The identities by which backups know this cluster's VMs and volumes, and the branches on which their backups continue.
#[utoipa::path(get, path = "/v1/backups/subjects",
    params(("name" = Option<String>, Query, description = "Only the VM and the volume with this name.")),
    responses((status = 200, body = Site)))]
pub(super) async fn backup_subjects(State(api): State<Api>, Query(named): Query<Named>) -> Reply<Value> {
    answer(api, BackupRequest::Site(named.name)).await
}

/// Changes the ancestry of a VM or volume. Backups, restores and failovers do this.
#[utoipa::path(put, path = "/v1/backups/subjects", request_body = Track, responses((status = 204)))]
pub(super) async fn track_backups(State(api): State<Api>, JsonBody(track): JsonBody<Track>) -> Done {
    done(api, BackupRequest::Track(track.into())).await
}
