//! Evacuation: replicas move off disks that an operator removes, off the disks of a drained node (one disk after the
//! other), and off lost disks. `early` does not wait until a failed disk is lost.
//!
//! A chunk does not lose redundancy when it moves. It first gets an additional replica on another disk, which the owner
//! brings up to date. The old replica is removed only when the volume's full number of other replicas is in sync, on
//! disks in service. A stale replica is also kept until then, because it has most of the data and there may be no room
//! for its successor.
//!
//! Evacuation does not wait for a lost disk. If another replica of a chunk is in service, the replica on the lost disk
//! is given up, and a new one is created elsewhere. If there is no other place for it, the replica stays, and is
//! resynced if the disk returns. A disk that failed on a node that answers is forgotten once it is empty. The disks of
//! a lost node are kept in the state until the node returns, and those of a drained node until the draining ends.

pub mod early;

use std::borrow::Cow;
use std::collections::BTreeSet;
use unibody_dataplane::columns::LocationState;

use super::balance::DiskUsage;
use super::{NodeHealth, ObservedState, Placer, older, placer};
use crate::{Command, Disk, Replica, ReplicaState, State, Volume};

/// Most replicas that start to move in one round.
const MOVES_MAX: usize = 512;
/// Most chunks in a command that moves no replicas.
const CHUNKS_MAX: usize = 4096;

/// Plans the next commands. The result depends only on the arguments.
pub fn plan(state: &State, observed: &ObservedState) -> Vec<Command> {
    let mut commands = older::plan(state, observed);
    commands.extend(start_draining(state, observed));
    // Each command is planned from `after`, the state after the commands before it. The disks are the same in both.
    let mut placer = placer(state, &observed.online, &observed.usage);
    let mut after = Cow::Borrowed(state);
    let mut room = MOVES_MAX;
    let refused = state.disks_without_space();
    for (&disk, record) in &state.disks {
        if !record.out && !observed.lost.contains(&disk) {
            if refused.contains(&disk) {
                commands.extend(move_stale(&mut after, disk, true, &mut placer, &mut room));
            }
        } else if !state.has_replicas(disk.0) {
            let waits = match record.drained {
                // The disk will be used again. Without a record it would then be refused, because of replicas that its
                // node has not deleted yet.
                true => state.nodes[&record.node].drain || !observed.online.contains(&disk),
                false => !record.out && observed.nodes.get(&record.node) == Some(&NodeHealth::Out),
            };
            if !record.slow && !waits && state.old_copy_on(disk).is_none() {
                commands.push(Command::ForgetDisk { disk: disk.0 });
            }
        } else {
            commands.extend(empty_disk(&mut after, disk, observed, &mut placer, &mut room));
        }
    }
    let columns = super::columns::plan(&after, observed);
    commands.extend(applied(&mut after, columns));
    commands.extend(early::take_back(&mut after, observed));
    commands.extend(early::plan(&after, observed));
    commands
}

/// Chooses the next disk to empty on each node that is being drained. Disks are emptied one at a time, so that the
/// others keep their data if the draining is ended. A disk is chosen only if something on it has another place.
fn start_draining(state: &State, observed: &ObservedState) -> Vec<Command> {
    let can_evacuate = |disk: &Disk| can_evacuate(state, *disk, &observed.online, &observed.usage);
    let mut commands = Vec::new();
    for (node, _) in state.nodes.iter().filter(|(_, node)| node.drain) {
        let mut disks = state.disks.iter().filter(|(_, record)| record.node == *node);
        if disks
            .clone()
            .any(|(disk, record)| record.out && state.has_replicas(disk.0) && can_evacuate(disk))
        {
            continue;
        }
        if let Some((disk, _)) = disks.find(|(disk, record)| !record.out && can_evacuate(disk)) {
            commands.push(Command::DrainDisk { disk: disk.0 });
        }
    }
    commands
}

