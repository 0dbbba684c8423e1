//! The JSON of the requests and answers for drills.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibody_state::Isolation;
use unibody_state::planner::forecast::Traffic;
use utoipa::ToSchema;

use crate::layout::NewLayout;
use crate::status::VolumeStatus;

/// A new drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDrill {
    /// The size of its volume, bytes.
    pub size: u64,
    /// The number of copies of its volume.
    pub mirror: u32,
    /// The code and the classes of its volume.
    #[serde(default, skip_serializing_if = "NewLayout::is_empty")]
    pub layout: NewLayout,
    /// The identities of the disks that it will fail. The drill is refused now if that would be.
    pub disks: Vec<String>,
    /// The volumes of users that take part.
    pub volumes: Vec<String>,
    /// They may be left with one copy.
    pub accept_one_copy: bool,
}

/// What a drill does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// The identities of the disks that fail. If any other disk or node fails meanwhile, the drill ends.
    pub disks: Vec<String>,
    /// How the drill's volumes are cut off from them.
    pub cut: Isolation,
    /// The replicas of the drill's own volume on them are rebuilt elsewhere.
    pub rebuild: bool,
    /// A new number makes the owners hash all replicas.
    #[serde(default)]
    pub hash_pass: Option<u32>,
}

/// The renewal of a drill.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Renewal {
    /// What it does from now on, if that changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<Step>,
}

/// The state of a drill.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrillStatus {
    /// Why it has ended, if it has.
    pub ended: Option<String>,
    /// Its volume and its VM are deleted.
    pub is_cleaned_up: bool,
    /// Its own volume, and those of users that take part.
    pub volumes: Vec<DrillVolume>,
}

/// A volume in a drill.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrillVolume {
    /// Its name.
    pub name: String,
    /// The node that serves it.
    pub owner: Option<String>,
    /// The control state has all its copies as in sync.
    pub is_full: bool,
    /// What its owner says, if that answers.
    pub status: Option<VolumeStatus>,
}

/// What a node says of one of its disks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stored {
    /// By the number of a volume: the bytes in its replicas and their number, and the same for its columns.
    pub volumes: BTreeMap<u32, [(u64, u64); 2]>,
    /// The node's `--out-after`.
    pub out_after_seconds: u64,
}

/// What a real failure of some disks would cause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrillForecast {
    /// Seconds until their rebuild would begin, if their node answered.
    pub wait_seconds: u64,
    /// The same if it did not.
    pub out_after_seconds: u64,
    /// The traffic of the rebuild, without the drill's own volume.
    pub traffic: Traffic,
}

/// The name of a drill's second VM, which has no volumes. The leader deletes it with the drill.
pub fn caller_of(drill: &str) -> String {
    format!("{drill}-caller")
}
