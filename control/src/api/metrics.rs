//! Serves the counters of this node in Prometheus's text format.

use std::collections::BTreeMap;
use std::fmt::Write;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use unibody_client::counters::Counters;
use unibody_client::status::NodeStatus;
use unibody_client::usage::{VmUsage, traffic_counters};
use unibody_client::waits::NodeWaits;
use unibody_state::Backups;

use super::Api;
use super::metric_names::{Kind, METRICS, Unit, WITHOUT_ALIAS, standard};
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
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
    Ok((kind, text).into_response())
}

/// Collects the samples by metric, because the format requires all samples of a metric to follow each other.
#[derive(Default)]
struct Samples {
    /// The labels of each object, in the form in which they are served.
    labels: Vec<String>,
    /// The values of each metric. Each value has the index of its labels in `labels`.
    values: BTreeMap<String, Vec<(usize, u64)>>,
}

impl Samples {
    /// Starts the samples of one object. `kind` is the prefix of its metric names.
    fn begin<'a>(&'a mut self, kind: &'a str, labels: &[(&str, &str)]) -> Subject<'a> {
        let labels: Vec<_> = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{}\"", escape(value)))
            .collect();
        self.labels.push(match labels.is_empty() {
            true => String::new(),
            false => format!("{{{}}}", labels.join(",")),
        });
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

/// Escapes the value of a label.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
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
    let name = "request_duration_seconds";
    let help = METRICS
        .iter()
        .find(|known| known.0 == name)
        .map_or("", |known| known.2);
    let mut text = samples.write() + &header(name, "histogram", help);
    for (kind, latencies) in &waits.latencies {
        let mut count = 0;
        for (bits, more) in latencies.buckets.iter().enumerate() {
            count += more;
            let bound = match bits + 1 == latencies.buckets.len() {
                true => "+Inf".into(),
                false => Unit::Microseconds.convert(1 << bits),
            };
            text += &format!("unibody_{name}_bucket{{kind=\"{kind}\",le=\"{bound}\"}} {count}\n");
        }
        let sum = Unit::Microseconds.convert(latencies.sum_us);
        text += &format!("unibody_{name}_sum{{kind=\"{kind}\"}} {sum}\n");
        text += &format!("unibody_{name}_count{{kind=\"{kind}\"}} {count}\n");
    }
    text
}

fn header(name: &str, kind: &str, help: &str) -> String {
    format!("# HELP unibody_{name} {help}\n# TYPE unibody_{name} {kind}\n")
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
    fn write(&self) -> String {
        let mut text = String::new();
        for (released_name, values) in &self.values {
            // A test finds metrics without a description. If one is missed, it is still served.
            let known = METRICS.binary_search_by_key(&released_name.as_str(), |known| known.0);
            let Ok((_, kind, help)) = known.map(|at| METRICS[at]) else {
                self.write_metric(
                    &mut text,
                    released_name,
                    "untyped",
                    "No description.",
                    values,
                    Unit::Standard,
                );
                continue;
            };
            let type_name = match kind {
                Kind::Counter => "counter",
                Kind::Gauge => "gauge",
                Kind::Histogram => "histogram",
            };
            let (name, unit) = standard(released_name, kind);
            self.write_metric(&mut text, &name, type_name, help, values, unit);
            if name != *released_name && !WITHOUT_ALIAS.contains(&released_name.as_str()) {
                let help = format!("Alias of unibody_{name}{}.", unit.suffix());
                self.write_metric(&mut text, released_name, type_name, &help, values, Unit::Standard);
            }
        }
        text
    }

    fn write_metric(
        &self,
        text: &mut String,
        name: &str,
        kind: &str,
        help: &str,
        values: &[(usize, u64)],
        unit: Unit,
    ) {
        text.push_str(&header(name, kind, help));
        for (labels, value) in values {
            let (labels, value) = (&self.labels[*labels], unit.convert(*value));
            writeln!(text, "unibody_{name}{labels} {value}").expect("a string can always grow");
        }
    }
}
