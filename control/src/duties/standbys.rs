//! While this node leads, looks for new backups of standbys, and submits a task for each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use unibody_client::standby::{Listed, StandbyWork, wanted};
use unibody_client::tasks::Work;
use unibody_state::{Role, STANDBY_ROUND, Secret, Standby, State, TaskOrder, TaskState, TaskStep};

use super::tasks::{attempt, choose_node, list_backups};
use crate::clock::now;
use crate::cluster::handle::ClusterHandle;

/// The pause between two listings of a repository, unless a listing takes longer.
const INTERVAL: Duration = Duration::from_secs(15);
/// The pause after a round that has failed, seconds.
const RETRY_SECONDS: u64 = 120;
/// Most rounds that are open at a time.
const ROUNDS_MAX: usize = 64;

/// Without a listing a round is due too: it reports why there is none.
fn is_due(state: &State, name: &str, standby: &Standby, listing: Option<&[Listed]>) -> bool {
    let mut tasks = state.tasks.values().filter(|task| task.standby() == Some(name));
    let last = tasks
        .clone()
        .filter(|task| task.order.kind == STANDBY_ROUND)
        .max_by_key(|task| task.number);
    let failed = last.filter(|task| task.state != TaskState::Done);
    if standby.is_leaving || tasks.any(|task| !task.state.has_ended()) {
        return false;
    }
    let applied = standby
        .point
        .as_ref()
        .filter(|point| state.is_intact(point))
        .and_then(|point| point.backup.as_ref());
    let has_news = |all: &[Listed]| {
        wanted(name, standby, state.keys.site().as_deref(), all)
            .is_some_and(|at| Some(&all[at].id) != applied)
    };
    failed.map_or_else(
        || listing.is_none_or(has_news),
        |task| now().abs_diff(task.changed) >= RETRY_SECONDS,
    )
}

async fn poll(handle: ClusterHandle, repository: String) {
    let began = Instant::now();
    let listing = list_backups(&handle, repository.clone()).await.ok();
    let listing: Option<Vec<Listed>> = listing.and_then(|listing| serde_json::from_value(listing).ok());
    let (pause, state) = (began.elapsed(), &handle.cluster.view().state);
    let open = state
        .tasks
        .values()
        .filter(|task| task.order.kind == STANDBY_ROUND && !task.state.has_ended())
        .count();
    let mut due = Vec::from_iter(state.standbys.iter());
    due.retain(|(name, standby)| {
        standby.settings.repository == repository && is_due(state, name, standby, listing.as_deref())
    });
    due.sort_by_key(|(_, standby)| standby.point.as_ref().map(|point| point.time));
    due.truncate(ROUNDS_MAX.saturating_sub(open));
    for (name, standby) in due {
        let work = Work::Standby(StandbyWork {
            name: name.clone(),
            ..StandbyWork::default()
        });
        let order = TaskOrder {
            work: Secret(serde_json::json!([work, []]).to_string()),
            kind: STANDBY_ROUND.into(),
            subject: name.clone(),
            title: format!("Update the standby {name}"),
            user: String::new(),
            role: Role::Admin,
            time: now(),
            upload: 0,
            repeats: true,
        };
        let owner = standby
            .point
            .as_ref()
            .and_then(|point| state.volumes.get(point.snapshots.keys().next()?)?.owner);
        let submit = TaskStep::Submit(order.into(), owner.unwrap_or_else(|| choose_node(&handle, state)));
        let id = format!("standby-{:016x}", crate::random::random() as u64);
        // The next listing tries again.
        handle.propose(attempt(&id, 0).step(now(), submit)).await.ok();
    }
    tokio::time::sleep(pause).await;
}

pub(super) async fn run(handle: ClusterHandle) {
    let mut polls = BTreeMap::<String, JoinHandle<()>>::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        polls.retain(|_, poll| !poll.is_finished());
        let state = &handle.cluster.view().state;
        if handle.cluster.is_leader() && state.shutdown.is_none() {
            for repository in BTreeSet::from_iter(state.standbys.values().map(|one| &one.settings.repository))
            {
                polls
                    .entry(repository.clone())
                    .or_insert_with(|| tokio::spawn(poll(handle.clone(), repository.clone())));
            }
        }
    }
}
