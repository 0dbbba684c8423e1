//! Runs the tasks of this node. On the leader it also takes away those of lost nodes, and ends silent uploads.
//!
//! A runner is started only by the process that has begun its attempt. So a running task without a runner here was lost with an
//! earlier process. A runner that goes on at a lost node does no harm: its credential has ended, and its volumes are deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch::Sender;
use tokio::task::JoinHandle;
use unibody_client::standby::StandbyAction;
use unibody_client::tasks::runner::{Assignment, Report};
use unibody_client::tasks::{Source, VmDeletion, Work};
use unibody_client::url::Url;
use unibody_state::{
    Attempt, Command, Named, RESULT_BYTES_MAX, Role, STANDBY_ROUND, Secret, SnapshotCommand, State, Task,
    TaskOutcome, TaskState, TaskStep, Volume,
};

use super::{Running, attempt, choose_node, process};
use crate::clock::now;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::handle::volumes::check_unused;
use crate::failure::Failure;

/// The runners of a node in each [`Queue`].
const RUNNERS_MAX: usize = 2;
/// A node that has had no lease for so long loses its tasks.
const LOST_AFTER: Duration = Duration::from_secs(15);
/// An upload that gets no piece for so many seconds ends.
const SILENCE_SECONDS: u64 = 24 * 3600;
/// The pause between two looks at the open tasks.
const PAUSE: Duration = Duration::from_millis(200);
/// Limits on what a runner reports: the bytes of a text, and the numbers of warnings and of steps.
const TEXT_BYTES_MAX: usize = 1000;
const NOTES_MAX: usize = 8;
const STEPS_MAX: usize = 200;

/// A task waits only for those of the same queue.
#[derive(Clone, Copy)]
enum Queue {
    Quick,
    CopiesData,
    Scheduled,
    Standbys,
}

fn queue(task: &Task) -> Queue {
    let only_clones = |work: &Work| {
        work.sources()
            .iter()
            .all(|source| matches!(source, Source::Image(_)))
    };
    match Work::of(task).map(|(work, _)| work) {
        Some(work @ Work::CreateVm(_)) if only_clones(&work) => Queue::Quick,
        Some(Work::CloneVm(_) | Work::DeleteVm(_) | Work::AddDisk(_) | Work::ConnectRepository(_)) => {
            Queue::Quick
        }
        // The other nodes wait for it.
        Some(Work::Bench(_)) => Queue::Quick,
        Some(Work::EachVm(each)) if each.verb != unibody_client::tasks::VmVerb::Backup => Queue::Quick,
        Some(Work::ScheduledBackup(_)) => Queue::Scheduled,
        Some(Work::Standby(work)) => match work.action {
            StandbyAction::Sync => Queue::Standbys,
            StandbyAction::FailOver if !work.force => Queue::Standbys,
            StandbyAction::Follow | StandbyAction::HandOver => Queue::CopiesData,
            StandbyAction::Test | StandbyAction::FailOver | StandbyAction::Remove => Queue::Quick,
        },
        _ => Queue::CopiesData,
    }
}

/// A text of a runner as viewers may read it.
fn shown(text: &str, work: &Work) -> String {
    let mut text = text.to_owned();
    for source in work.sources() {
        if let Source::Url(url) = source {
            text = Url::split(url).hide_secrets_in(&text);
        }
    }
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}

/// Deletes the volumes of a VM that an earlier attempt has deleted. They are known by their numbers.
async fn finish_deletion(
    handle: &ClusterHandle,
    deletion: &VmDeletion,
    doomed: &[u32],
) -> Result<(), Failure> {
    let state = Arc::clone(&handle.cluster.view().state);
    let goes = |volume: &Volume| {
        deletion.volumes && doomed.contains(&volume.id) && !volume.past.image && !volume.past.kept
    };
    let left = Vec::from_iter(
        state
            .volumes
            .iter()
            .filter(|(_, volume)| goes(volume))
            .map(|(name, volume)| (name.clone(), volume.id)),
    );
    for (name, id) in left {
        check_unused(handle, &state, &name).await?;
        let command = match deletion.snapshots {
            true => Command::Snapshots(SnapshotCommand::DeleteVolume(Named { name, id })),
            false => state.bind(Command::DeleteVolume { name }),
        };
        handle.propose(command).await?;
    }
    Ok(())
}