/// Whether any replica on a disk that is being emptied is moving or can move to another disk. Also true if the disk is
/// empty.
pub fn can_evacuate(state: &State, disk: Disk, online: &BTreeSet<Disk>, usage: &DiskUsage) -> bool {
    let on_it = |slots: &[Replica]| slots.iter().any(|slot| slot.disk == disk);
    // A replica that its disk had no room for waits until it gets another disk.
    let is_being_copied = |slot: &Replica| {
        slot.disk != disk
            && slot.state != ReplicaState::InSync
            && !slot.no_space
            && online.contains(&slot.disk)
    };
    let is_moving = |volume: &Volume, slots: &[Replica]| {
        let is_done = |slot: &Replica| {
            state.leaves(slot.disk) && is_not_needed(state, volume, slots, slot.disk, online)
        };
        let has_successor = slots.iter().any(is_being_copied) && sources(slots, online).next().is_some();
        volume.has_spare(slots) && (has_successor || slots.iter().any(is_done))
    };
    let mut placer = placer(state, online, usage);
    let refused = state.disks_without_space();
    let observed = ObservedState {
        online: online.clone(),
        usage: usage.clone(),
        ..ObservedState::default()
    };
    let load = state
        .volumes
        .counts()
        .disks
        .get(&disk)
        .copied()
        .unwrap_or_default();
    !state.has_replicas(disk.0)
        || load.columns_leaving > 0 && state.volumes.values().flat_map(|volume| volume.columns.lists()).any(|(locations, _)| matches!(locations, [old, new] if old.disk == disk && new.state == LocationState::Unbuilt && online.contains(&new.disk)))
        || load.columns > 0 && super::columns::without(state, &observed, disk).0 > 0
        || state.volumes.values().any(|volume| {
            let mut retries = refused
                .iter()
                .flat_map(|full| placer.plan_stale(volume, full.0, true));
            let mut lists = volume.chunks.lists();
            lists.any(|(slots, _)| on_it(slots) && is_moving(volume, slots))
                || retries.any(|(chunk, _)| on_it(&volume.chunks[chunk as usize]))
                || !placer.plan_stale(volume, disk.0, false).is_empty()
                || !placer
                    .plan_successors(volume, disk.0, |disk| online.contains(&disk))
                    .is_empty()
        })
}

/// Plans the next steps to empty a disk that is being removed or is lost. `after`: the state after all commands so far,
/// which is updated.
fn empty_disk(
    after: &mut Cow<'_, State>,
    disk: Disk,
    observed: &ObservedState,
    placer: &mut Placer<'_>,
    room: &mut usize,
) -> Vec<Command> {
    let mut commands = for_each_volume(after, disk, |state, name, volume| {
        let chunks = chunks(volume, disk, |slots, _| {
            is_not_needed(state, volume, slots, disk, &observed.online)
        });
        (!chunks.is_empty()).then(|| Command::RemoveReplicas {
            name: name.to_owned(),
            generation: volume.generation,
            config: volume.config,
            disk: disk.0,
            chunks,
        })
    });
    let is_lost = observed.lost.contains(&disk);
    if is_lost {
        commands.extend(for_each_volume(after, disk, |state, name, volume| {
            let chunks = chunks(volume, disk, |slots, slot| {
                slot.state != ReplicaState::Stale && count_copies(state, slots, disk, &observed.online) > 0
            });
            (!chunks.is_empty()).then(|| Command::MarkReplicasStale {
                name: name.to_owned(),
                generation: volume.generation,
                config: volume.config,
                disk: disk.0,
                chunks,
            })
        }));
    }
    commands.extend(move_stale(after, disk, false, placer, room));
    if !after.leaves(disk) {
        // The disk is lost, but was not removed by an operator. A replica that is still in sync on it is the only
        // source for others, or is given up in the next round.
        return commands;
    }
    commands.extend(for_each_volume(after, disk, |_, name, volume| {
        if *room == 0 {
            return None;
        }
        let to = placer.plan_successors(volume, disk.0, |disk| observed.online.contains(&disk));
        let to = take_room(to, room);
        (!to.is_empty()).then(|| Command::AddReplicas {
            name: name.to_owned(),
            generation: volume.generation,
            config: volume.config,
            from: disk.0,
            to,
        })
    }));
    commands
}

