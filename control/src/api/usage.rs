//! Collects the counters of volumes and VMs from all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use tokio::task::JoinSet;
use unibody_client::usage::{MachineUsage, NodeUsage, Usage, VmUsage};

use super::Api;
use super::ask::PASSED_ON;
use super::names::name_of;

/// The requests of each volume, and the CPU time and memory of each VM, as totals. A rate is the difference of two
/// answers.
#[utoipa::path(get, path = "/v1/usage", responses((status = 200, body = Usage)))]
pub(super) async fn usage(State(api): State<Api>, headers: HeaderMap) -> Json<Usage> {
    Json(read(&api, !headers.contains_key(PASSED_ON)).await)
}

/// The reading of this node, and with `of_all` those of the others.
pub(super) async fn read(api: &Api, of_all: bool) -> Usage {
    let view = api.0.cluster.view();
    let mut asking = JoinSet::new();
    for &node in view.state.nodes.keys() {
        let (api, state) = (api.clone(), Arc::clone(&view.state));
        if node == api.0.me {
            asking.spawn(async move { (node, own(api).await) });
        } else if of_all {
            asking.spawn(async move {
                let answer = api.call::<Usage>(&state, node, "/v1/usage".into(), None).await;
                let reading = |mut usage: Usage| usage.nodes.remove(&name_of(&state, node)).ok_or_else(busy);
                (node, answer.and_then(reading))
            });
        }
    }
    let mut usage = Usage::default();
    while let Some(Ok((node, answer))) = asking.join_next().await {
        let name = name_of(&view.state, node);
        match answer {
            Ok(reading) => drop(usage.nodes.insert(name, reading)),
            Err(why) => drop(usage.errors.insert(name, why)),
        }
    }
    usage
}

fn busy() -> String {
    "the node is busy: try again".into()
}

async fn own(api: Api) -> Result<NodeUsage, String> {
    let status = api.own_status().await.ok_or_else(busy)?;
    let reading = tokio::task::spawn_blocking(move || NodeUsage {
        machine: MachineUsage::read(&api.0.cores),
        ..NodeUsage::new(status.volumes, vms(&api, &status.vms))
    });
    reading.await.map_err(|error| error.to_string())
}

/// What these VMs of this node use. The call reads files.
pub(super) fn vms(api: &Api, names: &[String]) -> BTreeMap<String, VmUsage> {
    let view = api.0.cluster.view();
    let read = |name: &String| {
        let volumes = view.state.vms.get(name)?.spec.volumes.clone();
        Some((name.clone(), VmUsage::read(api.0.host.pid(name)?, volumes)?))
    };
    names.iter().filter_map(read).collect()
}
