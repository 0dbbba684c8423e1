//! The shutdown of the cluster, its recovery key, and the wait for ledgers.

use axum::Json;
use axum::extract::{MatchedPath, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use unibody_client::local_request::LocalRequest;
use unibody_client::recovery::{ExportedKey, KeyExport, ShutdownStatus};
use unibody_state::{Command, ShutdownCommand, ShutdownOrder};

use super::extract::{JsonBody, OptionalBody};
use super::{Api, Done, Reply};
use crate::random::random;

/// The present shutdown as this node knows it, or null.
#[utoipa::path(get, path = "/v1/shutdown", responses((status = 200, body = Option<ShutdownStatus>)))]
pub(super) async fn shutdown(State(api): State<Api>) -> Json<Option<ShutdownStatus>> {
    Json(crate::shutdown::status(&api.cluster.view().state))
}

/// Begins to shut down all guests and detach all volumes. A repetition can only shorten the time, or add `power_off` or `stay`.
#[utoipa::path(put, path = "/v1/shutdown", request_body = ShutdownOrder, responses((status = 204)))]
pub(super) async fn shut_down(State(api): State<Api>, JsonBody(order): JsonBody<ShutdownOrder>) -> Done {
    api.propose_no_content(Command::Shutdown(ShutdownCommand::Begin(random(), order)))
        .await
}

/// Ends a shutdown, if there is one. The VMs that ran before it start again.
#[utoipa::path(delete, path = "/v1/shutdown", responses((status = 204)))]
pub(super) async fn resume(State(api): State<Api>) -> Done {
    let (view, _) = api.view().await;
    let Some(shutdown) = &view.state.shutdown else {
        return Ok(StatusCode::NO_CONTENT);
    };
    let up = api.disk_reports(&view.state).await.into_keys().collect();
    api.propose_no_content(Command::Shutdown(ShutdownCommand::End(shutdown.id, up)))
        .await
}

/// Exports the key for a rescue from the data disks. After a rotation, that makes earlier keys useless. So ask with `hold`, store the
/// key, and ask again with `confirm`.
#[utoipa::path(post, path = "/v1/recovery-key", request_body = Option<KeyExport>, responses((status = 200, body = ExportedKey)))]
pub(super) async fn export_recovery_key(
    State(api): State<Api>,
    OptionalBody(export): OptionalBody<KeyExport>,
) -> Reply<ExportedKey> {
    api.perform(|any_node| crate::volumes::recovery_key::export(any_node, export.unwrap_or_default()))
        .await
}

/// Holds the answer to a change until a ledger has it, but not for long. A rescue cannot serve a volume that no ledger knows.
pub(super) async fn await_ledger(
    State(api): State<Api>,
    route: MatchedPath,
    request: Request,
    next: Next,
) -> Response {
    let is_change =
        !request.method().is_safe() && !matches!(route.as_str(), "/v1/nodes/{node}/command" | "/v1/session");
    let response = next.run(request).await;
    if is_change && response.status().is_success() && api.cluster.view().state.recovery.is_active() {
        // Get the newest state, since another node may have committed the change.
        let (view, _) = api.view().await;
        let (api, state) = (&api, &*view.state);
        let has_it = |node| async move {
            let count = state.recovery.revision().count;
            api.ask(state, node, LocalRequest::AwaitLedger { count })
                .await
                .is_ok_and(|answer| answer == true)
        };
        if !has_it(api.me).await {
            let mut others = FuturesUnordered::new();
            for (&node, _) in state.servers() {
                others.extend((node != api.me).then(|| has_it(node)));
            }
            tokio::time::timeout(crate::ledger::WAIT, async {
                while others.next().await == Some(false) {}
            })
            .await
            .ok();
        }
    }
    response
}
