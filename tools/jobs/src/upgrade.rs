//! Restarts nodes in place with the programs that are installed on them, one after the other and the leader last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::de::DeserializeOwned;
use unibody_client::Client;
use unibody_client::api::{ClusterStatus, DiskSummary, ErrorCode};
use unibody_client::local_request::LocalRequest;
use unibody_client::moves::{Programs, RestartStatus};

use crate::caller::{Caller, Event};

const PAUSE: Duration = Duration::from_millis(200);
/// Time for a node to return, and for the replicas to catch up afterwards.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How long a node is asked again that is busy, and how long a cluster may be unhealthy before the first restart.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);

/// The bytes of a disk that are opened in a millisecond, by `benches/README.md`: used ones, and free ones.
const OPENED_PER_MS: (u64, u64) = (256 << 20, 2 << 30);

/// A request to restart nodes in place.
#[derive(Clone, Debug, PartialEq)]
pub struct Upgrade {
    /// Only this node, even if it runs its installed program already. Otherwise all that do not.
    pub node: Option<String>,
    /// No further node is restarted after the guests of one have waited for longer, milliseconds.
    pub pause_max_ms: u64,
}

/// How long the guests of each restarted node have waited, milliseconds.
pub type Pauses = BTreeMap<String, u64>;

fn ask<T: DeserializeOwned>(client: &Client, node: &str, request: &LocalRequest) -> Result<T> {
    Ok(serde_json::from_value(client.command(Some(node), request)?)?)
}

/// Repeats a step until it succeeds. Returns its last error after `timeout`.
pub(crate) fn retry<T>(caller: &Caller, timeout: Duration, mut step: impl FnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + timeout;
    loop {
        caller.check()?;
        match step() {
            Err(_) if Instant::now() < end => std::thread::sleep(PAUSE),
            outcome => return outcome,
        }
    }
}

/// The status, if the cluster can do without any one node for a moment.
fn healthy(client: &Client) -> Result<ClusterStatus> {
    let status = client.status()?;
    ensure!(
        status.confirmed,
        ErrorCode::NoMajority.because("no majority of the nodes answers")
    );
    if let Some(node) = status.nodes.iter().find(|node| !node.alive) {
        bail!(ErrorCode::NodeLate.because(format!("node {} does not answer", node.name)));
    }
    if let Some(disk) = status
        .disks
        .iter()
        .find(|disk| disk.disk.state != "online" && disk.replicas > 0)
    {
        bail!(
            "disk {} of node {} is {}",
            disk.disk.name,
            disk.node,
            disk.disk.state
        );
    }
    if let Some(volume) = status
        .volumes
        .iter()
        .map(|volume| &volume.volume)
        .find(|volume| volume.state != "healthy" && volume.degraded_base.is_none())
    {
        bail!("volume {} is {}", volume.name, volume.state);
    }
    Ok(status)
}

/// Refuses a node whose guests would have to wait longer than allowed while it opens its disks. Only those do that have no
/// copy on another node.
fn check_opening(status: &ClusterStatus, node: &str, pause_max_ms: u64) -> Result<()> {
    let (own, others): (Vec<_>, Vec<_>) = status.disks.iter().partition(|disk| disk.node == node);
    let opening = |disk: &&DiskSummary| {
        let free = disk.disk.free.unwrap_or(0);
        disk.disk.capacity.saturating_sub(free) / OPENED_PER_MS.0 + free / OPENED_PER_MS.1
    };
    let pause = own
        .iter()
        .filter(|disk| disk.replicas > 0)
        .map(opening)
        .max()
        .unwrap_or(0);
    let running: BTreeSet<_> = status
        .vms
        .iter()
        .filter(|vm| vm.node.is_some())
        .flat_map(|vm| &vm.volumes)
        .collect();
    let mut volumes = status
        .volumes
        .iter()
        .map(|volume| &volume.volume)
        .filter(|volume| running.contains(&volume.name));
    match volumes.find(|volume| volume.mirror == 1 || others.is_empty()) {
        Some(volume) if pause > pause_max_ms => bail!(
            "no node was restarted: node {node} takes about {pause} ms to open its disks, and a guest of volume {} may wait \
             for that. Give the volume a copy on another node, or accept the pause with --pause-max {}",
            volume.name,
            2 * pause
        ),
        _ => Ok(()),
    }
}

/// Restarts a node, and returns the pause of its guests.
pub(crate) fn restart(client: &Client, caller: &Caller, node: &str) -> Result<u64> {
    let status = || ask::<RestartStatus>(client, node, &LocalRequest::RestartStatus);
    let (old, end) = (status()?.process, Instant::now() + BUSY_TIMEOUT);
    loop {
        // The answer may get lost in the restart.
        let error = client.command(Some(node), &LocalRequest::Restart).err();
        let now = retry(caller, RETURN_TIMEOUT, || {
            let now = status()?;
            let is_over = match now.process == old {
                true => error.is_some() || now.refused.is_some(),
                false => now.pause_ms.is_some() || !now.in_place,
            };
            is_over
                .then_some(now)
                .context("its guests still wait: see `unibody status`")
        })?;
        if now.process != old {
            return now
                .pause_ms
                .context("the new program has failed to take over, and was restarted: see the node's log");
        }
        if Instant::now() >= end {
            return Err(error.unwrap_or_else(|| anyhow!(now.refused.unwrap_or_default())));
        }
        std::thread::sleep(5 * PAUSE);
    }
}

