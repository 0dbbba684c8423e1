//! Adds up what the reactors report about the waits of requests.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use unibody_client::counters::Counters;
use unibody_client::waits::{DiskWork, Latencies, NodeWaits, Waits};
use unibody_dataplane::plane::{LinkStatus, ShardStatus};
use unibody_dataplane::waits::{self, Background, Cause, ReactorWaits};
use unibody_state::NodeId;

use super::Agent;

fn name(cause: Cause) -> &'static str {
    match cause {
        Cause::Reactor => "reactor",
        Cause::Limit => "limit",
        Cause::Neighbours => "neighbours",
        Cause::Buffers => "buffers",
        Cause::Rebuild => "rebuild",
        Cause::Background => "background",
        Cause::Overlap => "overlap",
        Cause::Replicas => "replicas",
        Cause::Space => "space",
    }
}

fn sum(all: &[&waits::Waits]) -> Waits {
    let of_cause = |cause: Cause| all.iter().map(|one| one.causes[cause as usize]).sum();
    let mut disks = BTreeMap::new();
    for (disk, us) in all.iter().flat_map(|one| &one.disks) {
        *disks.entry(disk.to_string()).or_default() += us;
    }
    Waits {
        served_us: all.iter().map(|one| one.served_us).sum(),
        causes: Cause::ALL
            .map(|cause| (name(cause), of_cause(cause)))
            .into_iter()
            .collect(),
        disks,
    }
}

fn background(reactors: &[ReactorWaits]) -> BTreeMap<String, Counters> {
    let mut disks = BTreeMap::<_, Vec<&Background>>::new();
    for (disk, work) in reactors.iter().flat_map(|reactor| &reactor.background) {
        disks.entry(disk).or_default().push(work);
    }
    let counters = |all: Vec<&Background>| {
        let sum = |of: fn(&Background) -> u64| all.iter().copied().map(of).sum();
        Counters::from_iter([
            ("requests_us", sum(|work| work.requests_us)),
            ("rebuild_us", sum(|work| work.rebuild_us)),
            ("present_us", sum(|work| work.present_us)),
        ])
    };
    disks
        .into_iter()
        .map(|(disk, all)| (disk.to_string(), counters(all)))
        .collect()
}

fn latencies(reactors: &[ReactorWaits], kind: usize) -> Latencies {
    let all = || reactors.iter().map(|reactor| &reactor.latencies[kind]);
    let buckets = 0..waits::Histogram::default().buckets.len();
    Latencies {
        buckets: buckets.map(|at| all().map(|one| one.buckets[at]).sum()).collect(),
        sum_us: all().map(|one| one.sum_us).sum(),
    }
}

/// The sums over all ends of the links with one peer.
pub(crate) fn link_counters(ends: &[&LinkStatus]) -> Counters {
    let sum = |of: fn(&LinkStatus) -> u64| ends.iter().copied().map(of).sum();
    Counters::from_iter([
        ("asked_us", sum(|end| if end.asks { end.pending_us } else { 0 })),
        ("served_us", sum(|end| if end.asks { 0 } else { end.pending_us })),
        (
            "requests",
            sum(|end| if end.asks { end.counts.requests } else { 0 }),
        ),
        ("connections", sum(|end| end.counts.sessions)),
        ("resent", sum(|end| end.counts.resent)),
        ("late_answers", sum(|end| end.counts.late)),
        ("refused", sum(|end| end.counts.refused)),
        ("mismatches", sum(|end| end.counts.mismatches)),
        ("bad_frames", sum(|end| end.counts.bad_frames)),
        ("credit_waits", sum(|end| end.counts.waits)),
        ("sent_bytes", sum(|end| end.counts.bytes_sent)),
        ("received_bytes", sum(|end| end.counts.bytes_received)),
    ])
}

impl Agent {
    /// A reading of this node, with those of `volumes` that it owns. Its cost does not depend on the number of other volumes.
    pub(crate) fn waits(&self, volumes: &[String]) -> NodeWaits {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        let names = BTreeMap::from_iter(
            volumes
                .iter()
                .filter_map(|name| Some((self.volumes.index_of(name)?, name))),
        );
        let plane = &self.context.plane;
        let (reactors, volumes): (Vec<_>, Vec<_>) = plane
            .waits(&Vec::from_iter(names.keys().copied()))
            .into_iter()
            .unzip();
        let shards = plane.status_without_volumes();
        let clock_us = START.elapsed().as_micros() as u64;
        let disks = shards
            .iter()
            .flat_map(|shard| shard.disks.iter().map(|disk| (shard.reactor.core, disk)));
        let disks = disks.filter_map(|(core, (index, _, work))| {
            let disk = self.disks.get(*index);
            let work = DiskWork {
                name: disk.name.clone(),
                core,
                operations: work.operations,
                busy_us: work.busy_us,
            };
            Some((disk.uuid?.to_string(), work))
        });
        let mut links = BTreeMap::<_, Vec<_>>::new();
        for end in shards.iter().flat_map(|shard| &shard.links) {
            if let Some(peer) = self.view.state.nodes.get(&NodeId(end.node.0)) {
                links.entry(&peer.name).or_default().push(end);
            }
        }
        let cores = shards.iter().map(|ShardStatus { reactor, .. }| {
            let counters = [("busy_turns", reactor.busy_turns), ("busy_us", reactor.busy_us)];
            (reactor.core, Counters::from_iter(counters))
        });
        let kinds = ["read", "write", "flush"].into_iter().enumerate();
        NodeWaits {
            clock_us,
            all: sum(&Vec::from_iter(reactors.iter().map(|reactor| &reactor.all))),
            volumes: (volumes.iter().flatten())
                .map(|(index, waits)| (names[index].clone(), sum(&[waits])))
                .collect(),
            background: background(&reactors),
            disks: disks.collect(),
            links: links
                .into_iter()
                .map(|(peer, ends)| (peer.clone(), link_counters(&ends)))
                .collect(),
            speed: None,
            reactors: cores.collect(),
            latencies: kinds
                .map(|(kind, name)| (name.into(), latencies(&reactors, kind)))
                .collect(),
        }
    }
}
