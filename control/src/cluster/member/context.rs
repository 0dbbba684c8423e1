//! The cluster, the networks and the channel for results, which the work on VMs uses.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use unibody_client::Client;
use unibody_state::{Applied, Command, NodeId, Refused};

use super::input::Input;
use crate::agent::Mailbox;
use crate::agent::volumes::Volumes;
use crate::network::Networks;
use crate::raft::Cluster;
use crate::spawn::spawn_or_abort;
use crate::state_store::StateStore;

/// What a member has besides its agent.
#[derive(Clone)]
pub(super) struct Context {
    /// The node's directory.
    pub(super) state_dir: PathBuf,
    /// This node.
    pub(super) me: NodeId,
    pub(super) cluster: Arc<Cluster>,
    pub(super) store: Arc<dyn StateStore>,
    pub(super) networks: Networks,
    pub(super) inputs: Mailbox<Input>,
    /// The API of this node.
    pub(super) client: crate::trust::Derived<Client>,
    pub(super) runtime: tokio::runtime::Handle,
    /// Faults can be injected.
    pub(super) faults: bool,
}

impl Context {
    /// Runs slow work on a thread of its own. The result becomes an input. If no thread can be started, the process
    /// aborts.
    pub(super) fn spawn_or_abort(&self, name: &str, work: impl FnOnce() -> Input + Send + 'static) {
        let inputs = self.inputs.clone();
        spawn_or_abort(name, move || inputs.send(work()));
    }

    /// For another thread: has the agent's thread call `ask`. If the node has ended, this never returns, so that the next
    /// process finds all as it is.
    pub(super) fn with_volumes<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&mut Volumes) -> T + Send + 'static,
    ) -> T {
        let (reply, answer) = mpsc::channel();
        self.inputs.send(Input::Volumes(Box::new(move |volumes| {
            drop(reply.send(ask(volumes)))
        })));
        answer_or_end(&answer)
    }

    /// For another thread: makes a proposal, and waits for its outcome in the same way.
    pub(super) fn commit(&self, command: Command) -> Result<Applied, Refused> {
        let (reply, answer) = mpsc::channel();
        self.store
            .propose(command, Box::new(move |outcome| drop(reply.send(outcome))));
        answer_or_end(&answer)
    }

    /// With `--faults`: if the node's directory has the file `stop-at-STEP`, renames it to `stopped-at-STEP`, and waits until
    /// that is removed. Tests kill processes meanwhile.
    pub(super) fn fault_point(&self, step: &str) {
        let file = |verb| self.state_dir.join(format!("{verb}-at-{step}"));
        if self.faults && std::fs::rename(file("stop"), file("stopped")).is_ok() {
            while file("stopped").exists() {
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        }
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

fn answer_or_end<T>(answer: &mpsc::Receiver<T>) -> T {
    answer.recv().unwrap_or_else(|_| {
        loop {
            std::thread::park();
        }
    })
}
