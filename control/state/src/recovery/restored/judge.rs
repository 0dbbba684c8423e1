//! Decides whether a restored state can serve what the disks hold of a volume.
//!
//! The disks with the newest stamp are *current*. The volume is right if they have every chunk and k columns of every group, and if its
//! shape has the digest of that stamp. The shape may differ from that of the backup in ways that can be tried out: the volume was
//! enlarged or deleted, its forks were forgotten, or snapshots that the backup has have gained or lost their clones.
//!
//! Disks that only earlier releases have written have no stamps. Of those only missing columns are noticed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use unibody_dataplane::code::COLUMNS_MAX;
use unibody_dataplane::columns::LocationState;
use unibody_dataplane::ids::{CHUNK, Generation};
use unibody_dataplane::planted::{self, Bug};
use unibody_dataplane::stamp::Stamp;

use super::adopt::{FoundReplica, by_chunk};
use super::{Found, Held, Mismatch, Report};
use crate::recovery::stamps::{MIB, Shape};
use crate::storage::old_copies::OldCopy;
use crate::{Disk, FORMAT_WITH_ANCESTRY, Keep, Replica, ReplicaState, State, Volume};

/// Most versions that are tried both with and without clones. Each try may match by chance, once in 2^31.
const OPEN_VERSIONS_MAX: usize = 4;
/// The configuration number skips so many if a disk has not reported, so that its stamp is an earlier one if it ever returns.
const LEAP: u32 = 1 << 16;

/// The result of comparing a volume with its disks.
pub(super) struct Verdict {
    /// The record that comes closest to the disks.
    pub(super) volume: Volume,
    /// The volume was deleted, and is kept for its clones.
    pub(super) is_kept: bool,
    /// Why the record may be wrong.
    pub(super) mismatch: Option<Mismatch>,
}

/// The reports on a volume, put together.
struct Evidence {
    /// The last owner and the newest stamp on any disk.
    seal: u32,
    newest: Stamp,
    stamps: BTreeMap<Disk, Stamp>,
    found: Vec<Found>,
    by_chunk: BTreeMap<u32, Vec<FoundReplica>>,
}

impl Evidence {
    fn new(state: &State, volume: &Volume, held: &Held) -> Self {
        let reports = held.reports.iter().filter(|report| {
            state
                .disks
                .get(&report.found.disk)
                .is_some_and(|disk| !disk.out || report.seal < Generation::LAST.0)
        });
        let seal = reports.clone().map(|report| report.seal).max().unwrap_or(0);
        let stamps = BTreeMap::from_iter(reports.clone().map(|report| (report.found.disk, report.stamp)));
        let newest = stamps.values().copied().max().unwrap_or_default();
        // A seal only shows that an owner began to attach. A write shows that it served.
        let current = reports.clone().filter(|report| report.stamp == newest);
        let writer = current.clone().map(|report| report.writer).max().unwrap_or(0);
        let knows_writer =
            BTreeMap::from_iter(current.map(|report| (report.found.disk, report.seal >= writer)));
        let found = Vec::from_iter(reports.map(|report: &Report| Found {
            sealed: report.seal == seal,
            ..report.found.clone()
        }));
        let mut by_chunk = by_chunk(state, &found);
        for (&chunk, replicas) in by_chunk.iter_mut().filter(|_| newest.is_set()) {
            let is_new = chunk as usize >= volume.chunks.len()
                && replicas.iter().all(|replica| replica.in_sync.is_none());
            let was_in_sync = |replica: &FoundReplica| {
                let known = volume.replica(chunk, replica.disk);
                known.is_some_and(|(known, is)| is && known.incarnation == replica.incarnation)
            };
            for replica in replicas.iter_mut().filter(|replica| replica.in_sync.is_none()) {
                // Without a standing, a replica is in sync only if it was created so.
                replica.in_sync = Some((is_new || was_in_sync(replica)).into());
            }
            // A replica that has missed an owner, and was not dropped for that, went back in time together with the state.
            let knows = |replica: &FoundReplica| knows_writer.get(&replica.disk).copied();
            let is_newer = |replica: &FoundReplica| {
                knows(replica) == Some(true) && replica.in_sync != Some(0) && was_in_sync(replica)
            };
            if newest == held.stamp && replicas.iter().any(is_newer) {
                for replica in replicas
                    .iter_mut()
                    .filter(|replica| knows(replica) == Some(false))
                {
                    replica.in_sync = Some(0);
                }
            }
            // Standings come from the disk's own node, which may lag. Stamps come from the owner.
            let rank = |replica: &FoundReplica| (stamps[&replica.disk], replica.in_sync);
            let best = replicas
                .iter()
                .filter(|replica| replica.in_sync != Some(0))
                .map(rank)
                .max()
                .unwrap_or_default();
            for replica in replicas {
                replica.sealed = stamps[&replica.disk] == best.0 || replica.in_sync > best.1;
            }
        }
        Evidence {
            seal,
            newest,
            stamps,
            found,
            by_chunk,
        }
    }

