//! Updates a state that was restored from a backup to what the disks hold.
//!
//! The disks have accepted later owners of a volume than such a state knows, and would refuse its next owner. So the
//! state adopts what is on the disks:
//! * Generation and configuration numbers continue above the highest ones that were found.
//! * Replicas that were in sync under the last owner are in sync, whichever disk they are on, and all others of their
//!   chunks are stale. This needs all disks except removed ones, or proof that no missing disk can have anything newer.
//! * The columns that were built are whole, see `columns`.
//! * A volume that had been enlarged gets the size that its last chunk on any disk implies.
//! * If no replica of a chunk is known to be complete, those that the state has in sync stay in sync, except for those
//!   that missed an owner. The owner needs all of them, and compares them before it reads any of them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use unibody_dataplane::code::Scheme;
use unibody_dataplane::columns::{Location, LocationState};
use unibody_dataplane::ids::CHUNK;
use unibody_dataplane::replica::ChunkRef;

use crate::storage::owners::GENERATIONS_END;
use crate::storage::volume::UNVERIFIED;
use crate::{Applied, Chunks, Disk, Refused, Replica, ReplicaState, State, Volume};

/// What a disk in service holds of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Found {
    /// The disk.
    pub disk: Disk,
    /// Whether the disk has accepted the last owner that any disk knows.
    pub sealed: bool,
    /// For each replica: its chunk, its incarnation, and the last configuration in which it was in sync. The latter is
    /// zero for a replica that was not in sync when its owner last reported, and `None` on disks of earlier releases.
    pub replicas: Vec<(u32, u32, Option<u32>)>,
    /// The same for further replicas, in a sixth of the space: incarnation, configuration, and the chunks that have
    /// both, each as its distance from the one before. Since format 10.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<(u32, Option<u32>, Vec<u32>)>,
    /// The built columns: scheme, incarnation, and the columns that have both. Since format 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<(Scheme, u32, Vec<u32>)>,
    /// The last configuration in which a column was placed or built.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub columns_config: u32,
}

impl Found {
    /// `replicas` are as in [`Found::replicas`], in the order of their chunks.
    pub fn new(disk: Disk, sealed: bool, replicas: impl Iterator<Item = (u32, u32, Option<u32>)>) -> Self {
        let mut groups: BTreeMap<_, (u32, Vec<u32>)> = BTreeMap::new();
        for (chunk, incarnation, in_sync) in replicas {
            let (last, distances) = groups.entry((incarnation, in_sync)).or_default();
            distances.push(chunk - std::mem::replace(last, chunk));
        }
        let group = |((incarnation, in_sync), (_, distances))| (incarnation, in_sync, distances);
        Found {
            disk,
            sealed,
            replicas: Vec::new(),
            groups: groups.into_iter().map(group).collect(),
            columns: Vec::new(),
            columns_config: 0,
        }
    }

    /// Adds the columns on the disk, each with the configuration in which it was built, or zero.
    pub fn with_columns(mut self, columns: impl Iterator<Item = (ChunkRef, u32)>) -> Self {
        let mut built: BTreeMap<_, Vec<u32>> = BTreeMap::new();
        for (column, config) in columns {
            self.columns_config = self.columns_config.max(config).max(column.incarnation);
            if let Some(scheme) = Scheme::of_layer(column.key.layer).filter(|_| config > 0) {
                built
                    .entry((scheme, column.incarnation))
                    .or_default()
                    .push(column.key.chunk);
            }
        }
        self.columns = built
            .into_iter()
            .map(|((scheme, incarnation), columns)| (scheme, incarnation, columns))
            .collect();
        self
    }

    pub(crate) fn built_columns(&self) -> impl Iterator<Item = (u32, Location<Disk>)> {
        self.columns
            .iter()
            .flat_map(|&(scheme, incarnation, ref columns)| {
                let home = Location {
                    disk: self.disk,
                    scheme,
                    state: LocationState::Whole,
                    incarnation,
                };
                columns.iter().map(move |&column| (column, home))
            })
    }

    /// All replicas, as in [`Found::replicas`].
    fn all(&self) -> impl Iterator<Item = (u32, u32, Option<u32>)> {
        let grouped = self.groups.iter().flat_map(|(incarnation, in_sync, distances)| {
            distances.iter().scan(0u32, |chunk, distance| {
                *chunk = chunk.checked_add(*distance)?;
                Some((*chunk, *incarnation, *in_sync))
            })
        });
        self.replicas.iter().copied().chain(grouped)
    }
}

