//! While this node copies replicas, it asks the other nodes how slow their guests' requests are, and passes that to its
//! reactors (`unibody_dataplane::pace`). Being asked tells a node that something is copied.
//!
//! While it has a busy volume, it asks them whether they have quiet ones (`unibody_dataplane::gate`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use unibody_client::local_request::LocalRequest;
use unibody_dataplane::pace::Counts;
use unibody_state::{FORMAT_WITH_DRILLS, NodeId};

use super::Api;

/// Pause between two questions to a node.
const INTERVAL: Duration = Duration::from_millis(200);
const QUIET_INTERVAL: Duration = Duration::from_secs(1);

/// Asks each node in a task of its own, so that one that does not answer delays no other.
pub(super) async fn run(api: Api) {
    let mut asking: BTreeMap<NodeId, JoinHandle<()>> = BTreeMap::new();
    let mut seen = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (copies, view) = (api.0.pressure.copies_here(), api.0.cluster.view());
        let is_copying =
            std::mem::replace(&mut seen, copies) != copies && view.state.format >= FORMAT_WITH_DRILLS;
        let is_wanted =
            |node: &NodeId| is_copying && *node != api.0.me && view.state.nodes.contains_key(node);
        asking
            .extract_if(.., |node, _| !is_wanted(node))
            .for_each(|(_, task)| task.abort());
        for &node in view.state.nodes.keys().filter(|node| is_wanted(node)) {
            asking
                .entry(node)
                .or_insert_with(|| tokio::spawn(ask(api.clone(), node)));
        }
    }
}

async fn ask(api: Api, node: NodeId) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last: Option<Counts> = None;
    loop {
        interval.tick().await;
        let answer = api
            .ask(&api.0.cluster.view().state, node, LocalRequest::Pressure)
            .await;
        if let Some(counts) = answer
            .ok()
            .and_then(|value| serde_json::from_value::<Counts>(value).ok())
        {
            api.0
                .pressure
                .add_remote(counts.since(last.replace(counts).unwrap_or(counts)));
        }
    }
}

pub(super) async fn find_quiet_guests(api: Api) {
    let (neighbours, mut busy, mut quiet) = (&api.0.pressure.neighbours, 0, BTreeMap::new());
    let mut interval = tokio::time::interval(QUIET_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let (state, before) = (
            &api.0.cluster.view().state,
            std::mem::replace(&mut busy, neighbours.busy_here()),
        );
        if busy == before || state.format < unibody_state::FORMAT_WITH_KEYS {
            continue;
        }
        let owners = state
            .volumes
            .counts()
            .owned
            .keys()
            .copied()
            .filter(|node| *node != api.0.me)
            .collect::<Vec<_>>();
        let asked = owners
            .iter()
            .map(|node| tokio::time::timeout(QUIET_INTERVAL, api.ask(state, *node, LocalRequest::Quiet)));
        for (node, answer) in owners.iter().zip(futures_util::future::join_all(asked).await) {
            if let Ok(Ok(count)) = answer
                && quiet.insert(*node, count.clone()).unwrap_or(0.into()) != count
            {
                neighbours.note_quiet_elsewhere();
            }
        }
    }
}