    fn is_current(&self, disk: &Disk) -> bool {
        self.stamps.get(disk) == Some(&self.newest)
    }

    /// The standing of a replica that was found, unless it had fallen behind.
    fn standing(&self, chunk: u32, slot: &Replica) -> Option<u32> {
        let mut replicas = self.by_chunk.get(&chunk)?.iter();
        let replica =
            replicas.find(|replica| (replica.disk, replica.incarnation) == (slot.disk, slot.incarnation))?;
        replica.in_sync.filter(|&standing| standing > 0)
    }

    /// Lets each replica that is not in sync go on from a later one on its disk. The disk would refuse the earlier incarnation.
    fn follow_incarnations(&self, volume: &mut Volume) {
        let later = |chunk: u32, slot: &Replica| {
            let found = self
                .by_chunk
                .get(&chunk)?
                .iter()
                .filter(|found| found.disk == slot.disk);
            let latest = found.map(|found| found.incarnation).max()?;
            (slot.state != ReplicaState::InSync && latest > slot.incarnation).then_some(latest)
        };
        let chunks = (0..)
            .zip(&volume.chunks)
            .filter(|(chunk, slots)| slots.iter().any(|slot| later(*chunk, slot).is_some()));
        let chunks = Vec::from_iter(chunks.map(|(chunk, _)| chunk));
        volume.chunks.change(chunks, |chunk, slots| {
            for slot in slots {
                if let Some(incarnation) = later(chunk, slot) {
                    *slot = Replica {
                        begun: true,
                        old: slot.old.filter(|old| old.disk != slot.disk),
                        ..Replica::stale(slot.disk.0, incarnation)
                    };
                }
            }
        });
    }

    /// Keeps the old copies that slots had left on other disks, where these still have them and the chunk lacks a replica.
    fn keep_old_copies(&self, backup: &Volume, volume: &mut Volume) {
        let left = |chunk: u32| {
            let is_there = move |old: &OldCopy| {
                let mut found = self.by_chunk.get(&chunk).into_iter().flatten();
                found.any(|found| (found.disk, found.incarnation) == (old.disk, old.incarnation))
            };
            let slots = backup.chunks[chunk as usize].iter();
            slots.filter_map(|slot| slot.old).filter(is_there)
        };
        let chunks = (0..backup.chunks.len() as u32).filter(|&chunk| left(chunk).next().is_some());
        volume.chunks.change(chunks, |chunk, slots| {
            for old in left(chunk) {
                let is_on_it = |slot: &Replica| {
                    slot.disk == old.disk || slot.old.is_some_and(|own| own.disk == old.disk)
                };
                let is_heir = |slot: &&mut Replica| slot.state != ReplicaState::InSync && slot.old.is_none();
                if !slots.iter().any(is_on_it)
                    && let Some(heir) = slots.iter_mut().find(is_heir)
                {
                    // A resync may have begun on it since the backup.
                    heir.old = Some(OldCopy { begun: true, ..old });
                }
            }
        });
    }

