//! Collects from all nodes what requests have waited for.

use std::net::ToSocketAddrs;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use unibody_client::api::Problem;
use unibody_client::segment;
use unibody_client::waits::{NodeWaits, Readings};

use super::ClusterHandle;
use super::peers::STATUS_TIMEOUT;
use crate::failure::{busy, name_of};
use crate::network::interface_of;

/// The speed of the interface is looked up again after this time.
const SPEED_KEPT: Duration = Duration::from_secs(60);

/// The speed of the node's interface, and when it was looked up.
#[derive(Default)]
pub(super) struct Speed(Mutex<Option<(Instant, Option<u64>)>>);

impl Speed {
    /// Blocks.
    fn of(&self, address: &str) -> Option<u64> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|(at, _)| at.elapsed() > SPEED_KEPT);
        let look_up = || {
            address
                .to_socket_addrs()
                .ok()?
                .find_map(|own| interface_of(own.ip()))?
                .2
        };
        known.get_or_insert_with(|| (Instant::now(), look_up())).1
    }
}

/// The reading of this node, without the speed of its interface.
pub(crate) async fn counters(handle: &ClusterHandle, volumes: Vec<String>) -> Result<NodeWaits, Problem> {
    let reading = tokio::time::timeout(STATUS_TIMEOUT, handle.agent.waits(volumes)).await;
    reading.ok().flatten().ok_or_else(busy)
}

async fn own(handle: &ClusterHandle, volumes: Vec<String>) -> Result<NodeWaits, Problem> {
    let (reading, handle) = (counters(handle, volumes).await?, handle.clone());
    let speed = tokio::task::spawn_blocking(move || handle.speed.of(&handle.address));
    Ok(NodeWaits {
        speed: speed.await.ok().flatten(),
        ..reading
    })
}

/// The reading of this node, and with `of_all` those of the others.
pub(crate) async fn read(handle: &ClusterHandle, volumes: &[String], of_all: bool) -> Readings {
    let state = &handle.cluster.view().state;
    let path = format!("/v1/waits?volumes={}", segment(&volumes.join(",")));
    let others = async {
        match of_all {
            true => handle.get_from_others::<Readings>(state, &path).await,
            false => Vec::new(),
        }
    };
    let (own, others) = tokio::join!(own(handle, volumes.to_vec()), others);
    let others = others.into_iter().map(|(node, answer)| {
        let reading = |mut all: Readings| all.nodes.remove(&name_of(state, node)).ok_or_else(busy);
        (node, answer.and_then(reading))
    });
    let mut readings = Readings::default();
    for (node, answer) in others.chain((!state.is_witness(handle.me)).then_some((handle.me, own))) {
        match answer {
            Ok(reading) => _ = readings.nodes.insert(name_of(state, node), reading),
            Err(why) => _ = readings.errors.insert(name_of(state, node), why.error),
        }
    }
    for (disk, record) in state.disks.iter().filter(|_| of_all) {
        let (disk, node) = (disk.to_string(), name_of(state, record.node));
        if !readings
            .nodes
            .get(&node)
            .is_some_and(|reading| reading.disks.contains_key(&disk))
        {
            readings.absent_disks.insert(disk, node);
        }
    }
    readings
}
