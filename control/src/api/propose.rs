//! Reads and changes the control state on behalf of a request.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use unibody_state::{
    Applied, Attempt, Command, FORMAT_WITH_MIGRATION, FORMAT_WITH_NETWORKS, FORMAT_WITH_USERS, Refused, State,
};

use super::failure::{Failure, bad_request, conflict, explain, explain_timeout, unavailable};
use super::{Api, Done};
use crate::raft::ProposeError;
use crate::state_store::View;

/// How long a request waits for its change to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between two attempts at a change.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for a majority to confirm the control state. After that it gets the last state that this
/// node knows.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for a cluster of one node to raise its format. That normally takes one heartbeat.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);

/// Refuses a request that needs format 9 while the cluster has an older one.
pub(super) fn check_upgraded(state: &State) -> Result<(), Failure> {
    check_format(state, FORMAT_WITH_NETWORKS)
}

/// The same for format 15.
pub(super) fn check_has_moves(state: &State) -> Result<(), Failure> {
    check_format(state, FORMAT_WITH_MIGRATION)
}

/// The same for format 17.
pub(super) fn check_has_users(state: &State) -> Result<(), Failure> {
    check_format(state, FORMAT_WITH_USERS)
}

pub(super) fn check_format(state: &State, format: u32) -> Result<(), Failure> {
    match state.format >= format {
        true => Ok(()),
        false => Err(conflict(
            "some nodes run an older version of the program, which does not support this: upgrade and start all nodes first",
        )),
    }
}

impl Api {
    /// The same API, whose new volumes, images and VMs belong to an attempt at a task.
    pub(super) fn within(&self, attempt: Attempt) -> Api {
        Api(Arc::clone(&self.0), Some(attempt))
    }

    /// Checks that this request may use a volume, or delete it.
    ///
    /// * An attempt that is over may do neither.
    /// * Only its maker uses an unfinished volume. A user may delete it.
    /// * A task deletes only its own and temporary volumes, unless deleting is its work. When it cleans up, the name may belong
    ///   to another volume.
    pub(super) fn check_maker(&self, state: &State, volume: &str, deletes: bool) -> Result<(), Failure> {
        let Some(attempt) = &self.1 else {
            return if deletes {
                Ok(())
            } else {
                Ok(state.check_finished(volume)?)
            };
        };
        let task = state
            .running_task(attempt)
            .ok_or_else(|| conflict("the task has ended"))?;
        let is_lasting = state
            .volumes
            .get(volume)
            .is_some_and(|volume| volume.past.until.is_none());
        match &*task.order.kind {
            _ if state.task_making(volume) == Some(&attempt.task) => Ok(()),
            kind if deletes && is_lasting && !matches!(kind, "delete-vm" | "drill") => {
                Err(conflict(format!("volume {volume} is not one of this task")))
            }
            _ => Ok(state.check_finished(volume)?),
        }
    }

    /// The control state, and whether a majority has confirmed that it is the newest.
    pub(super) async fn view(&self) -> (Arc<View>, bool) {
        let cluster = &self.0.cluster;
        match tokio::time::timeout(CONFIRM_TIMEOUT, cluster.confirmed_async()).await {
            Ok(Ok(view)) => (view, true),
            _ => (cluster.view(), false),
        }
    }

    /// Like [`Api::view`]. In a cluster that was just founded, it first waits for the format with networks.
    pub(super) async fn upgraded_view(&self) -> (Arc<View>, bool) {
        let mut views = self.0.cluster.views();
        let is_ready =
            views.wait_for(|view| view.state.format >= FORMAT_WITH_NETWORKS || view.state.nodes.len() > 1);
        drop(tokio::time::timeout(UPGRADE_TIMEOUT, is_ready).await);
        self.view().await
    }

    /// Proposes a command and waits for its outcome. A refusal is returned as a failure, explained for the user.
    pub(super) async fn propose(&self, command: Command) -> Result<Applied, Failure> {
        let outcome = self.propose_raw(command).await?;
        outcome.map_err(|refused| explain(&self.0.cluster.view().state, refused))
    }

    /// Proposes a command, and answers the request with the status 204 and no content.
    pub(super) async fn propose_no_content(&self, command: Command) -> Done {
        self.propose(command).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    /// Proposes a command and waits for its outcome. Returns a refusal as it is, for callers that handle some refusals
    /// themselves.
    pub(super) async fn propose_raw(&self, command: Command) -> Result<Result<Applied, Refused>, Failure> {
        let cluster = &self.0.cluster;
        if command.format() >= FORMAT_WITH_NETWORKS && cluster.view().state.format < FORMAT_WITH_NETWORKS {
            check_upgraded(&self.upgraded_view().await.0.state)?;
        }
        if command.format() >= FORMAT_WITH_USERS {
            check_has_users(&cluster.view().state)?;
        }
        let command = match &self.1 {
            Some(attempt) => attempt.bind(crate::snapshots::now(), command),
            None => command,
        };
        if command.grows_state()
            && let Some(why) = cluster.growth_refusal().await
        {
            return Err(unavailable(why));
        }
        // All attempts have the same request id, so at most one of them takes effect.
        let request = cluster.request();
        let end = tokio::time::Instant::now() + COMMIT_TIMEOUT;
        let mut may_be_committed = false;
        loop {
            let error = match cluster.propose_async(request, command.clone()).await {
                Ok(applied) => return Ok(Ok(applied)),
                Err(ProposeError::Refused(refused)) => return Ok(Err(refused)),
                Err(error @ ProposeError::TooLong(_)) => return Err(bad_request(error.to_string())),
                Err(error @ ProposeError::Forgotten) => return Err(unavailable(error.to_string())),
                Err(error) => error,
            };
            // An attempt with an unknown outcome may still be committed, even if all later attempts fail.
            may_be_committed |= matches!(error, ProposeError::Unknown(_));
            if tokio::time::Instant::now() >= end {
                return Err(unavailable(explain_timeout(
                    &cluster.view().state,
                    may_be_committed,
                    error,
                )));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
