//! The cluster, the networks and the channel for results, which the work on VMs uses.

use std::path::PathBuf;
use std::sync::Arc;

use unibody_state::{Applied, Command, NodeId, Refused};

use super::input::Input;
use crate::agent::Mailbox;
use crate::network::Networks;
use crate::raft::Cluster;
use crate::spawn::spawn_or_abort;
use crate::state_store::StateStore;

/// What a member has besides its agent.
pub(super) struct Context {
    /// The node's directory.
    pub(super) state_dir: PathBuf,
    /// This node.
    pub(super) me: NodeId,
    pub(super) cluster: Arc<Cluster>,
    pub(super) store: Arc<dyn StateStore>,
    pub(super) networks: Networks,
    pub(super) inputs: Mailbox<Input>,
}

impl Context {
    /// Runs slow work on a thread of its own. The result becomes an input. If no thread can be started, the process
    /// aborts.
    pub(super) fn spawn_or_abort(&self, name: &str, work: impl FnOnce() -> Input + Send + 'static) {
        let inputs = self.inputs.clone();
        spawn_or_abort(name, move || inputs.send(work()));
    }

    /// Makes a proposal. Its outcome becomes an input.
    pub(super) fn propose(
        &self,
        command: Command,
        input: impl FnOnce(Result<Applied, Refused>) -> Input + Send + 'static,
    ) {
        let inputs = self.inputs.clone();
        self.store
            .propose(command, Box::new(move |outcome| inputs.send(input(outcome))));
    }
}
