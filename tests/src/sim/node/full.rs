//! The end of a run whose disks may be full. The operator and the guest make room, and then nothing is excused any more.

use unibody_dataplane::ids::EXTENT;
use unibody_dataplane::mirror::{Mirror, OpKind};
use unibody_dataplane::replica::Request;
use unibody_dataplane::store::Store;
use unibody_state::planner::{ObservedState, evacuate};
use unibody_state::{Command, Disk};

use super::{Profile, World};
use crate::sim::common::SECTOR;
use crate::sim::common::events::Timeline;
use crate::sim::common::profile::Damage;
use crate::sim::common::run::{Checked, note};

/// The size of the disks that the operator adds. Each has room for the whole volume, since lost rows take slots too.
const ADDED_BYTES: u64 = 320 << 20;
/// Virtual time for each step.
const WAIT_US: u64 = 300_000_000;

/// One of the profiles of the other runs that have small disks.
pub(super) fn profile(seed: u64) -> Profile {
    let draw = |n| match seed % 4 {
        0 => Profile::draw(n),
        1 => super::snapshots::profile(n),
        _ => super::coded::profile(n),
    };
    let small = (seed * 101..)
        .map(draw)
        .find(|profile| profile.disk_bytes < 8 << 20);
    small.expect("some profiles should have small disks")
}

impl World {
    /// Whether a disk may be too small for the guest's data: from the start, or since its slots were quarantined.
    pub(super) fn may_be_full(&self) -> bool {
        // A change of code turns the rows that all columns have lost into lost records, and these take slots.
        let is_full = |mirror: &Mirror| mirror.status().coding.is_full;
        let is_too_small = self.profile.damage == Damage::Records
            && self.profile.recode != 0
            && self.mirror.iter().chain(self.snapshots.owners()).any(is_full)
            || self.profile.disk_bytes < 8 << 20
            || self.nodes.iter().any(|node| node.worn_out && !node.gone);
        is_too_small && !self.has_made_room
    }

    /// Deletes all snapshots and discards all data. Checks that redundancy returns, and that every slot becomes free.
    ///
    /// A clone cannot free its base, and no discard frees quarantined slots. There the operator also replaces the disks.
    pub(super) fn make_room_and_heal(&mut self) -> Checked {
        note!(self, "make room");
        let frees_all = !self.config().history.has_base && self.profile.damage != Damage::Records;
        if !frees_all {
            self.replace_disks()?;
        }
        if self.profile.snapshots != 0 {
            self.check_freeing()?;
            self.step_until(WAIT_US, "the owner does not learn of its sweep", |world| {
                world
                    .mirror
                    .iter()
                    .any(|mirror| mirror.config().history.unswept.is_none())
            })?;
        }
        self.give_up_destroyed()?;
        self.discard_all()?;
        self.has_made_room = true;
        self.await_healing()?;
        if frees_all {
            self.drop_orphans()?;
            self.step_until(WAIT_US, "discarded data keeps its slots", |world| {
                world.taken().all(|slots| slots == 0)
            })
            .map_err(|why| format!("{why}: {:?}, {}", Vec::from_iter(self.taken()), self.unhealed()))?;
            if self.profile.snapshots != 0 {
                self.check_swept()?;
            }
            self.count("full disks emptied");
        }
        self.read_everything()
    }

    /// Drops the replicas and columns that have moved while their disk was away, as the agent does.
    fn drop_orphans(&mut self) -> Checked {
        for node in 0..self.nodes.len() {
            let found = self.nodes[node].store.iter().flat_map(Store::replicas);
            let orphans = self
                .control
                .orphans(self.nodes[node].uuid, found.map(|(chunk, _)| chunk).collect());
            for chunk in orphans.into_values().flatten() {
                self.ask(node, Request::Seal)?;
                self.ask(node, Request::DropChunk(chunk))?;
            }
        }
        Ok(())
    }

