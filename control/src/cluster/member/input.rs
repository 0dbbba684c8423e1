//! The inputs that a member has besides those of its agent, and the handle with which other threads send requests.

use tokio::sync::oneshot;
use unibody_client::local_request::{LocalAnswer, LocalRequest};
use unibody_client::status::NodeStatus;
use unibody_client::waits::NodeWaits;

use crate::agent::Mailbox;
use crate::stream::Duplex;
use crate::vms;

/// A result or a request that the agent's thread handles.
pub(super) enum Input {
    /// A result or a request of the work on VMs.
    Vms(vms::Input),
    /// A request of a user or of another node.
    Request(LocalRequest, oneshot::Sender<LocalAnswer>),
    /// Reports what requests have waited for, with these volumes one by one.
    Waits(Vec<String>, oneshot::Sender<NodeWaits>),
    /// Like [`LocalRequest::Status`], for callers in this process.
    Status(oneshot::Sender<NodeStatus>),
    /// The source of a VM's move with this number has opened its stream.
    Arrival(String, u32, Box<dyn Duplex>),
    /// The outcome of the preparation of a restart in place.
    RestartPrepared(Result<(), String>),
    /// End the node cleanly.
    Stop,
}

/// A handle with which any thread sends requests to the node.
#[derive(Clone)]
pub struct MemberHandle(pub(super) Mailbox<Input>);

impl MemberHandle {
    /// If the node has ended, the sender of the answer is dropped.
    fn send<T>(&self, input: impl FnOnce(oneshot::Sender<T>) -> Input) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.0.send(input(sender));
        receiver
    }

    /// Sends a request, and waits for the answer. `None` if the node is shutting down.
    pub async fn ask(&self, request: LocalRequest) -> Option<LocalAnswer> {
        self.send(|reply| Input::Request(request, reply)).await.ok()
    }

    /// [`MemberHandle::ask`] for a thread outside of a runtime.
    ///
    /// # Errors
    /// The request has failed, or the node is shutting down.
    pub fn ask_blocking(&self, request: LocalRequest) -> LocalAnswer {
        let answer = self.send(|reply| Input::Request(request, reply)).blocking_recv();
        answer.unwrap_or_else(shutting_down)
    }

    /// The status of the node. `None` if the node is shutting down.
    pub async fn status(&self) -> Option<NodeStatus> {
        self.send(Input::Status).await.ok()
    }

    /// What requests have waited for, with these volumes one by one. `None` if the node is shutting down.
    pub(crate) async fn waits(&self, volumes: Vec<String>) -> Option<NodeWaits> {
        self.send(|reply| Input::Waits(volumes, reply)).await.ok()
    }

    /// Passes on the stream of a VM's move.
    pub(crate) fn arrive(&self, name: String, number: u32, stream: Box<dyn Duplex>) {
        self.0.send(Input::Arrival(name, number, stream));
    }

    /// Ends the node cleanly.
    pub fn stop(&self) {
        self.0.send(Input::Stop);
    }
}

fn shutting_down(_: oneshot::error::RecvError) -> LocalAnswer {
    Err("the node is shutting down".into())
}
