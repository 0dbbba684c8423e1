//! While this node copies replicas, it asks the other nodes how slow their guests' requests are, and passes that to its
//! reactors (`unibody_dataplane::pace`). Being asked tells a node that something is copied.
//!
//! While it has a busy volume, it asks them whether they have quiet ones (`unibody_dataplane::gate`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use unibody_client::local_request::LocalRequest;
use unibody_dataplane::pace::{Counts, Pressure};
use unibody_state::NodeId;

use crate::cluster::handle::ClusterHandle;

/// Pause between two questions to a node.
const INTERVAL: Duration = Duration::from_millis(200);
const QUIET_INTERVAL: Duration = Duration::from_secs(1);

/// Asks each node in a task of its own, so that one that does not answer delays no other.
pub(crate) async fn run(handle: ClusterHandle, pressure: Arc<Pressure>) {
    let mut asking: BTreeMap<NodeId, JoinHandle<()>> = BTreeMap::new();
    let mut seen = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (copies, view) = (pressure.copies_here(), handle.cluster.view());
        let is_copying = std::mem::replace(&mut seen, copies) != copies;
        let is_wanted =
            |node: &NodeId| is_copying && *node != handle.me && view.state.nodes.contains_key(node);
        asking
            .extract_if(.., |node, _| !is_wanted(node))
            .for_each(|(_, task)| task.abort());
        for &node in view.state.nodes.keys().filter(|node| is_wanted(node)) {
            asking
                .entry(node)
                .or_insert_with(|| tokio::spawn(ask(handle.clone(), Arc::clone(&pressure), node)));
        }
    }
}

async fn ask(handle: ClusterHandle, pressure: Arc<Pressure>, node: NodeId) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last: Option<Counts> = None;
    loop {
        interval.tick().await;
        let answer = handle
            .ask(&handle.cluster.view().state, node, LocalRequest::Pressure)
            .await;
        if let Some(counts) = answer
            .ok()
            .and_then(|value| serde_json::from_value::<Counts>(value).ok())
        {
            pressure.add_remote(counts.since(last.replace(counts).unwrap_or(counts)));
        }
    }
}

pub(crate) async fn find_quiet_guests(handle: ClusterHandle, pressure: Arc<Pressure>) {
    let (neighbours, mut busy, mut quiet) = (&pressure.neighbours, 0, BTreeMap::new());
    let mut interval = tokio::time::interval(QUIET_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let (state, before) = (
            &handle.cluster.view().state,
            std::mem::replace(&mut busy, neighbours.busy_here()),
        );
        if busy == before {
            continue;
        }
        let owners = state
            .volumes
            .counts()
            .owned
            .keys()
            .copied()
            .filter(|node| *node != handle.me)
            .collect::<Vec<_>>();
        let asked = owners
            .iter()
            .map(|node| tokio::time::timeout(QUIET_INTERVAL, handle.ask(state, *node, LocalRequest::Quiet)));
        for (node, answer) in owners.iter().zip(futures_util::future::join_all(asked).await) {
            if let Ok(Ok(count)) = answer
                && quiet.insert(*node, count.clone()).unwrap_or(0.into()) != count
            {
                neighbours.note_quiet_elsewhere();
            }
        }
    }
}