    /// Whether each chunk has a replica that is known to be current. A chunk without any usable one is marked as lost.
    fn check_chunks(&self, volume: &mut Volume, held: &Held) -> bool {
        let (mut has_all, mut missing) = (true, Vec::new());
        for (chunk, slots) in (0..).zip(&volume.chunks) {
            let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
            let found = in_sync
                .clone()
                .filter_map(|slot| Some((slot.disk, self.standing(chunk, slot)?)));
            // No copy can have been made elsewhere without a new standing on one of them.
            let untouched = found.clone().filter(|&(_, standing)| standing <= held.config);
            has_all &= found.clone().any(|(disk, _)| self.is_current(&disk))
                || untouched.count() >= volume.mirror as usize;
            if found.count() == 0 && in_sync.clone().all(|slot| self.stamps.contains_key(&slot.disk)) {
                missing.push(chunk);
            }
        }
        let config = volume.config;
        volume.chunks.change(missing, |chunk, slots| {
            // A stale replica keeps its data. Its owner marks only its holes as lost.
            let mut found = self.by_chunk.get(&chunk).into_iter().flatten();
            let left = found.find(|replica| slots.iter().any(|slot| slot.disk == replica.disk));
            for slot in slots {
                *slot = match left {
                    Some(left) if left.disk == slot.disk => Replica {
                        begun: true,
                        ..Replica::lost(slot.disk.0, left.incarnation)
                    },
                    Some(_) => Replica::stale(slot.disk.0, config),
                    None => Replica::lost(slot.disk.0, config),
                };
            }
        });
        has_all
    }

    /// Whether each group has k current columns. If so, its others are built again: they may have been replaced.
    fn check_groups(&self, volume: &mut Volume) -> bool {
        let (mut has_all, mut outdated) = (true, Vec::new());
        for group in volume.columns.groups() {
            let has_enough = volume
                .columns
                .whole_on(group, |disk| self.is_current(disk))
                .count_ones()
                >= group.scheme.data();
            let others = volume
                .columns
                .of_group(group)
                .filter(|(_, home)| has_enough && !self.is_current(&home.disk));
            outdated.extend(others.map(|(n, _)| (group.first + n as u32, LocationState::Unbuilt)));
            has_all &= has_enough;
        }
        volume.set_columns(&outdated);
        has_all
    }
}

/// The columns of the backup's groups of which no disk has anything.
fn missing_columns(backup: &Volume, adopted: &Volume) -> Vec<u32> {
    let missing = backup.columns.groups().filter(|&group| {
        let scheme = adopted.columns.scheme(group.first / COLUMNS_MAX as u32);
        !backup.columns.is_new(group)
            && scheme.is_none_or(|scheme| scheme == group.scheme)
            && adopted.columns.of_group(group).next().is_none()
    });
    missing.flat_map(|group| group.columns()).collect()
}