async fn outcome(
    handle: &ClusterHandle,
    running: &Sender<Running>,
    attempt: &Attempt,
    task: &Task,
) -> TaskOutcome {
    let Some((work, doomed)) = Work::of(task) else {
        return TaskOutcome::failed("its node runs an older version of the program: upgrade it");
    };
    if let Work::DeleteVm(deletion) = &work
        && attempt.number > 1
        && !handle.cluster.view().state.vms.contains_key(&deletion.name)
    {
        return match finish_deletion(handle, deletion, &doomed).await {
            Ok(()) => TaskOutcome::default(),
            Err(Failure(_, why)) => {
                TaskOutcome::failed(format!("the VM is deleted, but not all its volumes: {why}"))
            }
        };
    }
    if doomed != super::doomed(&handle.cluster.view().state, &work) {
        return TaskOutcome::failed(
            "the VM has other volumes by now, and nothing was deleted: check it, then try again",
        );
    }
    let (id, mut views) = (&attempt.task, handle.cluster.views());
    let assignment = Assignment {
        task: id.clone(),
        work: &work,
        address: handle.address.clone(),
        token: Secret(handle.keys.get().task(attempt, task.number)),
        import_hosts: (task.order.role < Role::Admin)
            .then(|| handle.cluster.view().state.access.operators.import_hosts.clone()),
    };
    let stop = async {
        views
            .wait_for(|view| {
                view.state
                    .running_task(attempt)
                    .is_none_or(|task| task.is_cancelled)
            })
            .await
            .is_ok()
    };
    let hear = |report| {
        running.send_modify(|running| {
            let reports = running.entry(id.clone()).or_default();
            match report {
                Report::Progress(progress) => reports.progress = Some(progress),
                Report::Note(text) if reports.notes.len() < NOTES_MAX => {
                    reports.notes.push(shown(&text, &work))
                }
                Report::Step(text) if reports.steps.len() < STEPS_MAX => {
                    reports.steps.push(shown(&text, &work))
                }
                _ => {}
            }
        })
    };
    let ended = process::run("run", &assignment, stop, hear).await;
    // Long results share a few places with the certificates of drills.
    let longest = if matches!(work, Work::CloneVm(_)) {
        TEXT_BYTES_MAX
    } else {
        RESULT_BYTES_MAX
    };
    TaskOutcome {
        error: ended.as_ref().err().map(|why| shown(why, &work)),
        result: ended
            .ok()
            .map(|result| result.to_string())
            .filter(|result| result.len() <= longest),
        notes: running
            .borrow()
            .get(id)
            .map(|reports| reports.notes.clone())
            .unwrap_or_default(),
    }
}

/// Begins the next attempt at a task, runs it, and commits its end.
async fn carry_out(handle: ClusterHandle, running: Sender<Running>, id: String, task: Arc<Task>) {
    if handle
        .propose(attempt(&id, task.attempt).step(now(), TaskStep::Begin(handle.me)))
        .await
        .is_err()
    {
        return;
    }
    let attempt = attempt(&id, task.attempt + 1);
    let end = TaskStep::End(outcome(&handle, &running, &attempt, &task).await);
    while handle
        .propose_raw(attempt.step(now(), end.clone()))
        .await
        .is_err()
    {
        tokio::time::sleep(PAUSE).await;
    }
    running.send_modify(|running| drop(running.remove(&id)));
}

