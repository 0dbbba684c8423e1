//! The rules for older copies of disks: a disk was replaced by a restored image or snapshot of itself.
//!
//! The state records the position of every disk: its newest checkpoint and journal entry. A node that opens a disk
//! first compares the disk's position with the recorded one, and then reports it. The recorded position never
//! decreases, even if a report arrives late.
//!
//! An older copy may be opened only after its position was recorded in `DiskRecord::older`. Two commands do that:
//! * `Command::DiskOlder`, if every chunk on the copy is in sync on another disk: its replicas become stale and are
//!   rebuilt.
//! * `Command::AcceptOlder`, if an operator accepts the old data. This also works for replicas that `DiskOlder` has
//!   made stale, as long as the copy has not been opened.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::{DiskUuid, Generation, VolumeId};
use unibody_dataplane::planted::{self, Bug};
use unibody_dataplane::store::{MinSeal, MinSeals, Position};

use crate::ids::{disk_uuid, hex_u128, position};
use crate::storage::owners::GENERATIONS_END;
use crate::{Applied, Disk, FORMAT_WITH_SAFE_DEFAULTS, Refused, Replica, ReplicaState, State, Volume};

/// An older copy of a disk that a node has found. Commands that contain it are refused if the disk was opened since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OlderDisk {
    /// The disk.
    #[serde(with = "disk_uuid")]
    pub disk: DiskUuid,
    /// The disk's last boot in the state when the copy was found.
    #[serde(with = "hex_u128")]
    pub boot: u128,
    /// The position of the copy.
    #[serde(with = "position")]
    pub found: Position,
    /// The position of the disk, as the node that found the copy knows it.
    #[serde(with = "position")]
    pub recorded: Position,
}

/// A disk that is out of service, and whose newer data is given up in favour of older copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AbsentDisk {
    /// The disk.
    #[serde(with = "disk_uuid")]
    pub disk: DiskUuid,
    /// The disk's last boot in the state when the copy was found.
    #[serde(with = "hex_u128")]
    pub boot: u128,
}

/// The boot that is recorded for replicas on an older copy, so that they can be recognised later. It is not random, and
/// does not collide with random boots.
fn boot_of(found: Position) -> u128 {
    u128::from(found.checkpoint) << 64 | u128::from(found.journal)
}

/// Marks a replica on an older copy stale, and records `boot`, which comes from [`boot_of`].
fn mark_behind(slot: &mut Replica, boot: u128) {
    if slot.state == ReplicaState::InSync && slot.boot != 0 {
        slot.boot = boot;
    }
    slot.state = ReplicaState::Stale;
}

impl State {
    /// Records that a disk was opened, and its position.
    pub(crate) fn disk_up(
        &mut self,
        disk: DiskUuid,
        boot: u128,
        position: Position,
    ) -> Result<Applied, Refused> {
        let record = self.disk_mut(disk)?;
        if position != Position::default() {
            if position < record.position && !planted::on(Bug::LateDiskUp) {
                return Err(Refused::DiskMovedOn(Disk(disk)));
            }
            (record.position, record.older) = (position, None);
        }
        record.boot = boot;
        Ok(Applied::Done)
    }

    /// Refuses the command if the disk was opened since the proposer looked.
    pub(crate) fn check_boot(&self, disk: DiskUuid, boot: u128) -> Result<(), Refused> {
        let record = self.disks.get(&Disk(disk)).ok_or(Refused::NoDisk(Disk(disk)))?;
        match record.boot == boot {
            true => Ok(()),
            false => Err(Refused::DiskMovedOn(Disk(disk))),
        }
    }

    fn check_older(&self, older: &OlderDisk) -> Result<(), Refused> {
        self.check_boot(older.disk, older.boot)?;
        // The newer disk may have returned after the copy was found but before its boot was looked up.
        let is_back = self.disks[&Disk(older.disk)].position > older.recorded;
        match older.found < older.recorded && !is_back {
            true => Ok(()),
            false => Err(Refused::DiskMovedOn(Disk(older.disk))),
        }
    }

    /// What owners must know before they use this disk. Only one that was ever found below its position asks for anything, and
    /// it does so for good, because nothing tells when the last owner has heard.
    pub fn min_seals(&self, disk: Disk) -> MinSeals {
        let record = self.disks.get(&disk);
        if !record.is_some_and(|record| record.older.is_some() || record.position.has_leapt()) {
            return MinSeals::new();
        }
        let min_seal = |volume: &Arc<Volume>| {
            let min_seal = MinSeal {
                generation: Generation(volume.generation),
                stamp: volume.stamp,
            };
            (VolumeId(volume.id), min_seal)
        };
        self.volumes.values().map(min_seal).collect()
    }