impl State {
    /// Compares a volume with the reports of its disks. `None` unless it is held back, and enough of them are there.
    pub(super) fn judge(&self, name: &str, backup: &Volume) -> Option<Verdict> {
        let held = backup.held.as_deref()?;
        let evidence = Evidence::new(self, backup, held);
        let Evidence {
            seal,
            newest,
            found,
            by_chunk,
            ..
        } = &evidence;
        if *seal >= Generation::LAST.0 {
            return Some(Verdict {
                volume: backup.clone(),
                is_kept: false,
                mismatch: Some(Mismatch::Deleted),
            });
        }
        // Another node might hold the volume back once more when it opens its disks.
        if self.unreported(held).next().is_some()
            && (self.nodes.len() > 1 || !self.has_all_of(backup, found, by_chunk))
        {
            return None;
        }
        let mut volume = self.adopted(backup, found, by_chunk);
        evidence.follow_incarnations(&mut volume);
        (volume.held, volume.generation) = (None, backup.generation.max(*seal));
        volume.config =
            volume.config.max(newest.config) + if found.len() < self.disks.len() { LEAP } else { 0 };
        volume.config += 1;
        volume.end_generation();
        let keeps_copies = self.format >= FORMAT_WITH_ANCESTRY;
        if [held.stamp, backup.stamp] == [*newest; 2] {
            if keeps_copies {
                evidence.keep_old_copies(backup, &mut volume);
            }
            // Only owners have come and gone.
            volume.columns = backup.columns.clone();
            return Some(Verdict {
                volume,
                is_kept: false,
                mismatch: None,
            });
        }
        volume.doubt_snapshots();
        let missing = missing_columns(backup, &volume);
        let mut guarded = held.reports.iter().flat_map(|report| &report.guarded);
        let lacks_columns = !missing.is_empty()
            || guarded.any(|&chunk| {
                (chunk as usize) < volume.chunks.len() && volume.columns.group(chunk).is_none()
            });
        let (mut is_kept, mut mismatch) = (false, lacks_columns.then_some(Mismatch::Columns));
        let mut digest = None;
        if newest.is_set() {
            let (has_chunks, has_groups) = (
                evidence.check_chunks(&mut volume, held),
                evidence.check_groups(&mut volume),
            );
            let shape = self
                .shapes(name, backup, &volume)
                .find(|shape| shape.digest() == newest.digest);
            if let Some(shape) = shape {
                let (size, forks) = (shape.mib * MIB, shape.forks.to_vec());
                let cloned = shape.cloned;
                (is_kept, digest) = (shape.is_kept, Some(newest.digest));
                volume.size = if size == backup.size.next_multiple_of(MIB) {
                    backup.size
                } else {
                    size
                };
                let past = Arc::make_mut(&mut volume.past);
                past.forks = forks;
                for retained in past
                    .retained
                    .iter_mut()
                    .filter(|retained| retained.clones == 0 && cloned.contains(&retained.version))
                {
                    (retained.clones, retained.pinned) = (1, true);
                }
                let cannot_keep = is_kept && self.vm_using(name).is_some();
                mismatch = cannot_keep.then_some(Mismatch::Deleted);
            } else {
                // Reads of the missing columns must fail, and never return zeros.
                let columns = &mut volume.columns;
                columns.extend((columns.len()..backup.columns.len()).map(|_| Vec::new()));
                columns.change(missing, |column, homes| {
                    *homes = backup.columns.locations(column).to_vec()
                });
                mismatch = mismatch.or(Some(Mismatch::History));
            }
            mismatch = mismatch
                .or((!has_chunks).then_some(Mismatch::Replicas))
                .or((!has_groups).then_some(Mismatch::Columns));
        }
        // A copy still has the records of forks that were forgotten since.
        if keeps_copies && volume.past.forks == backup.past.forks {
            evidence.keep_old_copies(backup, &mut volume);
        }
        mismatch.take_if(|_| planted::on(Bug::MismatchIgnored));
        volume.renew_stamp();
        // The record may still count deleted clones, which a newer state would not recognise.
        volume.stamp.digest = digest.unwrap_or(volume.stamp.digest);
        Some(Verdict {
            volume,
            is_kept,
            mismatch,
        })
    }

    /// The shapes that the disks may have, and that the record `adopted` can serve.
    fn shapes<'a>(
        &self,
        name: &str,
        backup: &Volume,
        adopted: &'a Volume,
    ) -> impl Iterator<Item = Shape<'a>> {
        let (shape, past) = (adopted.shape(), &adopted.past);
        let clones = self
            .volumes
            .values()
            .take_while(|_| past.has_clones())
            .filter(|volume| !self.was_deleted(volume));
        let origins = clones
            .filter_map(|volume| volume.past.base.as_ref())
            .filter(|origin| origin.volume == name);
        let needed = BTreeSet::from_iter(origins.map(|origin| origin.version));
        // Later clones are safe on a snapshot that only an operator deletes.
        let lasting =
            past.retained.iter().rev().filter(|retained| {
                retained.pinned || retained.name.is_some() && retained.keep == Keep::Forever
            });
        let open = lasting
            .map(|retained| retained.version)
            .filter(|version| !needed.contains(version));
        let open = Vec::from_iter(open.take(OPEN_VERSIONS_MAX));
        let mut shapes = Vec::new();
        for mask in 0..1 << open.len() {
            let mut cloned = needed.clone();
            cloned.extend((0..open.len()).filter(|n| mask >> n & 1 == 1).map(|n| open[n]));
            for forks in BTreeSet::from([shape.forks, &[]]) {
                for is_kept in BTreeSet::from([past.kept, !cloned.is_empty() || past.kept]) {
                    shapes.push(Shape {
                        is_kept,
                        forks,
                        cloned: cloned.clone(),
                        ..shape.clone()
                    });
                }
            }
        }
        let most = adopted.chunks.len() as u64 * CHUNK;
        let least = backup
            .size
            .max(most - u64::from(adopted.stripe_width) * CHUNK + 1);
        (least.div_ceil(MIB)..=most / MIB).flat_map(move |mib| {
            shapes
                .clone()
                .into_iter()
                .map(move |shape| Shape { mib, ..shape })
        })
    }
}
