//! The salvage of a volume: what would go back, and the operator's decision.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What is left of a part of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SalvageSource {
    /// A stale replica.
    Replica,
    /// A replica whose rebuild has not ended.
    Partial,
    /// The stripes beneath a lost mirror.
    Stripes,
    /// What the disks have of a volume that is held back after the control state was restored.
    Disks,
    /// Nothing that can be read now.
    Nothing,
}

/// Chunks that would go back in the same way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SalvagePart {
    /// The volume, or one of its bases.
    pub volume: String,
    /// What is left of them.
    pub source: SalvageSource,
    /// About when the replicas went stale, seconds since 1970. Absent if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<u64>,
    /// Their bytes.
    pub bytes: u64,
    /// Their first byte. Other chunks may lie between it and `end`.
    pub start: u64,
    /// The byte after their last one.
    pub end: u64,
}

/// What a salvage would do, or has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SalvagePlan {
    /// The parts whose newest data cannot be read.
    pub parts: Vec<SalvagePart>,
    /// The snapshots that may change, each as `VOLUME@SNAPSHOT`.
    pub snapshots: Vec<String>,
    /// The clones that go back too.
    pub clones: Vec<String>,
    /// The VMs that are restarted.
    pub vms: Vec<String>,
    /// All of that in sentences.
    pub lines: Vec<String>,
    /// Identifies this plan.
    pub id: String,
}

impl SalvagePlan {
    /// Whether any older data can be served.
    pub fn has_data(&self) -> bool {
        self.parts
            .iter()
            .any(|part| part.source != SalvageSource::Nothing)
    }
}

/// What to do about lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SalvageAction {
    /// Serve the newest data that is left.
    Serve,
    /// Erase the older data that was kept when a disk was given up. Its parts are errors until they are written.
    Discard,
    /// Stop reporting that the volume has lost data.
    Acknowledge,
}

/// An operator's decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SalvageRequest {
    /// What to do.
    pub action: SalvageAction,
    /// The `id` of the plan that the operator has seen. The request is refused if there is another plan by now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
}
