//! Serves the counters of this node in Prometheus's text format.

use std::collections::BTreeMap;
use std::fmt;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use unibody_client::counters::Counters;
use unibody_client::status::NodeStatus;
use unibody_client::usage::{VmUsage, traffic_counters};
use unibody_client::waits::{Latencies, NodeWaits};
use unibody_state::Backups;

use super::Api;
use super::metric_names::{Kind, METRICS, Unit, standard};
use crate::clock::now;
use crate::cluster::handle::{room, usage, waits};
use crate::failure::{Failure, busy, unavailable};
use crate::raft;
use crate::volumes::backups::is_overdue;

/// Counters and states of this node, in Prometheus's text format (version 0.0.4).
#[utoipa::path(get, path = "/metrics", responses((status = 200, body = String, content_type = "text/plain")))]
pub(super) async fn metrics(State(api): State<Api>) -> Result<Response, Failure> {
    let view = api.cluster.view();
    let status = api.own_status().await;
    let status = status.ok_or_else(|| unavailable(busy()))?;
    let waits = waits::counters(&api, Vec::new()).await.unwrap_or_default();
    let usable = room::space(&view.state).usable;
    let cluster = api.cluster.status();
    // Formatting thousands of volumes would delay the other requests of this thread.
    let text = tokio::task::spawn_blocking(move || {
        text(&status, &usage::vms(&api, &status.vms), &cluster, usable)
            + &requests(&waits)
            + &backups(&view.state.backups, now())
    })
    .await;
    let text = text.map_err(|error| unavailable(error.to_string()))?;
    let kind = [(header::CONTENT_TYPE, prometheus_text::CONTENT_TYPE)];
    Ok((kind, text).into_response())
}

/// Collects the samples by metric, because the format requires all samples of a metric to follow each other.
#[derive(Debug, Default)]
struct Samples {
    /// The labels of each object.
    labels: Vec<Vec<(&'static str, String)>>,
    /// The times of requests, by their kind.
    latencies: BTreeMap<String, Latencies>,
    /// The values of each metric. Each value has the index of its labels in `labels`.
    values: BTreeMap<String, Vec<(usize, u64)>>,
}

impl Samples {
    /// Starts the samples of one object. `kind` is the prefix of its metric names.
    fn begin<'a>(&'a mut self, kind: &'a str, labels: &[(&'static str, &str)]) -> Subject<'a> {
        self.labels.push(
            labels
                .iter()
                .map(|&(name, value)| (name, value.to_owned()))
                .collect(),
        );
        Subject { samples: self, kind }
    }
}

/// The object that the next samples describe: a disk, a volume, a VM, a reactor, or a part of the node.
struct Subject<'a> {
    samples: &'a mut Samples,
    kind: &'a str,
}

impl Subject<'_> {
    fn add(&mut self, name: &str, value: u64) {
        let labels = self.samples.labels.len() - 1;
        let values = &mut self.samples.values;
        values
            .entry(format!("{}_{name}", self.kind))
            .or_default()
            .push((labels, value));
    }

    fn add_all(&mut self, counters: &Counters) {
        for (name, value) in counters.iter() {
            self.add(name, value);
        }
    }
}

pub(super) fn text(
    status: &NodeStatus,
    vms: &BTreeMap<String, VmUsage>,
    raft: &raft::Status,
    usable: u64,
) -> String {
    let mut samples = Samples::default();
    for disk in &status.disks {
        let mut subject = samples.begin("disk", &[("disk", &disk.name), ("uuid", &disk.uuid)]);
        subject.add("up", u64::from(disk.state == "online"));
        subject.add("capacity_bytes", disk.capacity);
        if let Some(free) = disk.free {
            subject.add("free_bytes", free);
        }
        subject.add_all(&disk.counters);
        if let Some(health) = &disk.health {
            subject.add("health_passed", health.passed.into());
            subject.add("health_timestamp_seconds", health.checked);
            for (name, value) in [
                ("temperature_celsius", health.celsius),
                ("wear_percent", health.wear_percent),
                ("media_errors", health.media_errors),
            ] {
                if let Some(value) = value {
                    subject.add(name, value);
                }
            }
        }
    }
    for volume in &status.volumes {
        let mut subject = samples.begin("volume", &[("volume", &volume.name)]);
        subject.add("size_bytes", volume.size);
        subject.add("replicas", volume.replicas);
        subject.add("replicas_in_sync", volume.in_sync);
        subject.add("regions_to_heal", volume.regions_to_heal);
        if let Some(seconds) = volume.heal_seconds {
            subject.add("heal_seconds", seconds);
        }
        if let Some(coded) = &volume.coded {
            subject.add("data_bytes", coded.data);
            subject.add("coded_bytes", coded.coded);
            subject.add("on_disks_bytes", coded.on_disks);
        }
        subject.add_all(&volume.counters);
        // Prometheus misses the first increase of a counter that it has not seen at zero.
        for name in traffic_counters() {
            if volume.counters.get(name).is_none() {
                subject.add(name, 0);
            }
        }
        for backlog in &volume.backlog {
            let mut subject = samples.begin("volume", &[("volume", &volume.name), ("work", &backlog.work)]);
            subject.add("backlog_bytes", backlog.bytes);
            subject.add("backlog_left_seconds", backlog.seconds_left);
            subject.add("backlog_behind", backlog.behind.into());
        }
    }
    for (name, vm) in vms {
        let mut subject = samples.begin("vm", &[("vm", name)]);
        subject.add("cpu_us", vm.cpu_us);
        subject.add("memory_resident_bytes", vm.memory);
        for volume in &vm.volumes {
            samples
                .begin("vm", &[("vm", name), ("volume", volume)])
                .add("volume_info", 1);
        }
    }
    for reactor in &status.reactors {
        let mut subject = samples.begin("reactor", &[("core", &reactor.core.to_string())]);
        subject.add_all(&reactor.counters);
    }
    samples.begin("vms", &[]).add("running", status.vms.len() as u64);
    samples.begin("cluster", &[]).add("usable_bytes", usable);
    let mut subject = samples.begin("raft", &[]);
    subject.add("term", raft.term);
    subject.add("applied", raft.applied);
    subject.add("last", raft.last);
    subject.add("leads", u64::from(raft.leader == Some(raft.node)));
    subject.add("proposals_answered", raft.proposals.0);
    subject.add("proposals_unknown", raft.proposals.1);
    samples.write()
}