/// Moves replicas that are not in sync to other disks. With `only_refused`, only those that the disk had no room for.
fn move_stale(
    after: &mut Cow<'_, State>,
    from: Disk,
    only_refused: bool,
    placer: &mut Placer<'_>,
    room: &mut usize,
) -> Vec<Command> {
    for_each_volume(after, from, |_, name, volume| {
        if *room == 0 {
            return None;
        }
        let to = take_room(placer.plan_stale(volume, from.0, only_refused), room);
        (!to.is_empty()).then(|| Command::Move {
            name: name.to_owned(),
            generation: volume.generation,
            config: volume.config,
            from: from.0,
            to,
        })
    })
}

/// Calls `command` for each volume that has a replica on the disk. Returns the commands, and applies them to `after`.
fn for_each_volume(
    after: &mut Cow<'_, State>,
    disk: Disk,
    mut command: impl FnMut(&State, &str, &Volume) -> Option<Command>,
) -> Vec<Command> {
    let on_it = |volume: &Volume| volume.has_replica(|slot| slot.disk == disk);
    let volumes = after.volumes.iter().filter(|(_, volume)| on_it(volume));
    let commands: Vec<_> = volumes
        .filter_map(|(name, volume)| command(after, name, volume))
        .collect();
    applied(after, commands)
}

/// Applies commands to `after`, and returns them.
fn applied(after: &mut Cow<'_, State>, commands: Vec<Command>) -> Vec<Command> {
    for command in &commands {
        // A command that is refused here will also be refused when it is proposed, and is then planned again.
        after.to_mut().apply(command).ok();
    }
    commands
}

/// Limits a list to the room that is left in this round, and subtracts it from `room`.
fn take_room<T>(mut to: Vec<T>, room: &mut usize) -> Vec<T> {
    to.truncate(*room);
    *room -= to.len();
    to
}

/// The chunks whose replica on a disk satisfies a condition.
fn chunks(volume: &Volume, disk: Disk, condition: impl Fn(&[Replica], &Replica) -> bool) -> Vec<u32> {
    let numbered = (0u32..).zip(&volume.chunks);
    let found = numbered.filter(|(_, slots)| {
        let slot = slots.iter().find(|slot| slot.disk == disk);
        slot.is_some_and(|slot| condition(slots, slot))
    });
    found.map(|(chunk, _)| chunk).take(CHUNKS_MAX).collect()
}

/// The replicas of a chunk that are in sync and can be read now.
fn sources<'a>(slots: &'a [Replica], online: &'a BTreeSet<Disk>) -> impl Iterator<Item = &'a Replica> {
    slots
        .iter()
        .filter(move |slot| slot.state == ReplicaState::InSync && online.contains(&slot.disk))
}

/// Whether the replica of a chunk on a disk is no longer needed.
fn is_not_needed(
    state: &State,
    volume: &Volume,
    slots: &[Replica],
    disk: Disk,
    online: &BTreeSet<Disk>,
) -> bool {
    state.is_spare(volume, slots, disk)
        && (count_copies(state, slots, disk, online) >= volume.mirror as usize
            || superseded(state, slots, online) == Some(disk))
}

/// If a replica and its successor are both out of sync, and both on disks that are being emptied, one of them has to be
/// removed so that the other can get a new successor. Returns the disk of the one to remove: one that cannot be
/// brought up to date now, or else the newest one, which has the least data.
fn superseded(state: &State, slots: &[Replica], online: &BTreeSet<Disk>) -> Option<Disk> {
    let stale = || slots.iter().filter(|slot| slot.state != ReplicaState::InSync);
    let all_have_to_move = stale().count() > 1 && stale().all(|slot| state.leaves(slot.disk));
    // If several have the same key, `max_by_key` returns the last one, which is the newest.
    let found = stale().max_by_key(|slot| !online.contains(&slot.disk));
    let may_be_needed =
        |slot: &Replica| (slot.begun || slot.old.is_some()) && sources(slots, online).next().is_none();
    found
        .filter(|slot| all_have_to_move && !may_be_needed(slot))
        .map(|slot| slot.disk)
}

/// The number of failure domains in which a chunk has readable replicas in sync, not counting those on the disk
/// `excluded`.
pub fn count_copies(state: &State, slots: &[Replica], excluded: Disk, online: &BTreeSet<Disk>) -> usize {
    let others = sources(slots, online).filter(|slot| slot.disk != excluded);
    state.domains(others).len()
}
