//! Failures of requests, with the messages that users read.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use unibody_client::api::Problem;
use unibody_state::planner::PlanError;
use unibody_state::{NodeId, Refused, State};

use crate::raft::ProposeError;

/// An HTTP status, and a message that says what is wrong and what to do.
#[derive(Debug)]
pub(super) struct Failure(pub(super) StatusCode, pub(super) String);

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, Json(Problem { error: self.1 })).into_response()
    }
}

/// The request is invalid, whatever the state of the cluster.
pub(super) fn bad_request(why: impl Into<String>) -> Failure {
    Failure(StatusCode::BAD_REQUEST, why.into())
}

/// The request is valid, but not possible in the present state of the cluster.
pub(super) fn conflict(why: impl Into<String>) -> Failure {
    Failure(StatusCode::CONFLICT, why.into())
}

/// Whoever asks may not do this.
pub(super) fn forbidden(why: impl Into<String>) -> Failure {
    Failure(StatusCode::FORBIDDEN, why.into())
}

/// The request cannot be fulfilled now, and may succeed later.
pub(super) fn unavailable(why: impl Into<String>) -> Failure {
    Failure(StatusCode::SERVICE_UNAVAILABLE, why.into())
}

impl Failure {
    /// Adds a consequence of the failure to the message.
    pub(super) fn with_consequence(self, consequence: &str) -> Self {
        Failure(self.0, format!("{}; {consequence}", self.1))
    }
}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Self {
        let status = match &refused {
            Refused::NoVolume(_)
            | Refused::NoDisk(_)
            | Refused::NoNode(_)
            | Refused::NoVm(_)
            | Refused::NoSnapshot(_)
            | Refused::NoNetwork(_) => StatusCode::NOT_FOUND,
            Refused::Name(_)
            | Refused::Size(_)
            | Refused::Shrink { .. }
            | Refused::Mirror(_)
            | Refused::Geometry(_)
            | Refused::Node(_)
            | Refused::Vm(_)
            | Refused::Invalid(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::CONFLICT,
        };
        Failure(status, refused.to_string())
    }
}

impl From<PlanError> for Failure {
    fn from(error: PlanError) -> Self {
        match error {
            PlanError::Domains { .. } | PlanError::Full { .. } | PlanError::Degraded { .. } => {
                conflict(error.to_string())
            }
            PlanError::TooMuch { .. } | PlanError::TooLarge => bad_request(error.to_string()),
        }
    }
}

/// The name of a node, or its number if the node is not in the state.
pub(super) fn name_of(state: &State, node: NodeId) -> String {
    let record = state.nodes.get(&node);
    record.map_or_else(|| node.to_string(), |record| record.name.clone())
}

/// Turns a refusal into a message for operators, with the names of nodes, readable sizes and the command that helps.
pub(super) fn explain(state: &State, refused: Refused) -> Failure {
    let why = match &refused {
        Refused::Memory { node, free, wanted } => format!(
            "node {} has {} MiB of memory left for VMs, {} MiB are needed: choose another node, or stop a VM there",
            name_of(state, *node),
            free >> 20,
            wanted.div_ceil(1 << 20)
        ),
        Refused::Draining(node) => {
            let node = name_of(state, *node);
            format!(
                "node {node} is being drained: choose another, or end that with `unibody node drain {node} --off`"
            )
        }
        Refused::Owned { volume, owner } => format!(
            "volume {volume} is attached to node {}: `unibody volume attach {volume} --on NODE` moves it",
            name_of(state, *owner)
        ),
        Refused::NodeInUse { node, why } => {
            format!("node {} can not be removed: {why}", name_of(state, *node))
        }
        _ => return refused.into(),
    };
    conflict(why)
}

/// The message for a change that was not committed before the timeout. `may_be_committed`: an attempt may still be on
/// its way to the log.
pub(super) fn explain_timeout(state: &State, may_be_committed: bool, error: ProposeError) -> String {
    let why = match error {
        ProposeError::Unknown(why) | ProposeError::Unavailable(why) => why,
        other => other.to_string(),
    };
    let nodes = state.nodes.iter();
    let why = nodes.fold(why, |why, (id, node)| why.replace(&id.to_string(), &node.name));
    match may_be_committed {
        true => format!(
            "no majority of the nodes has confirmed the change yet ({why}). It may still happen when a majority answers: check \
             `unibody status` then, before you try again"
        ),
        false => format!("no majority of the nodes answers ({why}): nothing was changed"),
    }
}
