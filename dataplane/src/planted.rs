//! Planted bugs: protocol mistakes that a test switches on to see that the simulator finds them.
//!
//! Without the cargo feature `planted` every [`on`] is a constant `false` and the mistake is not in the program. With
//! it the choice is kept per thread, since a simulation runs on one thread and tests run side by side.
//!
//! Each `if planted::on(Bug::X)` is next to the rule that it breaks.

/// A protocol mistake, named by what it does wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// Restored state: a volume goes on although it does not match its stamp.
    MismatchIgnored,
    /// Restored state: the stamp is not renewed when a replica or column is dropped.
    DropUnstamped,
    /// Salvage: an old copy is served before an operator has agreed.
    WithheldServed,
    /// Coding: a stripe is written again although the mirror has only a part of one of its extents.
    SinkWithoutLift,
    /// Coding: a stripe is written before its records are durable.
    SinkBeforeHold,
    /// Coding: a stripe is written while a column has a successor.
    SinkWhileBuilding,
    /// Coding: a stripe takes records that different views show.
    SinkAcrossViews,
    /// Coding: all views show every stripe.
    StripeAlwaysEpochZero,
    /// Coding: records are shed before their stripe is durable.
    ShedBeforeFlush,
    /// Coding: records are shed whatever their stripe reads as.
    ShedUnproved,
    /// Coding: zeros are shed above an older record.
    ShedNewerFirst,
    /// Coding: a record that is shed loses its data first.
    ZerosBeforeRecord,
    /// A merge becomes stable before all replicas have it.
    MergeStableEarly,
    /// An opening does not zero the slot that a merge has freed.
    VacatedKeepsData,
    /// Coding: a sweep removes zeros above a stripe.
    ZerosSwept,
    /// Coding: discards and overwrites do not reach the data from before the code.
    CodeFreezesData,
    /// Coding: stripes are freed only in chunks that have all their replicas, and room.
    TrimNeedsRedundancy,
    /// Disks hear of the stable version only with other requests, so an idle volume keeps what was discarded last.
    StableUntold,
    /// Coding: writes above stripes go to epoch zero.
    WriteInEpochZero,
    /// Coding: a zeroing makes no record above a stripe.
    ZeroIgnoresStripe,
    /// Coding: reads skip the replicas of a region that was written since it was shed.
    WriteLeavesMask,
    /// Coding: a stripe is decoded from records of different versions.
    DecodeMixedVersions,
    /// Coding: a read decodes an extent that takes no part in its stripe.
    FilledIgnored,
    /// Coding: a replica serves a clone that may not know the columns.
    OldReaderServed,
    /// Coding: the read of a clone goes on after its base has changed.
    CloneGoesOn,
    /// Coding: a column is read alone before it was compared with the others.
    OlderColumnRead,
    /// Coding: a stripe that only an outdated column still has is lifted.
    OlderColumnLifted,
    /// Coding: a sweep ends before the stripes that no view shows are gone.
    SweptEarly,
    /// Coding: a row in doubt is settled without a comparison.
    SettleUnmended,
    /// Coding: a column becomes whole before it is durable.
    BuiltBeforeFlush,
    /// Coding: columns are dropped before what was lifted is durable.
    LiftedBeforeFlush,
    /// Coding: a column goes when it gets a successor.
    ColumnDroppedEarly,
    /// Coding: a visit that fails leaves its replicas unequal.
    ShedLeavesUnequal,
    /// Mirror: an operation goes on when a replica is lost, before its `MarkStale` is committed.
    AckBeforeCommit,
    /// Mirror: a write is acknowledged when the first replica has it.
    AckAtFirst,
    /// Summary: it counts for a region that was written after it was asked for.
    SummaryIgnoresWrite,
    /// Summary: it counts for a region in which a write was in flight when it was asked for.
    SummaryDuringWrite,
    /// Summary: it counts for a region that a resync has changed meanwhile.
    SummaryIgnoresResync,
    /// Summary: it counts for a region that needs a resync or a verification.
    SummarySkipsCheck,
    /// Summary: it counts for a replica that was dropped as rotten.
    SummarySkipsRotten,
    /// Summary: it does not name the regions in doubt.
    SummaryHidesDoubt,
    /// Summary: it does not name the regions that were given up.
    SummaryHidesGivenUp,
    /// Summary: records with other versions have the same hash.
    SummaryWithoutVersions,
    /// Summary: it leaves out the records above epoch zero.
    SummaryOfEpochZero,
    /// Summary: a region without records on the source is skipped, whatever the rebuilding replica has there.
    MapOfSourceOnly,
    /// Mirror: a rebuild gives a block up while the old copy is away.
    LostBeforeOldCopy,
    /// Mirror: the owner begins without sealing.
    SkipSeal,
    /// Mirror: reads do not wait for writes of the same blocks.
    ReadsIgnoreConflicts,
    /// Mirror: a direct read is allowed while its blocks are written.
    DirectReadIgnoresWrites,
    /// Mirror: writes do not wait for writes of the same blocks.
    WritesIgnoreConflicts,
    /// Mirror: in-sync replicas are not compared at attach.
    SkipReconcile,
    /// Mirror: a rebuild does not look at extents that only the target has.
    RebuildForgetsTrims,
    /// Mirror: a rebuild copies while writes to the region go on.
    RebuildWithoutLock,
    /// Mirror: a promotion is proposed before the target was flushed.
    PromoteWithoutFlush,
    /// Mirror: a promotion is proposed as soon as the first copy ended, failed installs or not.
    PromoteWithoutCompare,
    /// Mirror: reads go to replicas that are not in sync.
    ReadFromStale,
    /// Mirror: a read returns a block although it is bad on every replica.
    AnswerBadBlock,
    /// Mirror: bad blocks that were read elsewhere are not repaired.
    SkipReadRepair,
    /// Mirror: a flush is answered before all required replicas flushed.
    FlushEarly,
    /// Mirror: a replica's new boot is treated as the old one.
    OldBootIsSame,
    /// Mirror: unaligned writes take the edges before older writes of the same block have ended.
    EdgesWithoutLock,
    /// Mirror: with one replica left, writes are acknowledged unflushed.
    SoleCopyUnflushed,
    /// Mirror: blocks whose content no replica knows are treated as zeros.
    UnknownIsHole,
    /// Mirror: writes do not go to a replica whose promotion is proposed.
    PendingPromotionForgotten,
    /// Mirror: a chunk that changes while the volume is served is not marked as due.
    ChunkForgotten,
    /// Mirror: a replica with another version keeps the blocks that have the wanted checksum.
    KeepByChecksum,
    /// Mirror: a region in doubt is settled when the records are equal, without a comparison of the bytes.
    SettleByChecksum,
    /// Mirror: an extent in doubt keeps its version although one of its replicas was not compared.
    AbsentKeepsVersion,
    /// Mirror: a bad block is repaired from any replica that has its checksum.
    RepairFromStale,
    /// Mirror: a replica without doubt wins over one with a higher version.
    DoubtBeatsVersion,
    /// Store: a record page that is read back is compared by its checksum.
    ReadBackByChecksum,
    /// Store: the first write of a block above older data is not marked.
    FirstWriteUnmarked,
    /// Store: a block is written again while it is marked as a first write.
    RewriteKeepsMark,
    /// Store: data and record of a merge are written in parallel.
    MergeUnordered,
    /// Store: writes of different epochs to one extent overlap.
    EpochsOverlap,
    /// Store: a record that was lost is taken for one that never existed.
    MissingShowsOlder,
    /// Store: a clone may read a region in doubt.
    BaseReadInDoubt,
    /// Mirror: a cut is reported before its writes are durable.
    CutBeforeStable,
    /// Mirror: writes after a cut stay in the old epoch until the snapshot is committed.
    CutKeepsEpoch,
    /// Mirror: a write is sent again in another epoch without a comparison.
    ResendCrossesCut,
    /// Mirror: a sweep merges across a cut that is not committed yet.
    SweepIgnoresCut,
    /// Mirror: a sweep merges records that different views show.
    SweepAcrossViews,
    /// Mirror: a merged record is removed before the merge is durable.
    RemoveBeforeFlush,
    /// Mirror: a rebuild copies only the newest epoch and epoch zero.
    RebuildHeadOnly,
    /// Mirror: zeros are not recorded above the data of a base.
    ZeroIsAbsent,
    /// Store: a flush clears the marks of first writes that it has not covered.
    UnmarkBeforeFlush,
    /// Plane: the door of a volume is opened before the other volumes of its VM are cut.
    DoorsOneByOne,
    /// Mirror: requests pass a closed door.
    DoorLeaks,
    /// Mirror: a discard changes a record that a snapshot shows.
    DiscardBelowCut,
    /// Snapshots: a region is settled with the records whose removal a crash has interrupted.
    SettleBeforeRemoval,
    /// Mirror: the history of an outdated configuration is taken.
    OlderHistoryObeyed,
    /// Mirror: a region that was given up is taken back if the newest epoch has no unknown block.
    GivenUpUndoneEarly,
    /// Mirror: an owner without a lease answers from a base without confirming its generation.
    BaseAnswerUnconfirmed,
    /// Store: a record that only the older of two views shows does not count as a change.
    ChangesOnlyNewer,
    /// Control state: a version that has lost its name is forgotten although it has clones.
    BaseDropped,
    /// Mirror: the head shows what a restore has left.
    HeadShowsAbandoned,
    /// Store: a freed extent is reused before its freeing is durable.
    ReuseEarly,
    /// Store: a write is answered when its data is written, before its record.
    AckBeforeJournal,
    /// Store: a region's first write does not wait for its dirty mark.
    SkipDirtyMark,
    /// Store: a checkpoint frees journal space before the pages are durable.
    FreeJournalEarly,
    /// Store: blocks of regions found dirty at open are served unchecked.
    IgnoreInDoubt,
    /// Store: a disk that lost writes is reopened in the same power cycle as if it had kept them.
    ForgetFailedFlush,
    /// Store: opening a disk does not check it against its last known position.
    OldCopyOpened,
    /// Store: the position is checked only after the opening has advanced it.
    OldCopyCreeps,
    /// Mirror: an owner without a lease answers a read from one replica.
    ReadUnconfirmed,
    /// Store: a chunk is marked clean though a write in it is above the stable version.
    CleanAboveStable,
    /// Store: a write does not wait for a clean mark that is in flight.
    CleanMarkRace,
    /// Store: carried data goes to its slot before its dirty mark is durable.
    HomeBeforeFlush,
    /// Store: a carried write is released before its slot is flushed.
    ReleasedBeforeHomeFlushed,
    /// Store: a checkpoint frees the journal blocks of carried writes that are not released.
    TailPassesCarried,
    /// Store: replay takes a journal block whose data is torn.
    CarriedUnchecked,
    /// Store: an opening writes carried data that was released.
    CarriedReplayedOverNewer,
    /// Store: a read goes to the slot although a carried write holds the block.
    ReadSkipsCarried,
    /// Store: a write goes to its slot although a carried write holds the block.
    WritePassesCarried,
    /// Store: a block of the log does not have the pages of its share written.
    ShareWithoutPages,
    /// Store: a block of the log lacks the chunks of its share.
    ShareWithoutChunks,
    /// Store: an opening does not put the journal's records into the log.
    JournalSkipsLog,
    /// Store: an opening takes the slots of the log for free.
    LogNotListed,
    /// Store: data that looks like a journal block is carried.
    HeaderCarried,
    /// Store: a write is answered as durable although the device has a volatile cache.
    DurableWithCache,
    /// Link: a reply from an old session is matched to the request that now uses its slot.
    LateAnswer,
    /// Link: a restarted peer is treated as the same process.
    NewPeerIsOld,
    /// Agent: an owner always assumes that it has a lease.
    LeaseIgnored,
    /// Agent: the lease is checked periodically instead of when a read is answered.
    LeaseLookedAtLate,
    /// Agent: a lease is timed from the reply instead of from the request.
    LeaseFromAnswer,
    /// Agent: a lease is used before the commands committed at its grant are applied.
    LeaseBeforeApplied,
    /// Agent: a proposal with an unknown outcome is treated as refused.
    UndecidedIsRefused,
    /// Agent: the boot of a disk is reported once, whatever is committed later.
    BootReportedOnce,
    /// State: a delayed report of a disk's position overwrites a newer one.
    LateDiskUp,
    /// Agent: replicas on an older image of a disk stay in sync although a newer copy is in service.
    OlderStaysInSync,
    /// Leader: an owner is revoked before its lease has run out.
    RevokeEarly,
    /// Leader: a new leader does not wait for the leases that its predecessors granted.
    NewLeaderForgetsLeases,
    /// Leader: a node gets a lease while it is being revoked.
    GrantWhileRevoking,
}

