//! Tasks: long jobs that a node runs for a user. Since format 17.
//!
//! * The command that makes a volume for a task also records it as unfinished. It is refused for an attempt that is over.
//! * No VM can get an unfinished volume, except by that attempt. That command finishes the volume.
//! * The command that ends an attempt deletes its unfinished volumes, unless the task has succeeded. So no crash leaves a stray
//!   volume, or deletes a finished one.
//! * Scratch volumes, named `task-ID` for the upload and `task-ID.*` otherwise, are deleted in any case.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    Applied, Command, NodeId, Refused, Role, STANDBY_ROUND, STANDBY_TASK, Secret, SnapshotCommand,
    StandbyCommand, State, check_limit, is_name,
};

/// Longest id of a task, bytes.
const ID_BYTES_MAX: usize = 40;
/// Limits on the tasks that have not ended: of one user, and of all.
const OPEN_MAX: (usize, usize) = (256, 1024);
/// A task is begun at most so often.
const ATTEMPTS_MAX: u32 = 3;
/// The kind of the tasks that schedules of backups submit. Since format 21.
pub const SCHEDULED_BACKUP: &str = "scheduled-backup";
/// The tasks that are kept after their end. Scheduled backups and rounds of standbys count separately, so that they displace no task of a user.
const ENDED_KEPT: usize = 200;
/// Longest result, bytes of JSON.
pub const RESULT_BYTES_MAX: usize = 512 << 10;
/// Of the results that are longer than the first number, such as certificates, only so many are kept. They stay beyond
/// [`ENDED_KEPT`].
const LONG_RESULTS: (usize, usize) = (4 << 10, 5);

/// Where a task stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TaskState {
    /// It waits for its files.
    Uploading,
    /// It waits for its turn.
    Waiting,
    /// Its node runs it.
    Running,
    /// It has succeeded.
    Done,
    /// It has failed, and left no unfinished volume.
    Failed,
    /// It was cancelled, and left no unfinished volume.
    Cancelled,
}

impl TaskState {
    /// Whether nothing more happens.
    pub fn has_ended(self) -> bool {
        matches!(self, TaskState::Done | TaskState::Failed | TaskState::Cancelled)
    }
}

/// What a user has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskOrder {
    /// The work, as JSON. The state does not read it, and drops it at the end.
    pub work: Secret,
    /// Its kind.
    pub kind: String,
    /// What it is about.
    pub subject: String,
    /// What it does, in a few words.
    pub title: String,
    /// Who has asked. Empty for the API token.
    pub user: String,
    /// Their role.
    pub role: Role,
    /// When, seconds since 1970.
    pub time: u64,
    /// The size of all files that are to be uploaded.
    pub upload: u64,
    /// Whether it may be begun again, also on another node.
    pub repeats: bool,
}

/// What an attempt has come to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TaskOutcome {
    /// Why it has failed.
    pub error: Option<String>,
    /// Its result, as JSON.
    pub result: Option<String>,
    /// Its warnings.
    pub notes: Vec<String>,
}

/// A task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Task {
    /// What was asked for.
    pub order: TaskOrder,
    /// Tasks are numbered in the order of their submission.
    pub number: u64,
    /// Where it stands.
    pub state: TaskState,
    /// The node that runs it, or is to.
    pub node: NodeId,
    /// How often it was begun.
    pub attempt: u32,
    /// The bytes of the upload that are durable.
    pub received: u64,
    /// The time of its last step.
    pub changed: u64,
    /// Whether its node is to stop it.
    pub is_cancelled: bool,
    /// The names and numbers of its unfinished volumes.
    pub volumes: BTreeMap<String, u32>,
    /// Whether it has finished a VM or an image. It is then not begun again.
    pub has_delivered: bool,
    /// Its outcome, once it has ended.
    pub outcome: TaskOutcome,
}

/// All tasks, by id.
pub type Tasks = BTreeMap<String, Arc<Task>>;

/// One attempt at a task. The time before the first has the number zero.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attempt {
    /// The id of the task.
    pub task: String,
    /// See [`Task::attempt`].
    pub number: u32,
}

