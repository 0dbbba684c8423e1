//! While this node leads, drives the scheduled backups of `crate::volumes::backups`.

use std::time::{Duration, Instant};

use crate::clock::now;
use crate::cluster::handle::{ClusterHandle, any_node};
use crate::volumes::backups::{SILENCE_MAX, Scheduler, Servers};
use crate::volumes::snapshots::CHORES_INTERVAL;

/// A leader that has had no majority for so long stops its backup processes, since another leader may start them again.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(60);

fn servers(handle: &ClusterHandle) -> Option<Servers> {
    let (cluster, view) = (&handle.cluster, handle.cluster.view());
    let silence = view
        .state
        .servers()
        .map(|(node, _)| Some((*node, cluster.lease_age(*node).ok()?)));
    Some(Servers {
        me: handle.me,
        environment: vec![
            ("UNIBODY_API", handle.address.clone().into()),
            ("UNIBODY_TOKEN", cluster.keyring().secret().api_token().into()),
        ],
        silence: silence.collect::<Option<_>>()?,
    })
}

pub(super) async fn run(handle: ClusterHandle) {
    let (mut scheduler, mut last_term, mut confirmed) = (Scheduler::default(), None, Instant::now());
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
            confirmed = Instant::now();
            let round = any_node::blocking(&handle, move |leader| {
                scheduler.round(leader, &servers, now()).ok();
                Ok(scheduler)
            });
            scheduler = round.await.unwrap_or_default();
        } else if confirmed.elapsed() > MAJORITY_TIMEOUT {
            scheduler = Scheduler::default();
        }
    }
}
