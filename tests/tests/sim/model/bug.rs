//! Mistakes that can be planted in the model. The checker has to find each of them: otherwise it would prove nothing that it
//! finds no violation in the correct model.

/// A mistake in the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// A new owner begins without sealing.
    NoSeal,
    /// A sealed replica obeys an older generation.
    OlderGenerationObeyed,
    /// A replica forgets its seal when its process ends.
    SealForgotten,
    /// A new owner does not make the replicas equal.
    NoReconcile,
    /// A new owner does not wait for replicas that may be the only ones with acknowledged writes.
    SilentNotWaitedFor,
    /// Operations complete without a lost replica before its removal is committed.
    AckBeforeCommit,
    /// A write is acknowledged when the first replica has it.
    AckAtFirst,
    /// A replica that comes back with a new boot is trusted.
    NewBootTrusted,
    /// With one replica left, writes are acknowledged before they are flushed.
    LastCopyUnflushed,
    /// All replicas reboot under a running guest, and the loss is not reported to it.
    LossNotTold,
    /// A flush is answered when the first replica has flushed.
    FlushAtFirst,
    /// A promotion is proposed before the copy is complete.
    PromotedEarly,
    /// The promotion of a replica is proposed before the replica was flushed.
    PromotedUnflushed,
    /// Writes do not go to a replica whose promotion is undecided.
    PendingForgotten,
    /// A rebuild does not replace data that is newer on the target than on the source.
    CopyKeepsNewer,
    /// Without a lease, a read is answered before replicas have confirmed it.
    ReadUnconfirmed,
    /// Without a lease, only the replica that was read confirms a read.
    ConfirmedByOne,
    /// The volume gets another owner while the current one still relies on its lease.
    LeaseCountedLate,
    /// The control state accepts proposals of older generations.
    AnyGenerationProposes,
    /// The control state drops the last in-sync replica.
    LastCopyDropped,
}
