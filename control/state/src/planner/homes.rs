//! Keeps one copy of a volume on its *home*, the node that uses it, so that reads need no network.
//!
//! A flash disk takes and keeps replicas at home while its placed chunks are below [`PLACED_MAX`] percent of its size. Until then
//! placement and balancing count only its other replicas, so a new VM does not push data off its node. Beyond that, all count alike.
//!
//! The moves end. Only a move away from a disk beyond the limit can take a replica from its home, and each of those lowers the
//! excess over the limit, which no other move raises.

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::ids::CHUNK;

use super::balance::{DiskUsage, Shift, is_at_rest};
use super::{Candidate, PlacementTable};
use crate::{
    Command, Disk, LayoutCommand, MoveCause, MoveOutcome, Named, NodeId, Replica, ReplicaState, State, Vm,
    Volume,
};

/// The limit for homes, percent of a disk's size.
pub const PLACED_MAX: u64 = 70;
/// The classes of the disks that can be homes.
pub const FLASH: [&str; 2] = ["nvme", "ssd"];
/// Where no home is possible, a disk of the node is still preferred while it is fuller than the average by at most 1/`LOCAL_SLACK`.
const LOCAL_SLACK: u128 = 40;
/// The minutes after which a VM's node becomes its home, if somebody has chosen that node or the VM has no home.
const CHOSEN_MINUTES: u32 = 30;
/// The same after a failover or a maintenance. The VM may well return, and all VMs of a node would be copied at once.
const DISPLACED_MINUTES: u32 = 24 * 60;

/// Fills in `at_home`. One disk of a node with several failure domains cannot be a home: all copies of a chunk could be at home.
pub(super) fn count(state: &State, disks: &mut [Candidate<'_>]) {
    let domains = BTreeSet::from_iter(disks.iter().map(|disk| (disk.node, disk.domain)));
    let counts = state.volumes.counts();
    for disk in disks.iter_mut().filter(|disk| FLASH.contains(&disk.class)) {
        let of_node = domains
            .range((disk.node, "")..)
            .take_while(|(node, _)| *node == disk.node);
        let at_home = counts.by_home.get(&(disk.node, Disk(disk.uuid)));
        disk.at_home = (of_node.count() == 1).then(|| at_home.copied().unwrap_or(0).into());
    }
}

/// Whether the disks of a node would not become full, even if so many new chunks were written to their end.
pub fn can_hold(state: &State, usage: &DiskUsage, node: NodeId, chunks: u32) -> bool {
    let disks = usage
        .used
        .iter()
        .filter_map(|(disk, used)| Some((state.usable(disk.0)?, used)));
    let own = Vec::from_iter(disks.filter(|(disk, _)| disk.node == node && FLASH.contains(&disk.class())));
    let bytes: u64 = own.iter().map(|(disk, _)| disk.bytes).sum();
    let more = (u64::from(chunks) * CHUNK).div_ceil((bytes / 100).max(1));
    own.iter().all(|(_, used)| *used + more <= crate::FULL_PERCENT)
}

impl Candidate<'_> {
    fn is_within_limit(&self, chunks: u64) -> bool {
        u128::from(chunks) * u128::from(CHUNK) * 100 <= u128::from(self.bytes) * u128::from(PLACED_MAX)
    }

    /// Whether it stays within the limit with another replica.
    pub(super) fn has_room(&self) -> bool {
        self.is_within_limit(self.chunks + 1)
    }

    pub(super) fn is_beyond_homes(&self) -> bool {
        !self.is_within_limit(self.chunks)
    }

    /// Its replicas that are not at home.
    pub(super) fn spread(&self) -> u64 {
        self.chunks - self.at_home.unwrap_or(0)
    }

    /// The replicas that count when one has to leave some disk. They are those that balancing looks at, or a move could end on
    /// another disk than it was planned for, and be planned again.
    pub(super) fn to_shed(&self) -> u64 {
        if self.is_beyond_homes() {
            self.chunks
        } else {
            self.spread()
        }
    }

    /// The replicas that count when a disk has to take one.
    pub(super) fn counted(&self) -> u64 {
        if self.has_room() {
            self.spread()
        } else {
            self.chunks
        }
    }

    /// Whether a replica of a volume with this home is at home here.
    pub(super) fn is_at(&self, home: Option<NodeId>) -> bool {
        home == Some(self.node) && self.at_home.is_some()
    }

    /// Whether such a replica stays.
    pub(super) fn keeps(&self, home: Option<NodeId>) -> bool {
        self.is_at(home) && !self.is_beyond_homes()
    }

    /// Counts a replica that comes or goes, if it is at home.
    pub(super) fn count_at(&mut self, home: Option<NodeId>, change: i64) {
        if self.is_at(home) {
            self.at_home = self.at_home.map(|count| count.strict_add_signed(change));
        }
    }
}

