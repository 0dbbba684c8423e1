//! While this node leads, polls the repositories. It submits a task for each standby that has a new backup, looks for VMs and
//! volumes that are also in use elsewhere, and records forced failovers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use unibody_client::ancestry::{Fresh, Listed, Site, Tree, wanted};
use unibody_client::standby::StandbyWork;
use unibody_client::tasks::Work;
use unibody_client::tasks::runner::{Poll, Polled};
use unibody_state::{BackupCommand, Command, STANDBY_ROUND, Standby, State, TaskState, TaskStep};

use super::tasks::{ask, attempt, choose_node};
use crate::clock::now;
use crate::cluster::handle::ClusterHandle;
use crate::random::random;
use crate::volumes::backups::copies::is_in_use;

/// The pause between two listings of a repository, unless a listing takes longer.
const INTERVAL: Duration = Duration::from_secs(15);
/// The same for a repository that has no standbys and no findings. Each backup looks at it too.
const QUIET_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a round that has failed, seconds.
const RETRY_SECONDS: u64 = 120;
/// Most rounds that are open at a time.
const ROUNDS_MAX: usize = 64;

/// Without a listing a round is due too: it reports why there is none.
fn is_due((state, site): (&State, &Site), name: &str, standby: &Standby, listing: Option<&[Listed]>) -> bool {
    let mut tasks = state.tasks.values().filter(|task| task.standby() == Some(name));
    let last = tasks
        .clone()
        .filter(|task| task.order.kind == STANDBY_ROUND || task.state == TaskState::Done)
        .max_by_key(|task| task.number);
    let failed = last.filter(|task| task.state != TaskState::Done);
    if standby.is_leaving || tasks.any(|task| !task.state.has_ended()) {
        return false;
    }
    let applied = standby
        .point
        .as_ref()
        .filter(|point| state.is_ready(point) && point.ancestry.is_some())
        .and_then(|point| point.backup.as_ref());
    let has_news = |all: &[Listed]| {
        wanted(name, standby.point.as_ref(), site, all).map_or(true, |found| {
            found.is_some_and(|backup| Some(&backup.id) != applied)
        })
    };
    failed.map_or_else(
        || listing.is_none_or(has_news),
        |task| now().abs_diff(task.changed) >= RETRY_SECONDS,
    )
}

/// Commits what has changed in the findings about this cluster's VMs and volumes.
async fn review(handle: &ClusterHandle, location: &str, Polled { listing, receipts }: &Polled) {
    let state = &handle.cluster.view().state;
    let tracked = BTreeSet::from_iter(state.tracked().map(|(name, vm, _)| (name.as_str(), vm)));
    let site = Site::of(state, |name| {
        [true, false].iter().any(|vm| tracked.contains(&(name, *vm)))
    });
    let (mut trees, maker) = (BTreeMap::<_, Vec<_>>::new(), site.fresh(random(), 0).maker);
    for backup in listing {
        trees.entry(&backup.ancestry.subject).or_default().push(backup);
    }
    for subject in site
        .subjects
        .iter()
        .filter(|one| tracked.contains(&(&*one.name, one.vm)))
    {
        let (tree, before) = (
            Tree(trees.remove(&subject.id).unwrap_or_default()),
            subject.findings(location),
        );
        let fresh = Fresh {
            maker: maker.clone(),
            ..site.fresh(random(), now())
        };
        let mut own = tree.own(&site, subject, None, &fresh);
        let findings = tree.review(&mut own, &site, &before, receipts);
        if findings != before {
            let track = BackupCommand::Track(subject.track(location, own, findings).into());
            // The next listing tries again.
            handle.propose(Command::Backups(track)).await.ok();
        }
    }
}

/// Lists a repository, and acts on it. Returns the new listing.
async fn poll(handle: &ClusterHandle, repository: &str, known: &[Listed]) -> Option<Vec<Listed>> {
    let state = &handle.cluster.view().state;
    let found = Vec::from_iter(
        state
            .tracked()
            .filter_map(|(.., one)| Some((one, one.findings.get(repository)?))),
    );
    let unannounced = found.iter().filter(|(_, found)| found.unannounced);
    let order = Poll {
        location: repository.into(),
        known: known.to_vec(),
        site: state.keys.site(),
        unannounced: unannounced.map(|(one, _)| one.ancestry.clone()).collect(),
        wants_receipts: !found.is_empty(),
    };
    let polled = ask(handle, "poll-backups", order).await.ok();
    let polled: Option<Polled> = polled.and_then(|polled| serde_json::from_value(polled).ok());
    if let Some(polled) = &polled {
        review(handle, repository, polled).await;
    }
    let mut listing = polled.map(|polled| polled.listing);
    let state = &handle.cluster.view().state;
    let site = Site::of(state, |name| state.standbys.contains_key(name));
    let open = state
        .tasks
        .values()
        .filter(|task| task.order.kind == STANDBY_ROUND && !task.state.has_ended())
        .count();
    let mut due = Vec::from_iter(state.standbys.iter());
    due.retain(|(name, standby)| {
        standby.settings.repository == repository && is_due((state, &site), name, standby, listing.as_deref())
    });
    due.sort_by_key(|(_, standby)| standby.point.as_ref().map(|point| point.time));
    due.truncate(ROUNDS_MAX.saturating_sub(open));
    for (name, standby) in due {
        // The round leaves out a backup whose file was damaged meanwhile. The next listing must notice that too.
        if let Some(all) = &mut listing
            && let Ok(Some(backup)) = wanted(name, standby.point.as_ref(), &site, all)
        {
            let id = backup.id.clone();
            all.retain(|one| one.id != id);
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
        let id = format!("standby-{:016x}", random() as u64);
        // The next listing tries again.
        handle.propose(attempt(&id, 0).step(now(), submit)).await.ok();
    }
    listing
}

/// The repositories that this node is to poll.
fn repositories(handle: &ClusterHandle) -> BTreeSet<String> {
    let state = &handle.cluster.view().state;
    let is_in_charge = handle.cluster.is_leader() && state.shutdown.is_none();
    let all = state.backups.repositories.iter().map(|known| &known.location);
    let followed = state.standbys.values().map(|one| &one.settings.repository);
    let wanted = all.filter(|_| state.tracked().next().is_some()).chain(followed);
    wanted.filter(|_| is_in_charge).cloned().collect()
}

fn is_urgent(state: &State, repository: &str) -> bool {
    state
        .standbys
        .values()
        .any(|one| one.settings.repository == repository)
        || state
            .tracked()
            .any(|(name, vm, one)| one.findings.contains_key(repository) && is_in_use(state, name, vm, one))
}

async fn watch(handle: ClusterHandle, repository: String) {
    let (mut known, mut last) = (Vec::new(), None::<Instant>);
    while repositories(&handle).contains(&repository) {
        let began = Instant::now();
        if is_urgent(&handle.cluster.view().state, &repository)
            || last.is_none_or(|last| last.elapsed() >= QUIET_INTERVAL)
        {
            known = poll(&handle, &repository, &known).await.unwrap_or(known);
            last = Some(began);
        }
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
