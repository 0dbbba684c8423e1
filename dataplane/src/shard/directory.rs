//! Tracks the reachable disks, local and remote, and the volumes that use them.
//!
//! Each disk has a list of its volumes, so that only they are notified when it goes up or down.

use std::collections::{BTreeMap, BTreeSet};

use super::Shard;
use crate::ids::{BootId, DISKS_MAX, DiskIndex, DiskUuid, VolumeIndex};
use crate::messages::DiskUp;

/// The route to a replica's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// A local disk in a specific boot. The next boot reuses the index, and a volume may not know yet that the disk was
    /// reopened. The boot id keeps a request for the earlier boot from reaching the later one.
    Near(DiskIndex, BootId),
    /// A remote disk, by link and by the peer's index for it. `stay` identifies one period in which it is reachable.
    Far { link: u16, disk: u16, stay: u32 },
}

/// The reachable local disks, and the volumes that use each local or remote disk.
#[derive(Debug)]
pub(super) struct Directory {
    /// The disks of this node that can be reached, on whatever reactor.
    disks: Vec<Option<DiskUp>>,
    by_uuid: BTreeMap<DiskUuid, DiskIndex>,
    /// For each disk, the volumes that have it in their table.
    users: BTreeMap<DiskUuid, BTreeSet<VolumeIndex>>,
    /// Volumes that have no route to some disk of theirs.
    incomplete: BTreeSet<VolumeIndex>,
}

impl Directory {
    pub(super) fn new() -> Self {
        Directory {
            disks: vec![None; DISKS_MAX],
            by_uuid: BTreeMap::new(),
            users: BTreeMap::new(),
            incomplete: BTreeSet::new(),
        }
    }

    /// Records a local disk as reachable.
    pub(super) fn add(&mut self, up: DiskUp) {
        self.disks[usize::from(up.index.0)] = Some(up);
        self.by_uuid.insert(up.uuid, up.index);
    }

    fn remove(&mut self, disk: DiskIndex) -> Option<DiskUp> {
        let up = self.disks[usize::from(disk.0)].take()?;
        if self.by_uuid.get(&up.uuid) == Some(&disk) {
            self.by_uuid.remove(&up.uuid);
        }
        Some(up)
    }

    /// A disk of this node, if it can be reached.
    #[inline]
    pub(super) fn disk(&self, disk: DiskIndex) -> Option<DiskUp> {
        self.disks[usize::from(disk.0)]
    }

    /// All disks of this node that can be reached.
    pub(super) fn disks(&self) -> impl Iterator<Item = &DiskUp> {
        self.disks.iter().flatten()
    }

    fn find(&self, uuid: DiskUuid) -> Option<DiskUp> {
        self.disk(*self.by_uuid.get(&uuid)?)
    }

    /// The number of disks that volumes use.
    pub(super) fn used(&self) -> usize {
        self.users.len()
    }

    pub(super) fn users(&self, uuid: DiskUuid) -> Vec<VolumeIndex> {
        self.users.get(&uuid).into_iter().flatten().copied().collect()
    }

    /// Removes a volume from the users of `disks`, the disks in its table.
    pub(super) fn remove_user(&mut self, index: VolumeIndex, disks: impl Iterator<Item = DiskUuid>) {
        self.incomplete.remove(&index);
        for uuid in disks {
            if let Some(users) = self.users.get_mut(&uuid) {
                users.remove(&index);
                if users.is_empty() {
                    self.users.remove(&uuid);
                }
            }
        }
    }
}

impl Shard {
    pub(super) fn disk_up(&mut self, up: DiskUp) {
        self.directory.add(up);
        self.offer_disk(up.index, Some(&up));
        self.connect_users(up.uuid);
    }

    /// Connects the volumes that use a disk which has become reachable, unless they already have a route to it.
    pub(super) fn connect_users(&mut self, uuid: DiskUuid) {
        for index in self.directory.users(uuid) {
            self.connect(index);
        }
    }

    /// Looks again for the disks that volumes have no route to.
    pub(super) fn connect_incomplete(&mut self) {
        let incomplete: Vec<_> = self.directory.incomplete.iter().copied().collect();
        for index in incomplete {
            self.connect(index);
        }
    }

    pub(super) fn disk_down(&mut self, disk: DiskIndex) {
        let Some(up) = self.directory.remove(disk) else {
            return;
        };
        self.offer_disk(disk, None);
        let is_it = |route| matches!(route, Route::Near(near, _) if near == disk);
        for index in self.directory.users(up.uuid) {
            self.end_route(index, up.uuid, is_it);
        }
    }

    /// Removes a volume's route to a disk if it matches `is_it`, and reports the disk as down to the mirror.
    pub(super) fn end_route(&mut self, index: VolumeIndex, uuid: DiskUuid, is_it: impl Fn(Route) -> bool) {
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        let number = volume.mirror.disks().position(|disk| disk == uuid);
        let Some(route) = number.and_then(|number| volume.routes.get_mut(number)) else {
            return;
        };
        if route.is_some_and(is_it) {
            *route = None;
            volume.isolations.down(uuid);
            volume.stalls.end(uuid, self.clock.now());
            self.directory.incomplete.insert(index);
            self.with_mirror(index, |mirror, out| mirror.disk_down(uuid, out));
        }
    }

    /// Finds routes to the volume's unconnected disks, local or remote, and reports these disks as up to the mirror.
    pub(super) fn connect(&mut self, index: VolumeIndex) {
        self.prepare_waits(index);
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        let mut fresh = Vec::new();
        for (number, uuid) in volume.mirror.disks().enumerate() {
            if volume.routes.len() <= number {
                volume.routes.push(None);
                self.directory.users.entry(uuid).or_default().insert(index);
            }
            let route = &mut volume.routes[number];
            // Keep an existing route even if the disk moved here from another node. The mirror must first see the disk
            // go down, because it may have a new boot that needs a seal.
            if route.is_some() || volume.isolations.has(uuid) {
                continue;
            }
            if let Some(up) = self.directory.find(uuid) {
                *route = Some(Route::Near(up.index, up.boot));
                fresh.push((uuid, true, up.seeks));
            } else if let Some(far) = self.links.reach(uuid) {
                *route = Some(far);
                fresh.push((uuid, false, false));
            }
        }
        if volume.routes.iter().all(Option::is_some) {
            self.directory.incomplete.remove(&index);
        } else {
            self.directory.incomplete.insert(index);
        }
        let known = |route: &Option<Route>| match route {
            Some(Route::Near(disk, _)) => self.directory.disk(*disk),
            // Nothing is assumed of a disk that cannot be reached, and a disk of another node may always answer late.
            Some(Route::Far { .. }) | None => None,
        };
        let all = |is: &dyn Fn(DiskUp) -> bool| {
            !volume.routes.is_empty() && volume.routes.iter().all(|route| known(route).is_some_and(is))
        };
        let (inline, null) = (all(&|up| up.inline), all(&|up| up.null));
        (volume.inline, volume.null) = (inline, null);
        for (uuid, near, seeks) in fresh {
            self.with_mirror(index, |mirror, out| {
                mirror.set_seeks(uuid, seeks);
                mirror.disk_up(uuid, near, out);
            });
        }
    }
}
