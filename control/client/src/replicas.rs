//! The requests that verify the replicas of a volume, or change their number or its limit.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A new number of copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Copies {
    /// The number, 1 to 3.
    pub mirror: u32,
    /// The name is that of a VM, and stands for all its volumes.
    #[serde(default)]
    pub vm: bool,
}

/// New highest rates. A rate that is left out stays, and 0 removes its limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitChange {
    /// Requests a second, at least 100.
    pub iops: Option<u64>,
    /// Bytes read and written a second, at least 1 MiB.
    pub bandwidth: Option<u64>,
    /// The name is that of a VM, and each of its volumes gets the limit.
    #[serde(default)]
    pub vm: bool,
}

/// The highest rates of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rates {
    /// Requests a second, or 0 for any.
    pub iops: u64,
    /// Bytes read and written a second, or 0 for any.
    pub bandwidth: u64,
}

impl Rates {
    /// Those of a volume that has a limit.
    pub fn of(volume: &unibody_state::Volume) -> Option<Self> {
        let unibody_state::Limit { iops, bandwidth } = volume.limit;
        (iops > 0 || bandwidth > 0).then_some(Rates { iops, bandwidth })
    }
}

impl std::fmt::Display for Rates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.iops, self.bandwidth, crate::text::size(self.bandwidth)) {
            (0, 0, _) => write!(f, "no limit"),
            (iops, 0, _) => write!(f, "at most {iops} requests a second"),
            (0, _, size) => write!(f, "at most {size} a second"),
            (iops, _, size) => write!(f, "at most {iops} requests and {size} a second"),
        }
    }
}

/// What to do about the verification of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum VerifyAction {
    /// Begin a pass that compares all bytes of all replicas.
    Begin,
    /// Put back the saved copies of the disk whose identity begins like this, unless the blocks were written since.
    Take(String),
    /// Remove the findings from the status. The saved copies stay.
    Acknowledge,
}

/// A request about the verification of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyRequest {
    /// What to do.
    pub action: VerifyAction,
}

/// Where the verification of a volume stands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerifySummary {
    /// The number of copies that the volume has. With one, there is nothing to compare.
    pub mirror: u32,
    /// Regions of 1 MiB in a pass.
    pub regions: u64,
    /// How many of them the present pass has yet to compare. Zero if none is running.
    pub regions_left: u64,
    /// The pass waits until all copies are in sync.
    pub waits: bool,
    /// Blocks that have differed since the last acknowledgement.
    pub blocks_differing: u64,
    /// What was found and done, for people.
    pub findings: Vec<String>,
    /// Why blocks that differ are not corrected yet.
    pub problem: Option<String>,
    /// Saved copies are being put back.
    pub taking: bool,
    /// How many blocks were put back the last time.
    pub blocks_taken: u64,
}
