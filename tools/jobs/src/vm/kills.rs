//! Finds out whether a VM was killed during a command. Only its node knows that.

use anyhow::Result;
use serde_json::Value;
use unibody_client::Client;
use unibody_client::local_request::LocalRequest;
use unibody_client::vm_control::VmAct;

/// A watch on one VM.
pub struct Kills<'a> {
    client: &'a Client,
    name: &'a str,
    node: Option<String>,
    before: Option<Value>,
}

impl<'a> Kills<'a> {
    /// To be called before the VM is asked to stop.
    pub fn watch(client: &'a Client, name: &'a str) -> Result<Self> {
        let vm = client
            .status()?
            .vms
            .into_iter()
            .find(|vm| vm.name == name && vm.state != "unknown");
        let mut kills = Kills {
            client,
            name,
            node: vm.and_then(|vm| vm.node),
            before: None,
        };
        kills.before = kills.last();
        Ok(kills)
    }

    /// `None` if the node does not answer.
    fn last(&self) -> Option<Value> {
        let request = LocalRequest::Vm {
            name: self.name.to_owned(),
            act: VmAct::LastKilled,
        };
        self.client.command(Some(self.node.as_ref()?), &request).ok()
    }

    /// Whether it was killed since then.
    pub fn was_killed(&self) -> bool {
        self.before
            .as_ref()
            .is_some_and(|before| self.last().is_some_and(|after| after != *before))
    }
}