/// A replica that was found on a disk.
#[derive(Clone, Copy)]
pub(super) struct FoundReplica {
    pub(super) disk: Disk,
    pub(super) incarnation: u32,
    /// Its disk has missed no owner or stamp that matters to the chunk.
    pub(super) sealed: bool,
    pub(super) in_sync: Option<u32>,
}

/// The last configuration in which any replica of a chunk is known to have been in sync. Replicas with a lower one
/// missed writes.
fn last_in_sync(replicas: &[FoundReplica]) -> u32 {
    let sealed = replicas.iter().filter(|replica| replica.sealed);
    sealed.filter_map(|replica| replica.in_sync).max().unwrap_or(0)
}

/// Whether a replica has every write, according to the disks.
fn is_complete(replica: &FoundReplica, last: u32) -> bool {
    replica.sealed && last > 0 && replica.in_sync == Some(last)
}

fn columns_config(found: &[Found]) -> u32 {
    found
        .iter()
        .map(|on_disk| on_disk.columns_config)
        .max()
        .unwrap_or(0)
}

/// The replicas that were found, by chunk. Disks that the state does not know are ignored.
pub(super) fn by_chunk(state: &State, found: &[Found]) -> BTreeMap<u32, Vec<FoundReplica>> {
    let mut by_chunk: BTreeMap<u32, Vec<FoundReplica>> = BTreeMap::new();
    for on_disk in found
        .iter()
        .filter(|on_disk| state.disks.contains_key(&on_disk.disk))
    {
        for (chunk, incarnation, in_sync) in on_disk.all() {
            by_chunk.entry(chunk).or_default().push(FoundReplica {
                disk: on_disk.disk,
                incarnation,
                sealed: on_disk.sealed,
                in_sync,
            });
        }
    }
    by_chunk
}

impl State {
    /// Whether the disks in service certainly have the newest data of a volume, so that it need not wait for the
    /// missing ones:
    /// * Each chunk that was found has as many complete replicas as it should have copies. A newer one on a missing
    ///   disk would have been rebuilt from one of these, which would have a record of it.
    /// * A chunk that was not found has all of its disks in service, so it was never written.
    /// * Fewer disks are missing than a chunk should have copies. None may be missing for a coded volume: nothing on a
    ///   column says that it was replaced.
    pub fn has_all(&self, volume: &Volume, found: &[Found]) -> bool {
        self.has_all_of(volume, found, &by_chunk(self, found))
    }

    pub(super) fn has_all_of(
        &self,
        volume: &Volume,
        found: &[Found],
        by_chunk: &BTreeMap<u32, Vec<FoundReplica>>,
    ) -> bool {
        let is_here = |disk: &Disk| found.iter().any(|on_disk| on_disk.disk == *disk);
        let mut absent = self
            .disks
            .iter()
            .filter(|(disk, record)| !record.out && !is_here(disk));
        let copies = volume.mirror as usize;
        let has_copies = |(chunk, slots): (u32, &[Replica])| match by_chunk.get(&chunk) {
            Some(replicas) => {
                let last = last_in_sync(replicas);
                replicas
                    .iter()
                    .filter(|replica| is_complete(replica, last))
                    .count()
                    >= copies
            }
            None => slots.iter().all(|slot| is_here(&slot.disk)),
        };
        let has_grown = by_chunk
            .keys()
            .next_back()
            .is_some_and(|last| *last as usize >= volume.chunks.len());
        let is_coded = volume.is_coded || found.iter().any(|on_disk| on_disk.columns_config > 0);
        absent.nth(if is_coded { 0 } else { copies - 1 }).is_none()
            && !has_grown
            && (0u32..).zip(&volume.chunks).all(has_copies)
    }

