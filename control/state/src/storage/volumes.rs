//! The rules for creating, resizing and deleting volumes, and the invariants of volumes.
//!
//! The replicas of a chunk are in distinct failure domains. Replicas that are being moved, or that are on disks that
//! are being removed, are exempt (`moves`).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use unibody_dataplane::config::REPLICAS_MAX;
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::{BLOCK, DiskUuid, Generation, VolumeId};
use unibody_dataplane::replica::ChunkRef;

use crate::storage::columns::first_chunk;
use crate::storage::owners::GENERATIONS_END;
use crate::{Applied, Chunks, Command, Disk, Refused, Replica, ReplicaState, State, Volume, is_name};

/// Largest size of a volume, in bytes.
pub const VOLUME_BYTES_MAX: u64 = 1 << 50;
/// Limit on the number of copies of a chunk.
pub const MIRROR_MAX: u32 = 3;
/// Limit on the number of volumes.
pub const VOLUMES_MAX: usize = 1 << 16;

/// The lowest limit on the requests of a volume. Below it a guest would take its disk for dead.
pub const IOPS_MIN: u64 = 100;
/// The same for its bytes a second.
pub const BANDWIDTH_MIN: u64 = 1 << 20;

/// A name or a path as it is typed in a command. The name of a kept base begins with `#`, which a shell takes for a comment.
pub fn shell_word(name: &str) -> String {
    match name.is_empty() || name.contains(|c: char| !c.is_ascii_alphanumeric() && !"_@%+=:,./-".contains(c))
    {
        true => format!("'{}'", name.replace('\'', "'\\''")),
        false => name.into(),
    }
}

impl State {
    pub(crate) fn set_limit(&mut self, name: &str, limit: crate::Limit) -> Result<Applied, Refused> {
        if (1..IOPS_MIN).contains(&limit.iops) || (1..BANDWIDTH_MIN).contains(&limit.bandwidth) {
            return Err(Refused::Invalid(format!(
                "a limit is at least {IOPS_MIN} requests and 1M a second: 0 removes it"
            )));
        }
        self.volume_mut(name)?.limit = limit;
        Ok(Applied::Done)
    }

    /// Selects, from the replicas found on a disk, those that are not assigned to it: their volume was deleted, or they
    /// were moved while the disk was out of service. They are listed by the generation that a request to drop them must
    /// have.
    pub fn orphans(&self, disk: DiskUuid, found: Vec<ChunkRef>) -> BTreeMap<Generation, Vec<ChunkRef>> {
        let mut orphans = BTreeMap::<_, Vec<_>>::new();
        if found.is_empty() {
            return orphans;
        }
        let volumes: BTreeMap<u32, &Volume> = self
            .volumes
            .values()
            .map(|volume| (volume.id, &**volume))
            .collect();
        for chunk in found {
            let generation = match volumes.get(&chunk.key.volume.0) {
                None if self.is_later(chunk.key.volume) => continue,
                None => Generation::LAST,
                Some(volume) if volume.holds(disk, &chunk) => continue,
                // Volumes do not shrink, and replicas are created only after the configuration that has them. So here,
                // and in the next case, this state is older than the disk, and the replica is kept.
                Some(volume) if first_chunk(chunk.key) as usize >= volume.chunks.len() => continue,
                Some(volume) if chunk.incarnation > volume.config => continue,
                Some(volume) => Generation(volume.generation),
            };
            orphans.entry(generation).or_default().push(chunk);
        }
        orphans
    }

    /// Whether this state ever assigned this number to a volume.
    pub fn has_assigned(&self, volume: VolumeId) -> bool {
        volume.0 < self.next_volume
    }

    /// Whether any volume has a replica or a column on the disk.
    pub fn has_replicas(&self, disk: DiskUuid) -> bool {
        self.volumes.counts().disks.contains_key(&Disk(disk))
    }

    /// Whether a disk is being removed, and has no replica any more.
    pub fn is_emptied(&self, disk: DiskUuid) -> bool {
        self.disks.get(&Disk(disk)).is_some_and(|record| record.out) && !self.has_replicas(disk)
    }

    /// The volume with this name.
    pub fn volume(&self, name: &str) -> Result<&Volume, Refused> {
        let volume = self.volumes.get(name).map(Arc::as_ref);
        volume.ok_or_else(|| Refused::NoVolume(name.to_owned()))
    }

