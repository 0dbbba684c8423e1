//! Chooses the disks of a volume whose number of copies changes.

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::ids::DiskUuid;

use super::balance::FULL;
use super::{PLAN_MAX, PlacementTable, PlanError};
use crate::{Disk, Replica, ReplicaState, State, Volume};

/// The disks of each chunk, for `copies` copies. `fills`: how full each disk in service is, in percent.
///
/// New replicas go where those of new chunks would. Of too many, those stay that are on the owner's node, or else on the
/// emptiest disks. A single copy stays on few nodes, since the volume stops with each of them.
///
/// # Errors
/// If there are too few failure domains with room, or too few replicas that can be read.
pub fn plan(
    state: &State,
    volume: &Volume,
    copies: u32,
    fills: &BTreeMap<Disk, u64>,
) -> Result<Vec<Vec<DiskUuid>>, PlanError> {
    if volume.chunks.len() > PLAN_MAX as usize {
        return Err(PlanError::TooLarge);
    }
    let mut table = PlacementTable::new(state);
    let class = super::classes::of_mirrors(state, volume, copies);
    let domains = super::classes::domains(state, class);
    let is_near = |disk: Disk| state.disks.get(&disk).map(|record| record.node) == volume.owner;
    let mut plan = Vec::with_capacity(volume.chunks.len());
    let mut used = BTreeSet::new();
    for slots in &volume.chunks {
        let mut disks: Vec<Disk> = slots.iter().map(|slot| slot.disk).collect();
        if copies < volume.mirror {
            let is_good =
                |slot: &&Replica| slot.state == ReplicaState::InSync && fills.contains_key(&slot.disk);
            disks = slots.iter().filter(is_good).map(|slot| slot.disk).collect();
            disks.sort_by_key(|&disk| {
                let load = table
                    .find(disk)
                    .map(|at| table.disks[at].chunks * (1 << 40) / (table.disks[at].bytes >> 20).max(1));
                let spreads = copies == 1 && !used.contains(&state.disks[&disk].node);
                (state.leaves(disk), !is_near(disk), spreads, load)
            });
            if disks.len() < copies as usize {
                return Err(PlanError::Degraded { copies });
            }
            for disk in disks.split_off(copies as usize) {
                if let Some(at) = table.find(disk) {
                    table.disks[at].chunks -= 1;
                    table.disks[at].count_at(volume.home, -1);
                }
            }
        }
        while disks.len() < copies as usize {
            let taken: BTreeSet<_> = disks.iter().map(|&disk| state.domain_of(disk)).collect();
            let chosen: Vec<usize> = disks.iter().filter_map(|&disk| table.find(disk)).collect();
            let has_room = |uuid| fills.get(&Disk(uuid)).is_some_and(|&fill| fill < FULL.0);
            let best = table.best(&chosen, |disk| {
                has_room(disk.uuid)
                    && class.is_none_or(|class| class == disk.class)
                    && !taken.contains(&Some(disk.domain))
            });
            let Some(best) = best else {
                return Err(match domains < copies as usize {
                    true => PlanError::Domains { copies, domains },
                    false => PlanError::Full {
                        copies,
                        domains: disks.len(),
                    },
                });
            };
            table.place(&chosen, best, volume.home);
            disks.push(Disk(table.disks[best].uuid));
        }
        used.extend(disks.iter().filter_map(|disk| Some(state.disks.get(disk)?.node)));
        plan.push(disks.into_iter().map(|disk| disk.0).collect());
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{add_disk, create_volume};
    use crate::{Command, FORMAT, NodeId, Refused};

    /// Four disks in three domains, and a volume of 12 chunks with one copy, all on the first disk.
    fn state() -> (State, BTreeMap<Disk, u64>) {
        let mut state = State::default();
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        for (disk, domain) in (1..).zip(["a", "a", "b", "c"]) {
            state.apply_all([add_disk(DiskUuid(disk), NodeId::LOCAL, domain)]);
        }
        state.apply_all([create_volume("v", vec![vec![DiskUuid(1)]; 12])]);
        let fills = state.disks.keys().map(|&disk| (disk, 10)).collect();
        (state, fills)
    }

    fn set(state: &mut State, mirror: u32, chunks: Vec<Vec<DiskUuid>>) -> Result<(), Refused> {
        let name = "v".into();
        state.apply(&Command::SetMirror { name, mirror, chunks })?;
        assert_eq!(state.check(), Ok(()));
        Ok(())
    }

    fn replicas(state: &State) -> Vec<u64> {
        let on = |disk| state.volumes["v"].count_replicas(|slot| slot.disk == disk);
        state.disks.keys().copied().map(on).collect()
    }

    #[test]
    fn new_copies_spread_over_the_other_domains_and_the_only_good_one_stays() {
        let (mut state, fills) = state();
        let chunks = plan(&state, &state.volumes["v"], 2, &fills).unwrap();
        set(&mut state, 2, chunks).unwrap();
        assert_eq!(replicas(&state), [12, 0, 6, 6]);
        assert_eq!(state.volumes.counts().unhealthy["v"], 12);
        let stale = state.volumes["v"]
            .chunks
            .iter()
            .map(|slots| vec![slots[1].disk.0])
            .collect();
        assert!(set(&mut state, 1, stale).is_err());
        let chunks = plan(&state, &state.volumes["v"], 1, &fills).unwrap();
        set(&mut state, 1, chunks).unwrap();
        assert_eq!(replicas(&state), [12, 0, 0, 0]);
        assert!(state.volumes.counts().unhealthy.is_empty());
    }

    #[test]
    fn disks_that_are_full_or_away_are_not_counted_on() {
        let (mut state, mut fills) = state();
        fills.insert(Disk(DiskUuid(3)), FULL.0);
        let refused = plan(&state, &state.volumes["v"], 3, &fills);
        assert!(matches!(refused, Err(PlanError::Full { .. })), "{refused:?}");
        let chunks = plan(&state, &state.volumes["v"], 2, &fills).unwrap();
        set(&mut state, 2, chunks).unwrap();
        assert_eq!(replicas(&state), [12, 0, 0, 12]);
        fills.remove(&Disk(DiskUuid(1)));
        let refused = plan(&state, &state.volumes["v"], 1, &fills);
        assert_eq!(refused, Err(PlanError::Degraded { copies: 1 }));
    }

    #[test]
    fn a_plan_that_drops_a_replica_or_shares_a_domain_is_refused() {
        let (mut state, _) = state();
        for disks in [[3, 4], [1, 2], [1, 1], [1, 9]] {
            assert!(
                set(&mut state, 2, vec![disks.map(DiskUuid).to_vec(); 12]).is_err(),
                "{disks:?}"
            );
        }
    }
}
