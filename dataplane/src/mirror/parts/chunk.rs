//! A chunk and its replicas: as committed, and as this owner knows them.
//!
//! Each replica has a number in its chunk, which another one gets when it is gone. `derive` computes masks of replicas whenever one
//! changes; bit `i` stands for the replica with the number `i`.

use crate::config::{REPLICAS_MAX, ReplicaPast, ReplicaState};
use crate::ids::{BootId, EXTENTS_PER_REGION, PowerId};
use crate::planted::{self, Bug};

use super::tally::Tally;

/// The proposal that a replica needs, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChangeKind {
    Stale {
        no_space: bool,
    },
    /// Record the boot of a newly created replica. An operation is waiting for the commit.
    First,
    Missing,
    Promote,
    Rebuild,
    /// Like `First`, but no operation is waiting.
    Record,
    Renew,
}

/// Milliseconds after which a repaired block that turns bad again counts as a new fault.
pub(crate) const REPAIRED_MS: u64 = 60_000;

/// Why a replica is not trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplicaFault {
    #[default]
    No,
    /// The disk is unreachable, or has returned and the replica is not evaluated yet.
    Disk,
    /// The replica lacks data and must become stale.
    Data,
    /// The disk was full, so the replica must become stale.
    NoSpace,
    /// The replica does not retain written data and must become stale.
    Rotten,
    /// The disk may have lost writes that another disk still has, so the replica must become stale.
    Doubted,
    /// A request to the replica hangs while its disk answers others, so the replica must become stale.
    Late,
}

impl ReplicaFault {
    /// Whether the replica should move to another disk.
    pub(crate) fn elsewhere(self) -> bool {
        matches!(
            self,
            ReplicaFault::NoSpace | ReplicaFault::Rotten | ReplicaFault::Late
        )
    }
}

/// The bad block of a replica that was repaired last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LastRepair {
    pub(crate) extent: u16,
    pub(crate) block: u8,
    /// How many times in a row it was repaired.
    pub(crate) times: u8,
    pub(crate) at: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Replica {
    pub(crate) used: bool,
    pub(crate) disk: u16,
    pub(crate) incarnation: u32,
    pub(crate) state: ReplicaState,
    /// Boot and power cycle of its disk when the replica was last trusted.
    pub(crate) boot: BootId,
    pub(crate) power: PowerId,
    /// The boot that the control state has recorded.
    pub(crate) recorded: BootId,
    pub(crate) lost: ReplicaFault,
    /// The control state refused a change; it is proposed again later.
    pub(crate) refused: bool,
    /// Promotion is proposed but not decided. Writes require the replica; reads do not use it.
    pub(crate) pending: bool,
    /// The replica is rebuilding and exists on its disk. Regions in `clean` are equal and receive every write.
    pub(crate) active: bool,
    pub(crate) clean: u64,
    /// Set when a rebuild has copied all regions: the `seq` that must be flushed before promotion.
    pub(crate) flush_want: Option<u64>,
    pub(crate) not_before: u64,
    pub(crate) creating: bool,
    pub(crate) present: bool,
    pub(crate) doubtful: u64,
    /// The replica lacked records when its disk was sealed.
    pub(crate) suspect: bool,
    pub(crate) counted: bool,
    pub(crate) faulty: bool,
    pub(crate) alone: bool,
    /// The proposal that the replica needs.
    pub(crate) change: Option<ChangeKind>,
    /// The `seq` of its last answered write, or of its seal if it may have unflushed writes of an earlier
    /// owner.
    pub(crate) last_write: u64,
    /// The replica was lost while it had acknowledged, unflushed writes.
    pub(crate) lost_unflushed: bool,
    pub(crate) last_repair: LastRepair,
    /// The replica was dropped as rotten. Data copied to it is read back before it counts as equal.
    pub(crate) rotten: bool,
    /// The chunk's former content is lost, so the replica is usable only after all its regions are given up.
    pub(crate) begins_lost: bool,
    pub(crate) past: ReplicaPast,
}

impl Default for Replica {
    fn default() -> Self {
        Replica {
            used: false,
            disk: 0,
            incarnation: 0,
            state: ReplicaState::Stale,
            boot: BootId::default(),
            power: PowerId::default(),
            recorded: BootId::default(),
            lost: ReplicaFault::No,
            refused: false,
            pending: false,
            active: false,
            clean: 0,
            flush_want: None,
            not_before: 0,
            creating: false,
            present: false,
            doubtful: 0,
            suspect: false,
            counted: false,
            faulty: false,
            alone: false,
            change: None,
            last_write: 0,
            lost_unflushed: false,
            last_repair: LastRepair::default(),
            rotten: false,
            begins_lost: false,
            past: ReplicaPast::default(),
        }
    }
}

