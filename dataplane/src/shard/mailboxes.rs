//! Messages to and from a reactor.
//!
//! A reactor never waits for room in another reactor's mailbox. Messages that do not fit stay in an outbox until the
//! next turn. The requests in flight bound their number.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::messages::Message;
use crate::reactor::Ring;
use crate::reactor::mailbox::{Receiver, Sender, Waker};

/// A reactor's inbox, and its outboxes to all reactors.
pub(super) struct Mailboxes {
    /// Wakes this reactor.
    waker: Arc<Waker>,
    inbox: Receiver<Message>,
    /// The mailboxes of all reactors, this one included.
    peers: Vec<Sender<Message>>,
    outboxes: Vec<VecDeque<Message>>,
}

impl Mailboxes {
    pub(super) fn new(waker: Arc<Waker>, inbox: Receiver<Message>, peers: Vec<Sender<Message>>) -> Self {
        Mailboxes {
            waker,
            inbox,
            outboxes: peers.iter().map(|_| VecDeque::new()).collect(),
            peers,
        }
    }

    pub(super) fn waker(&self) -> &Waker {
        &self.waker
    }

    /// The next message to this reactor.
    #[inline]
    pub(super) fn receive(&self) -> Option<Message> {
        self.inbox.receive()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inbox.is_empty()
    }

    /// The number of the node's reactors.
    pub(super) fn reactors(&self) -> usize {
        self.peers.len()
    }

    /// The reactor that a disk or a volume with this number belongs to.
    #[inline]
    pub(super) fn owner(&self, index: u16) -> usize {
        usize::from(index) % self.peers.len()
    }

    /// Sends a message with the next [`Mailboxes::flush`].
    #[inline(never)]
    pub(super) fn post(&mut self, reactor: usize, message: Message) {
        self.outboxes[reactor].push_back(message);
    }

    /// Whether all outboxes are empty.
    pub(super) fn is_flushed(&self) -> bool {
        self.outboxes.iter().all(VecDeque::is_empty)
    }

    /// Moves as many posted messages as fit into the other reactors' mailboxes, and wakes these reactors.
    pub(super) fn flush(&mut self, ring: &mut Ring) {
        for (peer, outbox) in self.peers.iter().zip(&mut self.outboxes) {
            if outbox.is_empty() {
                continue;
            }
            while let Some(message) = outbox.pop_front() {
                if let Err(message) = peer.push(message) {
                    outbox.push_front(message);
                    break;
                }
            }
            if peer.waker().must_wake() {
                // SAFETY: the wake flag belongs to the mailbox, which lives as long as this reactor's sender to it.
                if unsafe { ring.notify(peer.waker().fd()) }.is_err() {
                    peer.waker().raise();
                }
            }
        }
    }
}