    /// Updates a volume to what the disks in service hold of it, as the module describes. Refused if they have nothing
    /// newer than the state. Only logs from before format 19 have this command.
    pub(crate) fn raise(&mut self, name: &str, generation: u32, found: &[Found]) -> Result<Applied, Refused> {
        let volume = self.volume(name)?;
        if generation < volume.generation {
            return Err(Refused::overtaken(name));
        }
        if generation + 1 >= GENERATIONS_END {
            return Err(Refused::Generations(name.to_owned()));
        }
        let by_chunk = by_chunk(self, found);
        // If the generation is the same, there is something to adopt only if the owner continued after the state was
        // saved.
        let is_made_since = |replica: &FoundReplica| replica.sealed && replica.incarnation > volume.config;
        let is_later = |replicas: &Vec<FoundReplica>| {
            last_in_sync(replicas) > volume.config || replicas.iter().any(is_made_since)
        };
        if generation == volume.generation
            && !by_chunk.values().any(is_later)
            && columns_config(found) <= volume.config
        {
            return Err(Refused::overtaken(name));
        }
        let mut adopted = Volume {
            generation,
            ..self.adopted(volume, found, &by_chunk)
        };
        adopted.doubt_snapshots();
        let config = Box::new(adopted.to_config());
        *self.volume_mut(name)? = adopted;
        Ok(Applied::Volume(config))
    }

    /// A volume with the replicas and columns that the disks hold.
    pub(super) fn adopted(
        &self,
        volume: &Volume,
        found: &[Found],
        by_chunk: &BTreeMap<u32, Vec<FoundReplica>>,
    ) -> Volume {
        let numbers = |replica: &FoundReplica| replica.incarnation.max(replica.in_sync.unwrap_or(0));
        let newest = by_chunk.values().flatten().map(numbers).max();
        let config = volume.config.max(newest.unwrap_or(0)).max(columns_config(found)) + 1;
        let is_here = |disk: &Disk| found.iter().any(|on_disk| on_disk.disk == *disk);
        let all_here = self.disks.keys().all(is_here);
        // Removed disks are not needed, unless the state has an in-sync replica there.
        let mut counted = self.disks.iter().filter(|(_, record)| !record.out);
        let has_all = self.has_all_of(volume, found, by_chunk);
        let counted_here = counted.all(|(disk, _)| is_here(disk));
        let is_known = |slots: &[Replica]| {
            let mut in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
            has_all || counted_here && in_sync.all(|slot| is_here(&slot.disk))
        };
        let chunks = (0u32..).zip(&volume.chunks);
        let chunks = chunks.map(|(chunk, slots)| {
            let replicas = by_chunk.get(&chunk).map(Vec::as_slice).unwrap_or_default();
            let placed = || self.place_complete(volume.mirror as usize, slots, replicas);
            is_known(slots)
                .then(placed)
                .flatten()
                .unwrap_or_else(|| place_unverified(slots, replicas, all_here))
        });
        let mut chunks: Vec<Vec<Replica>> = chunks.collect();
        if counted_here {
            chunks.extend(self.added_chunks(volume, config, by_chunk));
        }
        let size = chunks.len() as u64 * CHUNK;
        let mut volume = Volume {
            config,
            ..volume.clone()
        };
        if chunks.len() > volume.chunks.len() {
            volume.size = size;
        }
        volume.chunks = Chunks::new(chunks, self.format);
        let columns = self.found_columns(&volume, found);
        let newest = columns
            .all_locations()
            .map(|(home, _)| *home)
            .max_by_key(|home| home.incarnation);
        if let Some(home) = newest.filter(|home| {
            volume
                .columns
                .all_locations()
                .all(|(old, _)| old.scheme != home.scheme)
        }) {
            // The code was set after the backup was made.
            std::sync::Arc::make_mut(&mut volume.layout).code = Some(home.scheme);
        }
        volume.is_coded |= !columns.is_empty();
        volume.columns = columns;
        volume
    }

    /// The chunks by which a volume had been enlarged, in whole stripes up to the last one that was found. Empty if any
    /// of them has no complete replica.
    fn added_chunks(
        &self,
        volume: &Volume,
        config: u32,
        by_chunk: &BTreeMap<u32, Vec<FoundReplica>>,
    ) -> Vec<Vec<Replica>> {
        let (first, width) = (volume.chunks.len() as u32, volume.stripe_width);
        let last = by_chunk.keys().next_back().map_or(0, |last| last + 1);
        let chunk = |chunk: u32| {
            // A chunk that was never written gets the same disks as an earlier chunk.
            let expected = &volume.chunks[(chunk % first) as usize];
            let expected: Vec<_> = expected
                .iter()
                .map(|slot| Replica::fresh(slot.disk.0, config))
                .collect();
            match by_chunk.get(&chunk) {
                // An owner records the state of a replica on its disk when that state changes, and at its next start. A
                // replica without a record is as it was created: in sync.
                Some(replicas) if replicas.iter().all(|replica| replica.in_sync.is_none()) => {
                    let in_sync = |replica: &FoundReplica| FoundReplica {
                        in_sync: Some(replica.incarnation),
                        ..*replica
                    };
                    let replicas: Vec<FoundReplica> = replicas.iter().map(in_sync).collect();
                    self.place_complete(volume.mirror as usize, &expected, &replicas)
                }
                Some(replicas) => self.place_complete(volume.mirror as usize, &expected, replicas),
                None => Some(expected),
            }
        };
        let chunks = first..last.next_multiple_of(width).max(first);
        chunks.map(chunk).collect::<Option<_>>().unwrap_or_default()
    }