impl<'a> PlacementTable<'a> {
    /// The disk of a node that should get its next replica at home.
    pub(super) fn home_disk(&self, node: NodeId, fits: impl Fn(&Candidate<'a>) -> bool) -> Option<usize> {
        let disks = self.disks.iter().enumerate();
        let open = disks
            .filter(|(_, disk)| disk.is_at(Some(node)) && disk.has_room() && disk.entries > 0 && fits(disk));
        let best = open.min_by(|(_, a), (_, b)| a.compare(b, |disk| disk.at_home.unwrap_or(0)));
        best.map(|(at, _)| at)
    }

    /// The best disk of a node, unless it is fuller than the average by more than one part in [`LOCAL_SLACK`].
    pub(super) fn local(&self, node: NodeId) -> Option<usize> {
        let (chunks, bytes) = self.disks.iter().fold((0u128, 0u128), |(chunks, bytes), disk| {
            (chunks + u128::from(disk.chunks), bytes + u128::from(disk.bytes))
        });
        let own = (0..self.disks.len()).filter(|&i| self.disks[i].node == node && self.disks[i].entries > 0);
        let best = own.min_by(|&a, &b| self.disks[a].compare(&self.disks[b], |disk| disk.chunks))?;
        let disk = &self.disks[best];
        let fits = u128::from(disk.chunks) * bytes * LOCAL_SLACK
            <= chunks * u128::from(disk.bytes) * (LOCAL_SLACK + 1);
        fits.then_some(best)
    }
}

fn is_on(state: &State, node: NodeId, slot: &Replica) -> bool {
    state.disks.get(&slot.disk).is_some_and(|disk| disk.node == node)
}

/// The number of a volume's chunks that can be read on a node.
pub fn chunks_on(state: &State, volume: &Volume, node: NodeId) -> u64 {
    let is_there = |slot: &Replica| slot.state == ReplicaState::InSync && is_on(state, node, slot);
    let there = volume
        .chunks
        .lists()
        .filter(|(slots, _)| slots.iter().any(is_there));
    there.map(|(_, chunks)| u64::from(chunks)).sum()
}

/// Up to `limit` moves that each bring a chunk home. A volume that is used on another node is left alone, as its home may change.
/// So is an only copy, which would need two nodes if the home lacked room for a part, and an import, whose data is still to come.
pub fn shifts(state: &State, usage: &DiskUsage, limit: usize) -> Vec<Shift> {
    // Every change of the state causes a plan, so the volumes are read only if a node lacks chunks and has room.
    let mut lacking = state.volumes.counts().with_home.clone();
    for (&(home, disk), &count) in &state.volumes.counts().by_home {
        if state.disks.get(&disk).is_some_and(|disk| disk.node == home) {
            lacking
                .entry(home)
                .and_modify(|left| *left = left.saturating_sub(count));
        }
    }
    lacking.retain(|_, left| *left > 0);
    let mut shifts = Vec::new();
    if lacking.is_empty() {
        return shifts;
    }
    let (mut table, mut room) = (PlacementTable::new(state), usage.space_for_chunks(state));
    table.end_all_moves(state, usage);
    // Snapshots and stripes can fill a disk with few placed chunks.
    let is_open = |room: &BTreeMap<Disk, u64>, disk: &Candidate<'_>| {
        let disk = Disk(disk.uuid);
        room.get(&disk) != Some(&0) && usage.used.get(&disk).is_none_or(|used| *used < PLACED_MAX)
    };
    lacking.retain(|&node, _| table.home_disk(node, |disk| is_open(&room, disk)).is_some());
    if lacking.is_empty() {
        return shifts;
    }
    for (name, volume) in &state.volumes {
        let may_move = volume.owner == volume.home && volume.mirror > 1 && !volume.salvage.unfinished;
        let Some(home) = volume.home.filter(|home| may_move && lacking.contains_key(home)) else {
            continue;
        };
        let is_away = |slots: &[Replica]| {
            is_at_rest(volume, slots) && !slots.iter().any(|slot| is_on(state, home, slot))
        };
        if !volume.chunks.lists().any(|(slots, _)| is_away(slots)) {
            continue;
        }
        for (chunk, slots) in (0u32..).zip(&volume.chunks).filter(|(_, slots)| is_away(slots)) {
            if shifts.len() == limit {
                return shifts;
            }
            let mut others = Vec::from_iter(slots.iter().filter_map(|slot| table.find(slot.disk)));
            let is_alike =
                |disk: &Candidate<'_>| others.iter().any(|&other| table.disks[other].class == disk.class);
            let Some(to) = table.home_disk(home, |disk| is_open(&room, disk) && is_alike(disk)) else {
                break;
            };
            let target = &table.disks[to];
            let from = others.iter().copied().max_by(|&a, &b| {
                let (a, b) = (&table.disks[a], &table.disks[b]);
                let likeness =
                    |disk: &Candidate<'_>| (disk.domain == target.domain, disk.class == target.class);
                likeness(a)
                    .cmp(&likeness(b))
                    .then(a.compare(b, Candidate::to_shed))
            });
            let from = from.expect("a replica has the class of the target");
            others.retain(|&other| other != from);
            table.remove_replica(&others, from, volume.home);
            table.place(&others, to, volume.home);
            let [from, to] = [from, to].map(|at| Disk(table.disks[at].uuid));
            room.entry(to).and_modify(|room| *room -= 1);
            shifts.push(Shift {
                volume: name.clone(),
                chunk,
                from,
                to,
            });
        }
    }
    shifts
}