impl Bug {
    /// The bugs in the mirror.
    pub const MIRROR: &'static [Bug] = &[
        Bug::StableUntold,
        Bug::AckBeforeCommit,
        Bug::AckAtFirst,
        Bug::SkipSeal,
        Bug::ReadsIgnoreConflicts,
        Bug::DirectReadIgnoresWrites,
        Bug::WritesIgnoreConflicts,
        Bug::SkipReconcile,
        Bug::RebuildForgetsTrims,
        Bug::RebuildWithoutLock,
        Bug::PromoteWithoutFlush,
        Bug::PromoteWithoutCompare,
        Bug::ReadFromStale,
        Bug::AnswerBadBlock,
        Bug::SkipReadRepair,
        Bug::UnknownIsHole,
        Bug::FlushEarly,
        Bug::OldBootIsSame,
        Bug::EdgesWithoutLock,
        Bug::SoleCopyUnflushed,
        Bug::PendingPromotionForgotten,
        Bug::ReadUnconfirmed,
        Bug::ChunkForgotten,
        Bug::KeepByChecksum,
        Bug::SettleByChecksum,
        Bug::AbsentKeepsVersion,
        Bug::RepairFromStale,
        Bug::DoubtBeatsVersion,
    ];
    /// The bugs in snapshots and clones.
    pub const SNAPSHOTS: &'static [Bug] = &[
        Bug::FirstWriteUnmarked,
        Bug::RewriteKeepsMark,
        Bug::MergeUnordered,
        Bug::EpochsOverlap,
        Bug::MissingShowsOlder,
        Bug::BaseReadInDoubt,
        Bug::CutBeforeStable,
        Bug::CutKeepsEpoch,
        Bug::ResendCrossesCut,
        Bug::SweepIgnoresCut,
        Bug::SweepAcrossViews,
        Bug::RemoveBeforeFlush,
        Bug::RebuildHeadOnly,
        Bug::ZeroIsAbsent,
        Bug::UnmarkBeforeFlush,
        Bug::DoorsOneByOne,
        Bug::DoorLeaks,
        Bug::DiscardBelowCut,
        Bug::SettleBeforeRemoval,
        Bug::OlderHistoryObeyed,
        Bug::GivenUpUndoneEarly,
        Bug::BaseAnswerUnconfirmed,
        Bug::ChangesOnlyNewer,
        Bug::BaseDropped,
        Bug::HeadShowsAbandoned,
    ];
    /// The bugs in the store that seeded runs look for.
    pub const STORE: &'static [Bug] = &[
        Bug::ReuseEarly,
        Bug::AckBeforeJournal,
        Bug::SkipDirtyMark,
        Bug::FreeJournalEarly,
        Bug::IgnoreInDoubt,
        Bug::CleanMarkRace,
        Bug::CleanAboveStable,
        Bug::ForgetFailedFlush,
        Bug::OldCopyOpened,
        Bug::OldCopyCreeps,
    ];
    /// The bugs in restored states.
    pub const RESTORED: &'static [Bug] = &[Bug::MismatchIgnored, Bug::DropUnstamped];
    /// The bugs in summaries.
    pub const SUMMARY: &'static [Bug] = &[
        Bug::SummaryIgnoresWrite,
        Bug::SummaryDuringWrite,
        Bug::SummaryIgnoresResync,
        Bug::SummarySkipsCheck,
        Bug::SummarySkipsRotten,
        Bug::SummaryHidesDoubt,
        Bug::SummaryHidesGivenUp,
        Bug::SummaryWithoutVersions,
        Bug::SummaryOfEpochZero,
        Bug::MapOfSourceOnly,
    ];
    /// The bugs in salvage.
    pub const SALVAGE: &'static [Bug] = &[Bug::WithheldServed];
    /// The bugs in erasure coding.
    pub const CODING: &'static [Bug] = &[
        Bug::SinkWithoutLift,
        Bug::SinkBeforeHold,
        Bug::SinkWhileBuilding,
        Bug::SinkAcrossViews,
        Bug::StripeAlwaysEpochZero,
        Bug::ShedBeforeFlush,
        Bug::ShedUnproved,
        Bug::ShedNewerFirst,
        Bug::ZerosBeforeRecord,
        Bug::ZerosSwept,
        Bug::CodeFreezesData,
        Bug::TrimNeedsRedundancy,
        Bug::WriteInEpochZero,
        Bug::ZeroIgnoresStripe,
        Bug::WriteLeavesMask,
        Bug::DecodeMixedVersions,
        Bug::FilledIgnored,
        Bug::OldReaderServed,
        Bug::CloneGoesOn,
        Bug::OlderColumnRead,
        Bug::OlderColumnLifted,
        Bug::SweptEarly,
        Bug::SettleUnmended,
        Bug::BuiltBeforeFlush,
        Bug::LiftedBeforeFlush,
        Bug::ColumnDroppedEarly,
        Bug::ShedLeavesUnequal,
    ];

    /// The bugs in carried writes and the log.
    pub const FORMAT_3: &'static [Bug] = &[
        Bug::HomeBeforeFlush,
        Bug::ReleasedBeforeHomeFlushed,
        Bug::TailPassesCarried,
        Bug::CarriedUnchecked,
        Bug::CarriedReplayedOverNewer,
        Bug::ReadSkipsCarried,
        Bug::WritePassesCarried,
        Bug::ShareWithoutPages,
        Bug::ShareWithoutChunks,
        Bug::JournalSkipsLog,
        Bug::LogNotListed,
    ];
    /// The bugs in the simulator's models of link, agent and leader.
    pub const CLUSTER: &'static [Bug] = &[
        Bug::LateAnswer,
        Bug::NewPeerIsOld,
        Bug::LeaseIgnored,
        Bug::LeaseLookedAtLate,
        Bug::LeaseFromAnswer,
        Bug::LeaseBeforeApplied,
        Bug::UndecidedIsRefused,
        Bug::BootReportedOnce,
        Bug::LateDiskUp,
        Bug::OlderStaysInSync,
        Bug::RevokeEarly,
        Bug::NewLeaderForgetsLeases,
        Bug::GrantWhileRevoking,
    ];
}

