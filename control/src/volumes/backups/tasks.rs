//! The runs of schedules as tasks.
//!
//! A task outlives the order for which a node has submitted it, as when that node restarts. Its id names its schedule, so the
//! node with the next order follows it instead of submitting another.

use serde_json::{Value, json};
use unibody_client::backups::{BackupOrder, UNPRUNED};
use unibody_client::tasks::Work;
use unibody_state::{
    Attempt, Command, NodeId, SCHEDULED_BACKUP, State, Task, TaskOrder, TaskState, TaskStep,
};

/// The task for an order: its id, and the command that submits it unless it is open already.
pub(super) fn for_order(state: &State, order: &BackupOrder, node: NodeId) -> (String, Option<Command>) {
    let BackupOrder { job, time, prune } = order;
    let digest = blake3::hash(json!([job, prune]).to_string().as_bytes());
    let prefix = format!("backup-{}-", &digest.to_hex()[..16]);
    // Users choose the ids of their tasks, but not this kind.
    let is_open =
        |task: &Task| task.order.kind == SCHEDULED_BACKUP && !task.state.has_ended() && !task.is_cancelled;
    if let Some((id, _)) = state
        .tasks
        .iter()
        .find(|(id, task)| id.starts_with(&prefix) && is_open(task))
    {
        return (id.clone(), None);
    }
    let (subject, title) = match prune {
        true => (String::new(), "Free the space of expired backups".into()),
        false => (job.name.clone(), format!("Scheduled backup of {}", job.name)),
    };
    let new = TaskOrder {
        repeats: !prune,
        ..Work::ScheduledBackup(order.clone()).automatic(SCHEDULED_BACKUP, subject, title, *time)
    };
    let id = format!("{prefix}{time:x}");
    let command = step(&id, TaskStep::Submit(new.into(), node));
    (id, Some(command))
}

/// The command for a step that needs no particular attempt.
pub(super) fn step(id: &str, step: TaskStep) -> Command {
    Attempt {
        task: id.into(),
        number: 0,
    }
    .step(crate::clock::now(), step)
}

/// For a task that has ended: why it has failed, or whether it had to leave out a prune.
pub(super) fn outcome(task: &Task) -> Option<Result<bool, String>> {
    let result = || serde_json::from_str::<Value>(task.outcome.result.as_ref()?).ok();
    match task.state {
        TaskState::Done => Some(Ok(result().is_some_and(|result| result[UNPRUNED] == true))),
        TaskState::Cancelled => Some(Err("its task was cancelled".into())),
        _ => task.outcome.error.clone().map(Err),
    }
}
