//! Rebuilds a disk that has failed on a node that answers, without waiting until it counts as lost. If it returns, what is not
//! rebuilt yet goes back to it.
//!
//! The disk may only have lost its cable. So its replicas and columns stay on it until their successors are in sync, it is not
//! forgotten, and no other disk is filled beyond [`FULL`]. Several disks of one node wait: their controller may be resetting.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use super::{MOVES_MAX, applied, empty_disk, for_each_volume, take_room};
use crate::planner::balance::{CROWDED, DiskUsage, FULL};
use crate::planner::{ObservedState, columns, placer};
use crate::{Command, Disk, Replica, ReplicaState, State, Volume};

/// A disk counts as failed after so long out of service. Its node has tried to open it three times by then, and copying begins within a
/// minute.
pub const FAILED_AFTER: Duration = Duration::from_secs(50);

/// Why a disk that is out of service waits until it counts as lost, if it does.
pub fn hindrance(state: &State, observed: &ObservedState, disk: Disk) -> Option<&'static str> {
    let node = |disk: &Disk| state.disks.get(disk).map(|record| record.node);
    let has_failed_too = |other: &Disk| {
        let is_open = state.has_replicas(other.0) && !state.leaves(*other) && !observed.lost.contains(other);
        *other != disk && node(other) == node(&disk) && is_open
    };
    let are_several = observed.missing.iter().any(has_failed_too);
    are_several.then_some("several disks of its node are out of service")
}

/// Gives new places to what is on failed disks.
pub(super) fn plan(state: &State, observed: &ObservedState) -> Vec<Command> {
    let is_victim = |disk: &Disk| {
        state
            .running_drill()
            .is_some_and(|drill| drill.step.disks.contains(disk))
    };
    let is_due = |disk: &&Disk| {
        let is_open = state.has_replicas(disk.0) && !state.leaves(**disk) && !observed.lost.contains(disk);
        is_open && !is_victim(disk) && hindrance(state, observed, **disk).is_none()
    };
    let lost: BTreeSet<_> = observed.failed.iter().filter(is_due).copied().collect();
    if lost.is_empty() {
        return Vec::new();
    }
    let cautious = ObservedState {
        lost,
        usage: DiskUsage {
            margin: CROWDED.0 - FULL.0,
            ..observed.usage.clone()
        },
        ..observed.clone()
    };
    let mut placer = placer(state, &cautious.online, &cautious.usage);
    let (mut after, mut room, mut commands) = (Cow::Borrowed(state), MOVES_MAX, Vec::new());
    for &disk in &cautious.lost {
        commands.extend(empty_disk(&mut after, disk, &cautious, &mut placer, &mut room));
    }
    commands.extend(columns::plan(&after, &cautious));
    commands
}

/// The disk of the old copy that a replica should go back to. That has nearly all the data, and may have a block that no other has.
fn way_back(
    state: &State,
    observed: &ObservedState,
    volume: &Volume,
    slots: &[Replica],
    slot: &Replica,
) -> Option<Disk> {
    let is_there = |disk: &Disk| observed.online.contains(disk) && state.usable(disk.0).is_some();
    let home = (slot.old.map(|old| old.disk)).filter(|home| *home != slot.disk && is_there(home))?;
    let is_source =
        |slot: &Replica| slot.state == ReplicaState::InSync && observed.online.contains(&slot.disk);
    let may_go = slot.state != ReplicaState::InSync
        && slots.iter().any(is_source)
        && slots.iter().all(|other| other.disk != home)
        && !(state.leaves(slot.disk) && state.is_spare(volume, slots, slot.disk))
        && !(state.domains_to_avoid(volume, slots, slot.disk, false)).contains(&state.domain_of(home))
        // A drill has moved its replicas off a disk that works.
        && state.drill.as_ref().is_none_or(|drill| drill.volume != volume.id);
    may_go.then_some(home)
}

/// Ends the rebuilds whose old copy or column is in service again.
pub(super) fn take_back(after: &mut Cow<'_, State>, observed: &ObservedState) -> Vec<Command> {
    let (state, mut from) = (&**after, BTreeSet::new());
    for volume in (state.volumes.counts().unhealthy.keys()).filter_map(|name| state.volumes.get(name)) {
        for (slots, _) in volume.chunks.lists() {
            let going = slots
                .iter()
                .filter(|slot| way_back(state, observed, volume, slots, slot).is_some());
            from.extend(going.map(|slot| slot.disk));
        }
    }
    let (mut room, mut commands) = (MOVES_MAX, Vec::new());
    while room > 0
        && let Some(from) = from.pop_first()
    {
        commands.extend(for_each_volume(after, from, |state, name, volume| {
            let to = (0u32..).zip(&volume.chunks).filter_map(|(chunk, slots)| {
                let slot = slots.iter().find(|slot| slot.disk == from)?;
                Some((chunk, way_back(state, observed, volume, slots, slot)?.0))
            });
            let to = take_room(to.take(room).collect(), &mut room);
            (!to.is_empty()).then(|| Command::Move {
                name: name.to_owned(),
                generation: volume.generation,
                config: volume.config,
                from: from.0,
                to,
            })
        }));
    }
    let columns = columns::take_back(after, observed);
    commands.extend(applied(after, columns));
    commands
}
