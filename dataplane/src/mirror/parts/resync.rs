//! The state of a resync, which makes the replicas of one region equal (`sync`).

use std::collections::BTreeSet;

use crate::ids::{BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, REGIONS_PER_CHUNK, Version};
use crate::memory::Arena;
use crate::replica::{ExtentDigest, Reply, View};
use crate::stripe::{Record, Urge};

use super::chunk::replicas_where;
use super::index::ChunkNo;
use super::plan::{Plan, VIEWS_MAX};
use super::requests::Step;
use super::sweep_queue::Visit;
use super::types::Correction;

/// Delay before a failed resync is retried.
pub(crate) const PAUSE_MS: u64 = 500;
/// A block is lost after it was unreadable for this long: the path to a drive may come back, with its data.
pub(crate) const UNREADABLE_MS: u64 = 20_000;
/// Most rounds of digests for one epoch of a region. Needing more indicates a persistent fault, and the resync is postponed.
pub(crate) const PASSES_MAX: u8 = 6;

/// What lies beneath an epoch of a resync's region: see `compare::removed`.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// That epoch, or zero.
    pub(crate) epoch: Version,
    pub(crate) is_running: bool,
    /// For each extent and member, the highest version of its lower records.
    pub(crate) newest: Vec<[Version; VIEWS_MAX]>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    Idle,
    /// See `summary`.
    Summing,
    Draining,
    Digesting,
    /// See `bytes`.
    Comparing,
    Hashing,
    GivingUp,
    /// See `missing`. The region is begun again afterwards.
    Replacing,
    /// Removes the leftovers of one epoch.
    Clearing,
    Copying,
    Merging,
    /// Removes records of zeros.
    Freeing,
    Flushing,
    Settling,
    /// Finished and unlocked, but with outstanding requests to lost disks.
    Ending,
}

/// Why a resync was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Work {
    /// To settle, verify or compare its region.
    #[default]
    Check,
    /// To copy it to a rebuilding replica.
    Rebuild,
    /// To find the empty regions of its chunk, which a rebuilding replica does not need. The resync locks nothing.
    Map,
    /// The same for equal regions, from the resync's on.
    Summary,
    /// To free the records that are not needed any more.
    Sweep(Visit),
    /// To sweep it, and then visit its stripes (`coding`).
    Code(Errand),
    /// To hash it. The resync changes nothing.
    Hash,
    /// To compare its bytes in the pass of `verify`.
    Verify,
}

/// What the visit of a coded region is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Errand {
    pub(crate) urge: Urge,
    pub(crate) ripe: Option<Ripe>,
}

/// The stripes of a region up to this version were flushed, in this configuration and turn of their group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ripe {
    pub(crate) version: Version,
    pub(crate) config: u32,
    pub(crate) turn: u32,
}

impl From<Urge> for Errand {
    fn from(urge: Urge) -> Self {
        Errand { urge, ripe: None }
    }
}

impl Work {
    /// Whether it needs an [`Allowance`](crate::mirror::Allowance).
    pub(crate) fn is_paced(self) -> bool {
        !matches!(self, Work::Check | Work::Map)
    }

    /// Whether it is about a chunk, and not about one region.
    pub(crate) fn sums(self) -> bool {
        matches!(self, Work::Map | Work::Summary)
    }