/// What happens to a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum TaskStep {
    /// It is created, for a node.
    Submit(Box<TaskOrder>, NodeId),
    /// The bytes of the upload from the first offset to the second are durable. This node has got them.
    Receive(u64, u64, NodeId),
    /// Its node begins the next attempt.
    Begin(NodeId),
    /// It makes a volume, an image or a VM.
    Make(Box<Command>),
    /// It is to stop, whichever attempt is the present one.
    Cancel,
    /// Its process or its node is lost. This node takes over, if the task can be repeated.
    Lose(NodeId),
    /// It has ended.
    End(TaskOutcome),
}

/// A change of a task. It is refused if the attempt is not the present one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskCommand {
    /// The attempt.
    pub attempt: Attempt,
    /// The present time, seconds since 1970.
    pub time: u64,
    /// The change.
    pub step: TaskStep,
}

/// The volume that holds the upload of a task. Its other scratch volumes have this name, a dot, and any ending.
pub fn scratch_volume(task: &str) -> String {
    format!("task-{task}")
}

impl Attempt {
    /// The command for a step.
    pub fn step(&self, time: u64, step: TaskStep) -> Command {
        Command::Task(TaskCommand {
            attempt: self.clone(),
            time,
            step,
        })
    }

    /// Binds a command to the attempt, if it makes a volume, an image or a VM, changes a standby, or restores over a VM.
    pub fn bind(&self, time: u64, command: Command) -> Command {
        match made_by(&command).is_some()
            || !finished_by(&command).is_empty()
            || matches!(command, Command::Standby(..) | Command::Vm(..))
        {
            true => self.step(time, TaskStep::Make(Box::new(command))),
            false => command,
        }
    }
}

fn made_by(command: &Command) -> Option<&String> {
    match command.unbound() {
        Command::CreateVolume { name, .. } | Command::Snapshots(SnapshotCommand::Clone { name, .. }) => {
            Some(name)
        }
        _ => None,
    }
}

fn finished_by(command: &Command) -> Vec<&String> {
    match command {
        Command::DefineVm(define) => define.volumes.iter().collect(),
        Command::Standby(_, StandbyCommand::Own(volume)) => vec![volume],
        Command::Snapshots(SnapshotCommand::MakeImage(volume)) => vec![&volume.name],
        _ => Vec::new(),
    }
}

impl Task {
    /// The standby that it works on.
    pub fn standby(&self) -> Option<&str> {
        matches!(&*self.order.kind, STANDBY_TASK | STANDBY_ROUND).then_some(&self.order.subject)
    }
}

impl TaskOutcome {
    /// A failure.
    pub fn failed(why: impl Into<String>) -> Self {
        TaskOutcome {
            error: Some(why.into()),
            ..TaskOutcome::default()
        }
    }
}

impl State {
    /// The task of an attempt, while that attempt runs. A cancelled one runs until its node has stopped it.
    pub fn running_task(&self, attempt: &Attempt) -> Option<&Task> {
        let task = self.tasks.get(&attempt.task)?;
        (task.state == TaskState::Running && task.attempt == attempt.number).then_some(task)
    }

    /// Whether a waiting task may begin. None does during a shutdown, and a standby has one at a time.
    pub fn may_begin(&self, task: &Task) -> bool {
        let is_rival =
            |other: &Arc<Task>| other.state == TaskState::Running && other.standby() == task.standby();
        self.shutdown.is_none() && (task.standby().is_none() || !self.tasks.values().any(is_rival))
    }

    /// Ends all attempts, as if their nodes had restarted.
    pub(super) fn interrupt_tasks(&mut self) {
        for (id, task) in Arc::clone(&self.tasks)
            .iter()
            .filter(|(_, task)| task.state == TaskState::Running)
        {
            let attempt = Attempt {
                task: id.clone(),
                number: task.attempt,
            };
            self.apply_task(&TaskCommand {
                attempt,
                time: task.changed,
                step: TaskStep::Lose(task.node),
            })
            .ok();
        }
    }

