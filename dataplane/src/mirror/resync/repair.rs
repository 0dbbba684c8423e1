//! Decides when an unreadable block is recorded as lost, and when a replica that does not retain repairs is dropped.

use crate::ids::EXTENTS_PER_REGION;
use crate::mirror::Mirror;
use crate::mirror::parts::chunk::{LastRepair, REPAIRED_MS, Replica, ReplicaFault, replicas_in};
use crate::mirror::parts::index::{ChunkNo, ResyncId};
use crate::mirror::parts::plan::{Plan, Source, VIEWS_MAX};
use crate::mirror::parts::resync::{PAUSE_MS, UNREADABLE_MS, Unreadable};
use crate::planted::{self, Bug};

/// The interval between two attempts adds at most this much to the time for which a block was unreadable.
const LOOK_MS: u64 = UNREADABLE_MS / 4;
/// A block that waits for an old copy is tried so often at most, after its first [`UNREADABLE_MS`].
const TRIES: u64 = 16;
/// How often a block is repaired before its replica is dropped.
const REPAIRS_MAX: u8 = 2;
/// Whether the replica is needed as a source: the plan copies a block from it, and no other in-sync replica has the
/// complete extent.
fn gives(plan: &Plan, replica: u8, in_sync: u8) -> bool {
    if replicas_in(in_sync & !(1 << replica)).any(|other| plan.install[usize::from(other)].is_none()) {
        return false;
    }
    let others = (0..).zip(plan.install).filter(|&(other, _)| other != replica);
    let sent = others.fold(0, |blocks, (_, install)| blocks | install.unwrap_or(0));
    (0..).zip(plan.source).any(|(block_no, source)| {
        let from_it = matches!(source, Source::Good(from) | Source::Raw(from) if from == replica);
        from_it && sent >> block_no & 1 != 0
    })
}

impl Unreadable {
    /// Counts another attempt. Returns whether there were enough.
    pub(in crate::mirror) fn is_over(&mut self, now: u64) -> bool {
        self.tried += now.saturating_sub(self.looked).min(LOOK_MS);
        self.looked = now;
        self.tried >= UNREADABLE_MS
    }
}

impl Mirror {
    /// Whether the plan would give up a block for the sake of a rebuilding replica, while an old copy that may have it is away. If so,
    /// the region stays unfinished for [`Limits::old_copy_ms`](crate::mirror::Limits::old_copy_ms), and the others go on. The record of a
    /// lost block would overwrite the good one when its disk returns.
    fn awaits_old_copy(&mut self, resync_id: ResyncId) -> bool {
        let resync = &mut self.resyncs[resync_id];
        let (chunk_no, chunk) = (resync.chunk, &mut self.chunks[resync.chunk]);
        let is_away = |(replica, i): (&Replica, u8)| {
            replica.past.has_left_old || replica.past.is_old && resync.members >> i & 1 == 0
        };
        if resync.members & !(resync.in_sync | chunk.pending) == 0
            || resync.plans.iter().all(|plan| plan.given_up() == 0)
            || !chunk.replicas.iter().zip(0..).any(is_away)
            || self.limits.old_copy_ms == 0
            || planted::on(Bug::LostBeforeOldCopy)
        {
            return false;
        }
        let first = Unreadable {
            looked: self.now,
            tried: 0,
        };
        let seen = self.unreadable.entry((chunk_no, resync.region)).or_insert(first);
        if seen.tried >= UNREADABLE_MS {
            let rested = (self.now - seen.looked).min(self.limits.old_copy_ms / TRIES);
            (seen.tried, seen.looked) = (seen.tried + rested, seen.looked + rested);
        }
        resync.failed = !seen.is_over(self.now) || seen.tried < self.limits.old_copy_ms;
        if resync.failed {
            chunk.starved |= 1 << resync.region;
            chunk.shortcut.flawed |= 1 << resync.region;
            self.agenda.put_off.insert(chunk_no);
        }
        resync.failed
    }

    /// The regions of a chunk that have waited long for a block, and are tried less often: a bad sector holds its disk up.
    pub(in crate::mirror) fn resting_regions(&self, chunk_no: ChunkNo) -> u64 {
        let all = self.unreadable.range((chunk_no, 0)..=(chunk_no, u8::MAX));
        let resting = all.filter(|(_, seen)| {
            seen.tried >= UNREADABLE_MS && self.now < seen.looked + self.limits.old_copy_ms / TRIES
        });
        resting.fold(0, |regions, ((_, region), _)| regions | 1 << region)
            & self.chunks[chunk_no].shortcut.flawed
            & !self.chunks[chunk_no].unsettled
    }