#[cfg(feature = "planted")]
mod choice {
    use super::Bug;
    use std::cell::Cell;

    thread_local! {
        static CHOSEN: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Plants a bug on this thread, or none.
    pub fn set(bug: Option<Bug>) {
        CHOSEN.set(bug);
    }

    /// Calls `work` with no bug planted.
    pub fn without<T>(work: impl FnOnce() -> T) -> T {
        let bug = CHOSEN.take();
        let result = work();
        set(bug);
        result
    }

    /// Whether the bug is planted on this thread.
    #[inline]
    pub fn on(bug: Bug) -> bool {
        CHOSEN.get() == Some(bug)
    }
}

#[cfg(feature = "planted")]
pub use choice::{on, set, without};

/// Calls `work`: no bug is planted without the feature `planted`.
#[cfg(not(feature = "planted"))]
pub fn without<T>(work: impl FnOnce() -> T) -> T {
    work()
}

/// Whether the bug is planted: never, without the feature `planted`.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn on(_: Bug) -> bool {
    false
}

/// Checks that `holds` is true, and false with the bug planted.
#[cfg(test)]
pub(crate) fn holds_without(bug: Bug, holds: impl Fn() -> bool) {
    assert!(holds());
    #[cfg(feature = "planted")]
    {
        set(Some(bug));
        assert!(!holds(), "{bug:?} is not found");
        set(None);
    }
    let _ = bug;
}
