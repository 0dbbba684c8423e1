//! Reads and changes the control state.

use std::sync::Arc;
use std::time::Duration;

use unibody_client::api::ErrorCode;
use unibody_state::{Applied, Attempt, Command, Refused, State};

use super::ClusterHandle;
use crate::failure::{Effects, Failure, bad_request, conflict, explain, explain_timeout, unavailable};
use crate::raft::ProposeError;
use crate::state_store::View;

/// How long a request waits for its change to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between two attempts at a change.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for a majority to confirm the control state. After that it gets the last state that this
/// node knows.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Refuses a request that needs a newer format than the cluster has.
pub(crate) fn check_format(state: &State, format: u32) -> Result<(), Failure> {
    unibody_state::require_format(state.format, format).map_err(conflict)
}

impl ClusterHandle {
    /// The same handle, whose new volumes, images and VMs belong to an attempt at a task.
    pub(crate) fn within(&self, attempt: Attempt) -> ClusterHandle {
        ClusterHandle {
            attempt: Some(attempt),
            ..self.clone()
        }
    }

    /// Checks that this request may use a volume, or delete it.
    ///
    /// * An attempt that is over may do neither.
    /// * Only its maker uses an unfinished volume. A user may delete it.
    /// * A task deletes only its own and temporary volumes, unless deleting is its work. When it cleans up, the name may belong
    ///   to another volume.
    pub(crate) fn check_maker(&self, state: &State, volume: &str, deletes: bool) -> Result<(), Failure> {
        let Some(attempt) = &self.attempt else {
            return if deletes {
                Ok(())
            } else {
                Ok(state.check_no_task(volume)?)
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
            kind if deletes
                && is_lasting
                && !matches!(kind, "delete-vm" | "each-vm" | "drill")
                && task.standby().is_none() =>
            {
                Err(conflict(format!("volume {volume} is not one of this task")))
            }
            _ => Ok(state.check_finished(volume)?),
        }
    }

    /// The control state, and whether a majority has confirmed that it is the newest.
    pub(crate) async fn view(&self) -> (Arc<View>, bool) {
        let cluster = &self.cluster;
        match tokio::time::timeout(CONFIRM_TIMEOUT, cluster.confirmed_async()).await {
            Ok(Ok(view)) => (view, true),
            _ => (cluster.view(), false),
        }
    }

    /// Proposes a command and waits for its outcome. A refusal is returned as a failure, explained for the user.
    pub(crate) async fn propose(&self, command: Command) -> Result<Applied, Failure> {
        let outcome = self.propose_raw(command).await?;
        outcome.map_err(|refused| explain(&self.cluster.view().state, refused))
    }

    /// Proposes a command and waits for its outcome. Returns a refusal as it is, for callers that handle some refusals
    /// themselves.
    pub(crate) async fn propose_raw(&self, command: Command) -> Result<Result<Applied, Refused>, Failure> {
        let cluster = &self.cluster;
        let command = match &self.attempt {
            Some(attempt) => attempt.bind(crate::clock::now(), command),
            None => command,
        };
        if command.grows_state()
            && let Some(why) = cluster.growth_refusal().await
        {
            return Err(unavailable(why));
        }
        let effects = Effects::current();
        let changes = effects
            .is_recorded()
            .then(|| crate::changes::of(&cluster.view().state, &command));
        // All attempts have the same request id, so at most one of them takes effect.
        let request = cluster.request();
        let end = tokio::time::Instant::now() + COMMIT_TIMEOUT;
        let mut may_be_committed = false;
        loop {
            let error = match cluster.propose_async(request, command.clone()).await {
                Ok(applied) => {
                    Effects::note_change();
                    effects.record(changes.unwrap_or_default());
                    return Ok(Ok(applied));
                }
                Err(ProposeError::Refused(refused)) => return Ok(Err(refused)),
                Err(error @ ProposeError::TooLong(_)) => return Err(bad_request(error.to_string())),
                Err(error @ ProposeError::Forgotten) => {
                    return Err(unavailable(ErrorCode::Undecided.because(error.to_string())));
                }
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