    /// Whether the plan would give up a block that may become readable again. If so, postpones the resync. With `adopt` that
    /// includes a block that it leaves as it is: it may be torn, and can be adopted only before the region is settled.
    pub(super) fn may_be_readable(&mut self, resync_id: ResyncId, adopt: bool) -> bool {
        if self.awaits_old_copy(resync_id) {
            return true;
        }
        let resync = &mut self.resyncs[resync_id];
        let unreadable = |extent_no: usize| {
            let digests = replicas_in(resync.in_sync)
                .filter_map(|replica| resync.digests[usize::from(replica)].as_ref());
            digests.fold(0, |blocks, digest| {
                // A block that the device did return has rotted, and will not get better.
                let returned = (0..).zip(digest[extent_no].found).filter(|&(_, crc)| crc != 0);
                blocks
                    | returned.fold(
                        digest[extent_no].unreadable & digest[extent_no].image.valid,
                        |left, (block_no, _)| left & !(1 << block_no),
                    )
            })
        };
        let given_up = |plan: &Plan| {
            let left = (0..)
                .zip(plan.source)
                .filter(|&(_, source)| adopt && source == Source::None);
            left.fold(plan.given_up(), |blocks, (block_no, _)| {
                blocks | plan.image.valid & 1 << block_no
            })
        };
        if (0..EXTENTS_PER_REGION)
            .all(|extent_no| given_up(&resync.plans[extent_no]) & unreadable(extent_no) == 0)
        {
            return false;
        }
        let first = Unreadable {
            looked: self.now,
            tried: 0,
        };
        let seen = self
            .unreadable
            .entry((resync.chunk, resync.region))
            .or_insert(first);
        let hope = !seen.is_over(self.now);
        if hope {
            resync.failed = true;
            let (chunk_no, region) = (resync.chunk, resync.region);
            // The time counts only while the chunk has a region to resync, which a sweep or a visit is not.
            if self.chunks[chunk_no].regions() == 0 {
                self.check_region((chunk_no, region));
            }
            self.pause(chunk_no);
        }
        hope
    }

    /// Looks for replicas that do not retain repairs. Returns true if one was marked lost, which also fails the resync.
    pub(super) fn give_up_rotten(&mut self, resync_id: ResyncId) -> bool {
        let now = self.now;
        let resync = &mut self.resyncs[resync_id];
        let (chunk_no, region, in_sync) = (resync.chunk, resync.region, resync.in_sync);
        resync.repairing = [None; VIEWS_MAX];
        // This is computed before the loop below changes plans: a skipped repair of one replica must not make
        // another one dispensable.
        let gives: [bool; VIEWS_MAX] = std::array::from_fn(|replica| {
            resync
                .plans
                .iter()
                .any(|plan| gives(plan, replica as u8, in_sync))
        });
        for replica in replicas_in(resync.members) {
            let first = resync.plans.iter().enumerate().find_map(|(extent_no, plan)| {
                let blocks =
                    plan.install[usize::from(replica)].filter(|_| plan.repairs >> replica & 1 != 0)?;
                let extent = u16::from(region) * EXTENTS_PER_REGION as u16 + extent_no as u16;
                Some((extent, blocks.trailing_zeros() as u8))
            });
            let Some((extent, block)) = first else { continue };
            resync.repairing[usize::from(replica)] = Some((extent, block));
            let last_repair = &self.chunks[chunk_no].replicas[usize::from(replica)].last_repair;
            let again = (last_repair.extent, last_repair.block) == (extent, block)
                && last_repair.times >= REPAIRS_MAX
                && now.saturating_sub(last_repair.at) < REPAIRED_MS;
            if !again {
                continue;
            }
            if in_sync & !(1 << replica) != 0 && !gives[usize::from(replica)] {
                self.lose_replicas(chunk_no, 1 << replica, ReplicaFault::Rotten);
                return true;
            }
            // The replica is still needed. Its bad block stays, and is read from others.
            for plan in &mut resync.plans {
                if plan.repairs >> replica & 1 != 0 {
                    plan.install[usize::from(replica)] = None;
                }
            }
            resync.repairing[usize::from(replica)] = None;
        }
        false
    }

    /// Counts the repairs of a resync that were written.
    pub(super) fn count_repairs(&mut self, resync_id: ResyncId) {
        let (chunk_no, now) = (self.resyncs[resync_id].chunk, self.now);
        for replica in replicas_in(self.resyncs[resync_id].members) {
            let Some((extent, block)) = self.resyncs[resync_id].repairing[usize::from(replica)] else {
                continue;
            };
            let last_repair = &mut self.chunks[chunk_no].replicas[usize::from(replica)].last_repair;
            let (same, age) = (
                (last_repair.extent, last_repair.block) == (extent, block),
                now.saturating_sub(last_repair.at),
            );
            if !same && last_repair.times > 0 && age < 2 * PAUSE_MS {
                // If two blocks turn bad alternately, the first one keeps its count.
                continue;
            }
            let again = same && age < REPAIRED_MS;
            let times = if again {
                last_repair.times.saturating_add(1)
            } else {
                1
            };
            *last_repair = LastRepair {
                extent,
                block,
                times,
                at: now,
            };
        }
    }
}
