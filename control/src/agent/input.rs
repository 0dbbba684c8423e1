//! The inputs of the agent, and the mail of the node around it.

use std::sync::{Arc, mpsc};

use unibody_dataplane::ids::VolumeId;
use unibody_dataplane::plane::{DiskIndex, Event, VolumeIndex};
use unibody_state::{Applied, Refused};

use crate::disks::seek::Sighting;
use crate::disks::{DiskError, Opened};

/// An event or a result that the agent's thread handles.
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
    DiskRecorded(DiskIndex, Record, Result<Applied, Refused>),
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
    /// A [`Mailbox`] has one more message.
    Mail,
}

/// The kinds of proposals about a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// Record the disk's node, failure domain and size.
    Place,
    /// Record its boot and position.
    Boot,
    /// Record a new power cycle, because the disk may have lost completed writes.
    Distrust,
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
            | Input::AttachDecided(..)
            | Input::ProposalDecided(..)
            | Input::OwnerEnded(..)
            | Input::InstanceReplaced(..)
            | Input::GenerationRenewed(..) => true,
            _ => false,
        }
    }

    /// Whether I/O in flight may depend on the input. No others are handled while the node shuts down.
    pub(super) fn is_needed_to_end(&self) -> bool {
        match self {
            Input::Plane(event) => !matches!(
                event,
                Event::Attached { .. } | Event::Dial { .. } | Event::Fenced(_) | Event::Failed(_)
            ),
            // An owner whose proposal was refused during a renewal waits for its new generation.
            Input::ProposalDecided(..) | Input::GenerationRenewed(..) | Input::OwnerEnded(..) => true,
            _ => false,
        }
    }
}

/// Why the agent reconciles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Inputs that concern only volumes.
    Volumes,
    /// Any other input.
    Input,
    /// A tick. The agent then also checks what can change without an input.
    Tick,
}

/// Sends messages to the code that turns the agent. They arrive in order with the agent's inputs.
pub(crate) struct Mailbox<T> {
    /// Returns false if the agent has ended.
    deliver: Arc<dyn Fn(T) -> bool + Send + Sync>,
    inputs: mpsc::Sender<Input>,
}

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Self {
        Mailbox {
            deliver: Arc::clone(&self.deliver),
            inputs: self.inputs.clone(),
        }
    }
}

impl<T: Send + 'static> Mailbox<T> {
    pub(super) fn new(inputs: mpsc::Sender<Input>) -> (Self, mpsc::Receiver<T>) {
        let (messages, receiver) = mpsc::channel();
        let deliver = Arc::new(move |message| messages.send(message).is_ok());
        (Mailbox { deliver, inputs }, receiver)
    }

    /// The same mailbox for one kind of its messages.
    pub(crate) fn map<U: 'static>(&self, wrap: fn(U) -> T) -> Mailbox<U> {
        let Mailbox { deliver, inputs } = self.clone();
        let deliver = Arc::new(move |message| deliver(wrap(message)));
        Mailbox { deliver, inputs }
    }

    /// Sends a message. It is dropped if the agent has ended.
    pub(crate) fn send(&self, message: T) {
        if (self.deliver)(message) {
            self.inputs.send(Input::Mail).ok();
        }
    }

    /// Has the agent look at the control state. Returns false if it has ended.
    pub(crate) fn wake(&self) -> bool {
        self.inputs.send(Input::Changed).is_ok()
    }
}
