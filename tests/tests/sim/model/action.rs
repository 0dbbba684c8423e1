//! The steps of the model, and the rare events that a search should reach.

use super::control::Change;

/// A step of the model. Fields are indexes: the node first, if any, then replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// A node becomes the owner of the volume, in place of the current owner.
    Attach(usize),
    /// An owner's process ends.
    Crash(usize),
    /// An owner no longer relies on its lease.
    LeaseEnds(usize),
    LeaseRenewed(usize),
    /// An owner connects to a replica and seals it.
    Connect(usize, usize),
    Break(usize, usize),
    /// A request reaches its replica.
    Serve(usize, usize),
    /// An answer reaches its owner.
    Answer(usize, usize),
    /// An owner without a trusted replica chooses which ones to trust.
    Choose(usize),
    Propose(usize, Change),
    /// The control state decides a node's proposal. `true`: it knows that the disk has rebooted since.
    Decide(usize, bool),
    /// An owner learns of a change that it did not propose.
    Hear(usize),
    Write(usize),
    Flush(usize),
    Read(usize, usize),
    /// An owner reads one replica, to rebuild another one.
    Rebuild(usize, usize, usize),
    /// The process of a replica restarts. `false`: the disk also loses power, and with it what was not flushed.
    Reboot(usize, bool),
    /// An operator takes a disk out of service.
    TakeOut(usize),
}

/// Rare events that the last action has caused. A property of the kind `sometimes` checks that a search reaches each of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// A write was acknowledged after a replica was removed.
    AcknowledgedDegraded,
    /// With one replica left, a write was flushed and then acknowledged.
    AcknowledgedAlone,
    /// A write was acknowledged while a promotion was undecided.
    AcknowledgedPending,
    /// A replaced owner received the last acknowledgement for a write that its successor had completed.
    AcknowledgedLate,
    /// A later owner's write was acknowledged.
    AcknowledgedByLater,
    /// A replica refused the write of a replaced owner.
    ZombieRefused,
    /// A read was answered after all required replicas confirmed.
    ReadConfirmed,
    /// A replica did not confirm a read, so a replaced owner did not answer it.
    ConfirmRefused,
    /// The control state refused the proposal of a replaced owner.
    ProposalFenced,
    /// The control state refused to drop the last in-sync replica. Only an operator tries that, never an owner.
    LastCopyKept,
    /// The control state refused a promotion, because the disk had rebooted since.
    OldBootRefused,
    /// An owner's proposal was refused because another change had been committed before.
    ProposalMoved,
    /// A rebuilt replica was promoted.
    Promoted,
    /// A rebuild replaced a newer value that no other replica had.
    DivergentReplaced,
    /// A new owner completed a write that had reached some replicas.
    RolledForward,
    /// A lost replica returned in the same boot, and was trusted again.
    Returned,
    /// A new owner found that acknowledged writes are gone.
    PowerLost,
    /// All replicas rebooted under a running guest, and nothing was lost.
    BegunAnew,
    /// All replicas rebooted under a running guest, and unflushed writes were lost. The guest's device failed, so the guest
    /// knows.
    LostUnflushed,
}