    /// The task for which a volume is unfinished.
    pub fn task_making(&self, volume: &str) -> Option<&str> {
        let id = self.volumes.get(volume)?.id;
        self.tasks
            .iter()
            .find(|(_, task)| task.volumes.get(volume) == Some(&id))
            .map(|(id, _)| id.as_str())
    }

    /// Refuses a volume that a task or another job has not finished.
    pub fn check_finished(&self, volume: &str) -> Result<(), Refused> {
        self.check_no_task(volume)
            .and_then(|()| self.check_filled(volume))
    }

    /// Refuses a volume that a task has not finished.
    pub fn check_no_task(&self, volume: &str) -> Result<(), Refused> {
        self.task_making(volume).map_or(Ok(()), |task| Err(Refused::Conflict(format!("volume {volume} is still being made: wait for its task, or end that with `unibody task cancel {task}`"))))
    }

    pub(super) fn apply_task(
        &mut self,
        TaskCommand { attempt, time, step }: &TaskCommand,
    ) -> Result<Applied, Refused> {
        use TaskState::{Running, Uploading, Waiting};
        let id = &attempt.task;
        if let TaskStep::Submit(order, node) = step {
            return self.submit_task(id, order, *node);
        }
        let moved_on = || {
            Refused::Conflict(format!(
                "task {id} has moved on or ended: see `unibody task list`"
            ))
        };
        let found = self.tasks.get(id).filter(|task| {
            !task.state.has_ended() && (task.attempt == attempt.number || *step == TaskStep::Cancel)
        });
        let mut task = Task {
            changed: *time,
            ..(**found.ok_or_else(moved_on)?).clone()
        };
        match (step, task.state) {
            (TaskStep::Receive(from, to, node), Uploading)
                if *from == task.received && (*from..=task.order.upload).contains(to) =>
            {
                (task.received, task.node) = (*to, *node);
                if *to == task.order.upload {
                    task.state = Waiting;
                }
            }
            (TaskStep::Begin(node), Waiting) if *node == task.node && self.may_begin(&task) => {
                (task.state, task.attempt) = (Running, task.attempt + 1)
            }
            (TaskStep::Make(command), Uploading | Running)
                if !task.is_cancelled && !matches!(**command, Command::Task(_) | Command::Batch(_)) =>
            {
                self.make_for(id, &mut task, command)?
            }
            (TaskStep::Cancel, _) => self.cancel_task(id, &mut task),
            (TaskStep::Lose(next), Waiting | Running)
                if task.order.repeats
                    && task.attempt < ATTEMPTS_MAX
                    && !task.has_delivered
                    && !task.is_cancelled =>
            {
                self.delete_unfinished(&mut task, |name| name != scratch_volume(id));
                (task.state, task.node) = (Waiting, *next);
            }
            (TaskStep::Lose(_), Waiting | Running) => {
                let rest = if task.has_delivered {
                    "what it had finished by then stays"
                } else {
                    "start it again"
                };
                self.end_task(
                    id,
                    &mut task,
                    TaskOutcome::failed(format!("its node was lost or restarted: {rest}")),
                );
            }
            (TaskStep::End(outcome), state)
                if state == Running || state == Uploading && outcome.error.is_some() =>
            {
                self.end_task(id, &mut task, outcome.clone())
            }
            _ => return Err(moved_on()),
        }
        self.keep_task(id, task);
        Ok(Applied::Done)
    }

    fn submit_task(&mut self, id: &str, order: &TaskOrder, node: NodeId) -> Result<Applied, Refused> {
        if !is_name(id) || id.len() > ID_BYTES_MAX || id.contains('.') {
            return Err(Refused::Invalid(format!(
                "the id of a task has up to {ID_BYTES_MAX} letters, digits, `-` and `_`"
            )));
        }
        match self.tasks.get(id) {
            Some(known) if (&known.order.user, &known.order.title) == (&order.user, &order.title) => {
                return Ok(Applied::Done);
            }
            Some(_) => {
                return Err(Refused::Conflict(format!(
                    "another task has the id {id}: draw a random one"
                )));
            }
            None => {}
        }
        let open = self.tasks.values().filter(|task| !task.state.has_ended());
        check_limit(
            open.clone().filter(|task| task.order.user == order.user).count(),
            OPEN_MAX.0,
            "open tasks of one user",
        )?;
        check_limit(open.count(), OPEN_MAX.1, "open tasks")?;
        let task = Task {
            order: order.clone(),
            number: self.tasks.values().map(|task| task.number).max().unwrap_or(0) + 1,
            state: if order.upload > 0 {
                TaskState::Uploading
            } else {
                TaskState::Waiting
            },
            node,
            attempt: 0,
            received: 0,
            changed: order.time,
            is_cancelled: false,
            volumes: BTreeMap::new(),
            has_delivered: false,
            outcome: TaskOutcome::default(),
        };
        self.keep_task(id, task);
        Ok(Applied::Done)
    }

