//! The data plane, the state store and the channel for results, which all parts of the agent use.

use std::sync::{Arc, mpsc};

use unibody_dataplane::plane::Plane;
use unibody_state::{Applied, Command, NodeId, Refused};

use super::input::Input;
use crate::spawn::spawn_or_abort;
use crate::state_store::StateStore;
use crate::vm_host::VmHost;

/// Shared by all parts of the agent.
pub(crate) struct Context {
    /// This node. [`NodeId::LOCAL`] for a node by itself.
    pub(crate) me: NodeId,
    pub(crate) store: Arc<dyn StateStore>,
    pub(crate) plane: Arc<Plane>,
    /// Runs the VMs of the control state. A node by itself has none.
    pub(super) host: Option<Arc<dyn VmHost>>,
    pub(super) inputs: mpsc::Sender<Input>,
}

impl Context {
    /// Whether this is a node by itself.
    pub(super) fn is_alone(&self) -> bool {
        self.me == NodeId::LOCAL
    }

    /// Runs slow work on a thread of its own. The result becomes an input of the agent. If no thread can be started,
    /// the process aborts.
    pub(super) fn spawn_or_abort(&self, name: &str, work: impl FnOnce() -> Input + Send + 'static) {
        let inputs = self.inputs.clone();
        // Sending fails only if the agent has ended.
        spawn_or_abort(name, move || drop(inputs.send(work())));
    }

    /// Makes a proposal. Its outcome becomes an input of the agent.
    pub(super) fn propose(
        &self,
        command: Command,
        input: impl FnOnce(Result<Applied, Refused>) -> Input + Send + 'static,
    ) {
        let inputs = self.inputs.clone();
        let answer = move |outcome| drop(inputs.send(input(outcome)));
        self.store.propose(command, Box::new(answer));
    }
}