    /// Whether a damaged stripe may wait for a column on a destroyed disk, because its successor has no room.
    pub(super) fn may_need_destroyed_column(&self) -> bool {
        let is_gone = |disk| self.nodes.iter().any(|node| node.gone && Disk(node.uuid) == disk);
        let mut homes = self
            .control
            .volumes
            .values()
            .flat_map(|volume| volume.columns.all_locations());
        self.may_be_full()
            && self.profile.damage != Damage::None
            && homes.any(|(home, _)| home.is_whole() && is_gone(home.disk))
    }

    /// Tells the control state which disks will not return, and waits for the others. No stripe is freed while a column may return.
    pub(super) fn give_up_destroyed(&mut self) -> Checked {
        self.step_until(WAIT_US, "a disk does not return", |world| {
            world
                .nodes
                .iter()
                .all(|node| node.gone || node.up && !node.cut && !node.failed)
        })?;
        // A restored state does not know the disks that were added after its backup.
        let gone = self
            .nodes
            .iter()
            .filter(|node| node.gone && self.control.disks.contains_key(&Disk(node.uuid)));
        for disk in Vec::from_iter(gone.map(|node| node.uuid)) {
            self.change_code(&Command::DiskOut { disk, lost: true })?;
        }
        self.for_owners(Self::reconfigure)?;
        self.pass(1_000_000)?;
        // A disk that has hung is reopened only after its timeout.
        self.step_until(WAIT_US, "a column stays away", |world| {
            world.mirror.iter().all(|mirror| mirror.status().coding.away == 0)
        })
    }

    /// Adds large disks, and moves everything to them.
    fn replace_disks(&mut self) -> Checked {
        let small = Vec::from_iter(self.nodes.iter().filter(|node| !node.gone).map(|node| node.uuid));
        let large = Profile {
            disk_bytes: ADDED_BYTES,
            ..self.profile
        };
        for _ in 0..self.profile.disks {
            let fresh = Self::fresh_node(&large, &mut self.random, &mut self.control);
            self.nodes.push(fresh);
            self.open_disk(self.nodes.len() - 1)?;
        }
        for &disk in &small {
            self.change_code(&Command::DiskOut { disk, lost: false })?;
        }
        let until = self.now + WAIT_US;
        while small.iter().any(|&disk| self.control.has_replicas(disk)) {
            let open = self.nodes.iter().filter(|node| node.store.is_some());
            let observed = ObservedState {
                online: open.map(|node| Disk(node.uuid)).collect(),
                ..ObservedState::default()
            };
            for command in evacuate::plan(&self.control, &observed) {
                // The simulator still looks up the records of empty disks.
                if !matches!(command, Command::ForgetDisk { .. }) {
                    self.change_code(&command)?;
                }
            }
            self.for_owners(Self::reconfigure)?;
            self.pass(500_000)?;
            if self.now > until {
                return Err(format!("the full disks are not emptied: {}", self.unhealed()));
            }
        }
        Ok(())
    }

    /// Discards the parts of the volume that the guest writes to, in whole rows of regions.
    fn discard_all(&mut self) -> Checked {
        let (size, row) = (self.config().size, u64::from(self.profile.width) << 20);
        let spread = (self.profile.spread * EXTENT as u64).next_multiple_of(row);
        for (from, to) in [(0, spread), ((size - 1) / row * row, size)] {
            self.begin(0, OpKind::Discard, from / SECTOR as u64, to / SECTOR as u64)?;
            self.step_until(WAIT_US, "a discard was not answered", |world| {
                world.guest.ops.is_empty()
            })?;
        }
        Ok(())
    }

    /// The slots that have records, on each open disk.
    fn taken(&self) -> impl Iterator<Item = u64> {
        let stats = self
            .nodes
            .iter()
            .filter_map(|node| Some(node.store.as_ref()?.stats()));
        stats.map(|stats| (stats.capacity_bytes - stats.free_bytes) / EXTENT as u64 - stats.quarantined_slots)
    }
}
