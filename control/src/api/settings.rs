//! Reads and changes the settings of the cluster.

use axum::Json;
use axum::extract::State;
use unibody_client::api::Settings;
use unibody_client::layout::{Code, DefaultCode, Storage};
use unibody_state::{Command, StorageSettings};

use super::extract::JsonBody;
use super::{Api, Done};

/// The settings of the cluster.
#[utoipa::path(get, path = "/v1/settings", responses((status = 200, body = Settings)))]
pub(super) async fn settings(State(api): State<Api>) -> Json<Settings> {
    let vm_timeout = api.view().await.0.state.vm_timeout();
    Json(Settings { vm_timeout })
}

/// Changes the settings of the cluster. A shorter VM timeout applies to a node once that node has set it.
#[utoipa::path(put, path = "/v1/settings", request_body = Settings, responses((status = 204)))]
pub(super) async fn set_settings(State(api): State<Api>, JsonBody(new): JsonBody<Settings>) -> Done {
    let seconds = new.vm_timeout;
    api.propose_no_content(Command::SetVmTimeout { seconds }).await
}

/// The code of new volumes.
#[utoipa::path(get, path = "/v1/settings/code", responses((status = 200, body = DefaultCode)))]
pub(super) async fn default_code(State(api): State<Api>) -> Json<DefaultCode> {
    Json(DefaultCode {
        code: Code(api.view().await.0.state.default_code),
    })
}

/// Sets the code of new volumes. Existing ones keep theirs.
#[utoipa::path(put, path = "/v1/settings/code", request_body = DefaultCode,
    responses((status = 204)))]
pub(super) async fn set_default_code(State(api): State<Api>, JsonBody(new): JsonBody<DefaultCode>) -> Done {
    let (view, _) = api.view().await;
    api.propose_no_content(crate::volumes::layout::set_default(&view.state, new.code)?)
        .await
}

/// The settings for volumes and snapshots, and the copies that a new volume gets by them.
#[utoipa::path(get, path = "/v1/settings/storage", responses((status = 200, body = Storage)))]
pub(super) async fn storage(State(api): State<Api>) -> Json<Storage> {
    let (view, _) = api.view().await;
    Json(Storage {
        settings: view.state.storage,
        new_copies: crate::volumes::layout::default_copies(&view.state, None),
    })
}

/// Replaces the settings for volumes and snapshots. Existing volumes keep their copies.
#[utoipa::path(put, path = "/v1/settings/storage", request_body = StorageSettings, responses((status = 204)))]
pub(super) async fn set_storage(State(api): State<Api>, JsonBody(new): JsonBody<StorageSettings>) -> Done {
    let (view, _) = api.view().await;
    api.propose_no_content(crate::volumes::layout::set_storage(&view.state, new)?)
        .await
}