    /// Allows an older copy to be opened.
    fn open_older(&mut self, older: &OlderDisk) -> Result<(), Refused> {
        let record = self.disk_mut(older.disk)?;
        record.position = record.position.max(older.recorded);
        record.older = Some(older.found);
        self.forget_copies(Disk(older.disk), false);
        Ok(())
    }

    /// Marks all replicas on an older copy stale. Refused if one of them is the last in-sync replica of its chunk.
    pub(crate) fn disk_older(&mut self, older: &OlderDisk) -> Result<Applied, Refused> {
        self.check_older(older)?;
        let disk = Disk(older.disk);
        let alone = self.alone_on(disk, |_| true);
        if let Some((volume, _)) = alone.into_iter().next() {
            return Err(Refused::LastCopy { disk, volume });
        }
        let counts = |slot: &Replica| slot.disk == disk && slot.state != ReplicaState::Stale;
        let affected = |volume: &Arc<Volume>| volume.has_replica(counts);
        self.volumes.change_each(affected, |volume| {
            let volume = Arc::make_mut(volume);
            volume.chunks.change_all(|slots| {
                let slots = slots.iter_mut().filter(|slot| counts(slot));
                slots.for_each(|slot| mark_behind(slot, boot_of(older.found)));
            });
            volume.config += 1;
        });
        self.forget_columns(disk, |_, _| false);
        self.open_older(older)?;
        Ok(Applied::Done)
    }

    /// Accepts the data of older copies. If several copies have replicas of a chunk, these stay in sync with each
    /// other, and replicas on absent disks are rebuilt. If a disk in service has a newer replica of a chunk, that one
    /// is kept.
    ///
    /// Writes that were acknowledged to guests are lost by this. So the affected volumes get a new generation, and
    /// their contents a new identity.
    pub(crate) fn accept_older(
        &mut self,
        accepted: &[OlderDisk],
        absent: &[AbsentDisk],
        salt: u128,
    ) -> Result<Applied, Refused> {
        accepted.iter().try_for_each(|older| self.check_older(older))?;
        absent
            .iter()
            .try_for_each(|absent| self.check_boot(absent.disk, absent.boot))?;
        let boots: BTreeMap<Disk, u128> = accepted
            .iter()
            .map(|older| (Disk(older.disk), boot_of(older.found)))
            .collect();
        // The replica is in sync, or was until `DiskOlder` marked it stale.
        let usable = |slot: &Replica| {
            boots.get(&slot.disk).is_some_and(|boot| match slot.state {
                ReplicaState::InSync => !slot.lost,
                state => state == ReplicaState::Stale && slot.boot == *boot,
            })
        };
        let is_newer = |slot: &Replica| {
            let is_given_up =
                boots.contains_key(&slot.disk) || absent.iter().any(|absent| absent.disk == slot.disk.0);
            slot.state == ReplicaState::InSync && !is_given_up
        };
        let uses_older = |slots: &[Replica]| slots.iter().any(usable) && !slots.iter().any(is_newer);
        let is_current =
            |disk: Disk| !boots.contains_key(&disk) && absent.iter().all(|absent| absent.disk != disk.0);
        let affected = |volume: &Arc<Volume>| {
            volume.chunks.lists().any(|(slots, _)| uses_older(slots))
                || volume
                    .groups_at_risk(|disk| boots.contains_key(&disk), is_current, 0)
                    .next()
                    .is_some()
        };
        // The clones of such a volume lose writes too.
        let clones = self.clones_of(affected);
        let affected = |volume: &Arc<Volume>| affected(volume) || clones.contains(&volume.id);
        let last = |volume: &Arc<Volume>| affected(volume) && volume.generation + 1 >= GENERATIONS_END;
        if let Some((name, _)) = self.volumes.iter().find(|(_, volume)| last(volume)) {
            return Err(Refused::Generations(name.clone()));
        }
        // If a chunk has a newer replica, its replicas on older copies must not stay in sync.
        let is_behind = |slots: &[Replica], slot: &Replica| {
            let counts = boots.contains_key(&slot.disk) && slot.state != ReplicaState::Stale;
            counts && slots.iter().any(|slot| is_newer(slot) && !slot.lost)
        };
        let has_behind = |slots: &[Replica]| slots.iter().any(|slot| is_behind(slots, slot));
        let has_newer_and_older =
            |volume: &Arc<Volume>| volume.chunks.lists().any(|(slots, _)| has_behind(slots));
        self.volumes.change_each(has_newer_and_older, |volume| {
            let volume = Arc::make_mut(volume);
            volume.config += 1;
            volume.chunks.change_all(|slots| {
                if !has_behind(slots) {
                    return;
                }
                let in_use = slots.iter_mut().filter(|slot| slot.state != ReplicaState::Stale);
                for slot in in_use {
                    if let Some(boot) = boots.get(&slot.disk) {
                        mark_behind(slot, *boot);
                    }
                }
            });
        });
        let skips_a_generation = self.format >= FORMAT_WITH_SAFE_DEFAULTS;
        self.volumes.change_each(affected, |volume| {
            let volume = Arc::make_mut(volume);
            volume.config += 1;
            match skips_a_generation {
                true => volume.end_generation(),
                false => volume.generation += 1,
            }
            volume.instance = salt ^ u128::from(volume.id);
            volume.doubt_snapshots();
            let config = volume.config;
            volume.chunks.change_all(|slots| {
                if !uses_older(slots) {
                    return;
                }
                for slot in slots {
                    if usable(slot) {
                        slot.state = ReplicaState::InSync;
                    } else {
                        (slot.state, slot.lost) = (ReplicaState::Stale, false);
                        (slot.incarnation, slot.old) = (config, None);
                    }
                }
            });
        });
        for older in accepted {
            self.forget_columns(Disk(older.disk), |volume, group| {
                volume
                    .columns
                    .whole_on(group, |&disk| is_current(disk))
                    .count_ones()
                    < group.scheme.data()
            });
            self.open_older(older)?;
            // A changed power cycle makes the owner compare the replicas before it reads any of them.
            self.disk_mut(older.disk)?.distrust = salt;
        }
        Ok(Applied::Done)
    }

