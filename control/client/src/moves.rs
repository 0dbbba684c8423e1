//! The JSON of moves of running VMs, balance by load, and restarts in place.

use serde::{Deserialize, Serialize};
use unibody_state::Balancing;
use utoipa::ToSchema;

/// A request to move a running VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMove {
    /// The target node. If absent, the cluster chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The most bytes a second while the guest runs. If absent, half of the speed of the source's interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<u64>,
    /// The move is given up if the guest has stood still for so many milliseconds before it can be decided. If absent, 2,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_max_ms: Option<u32>,
}

/// What the source of a move reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveProgress {
    /// The number of the move.
    pub number: u32,
    /// Bytes that were sent.
    pub sent: u64,
    /// Bytes of memory that are still to copy. The guest adds to them.
    pub left: u64,
    /// How long the guest stood still, milliseconds. Null until it is known to run again.
    pub pause_ms: Option<u64>,
    /// Whether the source has finished its part.
    pub done: bool,
}

/// The present or last move of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveStatus {
    /// The number of the move.
    pub number: u32,
    /// The source node.
    pub from: String,
    /// The target node.
    pub to: String,
    /// `moving`, `moved` or `failed`.
    pub state: String,
    /// Why it has failed.
    pub error: Option<String>,
    /// What the source reports. Null if it does not answer, or has made another move since.
    pub progress: Option<MoveProgress>,
}

/// What the balancer is to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BalanceSetting {
    /// The new setting.
    pub balance: Balancing,
}

/// What the balancer would do now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Advice {
    /// The cluster's setting.
    pub balance: Balancing,
    /// Why nothing may move at present.
    pub waits: Option<String>,
    /// The hot nodes and the broken rules.
    pub troubles: Vec<String>,
    /// The next move.
    pub next: Option<AdvisedMove>,
    /// Why other VMs do not move.
    pub rejected: Vec<String>,
}

/// A move that the balancer wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AdvisedMove {
    /// The VM.
    pub vm: String,
    /// The target node.
    pub to: String,
    /// The reason and the effect.
    pub text: String,
}

/// The process of a node, and its restarts in place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartStatus {
    /// Identifies the process. It changes with each restart.
    pub process: String,
    /// Why the last restart was not made. The node goes on as it was.
    pub refused: Option<String>,
    /// How long the guests' requests have waited for this process, milliseconds. Null while some still do, and after an
    /// ordinary start.
    pub pause_ms: Option<u64>,
    /// Whether the process has come from a restart in place.
    pub in_place: bool,
}

/// The programs of a node, by their BLAKE3 hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Programs {
    /// The one that runs.
    pub running: String,
    /// The one that a restart would run.
    pub installed: String,
    /// The version of the installed one.
    pub version: String,
    /// The node's kind of processor.
    pub architecture: String,
}
