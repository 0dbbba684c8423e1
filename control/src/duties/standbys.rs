//! While this node leads, looks for new backups of standbys, and submits a task for each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use unibody_client::standby::{Listed, StandbyWork, wanted};
use unibody_client::tasks::Work;
use unibody_state::{STANDBY_ROUND, Standby, State, TaskState, TaskStep};

use super::tasks::{ask, attempt, choose_node};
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

/// Submits the rounds that are due. Returns the new listing.
async fn poll(handle: &ClusterHandle, repository: &str, known: &[Listed]) -> Option<Vec<Listed>> {
    let listing = ask(handle, "poll-backups", (repository, known)).await.ok();
    let mut listing: Option<Vec<Listed>> = listing.and_then(|listing| serde_json::from_value(listing).ok());
    let state = &handle.cluster.view().state;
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
        // The round leaves out a backup whose file was damaged meanwhile. The next listing must notice that too.
        if let Some(all) = &mut listing
            && let Some(at) = wanted(name, standby, state.keys.site().as_deref(), all)
        {
            all.remove(at);
        }
        let work = Work::Standby(StandbyWork {
            name: name.clone(),
            ..StandbyWork::default()
        });
        let order = work.automatic(
            STANDBY_ROUND,
            name.clone(),
            format!("Update the standby {name}"),
            now(),
        );
        let owner = standby
            .point
            .as_ref()
            .and_then(|point| state.volumes.get(point.snapshots.keys().next()?)?.owner);
        let submit = TaskStep::Submit(order.into(), owner.unwrap_or_else(|| choose_node(handle, state)));
        let id = format!("standby-{:016x}", crate::random::random() as u64);
        // The next listing tries again.
        handle.propose(attempt(&id, 0).step(now(), submit)).await.ok();
    }
    listing
}

/// The repositories that this node is to poll.
fn repositories(handle: &ClusterHandle) -> BTreeSet<String> {
    let state = &handle.cluster.view().state;
    let is_in_charge = handle.cluster.is_leader() && state.shutdown.is_none();
    state
        .standbys
        .values()
        .filter(|_| is_in_charge)
        .map(|one| one.settings.repository.clone())
        .collect()
}

async fn watch(handle: ClusterHandle, repository: String) {
    let mut known = Vec::new();
    while repositories(&handle).contains(&repository) {
        let began = Instant::now();
        known = poll(&handle, &repository, &known).await.unwrap_or(known);
        tokio::time::sleep(INTERVAL.max(began.elapsed())).await;
    }
}

pub(super) async fn run(handle: ClusterHandle) {
    let mut watches = BTreeMap::<String, JoinHandle<()>>::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        watches.retain(|_, watch| !watch.is_finished());
        for repository in repositories(&handle) {
            watches
                .entry(repository.clone())
                .or_insert_with(|| tokio::spawn(watch(handle.clone(), repository)));
        }
    }
}