/// The metrics of links, and of the times of requests.
pub(super) fn requests(waits: &NodeWaits) -> String {
    let mut samples = Samples::default();
    for (peer, counters) in &waits.links {
        samples.begin("link", &[("peer", peer)]).add_all(counters);
    }
    let disks = [("disks", waits.all.disks.values().sum())];
    for (cause, us) in waits.all.causes.iter().chain(disks) {
        samples.begin("request", &[("cause", cause)]).add("wait_us", us);
    }
    samples.latencies.clone_from(&waits.latencies);
    samples.write()
}

/// The metrics of the cluster's schedules of backups. All nodes serve the same.
fn backups(backups: &Backups, now: u64) -> String {
    let mut samples = Samples::default();
    for schedule in &backups.schedules {
        let job = &schedule.job;
        let kind = if job.vm { "vm" } else { "volume" };
        let mut subject = samples.begin(
            "backup",
            &[("name", &job.name), ("kind", kind), ("repository", &job.location)],
        );
        subject.add("failed", schedule.has_failed().into());
        subject.add("overdue", is_overdue(schedule, now).into());
        subject.add(
            "last_run_timestamp_seconds",
            schedule.last.as_ref().map_or(0, |last| last.time),
        );
    }
    samples.write()
}

impl Samples {
    fn write(self) -> String {
        let (mut registry, mut text) = (Registry::with_prefix("unibody"), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("a string can always grow");
        text
    }
}

/// The kind and the description of a metric. A test finds metrics without them. If one is missed, it is still served.
fn describe(name: &str) -> (Kind, &'static str) {
    let known = METRICS.binary_search_by_key(&name, |known| known.0);
    known.map_or((Kind::Gauge, "No description."), |at| {
        (METRICS[at].1, METRICS[at].2)
    })
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (own_name, values) in &self.values {
            let (kind, help) = describe(own_name);
            let (name, unit) = standard(own_name, kind);
            let (name, metric_type) = match name.strip_suffix("_total") {
                Some(stem) => (stem, MetricType::Counter),
                None => (&*name, MetricType::Gauge),
            };
            let mut metric = encoder.encode_descriptor(name, help, None, metric_type)?;
            for &(labels, value) in values {
                let mut sample = metric.encode_family(&self.labels[labels])?;
                // The name is written already, so a counter's value looks like a gauge's. Whole numbers stay exact.
                match unit {
                    Unit::Standard => sample.encode_gauge(&value)?,
                    _ => sample.encode_gauge(&unit.convert(value))?,
                }
            }
        }
        if !self.latencies.is_empty() {
            let name = "request_duration_seconds";
            let mut metric =
                encoder.encode_descriptor(name, describe(name).1, None, MetricType::Histogram)?;
            for (kind, latencies) in &self.latencies {
                encode_histogram(metric.encode_family(&[("kind", &**kind)])?, latencies)?;
            }
        }
        Ok(())
    }
}

/// The bounds are powers of two in microseconds. The last bucket has none.
fn encode_histogram(mut histogram: MetricEncoder<'_>, latencies: &Latencies) -> fmt::Result {
    let bounds =
        (0..latencies.buckets.len().saturating_sub(1)).map(|bits| Unit::Microseconds.convert(1 << bits));
    let buckets = Vec::from_iter(bounds.zip(latencies.buckets.iter().copied()));
    let (sum, count) = (
        Unit::Microseconds.convert(latencies.sum_us),
        latencies.buckets.iter().sum(),
    );
    histogram.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}