impl Replica {
    /// A replica as committed, of which nothing else is known yet.
    pub(crate) fn of(committed: &crate::config::Replica, disk: u16) -> Self {
        Replica {
            used: true,
            begins_lost: committed.lost,
            past: committed.past,
            disk,
            incarnation: committed.incarnation,
            state: committed.state,
            boot: committed.boot,
            power: committed.power,
            recorded: committed.boot,
            lost: if committed.state == ReplicaState::InSync {
                ReplicaFault::Disk
            } else {
                ReplicaFault::No
            },
            ..Replica::default()
        }
    }
}

/// The search for regions that the rebuilding replicas of a chunk already have (`summary`).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Shortcut {
    pub(crate) needs_map: bool,
    /// Regions that have records on both sides, and no summary yet.
    pub(crate) to_summarise: u64,
    /// A resync waits for maps or summaries. No write and no other resync has reached these regions since it asked.
    pub(crate) is_asked: bool,
    pub(crate) untouched: u64,
    /// Regions whose bad block has waited for an old copy. They are verified when the next replica begins, since their records are equal.
    pub(crate) flawed: u64,
    /// The regions with records on an in-sync replica, and the number of its records, by its last map.
    pub(crate) stored: Option<(u64, u32)>,
}

impl Shortcut {
    /// An estimate of the records in these regions.
    fn extents_in(&self, regions: u64) -> u32 {
        match self.stored {
            Some((records, extents @ 1..)) => {
                extents.saturating_mul((records & regions).count_ones()) / records.count_ones().max(1)
            }
            _ => regions.count_ones() * EXTENTS_PER_REGION as u32,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) replicas: [Replica; REPLICAS_MAX],
    pub(crate) ready: bool,
    /// The chunk has been ready under this owner, so it may hold acknowledged writes.
    pub(crate) served: bool,
    /// Regions that need a resync before their next use.
    pub(crate) unsettled: u64,
    /// Regions in which only the interrupted writes of this owner can be torn.
    pub(crate) intact: u64,
    /// Regions locked by a resync.
    pub(crate) locked: u64,
    /// Regions whose resync waits for a retry: it has found no room on the last replica, or needs an old copy (`repair`).
    pub(crate) starved: u64,
    /// Regions to be verified, and regions to be compared in the background.
    pub(crate) check: u64,
    pub(crate) compare: u64,
    /// Regions whose bytes are all to be compared.
    pub(crate) thorough: u64,
    /// Regions that were given up, among those that this owner has compared.
    pub(crate) given_up: u64,
    pub(crate) shortcut: Shortcut,
    /// Number of pieces that are in flight or have outstanding requests.
    pub(crate) pieces: u32,
    /// Number of direct reads in flight.
    pub(crate) direct: u32,
    /// The chunk's current contribution to the volume's counts.
    pub(crate) counted: Tally<u16>,
    /// Round-robin cursor: the region after the one last picked for a resync.
    pub(crate) turn: u8,
    /// No resync starts before this time.
    pub(crate) pause_until: u64,
    // These masks are derived from the replicas.
    pub(crate) in_sync: u8,
    pub(crate) lost: u8,
    pub(crate) pending: u8,
    pub(crate) active: u8,
    pub(crate) reachable: u8,
    pub(crate) copies: u8,
}

impl Chunk {
    /// Derives the masks from the replicas. `is_sealed` tells whether the disk with a given index is sealed.
    pub(crate) fn derive(&mut self, is_sealed: impl Fn(u16) -> bool) {
        (
            self.in_sync,
            self.lost,
            self.pending,
            self.active,
            self.reachable,
            self.copies,
        ) = (0, 0, 0, 0, 0, 0);
        for (replica_no, replica) in self
            .replicas
            .iter()
            .enumerate()
            .filter(|(_, replica)| replica.used)
        {
            let bit = 1u8 << replica_no;
            let when = |is: bool| if is { bit } else { 0 };
            self.copies += 1;
            self.in_sync |= when(replica.state == ReplicaState::InSync);
            self.lost |= when(replica.lost != ReplicaFault::No);
            self.pending |= when(replica.pending);
            self.active |= when(replica.active);
            self.reachable |= when(replica.present && is_sealed(replica.disk));
        }
    }

    /// Regions whose operations have to wait.
    #[inline]
    pub(crate) fn hold(&self) -> u64 {
        if self.ready {
            self.unsettled | self.locked
        } else {
            !0
        }
    }

