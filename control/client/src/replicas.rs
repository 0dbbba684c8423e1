//! The requests that verify the replicas of a volume, or change their number.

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
