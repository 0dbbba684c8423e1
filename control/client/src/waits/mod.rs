//! What requests have waited for. Nodes report counters, and `explain` finds the causes in the difference of two readings.
//!
//! Times are microseconds. Those of requests are sums over all of them, so they can grow faster than the clock.

mod explain;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use explain::{DiskLoad, Explanation, Interval, LinkLoad, Loads, ReactorLoad, Share};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::counters::Counters;

/// One reading of all nodes but witnesses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Readings {
    /// The readings, by node. A standalone node has an empty name.
    pub nodes: BTreeMap<String, NodeWaits>,
    /// Why there is no reading, by node.
    pub errors: BTreeMap<String, String>,
    /// The nodes of the disks that no reading has, by their identities.
    #[serde(default)]
    pub absent_disks: BTreeMap<String, String>,
}

impl Readings {
    pub(crate) fn of_standalone_node(reading: NodeWaits) -> Self {
        Readings {
            nodes: [(String::new(), reading)].into(),
            ..Readings::default()
        }
    }
}

/// One reading of a node. All counters begin with its process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodeWaits {
    /// When it was taken, on a monotonic clock of the node's process.
    pub clock_us: u64,
    /// The requests of all volumes that the node owns or has owned.
    pub all: Waits,
    /// Those of the volumes that were asked for and that it owns, since they were attached.
    pub volumes: BTreeMap<String, Waits>,
    /// By the identity of a disk, the background work of the node's volumes there: the times of its requests (`requests_us`), the
    /// part of these that is of rebuilds (`rebuild_us`), and the time in which it had any request (`present_us`).
    #[schema(value_type = BTreeMap<String, BTreeMap<String, u64>>)]
    pub background: BTreeMap<String, Counters>,
    /// The node's own disks that are in service, by identity.
    pub disks: BTreeMap<String, DiskWork>,
    /// The counters of its links, by peer. They are the metrics `unibody_link_*`.
    #[schema(value_type = BTreeMap<String, BTreeMap<String, u64>>)]
    pub links: BTreeMap<String, Counters>,
    /// The speed of its network interface for one connection, bytes a second, if the kernel knows it.
    pub speed: Option<u64>,
    /// By the core of a reactor: its turns with work (`busy_turns`), and their time (`busy_us`).
    #[schema(value_type = BTreeMap<String, BTreeMap<String, u64>>)]
    pub reactors: BTreeMap<usize, Counters>,
    /// The latencies of all requests, by kind: `read`, `write` and `flush`.
    pub latencies: BTreeMap<String, Latencies>,
}

/// The times of some requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Waits {
    /// The whole time of those that have ended, from when they were taken from the guest's queue.
    pub served_us: u64,
    /// Their waits by cause: `reactor`, which overlaps the others; `limit` and `neighbours`, which are in the guest's queue; `buffers`,
    /// `rebuild`, `background`, `overlap`, `replicas` and `space`.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub causes: Counters,
    /// Their waits for disks, by identity. For a disk of another node they include the link.
    pub disks: BTreeMap<String, u64>,
}

/// The work of a device since its disk was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DiskWork {
    /// The name of the disk.
    pub name: String,
    /// The core of its reactor.
    pub core: usize,
    /// Its operations.
    pub operations: u64,
    /// The time in which it had at least one.
    pub busy_us: u64,
}

/// A histogram.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Latencies {
    /// Bucket `n` counts the requests below 2^n microseconds that are in no lower one. The last has the rest.
    pub buckets: Vec<u64>,
    /// The sum of their times.
    pub sum_us: u64,
}