    /// The replicas required for a write to the region, and the subset that is not lost.
    #[inline]
    pub(crate) fn targets(&self, region: u8) -> (u8, u8) {
        let mut need = self.in_sync | self.pending;
        if self.active != 0 {
            let mut left = self.active;
            while left != 0 {
                let replica = left.trailing_zeros();
                left &= left - 1;
                if self.replicas[replica as usize].clean >> region & 1 != 0 {
                    need |= 1 << replica;
                }
            }
        }
        if planted::on(Bug::PendingPromotionForgotten) {
            need &= !self.pending;
        }
        (need, need & !self.lost)
    }

    /// The replicas that can be read.
    #[inline]
    pub(crate) fn readable(&self) -> u8 {
        self.in_sync & !self.lost
    }

    /// Whether an in-sync replica whose disk was lost is waited for instead of dropped. That is so while all trusted
    /// replicas are suspect: it may have records that they lost.
    pub(crate) fn awaits(&self, replica: &Replica) -> bool {
        let is_suspect = |replica_no: u8| self.replicas[usize::from(replica_no)].suspect;
        replica.lost == ReplicaFault::Disk
            && self.unsettled != 0
            && replicas_in(self.readable()).all(is_suspect)
    }

    /// The rebuilding replicas that are equal in the region.
    pub(crate) fn equal(&self, region: u8) -> u8 {
        replicas_where(self.active & !self.lost, |replica| {
            self.replicas[usize::from(replica)].clean >> region & 1 != 0
        })
    }

    /// Whether all in-sync replicas were tried. One that is lost for the moment may still have the data.
    pub(crate) fn all_asked(&self, tried: u8) -> bool {
        tried != 0 && self.readable() != 0 && self.in_sync & !tried == 0
    }

    /// The only in-sync replica, if the chunk should have more.
    #[inline]
    pub(crate) fn sole(&self) -> Option<u8> {
        (self.copies > 1 && self.in_sync.count_ones() == 1).then(|| self.in_sync.trailing_zeros() as u8)
    }

    /// Regions that some rebuilding replica still lacks.
    pub(crate) fn unclean_regions(&self) -> u64 {
        self.replicas
            .iter()
            .filter(|replica| replica.active)
            .fold(0, |regions, replica| regions | !replica.clean)
    }

    /// Regions that need a resync, excluding those that only await a background comparison.
    pub(crate) fn regions(&self) -> u64 {
        self.unsettled | self.check | self.thorough | self.unclean_regions()
    }

    /// The regions in which no resync can begin now.
    pub(crate) fn busy(&self) -> u64 {
        self.locked | self.starved
    }

    /// Whether every in-sync replica is trusted and exists on a reachable disk.
    pub(crate) fn all_present(&self) -> bool {
        self.in_sync & (self.lost | !self.reachable) == 0
    }

    /// Whether the replica is being rebuilt and equal everywhere.
    pub(crate) fn is_complete(&self, replica_no: usize) -> bool {
        let replica = &self.replicas[replica_no];
        let rebuilding =
            replica.used && replica.state == ReplicaState::Rebuilding && replica.lost == ReplicaFault::No;
        rebuilding && replica.active && replica.clean == !0 && self.ready && self.unsettled == 0
    }

    /// The chunk's contribution to the volume's counts.
    pub(crate) fn tally(&self) -> Tally<u16> {
        let mut tally = Tally::<u16>::default();
        for replica in self.replicas.iter().filter(|replica| replica.used) {
            match replica.state {
                ReplicaState::InSync if replica.lost == ReplicaFault::No => tally.in_sync += 1,
                ReplicaState::InSync => tally.lost += 1,
                ReplicaState::Stale => tally.stale += 1,
                ReplicaState::Rebuilding => {
                    tally.rebuilding += 1;
                    tally.unequal += (!replica.clean).count_ones() as u16;
                    let extents = self
                        .shortcut
                        .extents_in(!replica.clean)
                        .try_into()
                        .unwrap_or(u16::MAX);
                    tally.extents = tally.extents.saturating_add(extents);
                }
            }
        }
        tally.unready = u16::from(!self.ready);
        tally.finish(self.copies.into(), self.served);
        tally
    }
}

impl LastRepair {
    /// Whether another fault of the block would count as the same one.
    pub(crate) fn counts(&self, now: u64) -> bool {
        self.times > 0 && now.saturating_sub(self.at) < REPAIRED_MS
    }
}

/// The replicas of a mask for which `is` holds.
pub(crate) fn replicas_where(mask: u8, is: impl Fn(u8) -> bool) -> u8 {
    replicas_in(mask)
        .filter(|&replica| is(replica))
        .fold(0, |those, replica| those | 1 << replica)
}

/// The numbers of the replicas in a mask.
pub(crate) fn replicas_in(mask: u8) -> impl Iterator<Item = u8> {
    (0..REPLICAS_MAX as u8).filter(move |replica| mask >> replica & 1 != 0)
}
