//! The inputs of the agent, and the handle with which other threads send requests to it.

use std::sync::mpsc;

use unibody_client::local_request::{LocalAnswer, LocalRequest};
use unibody_client::status::NodeStatus;
use unibody_dataplane::ids::VolumeId;
use unibody_dataplane::plane::{DiskIndex, Event, VolumeIndex};
use unibody_state::{Applied, Refused};

use super::{disks, vm_controller};
use crate::disks::seek::Sighting;
use crate::disks::{DiskError, Opened};

/// An event, a result or a request that the agent's thread handles.
pub(crate) enum Input {
    /// An event of the data plane.
    Plane(Event),
    /// The control state has changed.
    Changed,
    /// The outcome of opening a disk.
    DiskOpened(DiskIndex, Box<Result<Opened, DiskError>>),
    /// The result of a search for missing disks.
    DisksFound(Vec<Sighting>),
    /// The outcome of a proposal about a disk.
    DiskRecorded(DiskIndex, disks::Record, Result<Applied, Refused>),
    /// The outcome of a proposal to attach a volume to this node, or to detach it.
    AttachDecided(String, Result<Applied, Refused>),
    /// The outcome of a proposal of a volume's owner, with the volume and generation for which it was made.
    ProposalDecided(VolumeIndex, (VolumeId, u32), Result<Applied, Refused>),
    /// The sessions and the owner of a volume have ended. The receiver is disconnected when the volume's number can be
    /// used again.
    OwnerEnded(VolumeIndex, mpsc::Receiver<()>),
    /// The outcome of a proposal to give the contents of a volume a new instance number.
    InstanceReplaced(VolumeIndex, u128, Result<Applied, Refused>),
    /// The outcome of a proposal to take the next generation of a volume for its present owner.
    GenerationRenewed(VolumeIndex, (VolumeId, u32), Result<Applied, Refused>),
    /// The lease was renewed. The lease itself arrives through a separate channel.
    Leased,
    /// The result of work on a VM.
    VmWorkDone(String, Result<(), String>),
    /// The VMs that run on this machine.
    VmsListed(Result<vm_controller::Running, String>),
    /// A request of a user or of another node.
    Request(LocalRequest, tokio::sync::oneshot::Sender<LocalAnswer>),
    /// Like [`LocalRequest::Status`], for callers in this process.
    Status(tokio::sync::oneshot::Sender<NodeStatus>),
    /// End the node cleanly.
    Stop,
}

impl Input {
    /// Whether the input concerns only volumes. Several such inputs in a row need only one reconciliation.
    pub(super) fn concerns_only_volumes(&self) -> bool {
        match self {
            Input::Plane(event) => !matches!(
                event,
                Event::Distrusted(_) | Event::DiskFailed { .. } | Event::Silent(_) | Event::Dial { .. }
            ),
            Input::Changed
            | Input::Leased
            | Input::AttachDecided(..)
            | Input::ProposalDecided(..)
            | Input::OwnerEnded(..)
            | Input::InstanceReplaced(..)
            | Input::GenerationRenewed(..) => true,
            _ => false,
        }
    }
}

/// Why the agent reconciles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Inputs that concern only volumes.
    Volumes,
    /// Any other input.
    Input,
    /// A tick. The agent then also checks what can change without an input.
    Tick,
}

/// A handle with which any thread sends requests to the agent.
#[derive(Clone)]
pub struct AgentHandle(pub(super) mpsc::Sender<Input>);

impl AgentHandle {
    /// Sends a request, and waits for the answer.
    pub async fn ask(&self, request: LocalRequest) -> LocalAnswer {
        let shutting_down = || Err("the node is shutting down".to_owned());
        let (sender, receiver) = tokio::sync::oneshot::channel();
        if self.0.send(Input::Request(request, sender)).is_err() {
            return shutting_down();
        }
        receiver.await.unwrap_or_else(|_| shutting_down())
    }

    /// [`AgentHandle::ask`] for a thread outside of a runtime.
    ///
    /// # Errors
    /// The request has failed, or the node is shutting down.
    pub fn ask_blocking(&self, request: LocalRequest) -> LocalAnswer {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        // If the agent has ended, the sender is dropped here.
        self.0.send(Input::Request(request, sender)).ok();
        let answer = receiver.blocking_recv();
        answer.unwrap_or_else(|_| Err("the node is shutting down".to_owned()))
    }

    /// The status of the node. `None` if the node is shutting down.
    pub async fn status(&self) -> Option<NodeStatus> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.0.send(Input::Status(sender)).ok()?;
        receiver.await.ok()
    }

    /// Ends the node cleanly.
    pub fn stop(&self) {
        // Sending fails only if the agent has ended.
        self.0.send(Input::Stop).ok();
    }
}