impl Upgrade {
    /// The nodes to restart, with their new versions.
    fn plan(&self, client: &Client, status: &ClusterStatus) -> Result<BTreeMap<String, String>> {
        let all = || status.nodes.iter().map(|node| node.name.clone()).collect();
        let (mut due, mut installed) = (BTreeMap::new(), BTreeMap::new());
        for node in self.node.clone().map_or_else(all, |node| vec![node]) {
            let programs: Programs = ask(client, &node, &LocalRequest::Programs)
                .with_context(|| format!("node {node} can not be upgraded"))?;
            let (other, hash) = installed
                .entry(programs.architecture)
                .or_insert((node.clone(), programs.installed.clone()));
            ensure!(
                *hash == programs.installed,
                "nodes {other} and {node} have different programs installed: install the same package on all"
            );
            if self.node.is_some() || programs.running != programs.installed {
                check_opening(status, &node, self.pause_max_ms)?;
                due.insert(node, programs.version);
            }
        }
        Ok(due)
    }

    /// Runs the upgrade. One that has stopped can be run again.
    pub fn run(&self, client: &Client, caller: &Caller) -> Result<Pauses> {
        ensure!(
            client.format()? >= Some(unibody_state::FORMAT_SERVED.into()),
            "this cluster runs a release before 0.5.0, so a node with this program would serve nothing, and its guests would hang. \
             Upgrade to 0.5.0 first, or stop all VMs and nodes, and then start all nodes with this program"
        );
        let unhealthy = "the cluster is not healthy, so no node was restarted";
        let mut status = retry(caller, BUSY_TIMEOUT, || healthy(client)).context(unhealthy)?;
        let (mut due, mut pauses, began) = (self.plan(client, &status)?, Pauses::new(), Instant::now());
        while let Some(node) = due
            .keys()
            .min_by_key(|node| Some(*node) == status.leader.as_ref())
            .cloned()
        {
            let version = due.remove(&node).unwrap_or_default();
            let pause =
                restart(client, caller, &node).with_context(|| format!("node {node} was not upgraded"))?;
            let what = format!("{node} runs version {version}; its guests waited {pause} ms");
            caller.report(Event::Step {
                at: began.elapsed().as_secs_f64(),
                what,
            });
            status = retry(caller, RETURN_TIMEOUT, || healthy(client))
                .with_context(|| format!("after the restart of node {node}"))?;
            ensure!(
                pause <= self.pause_max_ms || due.is_empty(),
                "the guests of node {node} waited {pause} ms, so the upgrade has stopped: run it again, with a higher --pause-max, \
                 or after `unibody node maintenance` has emptied the next node"
            );
            pauses.insert(node, pause);
        }
        Ok(pauses)
    }
}

#[cfg(test)]
mod tests {
    use unibody_client::api::{VmSummary, VolumeSummary};

    use super::*;

    #[test]
    fn a_long_opening_is_refused_only_if_guests_would_wait_for_it() {
        let mut disk = DiskSummary::default();
        (disk.replicas, disk.disk.capacity, disk.disk.free) = (1, 1 << 40, Some(0));
        let mut volume = VolumeSummary::default();
        volume.volume.mirror = 2;
        let vm = VmSummary {
            node: Some(String::new()),
            volumes: vec![String::new()],
            ..Default::default()
        };
        let alone = ClusterStatus {
            disks: vec![disk],
            volumes: vec![volume],
            vms: vec![vm],
            ..Default::default()
        };
        let is_refused = |change: &dyn Fn(&mut ClusterStatus)| {
            let mut status = alone.clone();
            change(&mut status);
            check_opening(&status, "", 1_000).is_err()
        };
        let add_node = |status: &mut ClusterStatus| {
            status.disks.push(DiskSummary {
                node: "b".into(),
                ..Default::default()
            })
        };
        assert!(is_refused(&|_| ()) && check_opening(&alone, "", 5_000).is_ok());
        assert!(!is_refused(&add_node) && !is_refused(&|status| status.vms[0].node = None));
        assert!(!is_refused(&|status| status.disks[0].disk.free = Some(1 << 40)));
        assert!(is_refused(&|status| (
            status.disks[0].disk.capacity,
            status.disks[0].disk.free
        ) = (9 << 40, Some(9 << 40))));
        assert!(is_refused(&|status| {
            add_node(status);
            status.volumes[0].volume.mirror = 1;
        }));
    }
}