    pub(crate) fn volume_mut(&mut self, name: &str) -> Result<&mut Volume, Refused> {
        let volume = self.volumes.get_mut(name).map(Arc::make_mut);
        volume.ok_or_else(|| Refused::NoVolume(name.to_owned()))
    }

    pub(crate) fn create_volume(&mut self, command: &Command) -> Result<Applied, Refused> {
        let Command::CreateVolume {
            name,
            size,
            mirror,
            stripe_unit,
            stripe_width,
            read_only,
            instance,
            chunks,
        } = command
        else {
            unreachable!("the caller has matched the command");
        };
        if !is_name(name) {
            return Err(Refused::Name(name.clone()));
        }
        if self.volumes.contains_key(name) {
            return Err(Refused::VolumeExists(name.clone()));
        }
        self.check_all_reported()?;
        crate::check_limit(self.volumes.len(), VOLUMES_MAX, "volumes")?;
        check_size(*size)?;
        if !(1..=MIRROR_MAX).contains(mirror) {
            return Err(Refused::Mirror(*mirror));
        }
        let geometry = Geometry::new(*stripe_unit, *stripe_width)
            .map_err(|error| Refused::Geometry(error.to_string()))?;
        self.check_placement(chunks, geometry.chunks(*size), 0, *mirror)?;
        let (id, head) = (self.next_volume, self.next_layer);
        self.next_volume += 1;
        self.next_layer += 1;
        let volume = Volume {
            id,
            head,
            instance: *instance,
            size: *size,
            mirror: *mirror,
            stripe_unit: *stripe_unit,
            stripe_width: *stripe_width,
            read_only: *read_only,
            generation: 0,
            config: 1,
            owner: None,
            chunks: Chunks::new(fresh_chunks(chunks, 1), self.format),
            past: Arc::default(),
            verification: Arc::default(),
            salvage: Arc::default(),
            first_mirror: None,
            home: None,
            limit: Default::default(),
            layout: Arc::default(),
            is_coded: false,
            columns: Default::default(),
            stamp: Default::default(),
            held: None,
        };
        let config = Applied::Volume(Box::new(volume.to_config()));
        self.volumes.insert(name.clone(), Arc::new(volume));
        Ok(config)
    }

    pub(crate) fn resize_volume(
        &mut self,
        name: &str,
        size: u64,
        chunks: &[Vec<DiskUuid>],
    ) -> Result<Applied, Refused> {
        check_size(size)?;
        self.check_not_kept(name)?;
        let volume = self.volume(name)?;
        self.changeable(&crate::Named {
            name: name.to_owned(),
            id: volume.id,
        })?;
        if size < volume.size {
            return Err(Refused::Shrink {
                from: volume.size,
                to: size,
            });
        }
        let (present, mirror) = (volume.chunks.len() as u32, volume.mirror);
        self.check_placement(chunks, volume.geometry().chunks(size) - present, present, mirror)?;
        let volume = self.volume_mut(name)?;
        volume.config += 1;
        volume.size = size;
        let fresh = fresh_chunks(chunks, volume.config);
        volume.chunks.extend(fresh);
        Ok(Applied::Volume(Box::new(volume.to_config())))
    }

    /// Deletes a volume. One that has snapshots is deleted only `with_snapshots`.
    pub(crate) fn delete_volume(&mut self, name: &str, with_snapshots: bool) -> Result<Applied, Refused> {
        let past = &self.volume(name)?.past;
        self.check_no_vm(name)?;
        if !past.retained.iter().any(|retained| retained.pinned) {
            self.check_not_kept(name)?;
        }
        let snapshots = past.snapshots().count();
        if snapshots > 0 && !with_snapshots {
            return Err(Refused::Conflict(match past.image {
                true => format!("{name} is an image: delete it with `unibody image delete {name}`"),
                false => {
                    format!("volume {name} has snapshots ({snapshots}): add --snapshots to delete them too")
                }
            }));
        }
        self.volume_mut(name)?.unpin(|_| true);
        self.remove_volume(name);
        Ok(Applied::Done)
    }

