//! Submits, shows and cancels tasks. `unibody_state` has their rules.
//!
//! * `order`: checks the work that a user asks for; `preview`: and the beginning of its upload
//! * `data`: requests that a short process answers at once

pub(super) mod data;
mod order;
pub(super) mod preview;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use unibody_client::tasks::{TaskSummary, Work};
use unibody_state::{State as Control, Task, TaskState, TaskStep};

use super::admit::require;
use super::events::Wording;
use super::extract::{JsonBody, Path};
use super::{Api, Reply, activity};
use crate::access::Identity;
use crate::clock::now;
use crate::duties::tasks::{Running, attempt};
use crate::failure::{Failure, name_of};

fn find<'a>(state: &'a Control, id: &str) -> Result<&'a Task, Failure> {
    let missing = || {
        Failure(
            StatusCode::NOT_FOUND,
            format!("there is no task {id}: see `unibody task list`").into(),
        )
    };
    Ok(state.tasks.get(id).ok_or_else(missing)?)
}

fn summary(state: &Control, id: &str, task: &Task, running: &Running) -> TaskSummary {
    let (order, reports) = (
        &task.order,
        running
            .get(id)
            .filter(|_| task.state == TaskState::Running)
            .cloned()
            .unwrap_or_default(),
    );
    let awaited = (task.state == TaskState::Uploading)
        .then(|| Work::of(task))
        .flatten();
    TaskSummary {
        id: id.into(),
        number: task.number,
        kind: order.kind.clone(),
        subject: order.subject.clone(),
        title: order.title.clone(),
        user: order.user.clone(),
        node: name_of(state, task.node),
        state: task.state,
        cancelled: task.is_cancelled,
        attempt: task.attempt,
        time: order.time,
        ended: task.state.has_ended().then_some(task.changed),
        uploads: awaited
            .iter()
            .flat_map(|(work, _)| work.uploads())
            .cloned()
            .collect(),
        received: task.received,
        volumes: task.volumes.keys().cloned().collect(),
        progress: reports.progress,
        steps: reports.steps,
        notes: [reports.notes, task.outcome.notes.clone()].concat(),
        error: task.outcome.error.clone(),
        result: None,
    }
}

/// All tasks, the oldest first.
pub(super) fn summaries(state: &Control, running: &Running) -> Vec<TaskSummary> {
    let mut all: Vec<_> = state
        .tasks
        .iter()
        .map(|(id, task)| summary(state, id, task, running))
        .collect();
    all.sort_by_key(|task| task.number);
    all
}

/// The open tasks, the last 200 scheduled backups and the last 200 others, the oldest first.
#[utoipa::path(get, path = "/v1/tasks", responses((status = 200, body = Vec<TaskSummary>)))]
pub(super) async fn list_tasks(State(api): State<Api>) -> Json<Vec<TaskSummary>> {
    let ((view, _), activity) = tokio::join!(api.view(), activity::of_all(&api));
    Json(summaries(&view.state, &activity.tasks))
}

/// A task with its result.
#[utoipa::path(get, path = "/v1/tasks/{name}", params(("name" = String, Path)),
    responses((status = 200, body = TaskSummary)))]
pub(super) async fn task(State(api): State<Api>, Path(id): Path<String>) -> Reply<TaskSummary> {
    let (view, _) = api.view().await;
    let task = find(&view.state, &id)?;
    let running = if task.state == TaskState::Running {
        activity::of(&api, task.node).await.tasks
    } else {
        Running::new()
    };
    let result = task
        .outcome
        .result
        .as_ref()
        .and_then(|text| serde_json::from_str(text).ok());
    Ok(Json(TaskSummary {
        result,
        ..summary(&view.state, &id, task, &running)
    }))
}

/// Submits a task under an id that the client has drawn: up to 40 letters and digits. A repetition has no effect.
#[utoipa::path(put, path = "/v1/tasks/{name}", params(("name" = String, Path)),
    request_body = Work, responses((status = 200, body = TaskSummary)))]
pub(super) async fn submit_task(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Path(id): Path<String>,
    JsonBody(work): JsonBody<Work>,
) -> Result<(Extension<Wording>, Json<TaskSummary>), Failure> {
    require(&who, work.role())?;
    let (view, _) = api.view().await;
    if !view.state.tasks.contains_key(&id) {
        order::check_names(&view.state, &id, &work)?;
    }
    let vms = match &work {
        Work::EachVm(each) if each.vms.len() > order::TITLE_VMS_MAX => {
            format!(" ({})", each.vms[order::TITLE_VMS_MAX..].join(", "))
        }
        _ => String::new(),
    };
    let (order, node) = order::new(&api, &view.state, &who, work)?;
    let wording = Wording(format!("begin the task \"{}\"{vms}", order.title));
    api.propose(attempt(&id, 0).step(now(), TaskStep::Submit(order.into(), node)))
        .await?;
    let view = api.cluster.view();
    Ok((
        Extension(wording),
        Json(summary(
            &view.state,
            &id,
            find(&view.state, &id)?,
            &Running::new(),
        )),
    ))
}

/// Asks a task to stop. What it has not finished is deleted. Only admins cancel the tasks of admins.
#[utoipa::path(delete, path = "/v1/tasks/{name}", params(("name" = String, Path)),
    responses((status = 204)))]
pub(super) async fn cancel_task(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Path(id): Path<String>,
) -> Result<(StatusCode, Extension<Wording>), Failure> {
    let (view, _) = api.view().await;
    let order = &find(&view.state, &id)?.order;
    require(&who, order.role)?;
    let done = api
        .propose_no_content(attempt(&id, 0).step(now(), TaskStep::Cancel))
        .await?;
    Ok((
        done,
        Extension(Wording(format!("cancel the task \"{}\"", order.title))),
    ))
}
