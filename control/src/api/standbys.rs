//! The records of standbys. Users change them by tasks, and the status lists them.

use axum::extract::State;
use axum::{Extension, Json};
use unibody_state::{Command, Standby, StandbyCommand};

use super::extract::{JsonBody, Path};
use super::{Api, Done, Reply};
use crate::access::{Credential, Identity};
use crate::failure::{conflict, unavailable};

/// A standby with its recovery point, or null.
#[utoipa::path(get, path = "/v1/standbys/{name}", params(("name" = String, Path)), responses((status = 200, body = Option<Standby>)))]
pub(super) async fn standby(State(api): State<Api>, Path(name): Path<String>) -> Reply<Option<Standby>> {
    match api.view().await {
        (view, true) => Ok(Json(view.state.standby(&name).ok().cloned())),
        _ => Err(unavailable(
            "no majority of the nodes answers: see `unibody status`",
        )),
    }
}

/// Changes a standby. Only its task does this: submit one with the work `standby`.
#[utoipa::path(put, path = "/v1/standbys/{name}", params(("name" = String, Path)), request_body = StandbyCommand, responses((status = 204)))]
pub(super) async fn change_standby(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Path(name): Path<String>,
    JsonBody(command): JsonBody<StandbyCommand>,
) -> Done {
    let view = api.cluster.view();
    match who.credential {
        Credential::Task(attempt)
            if view
                .state
                .running_task(&attempt)
                .is_some_and(|task| task.standby() == Some(&name)) =>
        {
            api.within(attempt)
                .propose_no_content(Command::Standby(name, command))
                .await
        }
        _ => Err(conflict("only its task changes a standby: use `unibody standby`")),
    }
}
