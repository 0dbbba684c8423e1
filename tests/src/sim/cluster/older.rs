//! Replaces disks by older copies of themselves, while their node or all nodes are down.

use unibody_dataplane::store::{Position, Store};
use unibody_state::{Disk, DiskRecord, OlderDisk, ReplicaState};

use super::Cluster;
use super::consensus::{PendingProposal, Purpose};
use super::world::NAME;
use crate::sim::common::coded;
use crate::sim::common::run::{Checked, note};

/// An image is taken once in this many calls.
const IMAGES: u64 = 100;

impl Cluster {
    /// Takes an image of a disk, once in [`IMAGES`] calls.
    pub(super) fn take_image(&mut self, drive: usize) {
        let entry = &self.drives[drive];
        if !entry.gone && !entry.replaced && self.random.one_in(IMAGES) {
            self.drives[drive].image = Some(self.drives[drive].disk.image());
        }
    }

    /// Reports the positions of a node's disks now and then, as the agent does. In every other run these reports never arrive.
    pub(super) fn report_positions(&mut self, node: usize) {
        if self.profile.older == 0 || !self.faulty || (self.profile.seed / 64).is_multiple_of(2) {
            return;
        }
        for drive in 0..self.drives.len() {
            let entry = &mut self.drives[drive];
            let record = self.sites[node].state.disks.get(&Disk(entry.uuid));
            let is_due =
                record.is_some_and(|record| record.boot == entry.boot.0 && record.position < entry.position);
            if entry.node == node && entry.store.is_some() && is_due && self.random.one_in(20) {
                entry.opened = entry.position;
                self.report_boot(drive);
            }
        }
    }

    /// Stops the disk's node, or all nodes, and replaces the disk by its image, of any age. This happens to one disk at a time, and
    /// only if the cluster can do without it. An image that passes for the disk is left to [`Cluster::return_as_image`].
    pub(super) fn replace_by_image(&mut self, drive: usize) -> Checked {
        let entry = &self.drives[drive];
        let (Some(record), Some(image)) = (self.raft.state.disks.get(&Disk(entry.uuid)), &entry.image) else {
            return Ok(());
        };
        if entry.store.is_none() || !self.is_spare(drive) || !self.can_lose(&[drive]) {
            return Ok(());
        }
        let (own, is_detected) = (entry.node, image.is_behind(record.position));
        let power = self.random.one_in(3);
        let all = is_detected && self.random.one_in(2);
        for node in 0..self.sites.len() {
            if node == own || all {
                self.stop(node, power)?;
            }
        }
        if is_detected {
            self.set_back(drive);
        }
        Ok(())
    }

    /// Replaces a disk that is being opened by its image, and loses the position that its node has saved, if its replicas have become
    /// stale meanwhile. Its columns still count.
    pub(super) fn return_as_image(&mut self, drive: usize) {
        let entry = &self.drives[drive];
        let is_reported = |proposal: &PendingProposal| proposal.purpose == Purpose::Boot(drive);
        if self.faulty
            && entry.image.is_some()
            && self.is_spare(drive)
            && coded::has_only_columns(&self.raft.state, Disk(entry.uuid))
            && !self.raft.proposals.values().any(is_reported)
        {
            self.count("older copy without a saved position");
            self.drives[drive].position = Position::default();
            self.set_back(drive);
        }
    }

    /// Whether all data of a disk is in service on others, none of which is an older copy.
    fn is_spare(&self, drive: usize) -> bool {
        let is_there = |disk: Disk| {
            let other = self.drive(disk.0).map(|drive| &self.drives[drive]);
            other.is_some_and(|other| other.store.is_some() && !other.failed)
        };
        !self.drives[drive].gone
            && !self.drives.iter().any(|drive| drive.replaced)
            && self
                .raft
                .state
                .alone_on(Disk(self.drives[drive].uuid), is_there)
                .is_empty()
    }

    fn set_back(&mut self, drive: usize) {
        note!(self, "disk {drive} becomes an older copy");
        self.count("disk replaced by an older copy");
        let entry = &mut self.drives[drive];
        let image = entry.image.take().expect("the disk should have an image");
        entry.newer = Some(entry.disk.image());
        entry.disk.become_image(&image);
        entry.replaced = true;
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
            // A second failure has left the last replica on this disk. The operator puts the newer disk back.
            if entry.older.is_some()
                && !self.raft.state.alone_on(uuid, |_| true).is_empty()
                && let Some(newer) = entry.newer.clone()
            {
                self.count("newer disk put back");
                self.drives[drive].disk.become_image(&newer);
                self.open_drive(drive)?;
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
            && self
                .serving(0)
                .is_some_and(|id| self.owners[&id].mirror.are_columns_compared())
    }
}