    /// Refuses if a VM or a recovery point uses the volume.
    pub fn check_no_vm(&self, name: &str) -> Result<(), Refused> {
        if self.recovery_snapshot(name).is_some() {
            self.check_not_followed(name, None)?;
        }
        match self.vm_using(name) {
            Some(vm) => Err(Refused::VolumeInUse {
                volume: name.to_owned(),
                vm: vm.to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// Refuses a volume that was deleted and is only kept for its clones.
    ///
    /// # Errors
    /// If it is such a volume, or does not exist.
    pub fn check_not_kept(&self, name: &str) -> Result<(), Refused> {
        match self.volume(name)?.past.kept {
            true => Err(Refused::Conflict(format!(
                "volume {name} was deleted, and is only kept for its clones: it goes with the last of them"
            ))),
            false => Ok(()),
        }
    }

    /// Checks the planned disks of `wanted` new chunks, whose numbers start at `first`.
    fn check_placement(
        &self,
        chunks: &[Vec<DiskUuid>],
        wanted: u32,
        first: u32,
        mirror: u32,
    ) -> Result<(), Refused> {
        let fail = |chunk, why| {
            Err(Refused::Placement {
                chunk,
                why: Cow::Borrowed(why),
            })
        };
        if chunks.len() != wanted as usize {
            return fail(
                first + chunks.len() as u32,
                "the plan has another number of chunks than the volume",
            );
        }
        for (number, disks) in (first..).zip(chunks) {
            if disks.len() != mirror as usize {
                return fail(number, "the plan has another number of copies than the volume");
            }
            let mut domains = BTreeSet::new();
            for disk in disks {
                let Some(record) = self.usable(*disk) else {
                    return fail(
                        number,
                        "a disk of the plan does not exist, was taken out or its node is being drained",
                    );
                };
                if !domains.insert(self.domain_of_record(record)) {
                    return fail(number, "two copies would be in one failure domain");
                }
            }
        }
        Ok(())
    }

    /// Checks the invariants of volumes.
    pub(crate) fn check_volumes(&self) -> Result<(), String> {
        for (name, volume) in &self.volumes {
            let fail = |why: &str| Err(format!("volume {name}: {why}"));
            let Ok(geometry) = Geometry::new(volume.stripe_unit, volume.stripe_width) else {
                return fail("impossible stripe geometry");
            };
            let is_key = if volume.past.kept {
                *name == format!("#{}", volume.id)
            } else {
                is_name(name)
            };
            if !is_key || check_size(volume.size).is_err() || !(1..=MIRROR_MAX).contains(&volume.mirror) {
                return fail("impossible name, size or number of copies");
            }
            if volume.id >= self.next_volume
                || volume.head >= self.next_layer
                || volume.generation >= GENERATIONS_END
            {
                return fail("a number that was never given out");
            }
            if geometry.chunks(volume.size) as usize != volume.chunks.len() {
                return fail("another number of chunks than its size needs");
            }
            if volume.owner.is_some_and(|owner| !self.has_node(owner)) {
                return fail("its owner is an unknown node");
            }
            self.check_columns(volume).or_else(fail)?;
            for (slots, _) in volume.chunks.lists() {
                let disks: BTreeSet<_> = slots.iter().map(|slot| slot.disk).collect();
                if disks.len() != slots.len() || slots.len() > REPLICAS_MAX {
                    return fail("a chunk has two copies on one disk, or too many copies");
                }
                if !disks.iter().all(|disk| self.disks.contains_key(disk)) {
                    return fail("a copy is on an unknown disk");
                }
                if !self.has_distinct_domains(volume, slots) {
                    return fail("two copies of a chunk are in one failure domain");
                }
                if slots.len().wrapping_sub(volume.mirror as usize) > 1 {
                    return fail("a chunk has another number of copies than its volume");
                }
                if !slots.iter().any(|slot| slot.state == ReplicaState::InSync) {
                    return fail("a chunk has no in-sync copy");
                }
            }
        }
        Ok(())
    }
}

fn check_size(size: u64) -> Result<(), Refused> {
    if size == 0 || !size.is_multiple_of(BLOCK as u64) || size > VOLUME_BYTES_MAX {
        return Err(Refused::Size(size));
    }
    Ok(())
}

fn fresh_chunks(chunks: &[Vec<DiskUuid>], incarnation: u32) -> Vec<Vec<Replica>> {
    let replicas = |disks: &Vec<DiskUuid>| {
        let replicas = disks.iter().map(|&disk| Replica::fresh(disk, incarnation));
        replicas.collect()
    };
    chunks.iter().map(replicas).collect()
}
