//! Replaces disks by older copies of themselves, as when an old image is written back or
//! attached by mistake. The agent's reaction is a model of `control/src/alone/upkeep.rs`.

use unibody_dataplane::config;
use unibody_dataplane::planted::{self, Bug};
use unibody_dataplane::store::Store;
use unibody_state::{Command, Disk, OlderDisk, ReplicaState};

use super::world::NAME;
use super::{Node, World};
use crate::sim::common::coded;
use crate::sim::common::run::{Checked, note};

/// An image is taken once in this many calls, or ten times as many if the copies should have any age.
const IMAGES: u64 = 30;

impl World {
    /// Sometimes takes an image of a disk. The disk need not be in service.
    pub(super) fn take_image(&mut self, node: usize) {
        let calls = IMAGES * if self.profile.record_ms == 0 { 1 } else { 10 };
        if self.random.one_in(calls) && !self.nodes[node].gone && !self.nodes[node].replaced {
            let entry = &mut self.nodes[node];
            // With a code, an image that would pass for its disk is kept, so that it comes to lack stripes.
            let opened = self.control.disks[&Disk(entry.uuid)].position;
            if self.profile.code.is_none() || entry.image.as_ref().is_none_or(|image| image.is_behind(opened))
            {
                entry.image = Some(entry.disk.image());
            }
        }
    }

    /// Sometimes replaces a disk by its image. The data plane must be down.
    pub(super) fn replace_by_image(&mut self) {
        if self.faulty && self.random.one_in(self.profile.older) {
            let node = self.random.below(self.nodes.len() as u64) as usize;
            self.set_back(node);
        }
    }

    /// The same for a disk with columns that returns to a running data plane.
    pub(super) fn return_as_image(&mut self, node: usize) {
        if self.faulty
            && self.profile.older != 0
            && self.profile.code.is_some()
            && self.has_only_columns(node)
        {
            self.set_back(node);
        }
    }

    fn has_only_columns(&self, node: usize) -> bool {
        coded::has_only_columns(&self.control, Disk(self.nodes[node].uuid))
    }

    /// Replaces a disk by its image, of any age. This happens to one disk at a time, and only if the others have all its data.
    ///
    /// Columns and stale replicas need no detection, so a disk without others loses all positions since its last opening.
    /// Replicas in sync do need it, except on the terms of `Profile::recent_copies`.
    fn set_back(&mut self, node: usize) {
        if self.nodes.iter().any(|node| node.replaced) || self.nodes[node].gone || !self.is_spare(node) {
            return;
        }
        let loses_position = self.has_only_columns(node);
        let (may_pass, entry) = (
            loses_position || self.profile.record_ms != 0,
            &mut self.nodes[node],
        );
        let Some(image) = entry
            .image
            .take_if(|image| may_pass || image.is_behind(entry.position))
        else {
            return;
        };
        if loses_position {
            entry.position = self.control.disks[&Disk(entry.uuid)].position;
            self.count("older copy without a saved position");
        }
        note!(self, "an older copy of disk {node}");
        self.count("disk replaced by an older copy");
        self.mark(&[10, self.now, node as u64]);
        self.nodes[node].disk.become_image(&image);
        self.nodes[node].replaced = true;
    }

    /// Whether every chunk that is in sync on a disk is in sync on another one, too. The other disk must not have lost writes,
    /// unless all disks lost power together.
    fn is_spare(&self, node: usize) -> bool {
        let entry = &self.nodes[node];
        let mut others = self.nodes.iter().filter(|other| !other.gone);
        let all = others.all(|other| other.power == entry.power);
        let keeps = |slot: &config::Replica| {
            let other = self.node(slot.disk).map(|other| &self.nodes[other]);
            let has_all = |other: &Node| {
                !other.gone && !other.disk.has_unmarked_loss() && (all || slot.power == other.power)
            };
            slot.state == config::ReplicaState::InSync
                && slot.disk != entry.uuid
                && other.is_some_and(has_all)
        };
        let counts =
            |slot: &config::Replica| slot.state == config::ReplicaState::InSync && slot.disk == entry.uuid;
        let config = self.config();
        let mut chunks = config.chunks.iter();
        chunks.all(|slots| !slots.iter().any(counts) || slots.iter().any(keeps))
            && self.has_enough_columns(Disk(entry.uuid), |disk| {
                self.node(disk.0).is_some_and(|other| !self.nodes[other].gone)
            })
    }

    /// Records the positions of the disks in service, if the profile delays that and it is due.
    pub(super) fn record_if_due(&mut self) {
        if self.profile.record_ms == 0 || self.now < self.record_at {
            return;
        }
        self.record_at = self.now + self.profile.record_ms * 1_000;
        for node in &mut self.nodes {
            let position = node.store.as_ref().map(Store::position);
            node.position = node.position.max(position.unwrap_or_default());
        }
    }

    /// Records a disk's position in the control state. Sometimes this is skipped, as if the process had ended before.
    pub(super) fn record(&mut self, node: usize) -> Checked {
        if self.profile.older != 0 && self.random.one_in(4) {
            return Ok(());
        }
        let entry = &self.nodes[node];
        let up = Command::DiskUp {
            disk: entry.uuid,
            boot: 0,
            position: entry.position,
        };
        let recorded = self.control.apply(&up);
        recorded
            .map(drop)
            .map_err(|error| format!("the control state refused the position of disk {node}: {error}"))
    }

    /// Accepts an older copy, whose replicas are then rebuilt, as soon as every chunk on it is online elsewhere.
    pub(super) fn rebuild_older(&mut self) -> Checked {
        for node in 0..self.nodes.len() {
            let entry = &self.nodes[node];
            let uuid = Disk(entry.uuid);
            let is_sound = |store: &Store| store.stats().suspect_chunks == 0;
            // A copy that has passed for its disk lacks writes until the regions in doubt are compared.
            let has_caught_up = || {
                self.profile.record_ms == 0
                    || self
                        .mirror
                        .iter()
                        .map(|mirror| mirror.status())
                        .any(|status| status.unready == 0 && status.regions_unsettled == 0)
            };
            if entry.replaced
                && entry.store.as_ref().is_some_and(is_sound)
                && self.is_in_sync(uuid)
                && has_caught_up()
            {
                self.nodes[node].replaced = false;
                continue;
            }
            let Some(found) = entry.older else { continue };
            let is_online = |disk: Disk| {
                let entry = self.node(disk.0).map(|node| &self.nodes[node]);
                entry.is_some_and(|entry| entry.store.is_some() && entry.up && !entry.failed)
            };
            let is_alone = !self.control.alone_on(uuid, is_online).is_empty();
            if self.mirror.is_none() || is_alone || planted::on(Bug::OlderStaysInSync) {
                continue;
            }
            let older = Command::DiskOlder(OlderDisk {
                disk: uuid.0,
                boot: 0,
                found,
                recorded: entry.position,
            });
            self.control.apply(&older).map_err(|error| error.to_string())?;
            note!(self, "older copy {node} is rebuilt");
            self.count("older copy rebuilt");
            let config = self.config();
            self.mirror(|mirror, out| mirror.reconfigured(config, out))?;
            self.open_disk(node)?;
        }
        Ok(())
    }

    /// Whether every replica on a disk is in sync, and all columns were compared.
    fn is_in_sync(&self, disk: Disk) -> bool {
        let mut slots = self.control.volumes[NAME].chunks.iter().flatten();
        slots.all(|slot| slot.disk != disk || slot.state == ReplicaState::InSync)
            && self
                .mirror
                .as_ref()
                .is_some_and(|mirror| mirror.are_columns_compared())
    }
}