    /// What the digests of a region cost of an allowance, so that empty regions are paced too. A sweep's allowance is small,
    /// and its first visit to a chunk mostly finds nothing.
    pub(crate) fn digest_bytes(self) -> u64 {
        if matches!(self, Work::Sweep(_) | Work::Code(_)) {
            1 << 10
        } else {
            8 << 10
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Resync {
    pub(crate) stage: Stage,
    pub(crate) work: Work,
    pub(crate) chunk: ChunkNo,
    pub(crate) region: u8,
    pub(crate) began: u64,
    /// The epoch that is being made equal, and the next lower one that any member has.
    pub(crate) epoch: Version,
    pub(crate) next_epoch: Version,
    /// For each extent, the lowest epoch so far that has a record.
    pub(crate) above: [Option<Version>; EXTENTS_PER_REGION],
    /// The epochs that are done, each with the blocks of each extent that its records know.
    pub(crate) known: Vec<(Version, [BlockMask; EXTENTS_PER_REGION])>,
    /// The digests only find out which epoch is the highest.
    pub(crate) probing: bool,
    /// The region has records above epoch zero.
    pub(crate) has_upper: bool,
    /// The regions of the chunk in which a member may have records to sweep.
    pub(crate) layered: u64,
    /// The regions that a summary is for, and the answer of each member.
    pub(crate) to_summarise: u64,
    pub(crate) summaries: Vec<Option<Reply>>,
    pub(crate) verify: bool,
    /// The bytes of all extents are compared, not only of those in doubt.
    pub(crate) is_thorough: bool,
    /// The last version before the resync began. Higher ones were given by it.
    pub(crate) version_before: Version,
    pub(crate) bytes: Comparison,
    /// The corrections for the region. They go back to the mirror if the resync fails.
    pub(crate) corrections: Vec<Correction>,
    /// The indexes of those that were still for the bytes that the replicas had.
    pub(crate) corrected: BTreeSet<usize>,
    /// A divergence was not noted for lack of room.
    pub(crate) has_overflowed: bool,
    pub(crate) passes: u8,
    pub(crate) members: u8,
    pub(crate) in_sync: u8,
    pub(crate) out: [u32; VIEWS_MAX],
    pub(crate) failed: bool,
    /// A read did not match the digest, so the next digests verify all data.
    pub(crate) surprised: bool,
    pub(crate) installed: bool,
    /// Blocks that were lost according to the last digests.
    pub(crate) lost: [BlockMask; EXTENTS_PER_REGION],
    /// The region has no unknown blocks left. Its given-up mark is removed after the next flush.
    pub(crate) undo: bool,
    /// Bad data of an in-sync replica was repaired.
    pub(crate) last_repair: bool,
    /// For each replica the first bad block that is being repaired.
    pub(crate) repairing: [Option<(u16, u8)>; VIEWS_MAX],
    pub(crate) in_doubt: u8,
    /// Members whose region is marked as given up.
    pub(crate) given_up: u8,
    /// Members that may lack records of the region.
    pub(crate) suspect: u8,
    pub(crate) digests: [Option<Box<[ExtentDigest; EXTENTS_PER_REGION]>>; VIEWS_MAX],
    /// Memory for a region, taken when something has to be copied and kept while there is work.
    pub(crate) memory: Option<Arena>,
    pub(crate) plans: Vec<Plan>,
    /// The plans from this one on were not begun.
    pub(crate) next_extent: usize,
    pub(crate) reads_left: [u8; EXTENTS_PER_REGION],
    /// For a sweep: the records of each extent that stay so far, newest first.
    pub(crate) kept: [Vec<Record>; EXTENTS_PER_REGION],
    /// For each extent whose last kept record is being merged: the index of the newer record, and the blocks to move.
    pub(crate) merges: [Option<(usize, BlockMask)>; EXTENTS_PER_REGION],
    /// The extents for which that is done in the slot of the older record (`merge`).
    pub(crate) in_place: u16,
    /// The extents that have a divergence in any epoch so far.
    pub(crate) diverged: u16,
    /// Most blocks that all members take in such a merge.
    pub(crate) merge_max: u8,
    /// The resync has sent one.
    pub(crate) has_merged: bool,
    /// A record above epoch zero has no data.
    pub(crate) has_zeros: bool,
    /// The records to remove at the end, by extent and epoch.
    pub(crate) removals: Vec<(u8, Version)>,
    /// Epoch, replica and extent of the records that only an old copy has, or that were removed elsewhere, newest first.
    pub(crate) leftovers: Vec<(Version, u8, u8)>,
    pub(crate) survey: Survey,
    /// A record stays with a bad block, as when a crash has interrupted its removal.
    pub(crate) is_flawed: bool,
    /// The region needs another visit, and that has to verify it.
    pub(crate) sweep_again: bool,
    pub(crate) verifies_next: bool,
    /// The replicas of a region that is hashed have differed.
    pub(crate) differs: bool,
    /// Members that are not hashed yet, and the hash of each.
    pub(crate) unhashed: u8,
    pub(crate) hashes: [[u8; 32]; VIEWS_MAX],
}

/// The comparison of the bytes of one epoch. Bit `e` of a mask stands for extent `e` of the region.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// For each extent, the rebuilding members to which the resync has copied all of it.
    pub(crate) copied: [u8; EXTENTS_PER_REGION],
    /// Extents that were compared.
    pub(crate) done: u16,
    /// Of these, the extents that have a divergence.
    pub(crate) diverged: u16,
    /// What is being read: extent and replica, by the place in the resync's memory.
    pub(crate) reads: Vec<(u8, u8)>,
    /// The blocks that a correction replaces: extent, block, and the index of the correction.
    pub(crate) corrected: Vec<(usize, usize, usize)>,
}

impl Resync {
    /// The index in its chunk of an extent of the region.
    pub(crate) fn extent(&self, extent_no: usize) -> u16 {
        u16::from(self.region) * EXTENTS_PER_REGION as u16 + extent_no as u16
    }

    /// The index of the region in its volume.
    pub(crate) fn region_in_volume(&self) -> u64 {
        u64::from(self.chunk.0) * REGIONS_PER_CHUNK as u64 + u64::from(self.region)
    }

    /// A member's digest of an extent.
    pub(crate) fn digest(&self, replica: u8, extent_no: usize) -> &ExtentDigest {
        let digests = self.digests[usize::from(replica)].as_ref();
        &digests.expect("every member has answered")[extent_no]
    }

    /// The view that shows the records of the present epoch.
    pub(crate) fn view(&self) -> View {
        View::Epoch(self.epoch)
    }

    /// Whether the resync works on a region, as opposed to being free or waiting for abandoned requests.
    pub(crate) fn works(&self) -> bool {
        !matches!(self.stage, Stage::Idle | Stage::Ending)
    }

    /// Whether it prepares a visit.
    pub(crate) fn codes(&self) -> bool {
        self.works() && matches!(self.work, Work::Code(_))
    }

    /// Whether it frees the records that are not needed any more.
    pub(crate) fn sweeps(&self) -> bool {
        matches!(self.work, Work::Sweep(_)) && self.has_upper || self.codes()
    }

    /// Whether a member has a record in the region or has given it up, once all epochs were looked at.
    pub(crate) fn has_records(&self) -> bool {
        let mut oldest = self.digests.iter().flatten().flat_map(|digest| digest.iter());
        self.given_up != 0 || self.has_upper || oldest.any(|extent| extent.image.version != Version::ZERO)
    }

    /// Fails the resync if `on` is true for its chunk. The region is resynced again.
    pub(crate) fn fail_on(&mut self, on: impl Fn(ChunkNo) -> bool) {
        self.failed |= self.works() && on(self.chunk);
    }

    /// Takes memory for a region, unless the resync has it. Returns false if there is none.
    pub(crate) fn take_memory(&mut self) -> bool {
        if self.memory.is_none() {
            self.memory = Arena::new(EXTENTS_PER_REGION * BLOCKS_PER_EXTENT).ok();
        }
        self.memory.is_some()
    }

    pub(crate) fn waiting(&self) -> bool {
        self.out.iter().any(|&n| n > 0)
    }

    /// Members that are known to lack something that the step needs.
    pub(crate) fn lacking(&self, step: Step) -> u8 {
        let lacks = |other: u8| match step {
            Step::Read { extent, .. } if self.stage == Stage::Copying => {
                self.plans[usize::from(extent)].install[usize::from(other)].is_some()
            }
            Step::Digest { .. } => self.digests[usize::from(other)]
                .as_ref()
                .is_some_and(|digest| digest.iter().any(|extent| extent.bad & extent.image.valid != 0)),
            _ => false,
        };
        replicas_where(self.members & !(1 << step.replica()), lacks)
    }
}

/// A region with an unreadable block: the time of the last attempt, and the total time spent retrying.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unreadable {
    pub(crate) looked: u64,
    pub(crate) tried: u64,
}
