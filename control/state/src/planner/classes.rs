//! Classes of disks: which one a volume takes, and the moves that bring its replicas there.

use std::collections::{BTreeMap, BTreeSet};
use unibody_dataplane::ids::DiskUuid;

use super::balance::{DiskUsage, Shift};
use super::{PlacementTable, PlanError, plan_chunks_near};
use crate::storage::tables::entries;
use crate::{Disk, NodeId, ReplicaState, State, Volume};

/// Orders classes by their speed.
pub fn rank(class: &str) -> usize {
    ["nvme", "ssd", "hdd"]
        .iter()
        .take_while(|known| **known != class)
        .count()
}

/// The classes of the usable disks, each with its number of failure domains. The fastest is first; an operator's own come last.
pub fn classes(state: &State) -> Vec<(&str, usize)> {
    let mut domains: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for &disk in state.disks.keys().filter(|disk| state.usable(disk.0).is_some()) {
        let class = state.class_of(disk);
        domains
            .entry((rank(class), class))
            .or_default()
            .insert(state.domain_of(disk));
    }
    domains
        .into_iter()
        .map(|((_, class), domains)| (class, domains.len()))
        .collect()
}

/// The number of failure domains with usable disks of a class, or of any.
pub fn domains(state: &State, class: Option<&str>) -> usize {
    let usable = state.disks.keys().filter(|disk| {
        state
            .usable(disk.0)
            .is_some_and(|record| class.is_none_or(|class| class == record.class()))
    });
    usable
        .map(|&disk| state.domain_of(disk))
        .collect::<BTreeSet<_>>()
        .len()
}

/// The class for further replicas of a volume: its own, or else the one that all its replicas are in, if that has enough domains.
pub fn of_mirrors<'a>(state: &'a State, volume: &'a Volume, copies: u32) -> Option<&'a str> {
    let first = state.class_of(volume.chunks[0][0].disk);
    let is_uniform = !volume.has_replica(|slot| state.class_of(slot.disk) != first);
    volume
        .layout
        .class
        .as_deref()
        .or(is_uniform.then_some(first))
        .filter(|class| domains(state, Some(class)) >= copies as usize)
}

/// Chooses the disks of new chunks. It avoids the first set of disks if it can, and the second always. If the class has no place, it
/// takes any: the replicas move to their class when that has room, and the status says so. A class also has no place if its chunk
/// tables are full, or if a chunk would have only avoided disks.
pub fn plan_preferring(
    state: &State,
    count: u32,
    copies: u32,
    class: Option<&str>,
    near: Option<NodeId>,
    [avoided, excluded]: [&BTreeSet<Disk>; 2],
) -> Result<Vec<Vec<DiskUuid>>, PlanError> {
    let plan = |excluded| plan_chunks_near(state, count, copies, class, near, excluded);
    let is_usable = |plan: &Vec<Vec<DiskUuid>>| {
        let is_served = |disks: &Vec<DiskUuid>| disks.iter().any(|&disk| !avoided.contains(&Disk(disk)));
        plan.iter().all(is_served) && state.first_excess(entries(plan)).is_none()
    };
    let planned = plan(avoided).or_else(|_| plan(excluded));
    if class.is_none() || planned.as_ref().is_ok_and(is_usable) {
        return planned;
    }
    match plan_preferring(state, count, copies, None, near, [avoided, excluded]) {
        Ok(other) if planned.is_ok() && !is_usable(&other) => planned,
        other => other,
    }
}

/// Up to `limit` moves of replicas that are not in the class of their volume.
pub fn shifts(state: &State, usage: &DiskUsage, limit: usize) -> Vec<Shift> {
    let (mut table, mut shifts) = (None, Vec::new());
    for (name, volume) in state
        .volumes_with_layout()
        .filter(|(_, volume)| volume.owner.is_some())
    {
        let Some(class) = volume.layout.class.as_deref() else {
            continue;
        };
        if !volume.has_replica(|slot| state.class_of(slot.disk) != class) {
            continue;
        }
        let (table, room) =
            table.get_or_insert_with(|| (PlacementTable::new(state), usage.space_for_chunks(state)));
        for (chunk, slots) in (0..).zip(&volume.chunks) {
            if shifts.len() == limit {
                return shifts;
            }
            if volume.has_spare(slots) || slots.iter().any(|slot| slot.state != ReplicaState::InSync) {
                continue;
            }
            let found = slots
                .iter()
                .filter(|slot| state.class_of(slot.disk) != class)
                .find_map(|from| {
                    let others: Vec<_> = slots
                        .iter()
                        .filter(|slot| slot.disk != from.disk)
                        .filter_map(|slot| table.find(slot.disk))
                        .collect();
                    let to = table.best(&others, |to| {
                        to.class == class
                            && to.entries > 0
                            && !usage.full.contains(&Disk(to.uuid))
                            && room.get(&Disk(to.uuid)) != Some(&0)
                    })?;
                    table.place(&others, to, volume.home);
                    Some((from.disk, Disk(table.disks[to].uuid)))
                });
            if let Some((from, to)) = found {
                room.entry(to).and_modify(|room| *room -= 1);
                shifts.push(Shift {
                    volume: name.clone(),
                    chunk,
                    from,
                    to,
                });
            }
        }
    }
    shifts
}
