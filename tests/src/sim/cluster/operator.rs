//! Changes by an operator under load: disks are removed and added, the volume grows or gets another copy, nodes are drained.

use unibody_dataplane::ids::CHUNK;
use unibody_state::{Command, Disk, planner};

use super::Cluster;
use super::world::NAME;
use crate::sim::common::coded;
use crate::sim::common::run::{Checked, note};

impl Cluster {
    /// Takes a working disk out of service, and adds an empty one to the same node.
    pub(super) fn retire(&mut self, drive: usize) -> Checked {
        let disk = self.drives[drive].uuid;
        let leaves = self.raft.state.disks[&Disk(disk)].out;
        if self.drives[drive].store.is_none() || leaves || self.drives.len() > 12 {
            return Ok(());
        }
        note!(self, "disk {drive} is taken out");
        self.count("disk taken out");
        self.commit_now(Command::DiskLeave { disk });
        self.add_drive(self.drives[drive].node);
        self.open_drive(self.drives.len() - 1)
    }

    /// Grows the volume.
    pub(super) fn resize(&mut self) {
        let (volume, width) = (&self.raft.state.volumes[NAME], self.profile.base.width);
        let Some(chunks) = self.plan(width, volume.mirror) else {
            return;
        };
        if volume.chunks.len() >= 4 * width as usize {
            return;
        }
        let size = volume.size + u64::from(width) * CHUNK;
        note!(self, "resized to {size}");
        self.count("volume resized");
        self.commit_now(Command::ResizeVolume {
            name: NAME.into(),
            size,
            chunks,
        });
    }

    /// Gives the volume one copy more than its profile has, or takes that one away again.
    pub(super) fn change_copies(&mut self) {
        let (state, least) = (&self.raft.state, self.profile.base.mirror);
        let volume = &state.volumes[NAME];
        let mirror = if volume.mirror == least { least + 1 } else { least };
        let in_service = self.drives.iter().filter(|drive| drive.store.is_some());
        let fills = in_service.map(|drive| (Disk(drive.uuid), 0)).collect();
        let Ok(chunks) = planner::copies::plan(state, volume, mirror, &fills) else {
            return;
        };
        // Each node holds at most one copy, and the profile counts on a spare node for one that is destroyed.
        if mirror > 3 || self.profile.gone != 0 || mirror == least && !self.can_lose(&[]) {
            return;
        }
        let name = NAME.into();
        let command = Command::SetMirror { name, mirror, chunks };
        // It is refused while a replica is moving.
        if self.raft.state.clone().apply(&command).is_ok() {
            note!(self, "{mirror} copies");
            self.count(if mirror == least {
                "copy dropped"
            } else {
                "copy added"
            });
            self.commit_now(command);
        }
    }

    /// Gives a new volume its code.
    pub(super) fn code_new_volume(&mut self, name: &str) {
        if let code @ Some(_) = coded::first(&self.profile.base, &mut self.random) {
            self.commit_now(coded::set(&self.raft.state, name, code));
        }
    }

    /// Changes the code of a volume.
    pub(super) fn recode(&mut self) {
        let code = coded::next(&self.profile.base, &mut self.random);
        note!(self, "code {code:?}");
        self.count("code changed");
        self.commit_now(coded::set(&self.raft.state, &self.tenants[self.aim()].name, code));
    }

    /// Adds another disk to a node.
    pub(super) fn expand(&mut self, node: usize) -> Checked {
        if !self.sites[node].up || self.drives.len() > 12 {
            return Ok(());
        }
        self.count("disk added");
        self.add_drive(node);
        self.open_drive(self.drives.len() - 1)
    }

    /// Drains a node, which takes its disks out of service. If the node is drained already, ends that and adds an empty disk.
    pub(super) fn drain(&mut self, site: usize) -> Checked {
        let node = self.sites[site].id;
        let on = !self.raft.state.nodes[&node].drain;
        if self.sites[site].gone.is_some() || on && self.drives.len() > 12 {
            return Ok(());
        }
        self.commit_now(Command::Drain { node, on });
        if on {
            self.count("node drained");
            return Ok(());
        }
        self.add_drive(site);
        match self.sites[site].up {
            true => self.open_drive(self.drives.len() - 1),
            false => Ok(()),
        }
    }

    /// Ends all drains.
    pub(super) fn end_drains(&mut self) -> Checked {
        for site in 0..self.sites.len() {
            if self.raft.state.nodes[&self.sites[site].id].drain {
                self.drain(site)?;
            }
        }
        Ok(())
    }
}
