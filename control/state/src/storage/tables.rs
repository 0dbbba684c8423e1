//! The rule for chunk tables: no command gives a disk more replicas and columns than its table has entries. Since format 19.
//!
//! Planners count entries too, but two plans that were made from one state do not know of each other.

use std::collections::BTreeMap;

use unibody_dataplane::ids::DiskUuid;

use crate::{
    Command, Disk, DrillCommand, FORMAT_WITH_STAMPS, LayoutCommand, Refused, SnapshotCommand, State,
};

impl State {
    /// The free entries in the chunk table of a disk. There is no limit until its node has recorded one.
    pub(crate) fn entries_left(&self, disk: Disk) -> u64 {
        let Some(record) = self.disks.get(&disk).filter(|record| record.table.is_some()) else {
            return u64::MAX;
        };
        let taken = self
            .volumes
            .counts()
            .disks
            .get(&disk)
            .map_or(0, |load| load.entries());
        record.replicas_max().saturating_sub(taken)
    }

    /// The first of these new entries for which its disk has no room.
    pub(crate) fn first_excess(&self, new: impl IntoIterator<Item = (u32, DiskUuid)>) -> Option<u32> {
        let mut left = BTreeMap::new();
        new.into_iter().find_map(|(chunk, disk)| {
            let left = left.entry(disk).or_insert_with(|| self.entries_left(Disk(disk)));
            (std::mem::replace(left, left.saturating_sub(1)) == 0).then_some(chunk)
        })
    }

    pub(crate) fn check_tables(&self, command: &Command) -> Result<(), Refused> {
        let excess = match command {
            _ if self.format < FORMAT_WITH_STAMPS => None,
            Command::Drill(DrillCommand::Begin { create, .. }) => return self.check_tables(create),
            Command::CreateVolume { chunks, .. }
            | Command::ResizeVolume { chunks, .. }
            | Command::Snapshots(SnapshotCommand::Clone { chunks, .. }) => self.first_excess(entries(chunks)),
            Command::Move { to, .. } | Command::AddReplicas { to, .. } => {
                self.first_excess(to.iter().copied())
            }
            Command::SetMirror { name, chunks, .. } => {
                let old = &self.volume(name)?.chunks;
                self.first_excess(entries(chunks).filter(|&(chunk, disk)| {
                    old.get(chunk as usize)
                        .is_some_and(|slots| slots.iter().all(|slot| slot.disk.0 != disk))
                }))
            }
            Command::Layout(LayoutCommand::Place { volume, homes, .. }) => {
                let old = &self.named(volume)?.columns;
                let is_new = |&(column, disk): &(u32, DiskUuid)| {
                    old.locations(column).iter().all(|home| home.disk.0 != disk)
                };
                self.first_excess(homes.iter().copied().filter(is_new))
            }
            _ => None,
        };
        let why = "the chunk table of its disk is full: add disks, or delete volumes".into();
        excess.map_or(Ok(()), |chunk| Err(Refused::Placement { chunk, why }))
    }
}

/// Each replica of a plan, with the number of its chunk.
pub(crate) fn entries(plan: &[Vec<DiskUuid>]) -> impl Iterator<Item = (u32, DiskUuid)> {
    (0..)
        .zip(plan)
        .flat_map(|(chunk, disks)| disks.iter().map(move |&disk| (chunk, disk)))
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::CHUNK;

    use super::*;
    use crate::fixtures::{create_volume, state_with};
    use crate::planner::Placer;

    const SMALL: DiskUuid = DiskUuid(1);
    const LARGE: DiskUuid = DiskUuid(2);

    /// The small disk has `left` entries, and volume `v` has two chunks on the large one.
    fn state(format: u32, left: u64) -> State {
        let mut state = state_with([SMALL, LARGE]);
        state.apply_all([
            Command::UseFormat { format },
            Command::DiskTable {
                disk: SMALL,
                replicas_max: 3 + left,
            },
            create_volume("earlier", vec![vec![SMALL]; 3]),
            create_volume("v", vec![vec![LARGE]; 2]),
        ]);
        state
    }

    #[test]
    fn no_command_overfills_a_table_but_old_logs_replay() {
        let (name, chunks) = (|| "v".to_owned(), || vec![vec![SMALL]; 2]);
        for command in [
            create_volume("w", chunks()),
            Command::ResizeVolume {
                name: name(),
                size: 4 * CHUNK,
                chunks: chunks(),
            },
            Command::SetMirror {
                name: name(),
                mirror: 2,
                chunks: vec![vec![LARGE, SMALL]; 2],
            },
            Command::AddReplicas {
                name: name(),
                generation: 0,
                config: 1,
                from: LARGE,
                to: entries(&chunks()).collect(),
            },
        ] {
            let refused = state(FORMAT_WITH_STAMPS, 1).apply(&command).unwrap_err();
            assert!(refused.to_string().contains("chunk table"), "{refused}");
            state(FORMAT_WITH_STAMPS, 2).apply(&command).unwrap();
            state(FORMAT_WITH_STAMPS - 1, 1).apply(&command).unwrap();
        }
        let keeps_its_entries = Command::SetMirror {
            name: "earlier".into(),
            mirror: 2,
            chunks: vec![vec![SMALL, LARGE]; 3],
        };
        state(FORMAT_WITH_STAMPS, 0).apply(&keeps_its_entries).unwrap();
    }

    #[test]
    fn a_move_is_planned_only_as_far_as_the_table_reaches() {
        let state = state(FORMAT_WITH_STAMPS, 1);
        let planned = Placer::new(&state, [].into()).plan_successors(&state.volumes["v"], LARGE, |_| true);
        assert_eq!(planned, [(0, SMALL)]);
    }
}
