//! The rules for the state of replicas: the changes that an owner proposes, and the data that an operator gives up.
//!
//! * The last in-sync replica of a chunk never becomes stale, except when an operator gives up the data on its disk.
//!   Then the chunk falls back to an older copy (`salvage`), or starts again with all of its content lost.
//! * While a volume is attached, only its present owner changes the state of its replicas, and only from the present
//!   configuration. An operator who removes a disk changes them too, but only to stale, and the new configuration
//!   number tells the owner.
//! * A stale replica becomes in sync only after it was rebuilt. The boot in which it was rebuilt must be the disk's
//!   present one, if the disk's node reports boots.

use std::collections::BTreeSet;
use std::sync::Arc;

use unibody_dataplane::config::{Change, Outcome, Proposal};

use crate::{Disk, Refused, Replica, ReplicaState, State, Volume};

fn count_in_sync(slots: &[Replica]) -> usize {
    let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
    in_sync.count()
}

impl State {
    /// Applies a proposal of a volume's owner.
    pub(crate) fn propose(&mut self, name: &str, proposal: &Proposal) -> Result<Outcome, Refused> {
        let volume = self.volume(name)?;
        if volume.owner.is_none() || proposal.generation.0 != volume.generation {
            return Ok(Outcome::Fenced);
        }
        if proposal.config != volume.config {
            return Ok(Outcome::Moved(volume.to_config()));
        }
        // A replica that was brought up to date in an earlier boot may lack writes that the disk has lost since.
        let is_of_earlier_boot = match &proposal.change {
            Change::MarkInSync { disk, boot, .. } => {
                let record = self.disks.get(&Disk(*disk));
                record.is_some_and(|record| record.boot != 0 && record.boot != boot.0)
            }
            _ => false,
        };
        let moment = volume.next_moment(self.format);
        if let Change::Missing(disk, chunks) = &proposal.change {
            let mut last = volume.chunks_without(|other| other.0 != *disk);
            last.retain(|&chunk| chunks.contains(&chunk) && volume.old_copy(chunk, Disk(*disk)).is_some());
            self.give_up_chunks(name, Disk(*disk), last);
        }
        let volume = self.volume_mut(name)?;
        // Even a proposal that changes nothing raises the configuration number, which invalidates every other proposal
        // that was made from the old one.
        volume.config += 1;
        let (disk, chunks) = match &proposal.change {
            Change::Columns(states) => {
                volume.set_columns(states);
                return Ok(Outcome::Committed(volume.to_config()));
            }
            Change::Lifted(bands) => {
                volume.drop_bands(bands);
                return Ok(Outcome::Committed(volume.to_config()));
            }
            Change::Swept { number } => {
                volume.swept(*number, moment.is_some() && volume.has_remnants());
                return Ok(Outcome::Committed(volume.to_config()));
            }
            Change::MarkStale { disk, chunks, .. }
            | Change::Missing(disk, chunks)
            | Change::StartRebuild { disk, chunks }
            | Change::MarkInSync { disk, chunks, .. } => (Disk(*disk), chunks),
        };
        volume.chunks.change(chunks.iter().copied(), |_, slots| {
            let in_sync = count_in_sync(slots);
            if matches!(proposal.change, Change::StartRebuild { .. }) {
                // The new replica takes the place of an earlier one on its disk.
                for slot in slots.iter_mut().filter(|slot| !slot.is_old()) {
                    slot.old.take_if(|old| old.disk == disk);
                }
            }
            let Some(slot) = slots.iter_mut().find(|slot| slot.disk == disk) else {
                return;
            };
            match &proposal.change {
                Change::MarkStale { no_space, .. } => {
                    if slot.state != ReplicaState::InSync || in_sync > 1 {
                        slot.fall_behind(moment);
                        slot.no_space |= no_space;
                    }
                }
                Change::Swept { .. } | Change::Columns(_) | Change::Lifted(_) => {}
                Change::Missing(..) => _ = slot.old.take_if(|old| old.disk == disk),
                Change::StartRebuild { .. } => {
                    if slot.state == ReplicaState::Stale {
                        (slot.state, slot.begun) = (ReplicaState::Rebuilding, moment.is_some());
                    }
                }
                Change::MarkInSync { boot, power, .. } => {
                    if slot.state != ReplicaState::Stale && !is_of_earlier_boot {
                        // A partial copy is recorded before its regions are settled.
                        slot.begun &= slot.lost && slot.state == ReplicaState::InSync;
                        (slot.state, slot.old) = (ReplicaState::InSync, None);
                        (slot.no_space, slot.lost) = (false, false);
                        (slot.boot, slot.power) = (boot.0, power.0);
                    }
                }
            }
        });
        volume.forget_remnants();
        Ok(Outcome::Committed(volume.to_config()))
    }

    /// Marks the replicas on a disk stale, because an operator has removed the disk. If `lost` is true, chunks whose
    /// only in-sync replica is there give it up; otherwise that replica stays in sync.
    pub(crate) fn mark_disk_stale(&mut self, disk: Disk, lost: bool) {
        if lost && self.format >= crate::FORMAT_WITH_STAMPS {
            self.give_up_disk(disk);
        }
        if lost {
            self.forget_columns(disk, |_, _| false);
        }
        let out = self.disks_out();
        let affected = |volume: &Arc<Volume>| {
            volume.has_replica(|slot| slot.disk == disk && slot.state != ReplicaState::Stale)
        };
        self.volumes.change_each(affected, |volume| {
            let volume = Arc::make_mut(volume);
            let (copies, config) = (volume.mirror as usize, volume.config + 1);
            let changed = volume.chunks.change_all(|slots| {
                let in_sync = count_in_sync(slots);
                let is_on_disk = |slot: &Replica| slot.disk == disk && slot.state == ReplicaState::InSync;
                if lost && in_sync == 1 && slots.iter().any(is_on_disk) {
                    return restart_without_content(slots, copies, disk, &out, config);
                }
                for slot in slots.iter_mut().filter(|slot| slot.disk == disk) {
                    let last = slot.state == ReplicaState::InSync && in_sync == 1;
                    if !last && slot.state != ReplicaState::Stale {
                        slot.state = ReplicaState::Stale;
                    }
                }
            });
            volume.config += u32::from(changed);
        });
        self.forget_copies(disk, true);
    }

    /// The disks that are being removed.
    pub(crate) fn disks_out(&self) -> BTreeSet<Disk> {
        let out = self.disks.iter().filter(|(_, record)| record.out);
        out.map(|(disk, _)| *disk).collect()
    }
}

/// Gives up the last in-sync replica of a chunk, which is on `disk`. The replicas on disks that are not being removed
/// take over, with all content lost. If there are none, the replica on `disk` is marked lost, so that it can be created
/// on another disk.
pub(crate) fn restart_without_content(
    slots: &mut Vec<Replica>,
    copies: usize,
    disk: Disk,
    out: &BTreeSet<Disk>,
    incarnation: u32,
) {
    let has_remaining = slots.iter().any(|slot| !out.contains(&slot.disk));
    // A chunk that was being moved has a successor, to which nothing can be copied any more. Remove it.
    let newest = slots.iter().rposition(|slot| slot.disk != disk);
    if let Some(newest) = newest.filter(|_| !has_remaining && slots.len() > copies) {
        slots.remove(newest);
    }
    for slot in slots {
        if !out.contains(&slot.disk) || slot.disk == disk && !has_remaining {
            *slot = Replica::lost(slot.disk.0, incarnation);
        } else {
            slot.state = ReplicaState::Stale;
        }
    }
}
