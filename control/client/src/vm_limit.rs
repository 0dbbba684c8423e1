//! The JSON of a VM's limits on CPU and network.

use serde::{Deserialize, Serialize};
use unibody_state::VmLimit;
use utoipa::ToSchema;

/// A change of the limits of a VM. An absent one stays as it is, and 0 removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmLimitChange {
    /// Processor time, in percent of one core: at least 10.
    pub cpu_percent: Option<u32>,
    /// Bytes a second for each NIC and direction: 128 KiB to 16 GiB.
    pub network: Option<u64>,
}

/// What a VM may use at most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmLimits {
    /// Processor time in percent of one core, or 0 for any.
    pub cpu_percent: u32,
    /// Bytes a second for each NIC and direction, or 0 for any.
    pub network: u64,
}

impl From<VmLimit> for VmLimits {
    fn from(VmLimit { cpu_percent, network }: VmLimit) -> Self {
        VmLimits { cpu_percent, network }
    }
}

impl std::fmt::Display for VmLimits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cpu = format!("{} % of a core", self.cpu_percent);
        let network = format!("{} a second on each NIC", crate::text::size(self.network));
        match (self.cpu_percent, self.network) {
            (0, 0) => write!(f, "no limit on CPU or network"),
            (_, 0) => write!(f, "at most {cpu}"),
            (0, _) => write!(f, "at most {network}"),
            _ => write!(f, "at most {cpu}, and {network}"),
        }
    }
}
