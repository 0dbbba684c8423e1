//! Failures of requests, with the messages that users read, and the look-ups by name that may cause them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use unibody_client::api::{Cause, ErrorCode, Problem};
use unibody_state::planner::PlanError;
use unibody_state::{NodeId, Refused, State};

use crate::raft::ProposeError;

/// An HTTP status, and a message that says what is wrong and what to do.
#[derive(Debug)]
pub(crate) struct Failure(pub(crate) StatusCode, pub(crate) Problem);

tokio::task_local! {
    /// The effects of the request that is being served.
    pub(crate) static EFFECTS: Effects;
}

/// Whether a request may have changed something so far. If a later step of it fails, its code must not say that nothing was changed.
#[derive(Clone, Default)]
pub(crate) struct Effects {
    has_changed: Arc<AtomicBool>,
    /// If the request becomes an event: what it has changed, in words.
    changes: Arc<Mutex<Option<Vec<String>>>>,
}

impl Effects {
    /// Outside of a request, nobody reads the result.
    pub(crate) fn current() -> Self {
        EFFECTS.try_with(Clone::clone).unwrap_or_default()
    }

    pub(crate) fn note_change() {
        Self::current().has_changed.store(true, Ordering::Relaxed);
    }

    /// Replaces the changes that were recorded. They are collected while there is a list.
    pub(crate) fn swap_changes(&self, new: Option<Vec<String>>) -> Option<Vec<String>> {
        std::mem::replace(
            &mut self.changes.lock().unwrap_or_else(PoisonError::into_inner),
            new,
        )
    }

    pub(crate) fn is_recorded(&self) -> bool {
        self.changes.lock().is_ok_and(|changes| changes.is_some())
    }

    pub(crate) fn record(&self, new: Vec<String>) {
        if let Some(changes) = &mut *self.changes.lock().unwrap_or_else(PoisonError::into_inner) {
            changes.extend(new);
        }
    }

    pub(crate) fn qualify(&self, problem: Problem) -> Problem {
        match problem.code {
            Some(code) if code != ErrorCode::NotFound && self.has_changed.load(Ordering::Relaxed) => {
                ErrorCode::Undecided.because(problem.error)
            }
            _ => problem,
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(mut self) -> Response {
        if self.0 == StatusCode::NOT_FOUND {
            self.1.code = Some(ErrorCode::NotFound);
        }
        let cause = self.1.cause.map(|cause| [(Cause::HEADER, cause.name())]);
        (self.0, cause, Json(Effects::current().qualify(self.1))).into_response()
    }
}

/// The request is invalid, whatever the state of the cluster.
pub(crate) fn bad_request(why: impl Into<Problem>) -> Failure {
    Failure(StatusCode::BAD_REQUEST, why.into())
}

/// The request is valid, but not possible in the present state of the cluster.
pub(crate) fn conflict(why: impl Into<Problem>) -> Failure {
    Failure(StatusCode::CONFLICT, why.into())
}

/// Whoever asks may not do this.
pub(crate) fn forbidden(why: impl Into<Problem>) -> Failure {
    Failure(StatusCode::FORBIDDEN, why.into())
}

/// The request cannot be fulfilled now, and may succeed later.
pub(crate) fn unavailable(why: impl Into<Problem>) -> Failure {
    Failure(StatusCode::SERVICE_UNAVAILABLE, why.into())
}

/// This node has not answered in time.
pub(crate) fn busy() -> Problem {
    ErrorCode::NodeLate.because("the node is busy: try again")
}

/// No majority has confirmed this node's state.
pub(crate) fn unconfirmed() -> Problem {
    ErrorCode::NoMajority.because("no majority of the nodes answers: try again when one does")
}

impl Failure {
    /// Adds a consequence of the failure to the message.
    pub(crate) fn with_consequence(self, consequence: &str) -> Self {
        Failure(self.0, self.1.reworded(format!("{}; {consequence}", self.1)))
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
            // This includes `Absent`, which was released with the status 409.
            _ => StatusCode::CONFLICT,
        };
        Failure(status, Problem::refused(&refused))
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
pub(crate) fn name_of(state: &State, node: NodeId) -> String {
    let record = state.nodes.get(&node);
    record.map_or_else(|| node.to_string(), |record| record.name.clone())
}

/// Turns a refusal into a message for operators, with the names of nodes, readable sizes and the command that helps.
pub(crate) fn explain(state: &State, refused: Refused) -> Failure {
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
                "node {node} is being drained: choose another, or cancel that with `unibody node drain {node} --off`"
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
pub(crate) fn explain_timeout(state: &State, may_be_committed: bool, error: ProposeError) -> Problem {
    let why = match error {
        ProposeError::Unknown(why) | ProposeError::Unavailable(why) => why,
        other => other.to_string(),
    };
    let nodes = state.nodes.iter();
    let why = nodes.fold(why, |why, (id, node)| why.replace(&id.to_string(), &node.name));
    match may_be_committed {
        true => ErrorCode::Undecided.because(format!(
            "no majority of the nodes has confirmed the change yet ({why}). It may still happen when a majority answers: check \
             `unibody status` then, before you try again")),
        false => ErrorCode::NoMajority.because(format!("no majority of the nodes answers ({why}): nothing was changed")),
    }
}

/// Finds a node by its name or number.
pub(crate) fn find_node(state: &State, name: &str) -> Result<NodeId, Failure> {
    let mut nodes = state.nodes.iter();
    // Users see the decimal number in JSON. Nodes send each other the hexadecimal form.
    let number = |id: &NodeId| id.0.to_string() == name || id.to_string() == name;
    let found = nodes.clone().find(|(_, node)| node.name == name);
    let found = found.or_else(|| nodes.find(|(id, _)| number(id)));
    found.map(|(id, _)| *id).ok_or_else(|| {
        let names: Vec<_> = state.nodes.values().map(|node| node.name.as_str()).collect();
        let why = format!("there is no node {name}; there are {}", names.join(", "));
        Failure(StatusCode::NOT_FOUND, why.into())
    })
}

/// Like [`find_node`], for a request in which the name is optional.
pub(crate) fn find_optional(state: &State, name: Option<&str>) -> Result<Option<NodeId>, Failure> {
    name.map(|name| find_node(state, name)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_reaches_the_asking_node_whatever_the_message_says() {
        let response = conflict(Cause::NotServed.because("new words"))
            .with_consequence("more")
            .into_response();
        assert_eq!(
            Problem::from("").received(response.headers()).cause,
            Some(Cause::NotServed)
        );
    }
}
