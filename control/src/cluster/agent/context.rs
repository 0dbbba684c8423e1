//! The data plane, the cluster and the channel for results, which all parts of the agent use.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use unibody_client::vm_host::VmHost;
use unibody_dataplane::plane::Plane;
use unibody_state::{Applied, Command, NodeId, Refused};

use super::input::Input;
use super::proposer::Proposer;
use crate::network::Networks;
use crate::raft::Cluster;
use crate::spawn::spawn_or_abort;

/// Shared by all parts of the agent.
pub(crate) struct Context {
    /// The node's directory.
    pub(crate) state_dir: PathBuf,
    /// This node.
    pub(crate) me: NodeId,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) host: Arc<dyn VmHost>,
    pub(crate) plane: Arc<Plane>,
    pub(crate) proposer: Proposer,
    pub(crate) networks: Networks,
    pub(crate) inputs: mpsc::Sender<Input>,
}

impl Context {
    /// Runs slow work on a thread of its own. The result becomes an input of the agent. If no thread can be started,
    /// the process aborts.
    pub(crate) fn spawn_or_abort(&self, name: &str, work: impl FnOnce() -> Input + Send + 'static) {
        let inputs = self.inputs.clone();
        spawn_or_abort(name, move || {
            // Sending fails only if the agent has ended.
            inputs.send(work()).ok();
        });
    }

    /// Makes a proposal. Its outcome becomes an input of the agent.
    pub(crate) fn propose(
        &self,
        command: Command,
        input: impl FnOnce(Result<Applied, Refused>) -> Input + Send + 'static,
    ) {
        let inputs = self.inputs.clone();
        self.proposer.propose(command, move |outcome| {
            inputs.send(input(outcome)).ok();
        });
    }
}
