//! The cluster, the networks and the channel for results, which the work on VMs uses.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use unibody_client::Client;
use unibody_state::{Applied, Command, NodeId, Refused};

use crate::agent::Mailbox;
use crate::agent::volumes::Volumes;
use crate::network::Networks;
use crate::raft::Cluster;
use crate::spawn::spawn_or_abort;
use crate::state_store::StateStore;

/// The VMs that run on this node. Each has the number of the placement for which it was started, if that is known.
pub(crate) type Running = BTreeMap<String, Option<u32>>;

/// What the threads that work for VMs send to the agent's thread.
pub(crate) enum Input {
    /// Work has ended that has no result.
    Done,
    /// The result of work on a VM.
    VmWorkDone(String, Result<(), String>),
    /// The VMs that run on this machine, and those of them that have the note of a move.
    VmsListed(Result<(Running, Vec<String>), String>),
    /// Another thread looks at the volumes, or at their exports.
    Volumes(Box<dyn FnOnce(&mut Volumes) + Send>),
}

/// The parts of a node that the work on VMs uses.
#[derive(Clone)]
pub(crate) struct Context {
    /// The node's directory.
    pub(crate) state_dir: PathBuf,
    /// This node.
    pub(crate) me: NodeId,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) store: Arc<dyn StateStore>,
    pub(crate) networks: Networks,
    pub(crate) inputs: Mailbox<Input>,
    /// The API of this node.
    pub(crate) client: crate::trust::Derived<Client>,
    pub(crate) runtime: tokio::runtime::Handle,
    /// Faults can be injected.
    pub(crate) faults: bool,
}

impl Context {
    /// Runs slow work on a thread of its own. The result becomes an input. If no thread can be started, the process
    /// aborts.
    pub(crate) fn spawn_or_abort(&self, name: &str, work: impl FnOnce() -> Input + Send + 'static) {
        let inputs = self.inputs.clone();
        spawn_or_abort(name, move || inputs.send(work()));
    }

    /// For another thread: has the agent's thread call `ask`. If the node has ended, this never returns, so that the next
    /// process finds all as it is.
    pub(crate) fn with_volumes<T: Send + 'static>(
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
    pub(crate) fn commit(&self, command: Command) -> Result<Applied, Refused> {
        let (reply, answer) = mpsc::channel();
        self.store
            .propose(command, Box::new(move |outcome| drop(reply.send(outcome))));
        answer_or_end(&answer)
    }

    /// With `--faults`: if the node's directory has the file `stop-at-STEP`, renames it to `stopped-at-STEP`, and waits until
    /// that is removed. Tests kill processes meanwhile.
    pub(crate) fn fault_point(&self, step: &str) {
        let file = |verb| self.state_dir.join(format!("{verb}-at-{step}"));
        if self.faults && std::fs::rename(file("stop"), file("stopped")).is_ok() {
            while file("stopped").exists() {
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        }
    }

    /// Makes a proposal. Its outcome becomes an input.
    pub(crate) fn propose(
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
