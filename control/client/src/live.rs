//! The JSON for viewers who follow a cluster: what has changed, the present load, and its history.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::alerts::Condition;
use crate::api::{ClusterStatus, VmSummary, VolumeSummary};
use crate::tasks::TaskSummary;
use crate::{Client, segment};

/// The average load of a VM, a volume, a node or the cluster over some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Load {
    /// Processor time, thousandths of a core. That of a node is without its reactors.
    pub cpu: u64,
    /// Memory in use, bytes.
    pub memory: u64,
    /// Reads a second.
    pub reads: u64,
    /// Writes a second.
    pub writes: u64,
    /// Bytes read a second.
    pub bytes_read: u64,
    /// Bytes written a second.
    pub bytes_written: u64,
    /// The mean time of a read or write, microseconds.
    pub latency_us: u64,
    /// For a node or the cluster: the bytes that are taken on its disks.
    pub stored: u64,
}

/// The load in one step of time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Sample {
    /// When the step began, seconds since 1970.
    pub time: u64,
    /// The load.
    #[serde(flatten)]
    pub load: Load,
}

/// The load over time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// The seconds of a step: 10 for up to two hours, and 300 otherwise.
    pub step: u64,
    /// The steps that were measured, the oldest first.
    pub samples: Vec<Sample>,
    /// The nodes that did not answer. What they have measured is missing.
    pub missing: Vec<String>,
}

/// The state of the cluster, or what has changed of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Live {
    /// The value of `after` for the next request to the same node.
    pub version: String,
    /// Whether this has all VMs, volumes and tasks. Otherwise it has those that have changed.
    pub whole: bool,
    /// When it was measured, milliseconds since 1970.
    pub time_ms: u64,
    /// How long ago that was, milliseconds.
    pub age_ms: u64,
    /// The status, with empty lists of volumes and VMs.
    pub status: ClusterStatus,
    /// All conditions, the worst first.
    pub conditions: Vec<Condition>,
    /// The present load of `cluster`, `node/NAME`, `vm/NAME` and `volume/NAME`. Idle volumes are left out.
    pub loads: BTreeMap<String, Load>,
    /// The VMs.
    pub vms: Vec<VmSummary>,
    /// The volumes, without sockets and counters.
    pub volumes: Vec<VolumeSummary>,
    /// The tasks, without results.
    pub tasks: Vec<TaskSummary>,
    /// What is gone, each as `vm/NAME`, `volume/NAME` or `task/ID`.
    pub gone: Vec<String>,
    /// The number of the newest event.
    pub last_event: u64,
}

impl Client {
    /// The load of `cluster`, `node/NAME` or `vm/NAME` in the last seconds.
    pub fn history(&self, of: &str, seconds: u64) -> Result<History> {
        self.get(&format!("/v1/history?of={}&seconds={seconds}", segment(of)))
    }
}