/// Whether a task is a round of a standby that has ended, or reads backups while its end waits. Its repository may hang.
fn is_needless_round(state: &State, task: &Task) -> bool {
    let ends = |other: &Arc<Task>| {
        other.state == TaskState::Waiting
            && other.standby() == task.standby()
            && (other.number > task.number || task.order.kind == STANDBY_ROUND)
            && matches!(Work::of(other), Some((Work::Standby(work), _)) if work.force || work.action == StandbyAction::Remove)
    };
    let reads = || matches!(Work::of(task), Some((Work::Standby(work), _)) if !work.force && work.action.applies_backups());
    task.order.kind == STANDBY_ROUND && !state.standbys.contains_key(&task.order.subject)
        || task.standby().is_some() && state.tasks.values().any(ends) && reads()
}

/// What has to happen to an open task that has no runner here.
fn upkeep(handle: &ClusterHandle, state: &State, task: &Task) -> Option<TaskStep> {
    let (cluster, is_here) = (&handle.cluster, task.node == handle.me);
    let is_lost = || {
        !state.nodes.contains_key(&task.node)
            || cluster.lease_age(task.node).is_ok_and(|age| age > LOST_AFTER)
    };
    match task.state {
        TaskState::Running if is_here => Some(TaskStep::Lose(choose_node(handle, state))),
        _ if !cluster.is_leader() || state.shutdown.is_some() => None,
        TaskState::Uploading => (now() > task.changed + SILENCE_SECONDS)
            .then(|| TaskStep::End(TaskOutcome::failed("its upload was not resumed within a day"))),
        _ => (!is_here && is_lost())
            .then(|| choose_node(handle, state))
            .filter(|next| *next != task.node)
            .map(TaskStep::Lose),
    }
}

/// Looks after tasks for as long as the node runs.
pub(crate) async fn run(handle: ClusterHandle, running: Sender<Running>) {
    let (mut views, mut runners) = (handle.cluster.views(), BTreeMap::<String, JoinHandle<()>>::new());
    // The queue of each task, by its number. Its work is read only once.
    let mut queues = BTreeMap::new();
    while views
        .wait_for(|view| view.state.tasks.values().any(|task| !task.state.has_ended()))
        .await
        .is_ok()
    {
        // The state is read after this, so it shows the end of each runner that is gone.
        runners.retain(|_, runner| !runner.is_finished());
        let view = handle.cluster.view();
        let mut open: Vec<_> = view
            .state
            .tasks
            .iter()
            .filter(|(_, task)| !task.state.has_ended())
            .collect();
        open.sort_by_key(|(id, task)| (!runners.contains_key(*id), task.number));
        let (known, mut counts) = (std::mem::take(&mut queues), [0; 4]);
        for (id, task) in open {
            if task.node == handle.me && !task.is_cancelled && is_needless_round(&view.state, task) {
                // The next round tries again.
                handle
                    .propose(attempt(id, task.attempt).step(now(), TaskStep::Cancel))
                    .await
                    .ok();
            }
            // Until its first lease, a node refuses the requests of runners.
            let may_begin = task.node == handle.me
                && handle.cluster.since_lease().is_some()
                && view.state.may_begin(task);
            if runners.contains_key(id) || task.state == TaskState::Waiting && may_begin {
                let queue = *queues
                    .entry(task.number)
                    .or_insert_with(|| known.get(&task.number).copied().unwrap_or_else(|| queue(task)));
                counts[queue as usize] += 1;
                if counts[queue as usize] <= RUNNERS_MAX {
                    runners.entry(id.clone()).or_insert_with(|| {
                        tokio::spawn(carry_out(
                            handle.clone(),
                            running.clone(),
                            id.clone(),
                            Arc::clone(task),
                        ))
                    });
                }
            } else if let Some(step) = upkeep(&handle, &view.state, task)
                && handle
                    .propose(attempt(id, task.attempt).step(now(), step))
                    .await
                    .is_err()
            {
                // The next round tries again, with a newer state.
                break;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn viewers_do_not_read_the_secrets_of_a_url() {
        let url = "https://me:pw@host/a.ova?signature=1#2";
        let work =
            serde_json::from_value(serde_json::json!({ "import": { "name": "v", "from": { "url": url } } }))
                .unwrap();
        assert_eq!(
            shown(&format!("{url} is\x1bempty"), &work),
            "https://host/a.ova#2 is empty"
        );
    }
}
