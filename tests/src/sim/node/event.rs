//! The events of a simulated node.

use unibody_dataplane::config::{Outcome, Proposal};
use unibody_dataplane::ids::{DiskUuid, Version};
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::RequestId;
use unibody_dataplane::replica::{Header, Reply, Request};
use unibody_state::{Named, Purpose};

use crate::checker::Checker;

/// An event in virtual time.
#[derive(Debug)]
pub(super) enum Event {
    /// A request reaches a store.
    Deliver {
        node: usize,
        boot: u64,
        line: u64,
        owner: u64,
        id: RequestId,
        header: Header,
        request: Request,
    },
    /// A round of the store ends.
    Batch {
        node: usize,
        boot: u64,
    },
    /// A device I/O ends.
    Done {
        node: usize,
        boot: u64,
        serial: u64,
    },
    /// An answer reaches the mirror.
    Answer {
        node: usize,
        line: u64,
        owner: u64,
        id: RequestId,
        reply: Reply,
    },
    /// A proposal reaches the control state.
    Decide {
        owner: u64,
        name: String,
        proposal: Proposal,
    },
    /// The outcome of a proposal reaches the mirror.
    Decided {
        owner: u64,
        outcome: Outcome,
    },
    /// The driver has merged the edge blocks of an unaligned write.
    Merged {
        owner: u64,
        op: u32,
        head: Option<Payload>,
        tail: Option<Payload>,
    },
    Tick,
    /// The operator asks for something about snapshots.
    Snapshots,
    /// The door of a cut is opened. The cut was made at this time of the checker.
    OpenDoor {
        owner: u64,
        version: unibody_dataplane::ids::Version,
        clock: u64,
    },
    /// A stable cut reaches the control state.
    Commit {
        owner: u64,
        cut: Box<Cut>,
    },
    /// The owner learns of the present configuration.
    Reconfigure {
        owner: u64,
    },
    /// A guest's slot submits its next operation.
    Submit {
        slot: u32,
        life: u64,
    },
    /// A disk is opened again.
    Open {
        node: usize,
        boot: u64,
    },
    /// A disconnected disk is connected again.
    Reach {
        node: usize,
        line: u64,
    },
    /// The data plane starts.
    Start {
        owner: u64,
    },
    /// The owner gets its next generation.
    Renew {
        owner: u64,
    },
    Fault,
    /// Faults are much more likely now, because a stripe is changing.
    AimedFault,
    /// The driver gives up a disk that does not answer.
    Abandon {
        node: usize,
        line: u64,
    },
    /// A disk that was copied from is destroyed, and then the power fails.
    SourceLost {
        disk: DiskUuid,
        power: bool,
    },
    /// A clean restart continues.
    Restart {
        owner: u64,
        attempts: u64,
    },
}

impl Event {
    /// The base whose owner the event is for, if it is not for the guest's volume.
    pub(super) fn base(&self) -> Option<usize> {
        use Event::{Answer, Decide, Decided, Deliver, Renew};
        let (Deliver { owner, .. }
        | Answer { owner, .. }
        | Decide { owner, .. }
        | Decided { owner, .. }
        | Renew { owner }) = self
        else {
            return None;
        };
        ((owner >> 32) as usize).checked_sub(1)
    }
}

/// A cut on its way to the control state.
#[derive(Debug)]
pub(super) struct Cut {
    pub(super) volume: Named,
    pub(super) version: Version,
    pub(super) purpose: Purpose,
    pub(super) checker: Checker,
}
