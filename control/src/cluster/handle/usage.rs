//! Collects the counters of volumes and VMs from all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::JoinSet;
use unibody_client::api::Problem;
use unibody_client::usage::{MachineUsage, NodeUsage, Usage, VmUsage};

use super::ClusterHandle;
use crate::failure::{busy, name_of};

/// The reading of this node, and with `of_all` those of the others.
pub(crate) async fn read(handle: &ClusterHandle, of_all: bool) -> Usage {
    let view = handle.cluster.view();
    let mut asking = JoinSet::new();
    for &node in view.state.nodes.keys() {
        let (handle, state) = (handle.clone(), Arc::clone(&view.state));
        if node == handle.me {
            asking.spawn(async move { (node, own(handle).await) });
        } else if of_all {
            asking.spawn(async move {
                let answer = handle.get::<Usage>(&state, node, "/v1/usage".into()).await;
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
            Err(why) => drop(usage.errors.insert(name, why.error)),
        }
    }
    usage
}

async fn own(handle: ClusterHandle) -> Result<NodeUsage, Problem> {
    let status = handle.own_status().await.ok_or_else(busy)?;
    let reading = tokio::task::spawn_blocking(move || NodeUsage {
        machine: MachineUsage::read(&handle.cores),
        ..NodeUsage::new(status.volumes, vms(&handle, &status.vms))
    });
    reading.await.map_err(|error| error.to_string().into())
}

/// What these VMs of this node use. The call reads files.
pub(crate) fn vms(handle: &ClusterHandle, names: &[String]) -> BTreeMap<String, VmUsage> {
    let view = handle.cluster.view();
    let read = |name: &String| {
        let volumes = view.state.vms.get(name)?.spec.volumes.clone();
        Some((name.clone(), VmUsage::read(handle.host.pid(name)?, volumes)?))
    };
    names.iter().filter_map(read).collect()
}