    /// The replicas of a chunk, if complete ones were found. Stale ones are added up to the number of copies.
    fn place_complete(
        &self,
        copies: usize,
        slots: &[Replica],
        replicas: &[FoundReplica],
    ) -> Option<Vec<Replica>> {
        let last = last_in_sync(replicas);
        let complete = replicas.iter().filter(|replica| is_complete(replica, last));
        let mut complete: Vec<Replica> = complete
            .map(|replica| Replica {
                disk: replica.disk,
                state: ReplicaState::InSync,
                incarnation: replica.incarnation,
                boot: UNVERIFIED,
                power: UNVERIFIED,
                no_space: false,
                lost: false,
                old: None,
                begun: false,
            })
            .collect();
        if complete.is_empty() {
            return None;
        }
        complete.sort_by_key(|slot| std::cmp::Reverse(slot.incarnation));
        let others = slots.iter().map(|slot| Replica {
            state: ReplicaState::Stale,
            lost: false,
            old: None,
            ..slot.clone()
        });
        let (mut placed, mut domains) = (Vec::new(), BTreeSet::new());
        for slot in complete.into_iter().chain(others) {
            if placed.len() < copies && domains.insert(self.domain_of(slot.disk)) {
                placed.push(slot);
            }
        }
        (placed.len() == copies).then_some(placed)
    }
}

