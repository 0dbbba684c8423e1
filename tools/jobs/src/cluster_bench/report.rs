//! The result of a benchmark of the cluster, as text and as one HTML page without a script.

use serde::{Deserialize, Serialize};
use unibody_client::api::ClusterStatus;
use unibody_client::text::size;
use unibody_client::usage::Usage;
use unibody_client::waits::{Explanation, Interval, Loads};

use crate::html::{escape, page};

/// A measurement keeps so many disks, links and reactors of each kind, the busiest ones. More would not fit into a task's result.
const ROWS_MAX: usize = 128;
const SHARES_MAX: usize = 12;

/// What one load has reached on all nodes together.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Measured {
    load: String,
    iops: f64,
    bytes_per_s: f64,
    /// The mean at the nodes. That of a write includes its flush.
    latency_us: f64,
    waits: Explanation,
    #[serde(flatten)]
    loads: Loads,
}

/// The result of one node's task.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeResult {
    pub(super) node: String,
    pub(super) machine: String,
    pub(super) reactors: usize,
    /// Of its interface, bytes a second.
    pub(super) speed: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) measured: Vec<Measured>,
}

/// The result of a benchmark of the cluster.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    version: &'static str,
    date: String,
    /// The size and the copies of each scratch volume.
    size: u64,
    mirror: u32,
    nodes: Vec<NodeResult>,
    disks: Vec<String>,
    running_vms: usize,
    loads: Vec<Measured>,
}

fn keep_busiest<T>(rows: &mut Vec<T>, load: impl Fn(&T) -> f64) {
    if rows.len() > ROWS_MAX {
        rows.sort_by(|a, b| load(b).total_cmp(&load(a)));
        rows.truncate(ROWS_MAX);
    }
}

impl Measured {
    pub(super) fn new(
        load: &str,
        [before, now]: [&Usage; 2],
        is_scratch: impl Fn(&str) -> bool,
        interval: &Interval<'_>,
    ) -> Self {
        let rate = |counters: &[&str]| -> f64 {
            let of_node = |(node, now): (&String, &unibody_client::usage::NodeUsage)| {
                let before = before
                    .nodes
                    .get(node)
                    .filter(|before| before.clock_us < now.clock_us)?;
                let [sum_before, sum_now] = [before, now].map(|usage| {
                    let volumes = usage.volumes.iter().filter(|(name, _)| is_scratch(name));
                    volumes
                        .flat_map(|(_, all)| counters.iter().filter_map(|name| all.get(*name)))
                        .sum::<u64>()
                });
                Some(
                    1e6 * sum_now.saturating_sub(sum_before) as f64 / (now.clock_us - before.clock_us) as f64,
                )
            };
            now.nodes.iter().filter_map(of_node).sum()
        };
        let (iops, mut waits, mut loads) = (
            rate(&["reads", "writes"]),
            interval.explain(None),
            interval.loads(),
        );
        waits.shares.truncate(SHARES_MAX);
        keep_busiest(&mut loads.disks, |disk| disk.waiting);
        keep_busiest(&mut loads.links, |link| {
            link.round_trip_us.unwrap_or(0.0) * link.requests_per_s
        });
        keep_busiest(&mut loads.reactors, |reactor| reactor.busy_percent);
        Measured {
            load: load.into(),
            iops,
            bytes_per_s: rate(&["bytes_read", "bytes_written"]),
            latency_us: if iops > 0.0 {
                rate(&["read_us", "write_us", "flush_us"]) / iops
            } else {
                0.0
            },
            waits,
            loads,
        }
    }

    fn figures(&self) -> [String; 3] {
        [
            format!("{:.0} IOPS", self.iops),
            format!("{}/s", size(self.bytes_per_s as u64)),
            format!("{:.3} ms", self.latency_us / 1e3),
        ]
    }

    /// How busy the busiest disk, interface and reactor were.
    fn busiest(&self) -> String {
        let Loads {
            disks,
            links,
            reactors,
        } = &self.loads;
        let sent = |node: &String| {
            links
                .iter()
                .filter(|link| link.from == *node)
                .map(|link| link.busy_percent)
                .sum::<Option<f64>>()
        };
        let most =
            |what: &str, all: Vec<f64>| Some(format!("{what} {:.0} %", all.into_iter().reduce(f64::max)?));
        let all = [
            most("disk", disks.iter().map(|disk| disk.busy_percent).collect()),
            most(
                "network interface",
                links.iter().filter_map(|link| sent(&link.from)).collect(),
            ),
            most(
                "reactor",
                reactors.iter().map(|reactor| reactor.busy_percent).collect(),
            ),
        ];
        Vec::from_iter(all.into_iter().flatten()).join(", ")
    }

