//! The run of a schedule as a task.

use serde_json::{Value, json};
use unibody_client::backups::BackupOrder;
use unibody_client::tasks::Work;
use unibody_state::{
    Attempt, BackupSchedule, Command, NodeId, SCHEDULED_BACKUP, State, Task, TaskOrder, TaskState, TaskStep,
};

use super::Outcome;

/// The id of a schedule's next task, and the command that submits it.
///
/// The id follows from the last recorded run, so a repeated submission starts no second run, even if the first has ended unrecorded
/// during an election. Nodes of version 0.4.0 find a schedule's open task by the first digest.
pub(super) fn submit(
    state: &State,
    schedule: &BackupSchedule,
    order: &BackupOrder,
    node: NodeId,
) -> (String, Command) {
    let BackupOrder { job, time, prune } = order;
    let digest = |value: Value| blake3::hash(value.to_string().as_bytes()).to_hex()[..16].to_owned();
    let prefix = format!("backup-{}-", digest(json!([job, prune])));
    let earlier = state.tasks.iter().filter(|(id, _)| id.starts_with(&prefix));
    // Prunes are not recorded, and a new schedule must not inherit the first run of a removed one. Both need a new id each time.
    let latest = earlier
        .map(|(_, task)| task.number)
        .max()
        .filter(|_| *prune || schedule.last.is_none());
    let id = prefix + &digest(json!([schedule.last, latest]));
    let (subject, title) = match prune {
        true => (String::new(), "Free the space of expired backups".into()),
        false => (job.name.clone(), format!("Scheduled backup of {}", job.name)),
    };
    let new = TaskOrder {
        repeats: !prune,
        ..Work::ScheduledBackup(order.clone()).automatic(SCHEDULED_BACKUP, subject, title, *time)
    };
    let command = step(&id, *time, TaskStep::Submit(new.into(), node));
    (id, command)
}

/// The command that submits or cancels a task. Neither depends on its attempt.
pub(super) fn step(id: &str, time: u64, step: TaskStep) -> Command {
    let task = id.into();
    Attempt { task, number: 0 }.step(time, step)
}

/// The runs that have neither ended nor been cancelled, with the ids of their tasks.
pub(super) fn open(state: &State) -> impl Iterator<Item = (&String, BackupOrder)> {
    let is_open =
        |task: &Task| task.order.kind == SCHEDULED_BACKUP && !task.state.has_ended() && !task.is_cancelled;
    let open = state.tasks.iter().filter(move |(_, task)| is_open(task));
    open.filter_map(|(id, task)| match Work::of(task)? {
        (Work::ScheduledBackup(order), _) => Some((id, order)),
        _ => None,
    })
}

/// The outcome of a task that has ended.
pub(super) fn outcome(task: &Task) -> Option<Outcome> {
    let result = || serde_json::from_str(task.outcome.result.as_ref()?).ok();
    match task.state {
        TaskState::Done => Some(Ok(result().unwrap_or_default())),
        TaskState::Cancelled => Some(Err("its task was cancelled".into())),
        _ => task.outcome.error.clone().map(Err),
    }
}