    /// The numbers of the clones of the chosen volumes, and of their clones.
    fn clones_of(&self, is_chosen: impl Fn(&Arc<Volume>) -> bool) -> BTreeSet<u32> {
        let bases = self
            .volumes
            .values()
            .filter(|volume| volume.past.has_clones() && is_chosen(volume));
        let bases: Vec<u32> = bases.map(|volume| volume.id).collect();
        let is_clone =
            |volume: &&Arc<Volume>| self.bases_of(volume).any(|(base, _)| bases.contains(&base.id));
        self.volumes
            .values()
            .filter(is_clone)
            .map(|volume| volume.id)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::replica::Header;

    use super::*;
    use crate::fixtures::{create_volume, disk_up, position as at, state_with};
    use crate::{Command, FORMAT};

    const A: DiskUuid = DiskUuid(1);
    const B: DiskUuid = DiskUuid(2);

    fn up(disk: DiskUuid, boot: u128, checkpoint: u64) -> Command {
        disk_up(disk, boot, at(checkpoint))
    }

    /// A volume with a replica on each of two disks, which are at checkpoint 5.
    fn state() -> State {
        let mut state = state_with([A, B]);
        let create = create_volume("v", vec![vec![A, B]]);
        let format = Command::UseFormat { format: FORMAT };
        state.apply_all([format, up(A, 5, 5), up(B, 6, 5), create]);
        // Record boots, as after the owner has created both replicas.
        state.volumes.change_each(
            |_| true,
            |volume| {
                for (slot, boot) in Arc::make_mut(volume).chunks.edit(0).iter_mut().zip([5, 6]) {
                    slot.boot = boot;
                }
            },
        );
        state
    }

    fn older(boot: u128) -> OlderDisk {
        OlderDisk {
            disk: A,
            boot,
            found: at(3),
            recorded: at(9),
        }
    }

    fn accept(absent: &[(DiskUuid, u128)]) -> Command {
        let absent = absent.iter().map(|&(disk, boot)| AbsentDisk { disk, boot });
        Command::AcceptOlder {
            disks: vec![older(5)],
            absent: absent.collect(),
            salt: 77,
        }
    }

    fn slots(state: &State) -> Vec<ReplicaState> {
        assert_eq!(state.check(), Ok(()));
        state.volumes["v"].chunks[0]
            .iter()
            .map(|slot| slot.state)
            .collect()
    }

    #[test]
    fn the_recorded_position_never_decreases() {
        let mut state = state();
        let before = state.clone();
        assert_eq!(state.apply(&up(A, 4, 4)), Err(Refused::DiskMovedOn(Disk(A))));
        assert_eq!(state, before);
        state.apply(&up(A, 7, 8)).unwrap();
        assert_eq!(state.disks[&Disk(A)].position, at(8));
        // This copy was found before the disk was opened.
        let late = Command::DiskOlder(older(5));
        assert_eq!(state.apply(&late), Err(Refused::DiskMovedOn(Disk(A))));
        // This report names the new boot, but its recorded position is outdated.
        state.apply(&up(A, 8, 10)).unwrap();
        let late = Command::DiskOlder(older(8));
        assert_eq!(state.apply(&late), Err(Refused::DiskMovedOn(Disk(A))));
    }

    #[test]
    fn replicas_on_an_older_copy_become_stale_if_others_are_in_sync() {
        let mut state = state();
        state.apply(&Command::DiskOlder(older(5))).unwrap();
        assert_eq!(slots(&state), [ReplicaState::Stale, ReplicaState::InSync]);
        let record = &state.disks[&Disk(A)];
        assert_eq!((record.position, record.older), (at(9), Some(at(3))));
        // The other disk now has the last in-sync replica.
        let last = Command::DiskOlder(OlderDisk { disk: B, ..older(6) });
        assert!(matches!(state.apply(&last), Err(Refused::LastCopy { .. })));
        state.apply(&up(A, 8, 10)).unwrap();
        assert_eq!(state.disks[&Disk(A)].older, None, "the copy was opened");
    }

    /// If `rebuilt` is true, `DiskOlder` had already marked the copy's replica stale, and the newer disk died before it
    /// was rebuilt.
    #[test]
    fn an_operator_can_accept_an_older_copy_that_was_not_opened() {
        for rebuilt in [false, true] {
            let mut state = state();
            if rebuilt {
                state.apply(&Command::DiskOlder(older(5))).unwrap();
            }
            let generation = state.volumes["v"].generation;
            state.apply(&accept(&[(B, 6)])).unwrap();
            assert_eq!(slots(&state), [ReplicaState::InSync, ReplicaState::Stale]);
            let volume = &state.volumes["v"];
            assert_eq!(volume.generation, generation + 2, "its owner sees no renewal");
            assert_ne!(volume.instance, 1);
            assert_eq!(
                volume.chunks[0][1].incarnation, volume.config,
                "the replica is created again"
            );
        }
    }

    /// The volume `v` has a newer replica and keeps its generation. The volume `single` has only the accepted one.
    #[test]
    fn an_older_copy_refuses_the_earlier_configurations_at_each_opening() {
        let mut state = state();
        state.apply_all([create_volume("single", vec![vec![A]])]);
        state.volume_mut("single").unwrap().chunks.edit(0)[0].boot = 5;
        let seals = |state: &State| {
            ["v", "single"].map(|name| Header {
                volume: VolumeId(state.volumes[name].id),
                generation: Generation(state.volumes[name].generation),
                stable: state.volumes[name].stamp.pack(),
            })
        };
        let earlier = seals(&state);
        assert_eq!(state.min_seals(Disk(A)), MinSeals::new());
        for command in [accept(&[]), up(A, 8, 9 + (1 << 32))] {
            state.apply(&command).unwrap();
            let min_seals = state.min_seals(Disk(A));
            let is_refused = |seal: Header| min_seals[&seal.volume].refuses(&seal);
            assert_eq!(earlier.map(is_refused), [true, true]);
            assert_eq!(seals(&state).map(is_refused), [false, false]);
            assert_eq!(state.min_seals(Disk(B)), MinSeals::new());
        }
    }

    #[test]
    fn a_newer_replica_in_service_is_preferred_to_an_older_copy() {
        let mut state = state();
        let before = state.clone();
        state.apply(&accept(&[])).unwrap();
        assert_eq!(state.volumes["v"].generation, 0, "the other disk is in service");
        assert_eq!(slots(&state), [ReplicaState::Stale, ReplicaState::InSync]);
        state = before;
        // The absent disk has been opened since.
        let before = state.clone();
        assert!(state.apply(&accept(&[(B, 5)])).is_err());
        assert_eq!(state, before);
    }
}