    fn html(&self) -> String {
        let bar = |what: &str, percent: Option<f64>, more: &str| {
            let (width, text) = percent.map_or((0.0, "–".into()), |percent| {
                (percent, format!("{percent:.0} %"))
            });
            format!(
                r#"<tr><td>{}<td class="bar" style="width:12em"><i style="width:{width:.1}%;background:#0072b2"></i><td class>{text}<td class>{more}"#,
                escape(what)
            )
        };
        let Loads {
            disks,
            links,
            reactors,
        } = &self.loads;
        let shares = self.waits.shares.iter().filter(|share| share.percent >= 1.0);
        let shares = shares.map(|share| bar(&share.what, Some(share.percent), ""));
        let disks = disks.iter().map(|disk| {
            let more = format!(
                "{:.0} operations/s, {:.1} requests waiting",
                disk.operations_per_s, disk.waiting
            );
            bar(
                &format!("disk {} of {}", disk.disk, disk.node),
                Some(disk.busy_percent),
                &more,
            )
        });
        let links = links.iter().map(|link| {
            let time = link
                .round_trip_us
                .map(|us| format!(", round trip {:.3} ms", us / 1e3));
            let more = format!("{}/s{}", size(link.bytes_per_s as u64), time.unwrap_or_default());
            bar(
                &format!("link from {} to {}", link.from, link.to),
                link.busy_percent,
                &more,
            )
        });
        let reactors = reactors.iter().map(|reactor| {
            bar(
                &format!("core {} of {}", reactor.core, reactor.node),
                Some(reactor.busy_percent),
                "",
            )
        });
        format!(
            "<h2>{}: {}</h2>{}<table class=\"numbers\"><tr><th colspan=4>Requests waited for{}<tr><th colspan=4>Busy{}</table>\n",
            escape(&self.load),
            self.figures().join(", "),
            String::from_iter(self.waits.notes.iter().map(|note| format!("<p>{}", escape(note)))),
            String::from_iter(shares),
            String::from_iter(disks.chain(links).chain(reactors)),
        )
    }
}

impl Report {
    pub(crate) fn new(
        status: &ClusterStatus,
        (bytes, mirror): (u64, u32),
        mut nodes: Vec<NodeResult>,
    ) -> Self {
        let disks = status
            .disks
            .iter()
            .map(|unibody_client::api::DiskSummary { node, disk, .. }| {
                let encrypted = if disk.encrypted { ", encrypted" } else { "" };
                format!(
                    "{} of {node}: {} {}, {}{encrypted}, {}",
                    disk.name,
                    disk.class,
                    disk.kind,
                    size(disk.capacity),
                    disk.state
                )
            });
        Report {
            version: env!("CARGO_PKG_VERSION"),
            date: crate::local_time(crate::now().as_secs()),
            size: bytes,
            mirror,
            disks: disks.collect(),
            running_vms: status.vms.iter().filter(|vm| vm.state == "running").count(),
            loads: nodes
                .iter_mut()
                .flat_map(|node| std::mem::take(&mut node.measured))
                .collect(),
            nodes,
        }
    }

    fn setup(&self) -> String {
        format!(
            "{} volumes of {} with {} on {} nodes, one for each reactor, beside {} running VMs",
            self.nodes.iter().map(|node| node.reactors).sum::<usize>(),
            size(self.size),
            if self.mirror == 1 {
                "one copy"
            } else {
                "two copies"
            },
            self.nodes.len(),
            self.running_vms
        )
    }

    /// The result for a terminal.
    pub fn text(&self) -> String {
        let load = |one: &Measured| {
            let notes = String::from_iter(one.waits.notes.iter().map(|note| format!("\n  {note}")));
            let (figures, verdict) = (one.figures().join(", "), &one.waits.verdict);
            format!(
                "\n\n{}: {figures}{notes}\n  busiest: {}\n  {verdict}",
                one.load,
                one.busiest()
            )
        };
        self.setup() + &String::from_iter(self.loads.iter().map(load))
    }

    /// The result as a page.
    pub fn html(&self) -> String {
        let summary = self.loads.iter().map(|one| {
            let (figures, verdict) = (one.figures().join("<td class>"), escape(&one.waits.verdict));
            format!(
                "<tr><td>{}<td class>{figures}<td>{verdict}.<br><small>Busiest: {}</small>",
                escape(&one.load),
                one.busiest()
            )
        });
        let nodes = self.nodes.iter().map(|node| {
            let speed = node
                .speed
                .map(|speed| format!(", {} Gbit/s", speed as f64 * 8.0 / 1e9));
            format!(
                "{}: {} reactors, {}{}",
                node.node,
                node.reactors,
                node.machine,
                speed.unwrap_or_default()
            )
        });
        let hardware = nodes
            .chain(self.disks.iter().cloned())
            .map(|line| format!("<li>{}", escape(&line)));
        let body = format!(
            "<p>Unibody {}, {}. {}.\n<table><tr><th>load on each volume<th colspan=3>all volumes together<th>what limits it{}</table>\n\
             <p><small>A disk is busy while it has an operation; flash can do much more than its first 100 %. A link's bar is its part of \
             the speed of the sender's interface. At most the {ROWS_MAX} busiest of each kind are shown.</small>\n{}<h2>Hardware</h2><ul>{}</ul>",
            self.version,
            self.date,
            self.setup(),
            String::from_iter(summary),
            String::from_iter(self.loads.iter().map(Measured::html)),
            String::from_iter(hardware),
        );
        page("Benchmark of the cluster", &body)
    }
}