/// The replicas of a chunk, if none is known to be complete.
fn place_unverified(slots: &[Replica], replicas: &[FoundReplica], all_here: bool) -> Vec<Replica> {
    let found_on = |slot: &Replica| replicas.iter().find(|replica| replica.disk == slot.disk);
    let newest = last_in_sync(replicas);
    let missed = |slot: &Replica| {
        let is_old =
            |replica: &FoundReplica| replica.in_sync == Some(0) || replica.in_sync.unwrap_or(0) < newest;
        found_on(slot).is_some_and(|replica| !replica.sealed || is_old(replica))
    };
    let in_sync = |slot: &Replica| slot.state == ReplicaState::InSync;
    let is_last = !slots.iter().any(|slot| in_sync(slot) && !missed(slot));
    // If all disks are in service, a chunk that was not found was never written.
    let is_fresh = all_here && replicas.is_empty();
    let mark_unverified = |slot: &Replica| {
        let mut slot = slot.clone();
        if in_sync(&slot) && missed(&slot) && !is_last {
            slot.state = ReplicaState::Stale;
        } else if in_sync(&slot) && !is_fresh {
            (slot.boot, slot.power) = (UNVERIFIED, UNVERIFIED);
        }
        slot
    };
    slots.iter().map(mark_unverified).collect()
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;

    use super::*;
    use crate::NodeId;
    use crate::fixtures::{add_disk, create_volume, disk_out, state_with};

    /// A state with a volume of one chunk on disks 1 and 2, and a third disk. The chunk was last in sync in boot 5.
    fn backup() -> State {
        let mut state = state_with((1..=3).map(DiskUuid));
        let create = create_volume("v", vec![vec![DiskUuid(1), DiskUuid(2)]]);
        state.apply(&create).unwrap();
        for slot in state.volume_mut("v").unwrap().chunks.edit(0).iter_mut() {
            (slot.boot, slot.power) = (5, 5);
        }
        state
    }

    /// A disk, whether it has accepted the last owner, and the last configuration in which its replica was in sync.
    type OnDisk = (u128, bool, Option<Option<u32>>);

    /// Updates the state to these disks. Returns the disks with an in-sync replica, those with a stale one, and those
    /// whose replica is read without a comparison.
    fn after(there: &[OnDisk]) -> [Vec<u128>; 3] {
        let mut state = backup();
        let found = |&(disk, sealed, replica): &OnDisk| {
            let replicas = replica.map(|in_sync| (0, 6, in_sync));
            Found::new(Disk(DiskUuid(disk)), sealed, replicas.into_iter())
        };
        let found: Vec<_> = there.iter().map(found).collect();
        let (name, generation) = ("v", 9);
        state.raise(name, generation, &found).unwrap();
        state.check().unwrap();
        let volume = state.volume(name).unwrap();
        assert_eq!(volume.generation, 9);
        let numbers = there
            .iter()
            .filter_map(|there| Some(there.2?.unwrap_or(0).max(6)));
        let is_new = numbers.max() < Some(volume.config);
        assert!(is_new, "new configurations are above those that were found");
        assert!(
            state.clone().raise(name, generation, &found).is_err(),
            "there is nothing newer the second time"
        );
        let disks_where = |is: &dyn Fn(&Replica) -> bool| {
            let slots = volume.chunks[0].iter().filter(|slot| is(slot));
            slots.map(|slot| slot.disk.0.0).collect()
        };
        [
            disks_where(&|slot| slot.state == ReplicaState::InSync),
            disks_where(&|slot| slot.state == ReplicaState::Stale),
            disks_where(&|slot| slot.state == ReplicaState::InSync && slot.boot != UNVERIFIED),
        ]
    }

    #[test]
    fn only_complete_replicas_are_in_sync_without_a_comparison() {
        const WHOLE: Option<Option<u32>> = Some(Some(7));
        const BEFORE: Option<Option<u32>> = Some(Some(5));
        const STALE: Option<Option<u32>> = Some(Some(0));
        const NO_RECORD: Option<Option<u32>> = Some(None);
        let (none, third) = (Vec::new, (3, true, None));
        let both = [(1, true, WHOLE), (2, true, WHOLE), third];
        assert_eq!(after(&both), [vec![1, 2], none(), none()]);
        for missed in [(2, false, WHOLE), (2, true, STALE), (2, true, BEFORE)] {
            let there = [(1, true, WHOLE), missed, third];
            assert_eq!(after(&there), [vec![1], vec![2], none()], "{missed:?}");
            assert_eq!(after(&there[..2]), [vec![1], vec![2], none()], "{missed:?}");
            // The missing replica may be newer, so both are needed.
            assert_eq!(after(&there[1..]).concat().len(), 2, "{missed:?}");
            assert!(after(&there[1..])[0].contains(&1), "{missed:?}");
        }
        let moved = [(1, true, WHOLE), (2, true, STALE), (3, true, WHOLE)];
        assert_eq!(after(&moved), [vec![1, 3], none(), none()]);
        // Disks of an earlier release have no record.
        let without_records = [(1, true, NO_RECORD), (2, false, NO_RECORD), third];
        assert_eq!(after(&without_records), [vec![1], vec![2], none()]);
        let all_stale = [(1, true, STALE), (2, true, STALE), third];
        assert_eq!(after(&all_stale), [vec![1, 2], none(), none()]);
        // The chunk was never written, or its data is on the missing disk.
        let empty = [(1, true, None), (2, true, None), third];
        assert_eq!(after(&empty), [vec![1, 2], none(), vec![1, 2]]);
        assert_eq!(after(&empty[..2]), [vec![1, 2], none(), none()]);
    }

    #[test]
    fn a_replica_that_fell_behind_after_the_backup_is_stale() {
        let mut state = backup();
        state.volume_mut("v").unwrap().generation = 9;
        let config = state.volume("v").unwrap().config;
        let found = |disk, sealed, in_sync| {
            Found::new(Disk(DiskUuid(disk)), sealed, [(0, 1, Some(in_sync))].into_iter())
        };
        let third = Found {
            groups: Vec::new(),
            ..found(3, true, 0)
        };
        let nothing_new = [found(1, true, config), found(2, true, config), third.clone()];
        assert!(state.clone().raise("v", 9, &nothing_new).is_err());
        let missed_the_owner = [found(1, true, config), found(2, false, config + 1), third.clone()];
        assert!(state.clone().raise("v", 9, &missed_the_owner).is_err());
        let there = [found(1, true, config + 1), found(2, true, config), third];
        assert!(state.clone().raise("v", 8, &there).is_err());
        state.raise("v", 9, &there).unwrap();
        state.check().unwrap();
        let volume = state.volume("v").unwrap();
        let is_in_sync = |slot: &Replica| (slot.disk.0.0, slot.state == ReplicaState::InSync);
        let slots: Vec<_> = volume.chunks[0].iter().map(is_in_sync).collect();
        assert_eq!(slots, [(1, true), (2, false)]);
        assert!(
            state.raise("v", 9, &there).is_err(),
            "there is nothing newer the second time"
        );
    }

    #[test]
    fn an_enlarged_volume_gets_its_size_back() {
        let mut state = backup();
        let gone = DiskUuid(4);
        state.apply(&add_disk(gone, NodeId::LOCAL, "4")).unwrap();
        let found = |disk, chunks: &[u32]| {
            Found::new(
                Disk(DiskUuid(disk)),
                true,
                chunks.iter().map(|&chunk| (chunk, 3, Some(4))),
            )
        };
        let there = [found(1, &[0]), found(2, &[0, 2]), found(3, &[2])];
        let mut without = state.clone();
        without.raise("v", 9, &there).unwrap();
        assert_eq!(without.volume("v").unwrap().chunks.len(), 1, "a disk is missing");
        state.apply_all([disk_out(gone)]);
        state.raise("v", 9, &there).unwrap();
        state.check().unwrap();
        let volume = state.volume("v").unwrap();
        assert_eq!((volume.size, volume.chunks.len()), (3 * CHUNK, 3));
        let disks = |chunk: usize| {
            volume.chunks[chunk]
                .iter()
                .map(|slot| slot.disk.0.0)
                .collect::<Vec<_>>()
        };
        assert_eq!((disks(1), disks(2)), (vec![1, 2], vec![2, 3]));
    }

    /// The owner has recorded nothing about the new chunks, and the volume has had no other owner.
    #[test]
    fn chunks_added_after_the_backup_are_found() {
        let mut state = backup();
        state.volume_mut("v").unwrap().generation = 9;
        let config = state.volume("v").unwrap().config;
        let found = |disk, replicas: &[(u32, u32, Option<u32>)]| {
            Found::new(Disk(DiskUuid(disk)), true, replicas.iter().copied())
        };
        let (first, added) = ((0, config, Some(config)), (1, config + 1, None));
        let there = [found(1, &[first]), found(2, &[first, added]), found(3, &[added])];
        state.raise("v", 9, &there).unwrap();
        state.check().unwrap();
        let volume = state.volume("v").unwrap();
        assert_eq!(volume.chunks.len(), 2);
        let is_found = |slot: &Replica| slot.state == ReplicaState::InSync && slot.incarnation == config + 1;
        assert!(volume.chunks[1].iter().all(is_found));
    }

    #[test]
    fn the_update_of_a_volume_of_64_tib_fits_into_a_command() {
        let on = |disk: u32| {
            let chunks = (0..1 << 20).filter(move |chunk| (chunk + disk) % 12 < 2);
            chunks.map(|chunk| (chunk, 1 + chunk % 3, Some(1_000 + chunk / 4_096)))
        };
        let found = |disk: u32| Found::new(Disk(DiskUuid(disk.into())), true, on(disk));
        let mut read: Vec<_> = found(0).all().collect();
        read.sort_unstable();
        assert!(read.into_iter().eq(on(0)));
        let bytes = 12 * serde_json::to_vec(&found(0)).unwrap().len();
        assert!(bytes < crate::COMMAND_MAX / 2, "{bytes}");
    }

    #[test]
    fn a_volume_does_not_wait_for_disks_without_newer_data() {
        let state = backup();
        let volume = state.volume("v").unwrap();
        let found = |disk, in_sync: Option<u32>| {
            Found::new(
                Disk(DiskUuid(disk)),
                true,
                in_sync.map(|in_sync| (0, 1, Some(in_sync))).into_iter(),
            )
        };
        let has_all = |found: &[Found]| state.has_all(volume, found);
        assert!(has_all(&[found(1, Some(7)), found(2, Some(7))]));
        assert!(
            has_all(&[found(2, Some(7)), found(3, Some(7))]),
            "a replica has moved"
        );
        assert!(
            !has_all(&[found(1, Some(7)), found(2, Some(8))]),
            "the third disk may have the newer replica"
        );
        assert!(
            !has_all(&[found(1, Some(7)), found(3, None)]),
            "one of the volume's disks is missing"
        );
        assert!(
            !has_all(&[found(3, None)]),
            "all replicas may be on the other disks"
        );
        let mut missed = found(2, Some(7));
        missed.sealed = false;
        assert!(!has_all(&[found(1, Some(7)), missed]));
    }
}
