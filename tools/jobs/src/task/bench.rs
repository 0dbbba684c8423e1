//! Plans a benchmark of the cluster ([`crate::cluster_bench`]), submits its tasks, and follows them.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use unibody_client::api::ClusterStatus;
use unibody_client::tasks::{Benching, TaskSummary, Work};
use unibody_client::text::size;
use unibody_client::{Client, Target};
use unibody_dataplane::ids::CHUNK;

use super::Remote;
use crate::caller::Caller;
use crate::cluster_bench::Report;

/// The size of a scratch volume if there is room.
const USUAL_BYTES: u64 = 2 << 30;
/// The scratch volumes take at most one part in so many of the free space, so that guests keep enough.
const FREE_SHARE: u64 = 4;
/// The longest time of one load.
const RUNTIME_MAX: Duration = Duration::from_secs(600);

/// A benchmark of the whole cluster.
#[derive(Clone, Debug)]
pub struct ClusterBench {
    /// The size of each scratch volume, bytes.
    pub size: Option<u64>,
    /// How long each load is measured.
    pub runtime: Duration,
}

impl ClusterBench {
    /// The size and the copies of the scratch volumes for so many reactors.
    fn volumes(&self, status: &ClusterStatus, reactors: u64) -> Result<(u64, u32)> {
        let disks = status
            .disks
            .iter()
            .filter(|disk| disk.disk.state == "online" && !disk.leaving);
        // New volumes go to the fastest class.
        let class = status.space.classes.first().map(|space| &space.class);
        let disks = disks.filter(|disk| class.is_none_or(|class| disk.disk.class == *class));
        let domains = BTreeSet::from_iter(disks.clone().map(|disk| &disk.disk.domain));
        let mirror = domains.len().clamp(1, 2) as u64;
        let free: u64 = disks.filter_map(|disk| disk.disk.free).sum();
        let most = free / FREE_SHARE / mirror / reactors.max(1) / CHUNK * CHUNK;
        let bytes = self.size.map_or(USUAL_BYTES.min(most).max(CHUNK), |size| {
            size.div_ceil(CHUNK).saturating_mul(CHUNK)
        });
        ensure!(
            bytes <= most,
            "{reactors} scratch volumes of {} would take more than a quarter of the {} that are free: {}",
            size(bytes),
            size(free),
            match most {
                0 => "add disks, or free some space".into(),
                _ => format!("use --size {}M", most >> 20),
            }
        );
        Ok((bytes, mirror as u32))
    }

    /// Runs it. No scratch volume is left afterwards, unless a node has failed: the cluster deletes those by itself.
    pub fn run(&self, client: &Client, caller: &Caller) -> Result<Report> {
        ensure!(
            !self.runtime.is_zero() && self.runtime <= RUNTIME_MAX,
            "--runtime must be above 0, and at most {} seconds",
            RUNTIME_MAX.as_secs()
        );
        let (status, readings) = (client.status()?, Target::from(client).waits(&[])?);
        let is_running = |task: &TaskSummary| task.kind == "bench" && !task.state.has_ended();
        ensure!(
            !client.tasks()?.iter().any(is_running),
            "another benchmark of the cluster is running: see `unibody task list`"
        );
        let takes_part = |name: &&String| {
            let is_vacating = |node: &unibody_client::api::NodeSummary| {
                node.name == **name && (node.draining || node.maintenance)
            };
            !status.nodes.iter().any(is_vacating)
        };
        let nodes = Vec::from_iter(readings.nodes.keys().filter(takes_part));
        ensure!(
            !nodes.is_empty(),
            "no node can run the benchmark: see `unibody status`"
        );
        let reactors = nodes
            .iter()
            .map(|node| readings.nodes[*node].reactors.len() as u64)
            .sum();
        let (size, mirror) = self.volumes(&status, reactors)?;
        let run = RandomState::new().hash_one(crate::now());
        let tasks = Vec::from_iter((0..nodes.len()).map(|n| format!("{run:016x}-{n}")));
        caller.needs_cleanup();
        let submit = |(id, node): (&String, &&String)| {
            let work = Work::Bench(Benching {
                node: (*node).clone(),
                tasks: tasks.clone(),
                size,
                mirror,
                runtime_ms: self.runtime.as_millis() as u64,
            });
            client
                .submit_task(id, &work)
                .with_context(|| format!("node {node}"))
        };
        let submitted: Result<Vec<_>> = tasks.iter().zip(&nodes).map(submit).collect();
        let silent = Caller::new(Arc::default(), drop);
        let follow = |(n, task)| {
            let result = Remote::new(client, task, if n == 0 { caller } else { &silent }).follow()?;
            serde_json::from_value(result).context("the result of a task is gone")
        };
        let results = submitted.and_then(|all| all.into_iter().enumerate().map(follow).collect());
        if results.is_err() {
            // The others would notice the end of the first by themselves, but not that it was never submitted.
            tasks.iter().for_each(|id| drop(client.cancel_task(id)));
        }
        Ok(Report::new(&status, (size, mirror), results?))
    }
}

#[cfg(test)]
mod tests {
    use unibody_client::api::{ClassSpace, DiskSummary};

    use super::*;

    #[test]
    fn the_scratch_volumes_leave_three_quarters_of_the_free_space() {
        let volumes = |size, domains: &[&str], free: u64| {
            let disk = |domain: &&str| {
                let is_hard = *domain == "hdd";
                let mut disk = DiskSummary::default();
                (disk.disk.state, disk.disk.domain) = ("online".into(), (*domain).into());
                disk.disk.free = Some(if is_hard { 1 << 50 } else { free });
                disk.disk.class = if is_hard { "hdd" } else { "nvme" }.into();
                disk
            };
            let mut status = ClusterStatus {
                disks: domains.iter().map(disk).collect(),
                ..ClusterStatus::default()
            };
            status.space.classes = vec![ClassSpace {
                class: "nvme".into(),
                ..ClassSpace::default()
            }];
            let runtime = Duration::ZERO;
            ClusterBench { size, runtime }
                .volumes(&status, 2)
                .map_err(|error| error.to_string())
        };
        assert_eq!(volumes(None, &["a", "b"], 1 << 40), Ok((USUAL_BYTES, 2)));
        assert_eq!(volumes(None, &["a", "a", "hdd"], 1 << 30), Ok((256 << 20, 1)));
        assert!(
            volumes(Some(u64::MAX), &["a", "b"], 1 << 30)
                .unwrap_err()
                .ends_with("use --size 128M")
        );
        assert!(
            volumes(None, &["a", "b"], 1 << 20)
                .unwrap_err()
                .ends_with("free some space")
        );
    }
}