    fn make_for(&mut self, id: &str, task: &mut Task, command: &Command) -> Result<(), Refused> {
        let before = Arc::clone(&self.tasks);
        for name in finished_by(command) {
            task.has_delivered |= task.volumes.remove(name).is_some();
        }
        self.keep_task(id, task.clone());
        self.apply_uncounted(command)
            .inspect_err(|_| self.tasks = before)?;
        task.volumes
            .extend(made_by(command).and_then(|name| Some((name.clone(), self.volumes.get(name)?.id))));
        Ok(())
    }

    fn cancel_task(&mut self, id: &str, task: &mut Task) {
        task.is_cancelled = true;
        if task.state != TaskState::Running {
            self.end_task(id, task, TaskOutcome::failed("it was cancelled"));
        }
    }

    pub(super) fn cancel_tasks_of(&mut self, user: &str) {
        for (id, task) in Arc::clone(&self.tasks)
            .iter()
            .filter(|(_, task)| task.order.user == user && !task.state.has_ended())
        {
            let mut task = (**task).clone();
            self.cancel_task(id, &mut task);
            self.keep_task(id, task);
        }
    }

    fn end_task(&mut self, id: &str, task: &mut Task, outcome: TaskOutcome) {
        self.delete_unfinished(task, |name| {
            outcome.error.is_some() || name.split('.').next() == Some(&scratch_volume(id))
        });
        task.state = match outcome.error {
            None => TaskState::Done,
            Some(_) if task.is_cancelled => TaskState::Cancelled,
            Some(_) => TaskState::Failed,
        };
        (task.volumes, task.order.work, task.outcome) = (BTreeMap::new(), Secret::default(), outcome);
    }

    fn delete_unfinished(&mut self, task: &mut Task, goes: impl Fn(&str) -> bool) {
        for (name, id) in task.volumes.extract_if(.., |name, _| goes(name)) {
            if self.volumes.get(&name).is_some_and(|volume| volume.id == id) {
                self.remove_volume(&name);
            }
        }
    }

    /// Stores a task, and forgets the oldest ones that have ended.
    fn keep_task(&mut self, id: &str, task: Task) {
        let (tasks, has_ended) = (Arc::make_mut(&mut self.tasks), task.state.has_ended());
        let series = |task: &Task| [SCHEDULED_BACKUP, STANDBY_ROUND].map(|kind| task.order.kind == kind);
        let own_series = series(&task);
        tasks.insert(id.into(), Arc::new(task));
        let is_long = |task: &Task| {
            task.outcome
                .result
                .as_ref()
                .is_some_and(|result| result.len() > LONG_RESULTS.0)
        };
        for (long, kept) in [(true, LONG_RESULTS.1), (false, ENDED_KEPT)]
            .into_iter()
            .filter(|_| has_ended)
        {
            let alike = tasks
                .iter()
                .filter(|(_, task)| task.state.has_ended() && is_long(task) == long)
                .filter(|(_, task)| series(task) == own_series);
            let mut alike: Vec<_> = alike
                .map(|(other, task)| (other == id, task.changed, task.number, other.clone()))
                .collect();
            alike.sort_unstable();
            for (.., old) in alike.iter().rev().skip(kept) {
                match tasks.get_mut(old).filter(|_| long) {
                    Some(task) => Arc::make_mut(task).outcome.result = None,
                    None => drop(tasks.remove(old)),
                }
            }
        }
    }
}
