//! The keys of a definition that say where a VM may run.

use serde::{Deserialize, Serialize};

use crate::{NODES_MAX, Refused, check_limit, is_name};

/// Where and when a VM is placed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmRules {
    /// The names of the only nodes on which it runs. Empty for all.
    pub nodes: Vec<String>,
    /// VMs with the same word run in different failure domains, if there is room.
    pub apart: Option<String>,
    /// VMs with a lower number get room first, and start first.
    pub order: Option<u32>,
    /// The balancer does not move it.
    pub stays: bool,
}

impl VmRules {
    /// Whether the VM may run on the node with this name.
    pub fn allows(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|allowed| allowed == node)
    }

    pub(crate) fn check(&self) -> Result<(), Refused> {
        check_limit(self.nodes.len().saturating_sub(1), NODES_MAX, "nodes of a VM")?;
        match self.nodes.iter().chain(&self.apart).find(|name| !is_name(name)) {
            Some(name) => Err(Refused::Name(name.clone())),
            None => Ok(()),
        }
    }
}
