//! The comparison of replicas' bytes, as a control thread drives it.

use std::sync::mpsc;
use std::time::Duration;

use super::{Plane, post};
use crate::messages::{Command, Message, Pass, Verified};
use crate::mirror::Correction;
use crate::reactor::mailbox::Sender;

/// How long a reactor is waited for. One that has stopped never answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Drives the verification of the volumes that this node owns. It does not borrow the plane, because its calls wait.
pub struct Verifier {
    reactors: Vec<Sender<Message>>,
}

impl Verifier {
    /// Lets the owners follow these passes. Reports on the served volumes that have one, or a divergence.
    pub fn follow(&self, mut passes: Vec<Pass>) -> Vec<Verified> {
        passes.sort_unstable_by_key(|pass| pass.volume);
        let ask = |reactor| {
            let (reply, answer) = mpsc::channel();
            post(reactor, Command::Verify(passes.clone(), reply));
            answer.recv_timeout(ANSWER_TIMEOUT).unwrap_or_default()
        };
        self.reactors.iter().flat_map(ask).collect()
    }

    /// Orders corrections for the volume of a report.
    pub fn correct(&self, of: &Verified, corrections: Vec<Correction>) {
        let reactor = &self.reactors[usize::from(of.index.0) % self.reactors.len()];
        post(reactor, Command::Correct(of.index, of.volume, corrections));
    }
}

impl Plane {
    /// A verifier for the volumes of this node.
    pub fn verifier(&self) -> Verifier {
        Verifier {
            reactors: self.ports.iter().map(|port| port.mailbox.clone()).collect(),
        }
    }
}