/// For how long the volumes of VMs have been used away from their homes. Only the leader knows, so a new one begins again.
#[derive(Debug, Default)]
pub struct Stays(BTreeMap<u32, (NodeId, u32)>);

impl Stays {
    /// Counts some minutes. Returns the commands that give new homes.
    pub fn pass(&mut self, state: &State, minutes: u32) -> Vec<Command> {
        let (before, mut commands) = (std::mem::take(&mut self.0), Vec::new());
        for vm in state.vms.values() {
            let Some(node) = vm.node.filter(|_| !vm.stranded) else {
                continue;
            };
            let volumes = vm
                .spec
                .volumes
                .iter()
                .filter_map(|name| state.volumes.get_key_value(name));
            for (name, volume) in volumes.filter(|(_, volume)| volume.home != Some(node)) {
                let stay = before.get(&volume.id).filter(|(on, _)| *on == node);
                let stayed = stay.map_or(0, |(_, stayed)| stayed + minutes);
                self.0.insert(volume.id, (node, stayed));
                if stayed >= wait(state, vm, volume) {
                    let volume = Named {
                        name: name.clone(),
                        id: volume.id,
                    };
                    commands.push(Command::Layout(LayoutCommand::Home { volume, node }));
                }
            }
        }
        commands
    }
}

/// The minutes after which the node of a VM becomes the home of its volume.
fn wait(state: &State, vm: &Vm, volume: &Volume) -> u32 {
    let was_moved = vm.last_move.as_ref().is_some_and(|last| {
        last.outcome == MoveOutcome::Switched
            && last.number == vm.epoch
            && last.order.cause != MoveCause::Vacate
    });
    let home = volume.home.and_then(|home| state.nodes.get(&home));
    match was_moved || home.is_none_or(|home| home.drain || !vm.rules.allows(&home.name)) {
        true => CHOSEN_MINUTES,
        false => DISPLACED_MINUTES,
    }
}

#[cfg(test)]
#[path = "tests/homes.rs"]
mod tests;
