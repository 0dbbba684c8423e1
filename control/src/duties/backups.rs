//! While this node leads, drives the scheduled backups of `crate::volumes::backups`.

use crate::clock::now;
use crate::cluster::handle::{ClusterHandle, any_node};
use crate::volumes::backups::{SILENCE_MAX, Scheduler, Servers};
use crate::volumes::snapshots::CHORES_INTERVAL;

fn servers(handle: &ClusterHandle) -> Option<Servers> {
    let (cluster, view) = (&handle.cluster, handle.cluster.view());
    let silence = view
        .state
        .servers()
        .map(|(node, _)| Some((*node, cluster.lease_age(*node).ok()?)));
    silence.collect::<Option<_>>().map(Servers::Cluster)
}

pub(super) async fn run(handle: ClusterHandle) {
    let (mut scheduler, mut last_term) = (Scheduler::default(), None);
    loop {
        tokio::time::sleep(CHORES_INTERVAL).await;
        let term = handle.cluster.term_led();
        if std::mem::replace(&mut last_term, term) != term {
            scheduler = Scheduler::default();
            // A leader counts silence from its election, so at first it cannot tell which servers are dead.
            tokio::time::sleep(SILENCE_MAX).await;
            continue;
        }
        if term.is_none() || !scheduler.has_work(&handle.cluster.view().state, now()) {
            continue;
        }
        let (_, has_majority) = handle.view().await;
        if let Some(servers) = servers(&handle).filter(|_| has_majority) {
            let round = any_node::blocking(&handle, move |leader| {
                scheduler.round(leader, &servers, now()).ok();
                Ok(scheduler)
            });
            scheduler = round.await.unwrap_or_default();
        }
    }
}
