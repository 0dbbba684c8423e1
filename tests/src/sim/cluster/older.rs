//! Replaces disks by older copies of themselves, while their node or all nodes are down.

use unibody_dataplane::store::{Position, Store};
use unibody_state::{Disk, DiskRecord, OlderDisk, ReplicaState};

use super::Cluster;
use super::world::NAME;
use crate::sim::common::run::{Checked, note};

/// An image is taken once in this many calls.
const IMAGES: u64 = 100;

impl Cluster {
    /// Takes an image of a disk, once in [`IMAGES`] calls.
    pub(super) fn take_image(&mut self, drive: usize) {
        let entry = &self.drives[drive];
        if !entry.gone && !entry.replaced && self.random.one_in(IMAGES) {
            self.drives[drive].image = Some((self.drives[drive].disk.image(), self.drives[drive].position));
        }
    }

    /// Stops the disk's node, or all nodes, and replaces the disk by its image, if the control state has recorded a later
    /// position of the disk. This happens to one disk at a time, and only if the cluster can do without it.
    pub(super) fn replace_by_image(&mut self, drive: usize) -> Checked {
        let entry = &self.drives[drive];
        let Some(record) = self.raft.state.disks.get(&Disk(entry.uuid)) else {
            return Ok(());
        };
        let is_older = |(_, image): &(_, Position)| image.checkpoint + 1 < record.position.checkpoint;
        let is_there = |disk: Disk| {
            let other = self.drive(disk.0).map(|drive| &self.drives[drive]);
            other.is_some_and(|other| other.store.is_some() && !other.failed)
        };
        if entry.gone
            || entry.store.is_none()
            || !entry.image.as_ref().is_some_and(is_older)
            || self.drives.iter().any(|drive| drive.replaced)
            || !self.raft.state.alone_on(Disk(entry.uuid), is_there).is_empty()
            || !self.can_lose(&[drive])
        {
            return Ok(());
        }
        let own = entry.node;
        note!(self, "disk {drive} becomes an older copy");
        self.count("disk replaced by an older copy");
        let power = self.random.one_in(3);
        let all = self.random.one_in(2);
        for node in 0..self.sites.len() {
            if node == own || all {
                self.stop(node, power)?;
            }
        }
        let entry = &mut self.drives[drive];
        let (image, _) = entry.image.take().expect("the disk should have an image");
        entry.disk.become_image(&image);
        entry.replaced = true;
        Ok(())
    }

    /// The latest known position of a disk that is being opened: the one in the control state, and the one that its node
    /// remembers, unless the node has lost that.
    pub(super) fn known_position(&mut self, drive: usize, recorded: Position) -> Position {
        match self.profile.older == 0 || self.random.one_in(2) {
            true => self.drives[drive].position.max(recorded),
            false => recorded,
        }
    }

    pub(super) fn found_older(&mut self, drive: usize, found: Position, recorded: Position) {
        note!(self, "disk {drive} is an older copy");
        self.count("older copy refused");
        let entry = &mut self.drives[drive];
        let record = self.raft.state.disks.get(&Disk(entry.uuid));
        entry.older = record.map(|record| OlderDisk {
            disk: entry.uuid,
            boot: record.boot,
            found,
            recorded,
        });
    }

    /// Opens older copies that the control state has accepted. All their replicas are rebuilt. If a late report of the disk has
    /// changed its record since the copy was found, the copy is checked again.
    pub(super) fn open_accepted(&mut self, node: usize) -> Checked {
        for drive in 0..self.drives.len() {
            let entry = &self.drives[drive];
            if entry.node != node {
                continue;
            }
            let uuid = Disk(entry.uuid);
            let is_sound = |store: &Store| store.stats().suspect_chunks == 0;
            if entry.replaced && entry.store.as_ref().is_some_and(is_sound) && self.all_in_sync_on(uuid) {
                self.drives[drive].replaced = false;
                continue;
            }
            let is_due = |older: OlderDisk, record: &DiskRecord| {
                let has_heard = record.boot != older.boot || record.position > older.recorded;
                has_heard || record.older == Some(older.found)
            };
            if let Some(older) = entry.older
                && let Some(record) = self.sites[node].state.disks.get(&uuid)
                && is_due(older, record)
            {
                self.open_drive(drive)?;
            }
        }
        Ok(())
    }

    fn all_in_sync_on(&self, disk: Disk) -> bool {
        let mut slots = self.raft.state.volumes[NAME].chunks.iter().flatten();
        slots.all(|slot| slot.disk != disk || slot.state == ReplicaState::InSync)
    }
}
